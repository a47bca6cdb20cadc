"""What a node says of its machine: memory, cores, addresses, disk, and what mlx can run on here.

What mlx can do is asked of the runner child, since nothing else may import mlx, and remembered until another mlx is
installed.
"""

import json
import os
import platform
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import lru_cache
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path

import psutil

from exo_cli import __version__
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.options import NodeOptions
from exo_cli.engine.plugins import plugged_engines
from exo_cli.engine.system.files import atomic_write
from exo_cli.engine.system.resources import cores, memory_bytes

CHILD = (sys.executable, "-P", "-m", "exo_cli.engine.runner.child", "--probe")
PROBE_SECONDS = 20.0
_NOTHING_SAID = NodeOptions()
_DISTRIBUTIONS = (
    "mlx",
    "mlx-metal",
    "mlx-cpu",
    "mlx-cuda",
    "mlx-cuda-12",
    "mlx-cuda-13",
    "mlx-lm",
    "exo-cli",
    "xllamacpp",
)


@dataclass(frozen=True, slots=True)
class Backends:
    """What mlx can run on, the first by itself; `working_set_bytes` is Metal's limit, `fault` why there is nothing.

    `bytes_per_second`: how fast it reads memory there.
    """

    names: tuple[str, ...] = ()
    engines: tuple[str, ...] = ()
    working_set_bytes: int | None = None
    bytes_per_second: float | None = None
    fault: str | None = None


def runs_family(family: str) -> bool:
    """Whether mlx-lm, as it is installed here, has models of a family, in a module of its own or of another one."""
    found = find_spec("mlx_lm")
    if found is None or not found.submodule_search_locations:
        return True  # nobody can tell
    [folder, *_] = map(Path, found.submodule_search_locations)
    is_module = (folder / "models" / f"{family}.py").is_file()
    return is_module or f'"{family}":' in (folder / "utils.py").read_text("utf-8")


def node_facts(
    name: str,
    addresses: Sequence[str] = (),
    *,
    log_dir: str | None = None,
    cache: Path | None = None,
    runner_pids: Iterable[int] = (),
    options: NodeOptions = _NOTHING_SAID,
) -> NodeFacts:
    """The facts of this node. `addresses` are those it listens at; those of the interfaces when there are none."""
    found, pids = backends(cache), tuple(runner_pids)
    total, available = memory_bytes()
    for_models = available + sum(map(_held_bytes, pids))
    if found.working_set_bytes:
        available, for_models = (min(each, found.working_set_bytes) for each in (available, for_models))
    if found.names[:1] == ("mlx_cuda",):
        on_gpu = gpu_memory_bytes(pids)
        for_models = for_models if on_gpu is None else on_gpu
    return NodeFacts(
        name=name,
        version=__version__,
        addresses=tuple(addresses) or interface_addresses(),
        memory_bytes=total,
        memory_available_bytes=available,
        model_memory_bytes=for_models,
        bytes_per_second=found.bytes_per_second,
        link_megabits=_link_megabits(addresses[0]) if addresses else None,
        backends=found.names,
        cores=cores(),
        platform=f"{sys.platform}-{platform.machine()}"[:64],
        engines=found.engines,
        log_dir=log_dir,
        trusts_code=options.trusts_code or None,
        votes=None if options.votes else False,
        founds_strict=options.strict or None,
        widens=options.cpu_dtype == "float32" or None,
    )


def threads_for(cores: int, runners_on_machine: int) -> int:
    """Threads for the matrix products of one runner, whether it has all of a model or a part.

    One core is left to everybody else: on two busy cores two threads of OpenBLAS took 2 to 10 s to a first token that
    one thread had after 0.4 s.
    """
    return max(1, (cores - 1) // max(1, runners_on_machine))


def interface_addresses() -> tuple[str, ...]:
    """Addresses that other machines may reach: IPv4, IPv6, link-local ones with their zone; loopback when alone."""
    up = {name for name, facts in psutil.net_if_stats().items() if facts.isup}
    found = [
        address.address
        for name, of_interface in psutil.net_if_addrs().items()
        if name in up
        for address in of_interface
        if address.family in (socket.AF_INET, socket.AF_INET6)
    ]
    far = [address for address in found if not _is_loopback(address)]
    return tuple(dict.fromkeys(sorted(far or found, key=_reach)))


def gpu_memory_bytes(runner_pids: Sequence[int], program: str = "nvidia-smi") -> int | None:
    """What is free on the GPU that mlx uses, with what these runners hold there; None where nobody can say."""
    device = os.environ.get("CUDA_VISIBLE_DEVICES", "").partition(",")[0].strip() or "0"
    free = _smi(program, f"--id={device}", "--query-gpu=memory.free")
    if not free or not free[0][0].isdecimal():
        return None  # memory that it shares with the processor has no figure of its own
    held = _smi(program, f"--id={device}", "--query-compute-apps=pid,used_memory")
    own = [size for pid, size, *_ in held if pid.isdecimal() and size.isdecimal() and int(pid) in runner_pids]
    return (int(free[0][0]) + sum(map(int, own))) << 20


def _smi(program: str, *words: str) -> list[list[str]]:
    """Rows of figures, in MiB."""
    try:
        done = subprocess.run(
            [program, *words, "--format=csv,noheader,nounits"], capture_output=True, text=True, timeout=5, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return []
    return [[cell.strip() for cell in line.split(",")] for line in done.stdout.splitlines() if line.strip()]


def _held_bytes(pid: int) -> int:
    """What a process would give back at its end; pages that it shares are not its own."""
    try:
        memory = psutil.Process(pid).memory_info()
    except psutil.Error:
        return 0
    return max(0, int(memory.rss) - int(getattr(memory, "shared", 0)))


def _link_megabits(address: str) -> int | None:
    """The speed of the interface with this `host:port`, where the system knows it."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        places, facts = psutil.net_if_addrs(), psutil.net_if_stats()
    except OSError:
        return None  # a process may not know its interfaces in some containers
    name = next((name for name, known in places.items() if host in {each.address for each in known}), "")
    return int(facts[name].speed) or None if name in facts else None


def free_disk_bytes(folder: Path) -> int:
    """Room where `folder` is or would be made."""
    there = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    return shutil.disk_usage(there).free


def backends(cache: Path | None = None) -> Backends:
    """What mlx can run on here: asked once a process, and kept in the folder `cache` if it works."""
    return _backends(cache, installed())


@lru_cache(maxsize=8)
def _backends(cache: Path | None, installed: str) -> Backends:
    file = cache / "backends.json" if cache else None
    if file and (known := _remembered(file, installed)):
        return known
    found = _ask_child()
    if file and not found.fault:
        with suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            fresh = file.with_name(f"{file.name}.{os.getpid()}")
            atomic_write(file, json.dumps({"installed": installed, "found": asdict(found)}).encode(), temporary=fresh)
    return found


def installed() -> str:
    """What the answer depends on: packages, and whether there is a driver of NVIDIA's."""
    found = [platform.machine(), platform.python_version(), f"nvidia={Path('/dev/nvidiactl').exists()}"]
    for name in _DISTRIBUTIONS:
        with suppress(PackageNotFoundError):
            found.append(f"{name}={version(name)}")
    found += [f"{name}={each.value}" for name, each in plugged_engines().items()]
    return " ".join(found)


def _remembered(file: Path, installed: str) -> Backends | None:
    try:
        match json.loads(file.read_bytes()):
            case {"installed": str(of), "found": {"names": list(names), "engines": list(engines)} as found}:
                limit = found.get("working_set_bytes")
                known = Backends(tuple(map(str, names)), tuple(map(str, engines)), limit, _speed(found))
                return known if of == installed and (limit is None or isinstance(limit, int)) else None
            case _:
                return None
    except (OSError, ValueError):
        return None


def _ask_child() -> Backends:
    try:
        done = subprocess.run(
            CHILD,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PROBE_SECONDS,
            check=False,
            start_new_session=True,
        )
        told: object = json.loads(done.stdout) if done.returncode == 0 else None
    except subprocess.TimeoutExpired:
        return Backends(fault=f"mlx did not answer within {PROBE_SECONDS:.0f} s")
    except (OSError, ValueError) as error:
        return Backends(fault=f"mlx could not be asked ({error})")
    match told:
        case {"backends": list(names), "engines": list(engines), "memory": dict(memory)}:
            limit = memory.get("working_set_bytes")
            limit = limit if isinstance(limit, int) else None
            return Backends(tuple(map(str, names)), tuple(map(str, engines)), limit, _speed(memory))
        case _:
            said = (done.stdout or done.stderr).decode(errors="replace").strip().splitlines()
            return Backends(fault=said[-1][:500] if said else f"asking for mlx ended with code {done.returncode}")


def _speed(told: Mapping[str, object]) -> float | None:
    speed = told.get("bytes_per_second")
    return float(speed) if isinstance(speed, int | float) and speed > 0 else None


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"


_REACH: tuple[Callable[[str], bool], ...] = (
    lambda address: ":" not in address and not address.startswith("169.254."),
    lambda address: ":" in address and not address.startswith("fe80:"),
    lambda address: ":" not in address,
)


def _reach(address: str) -> int:
    """How far an address reaches: plain ones first, those of one cable last."""
    return next((rank for rank, fits in enumerate(_REACH) if fits(address)), len(_REACH))
