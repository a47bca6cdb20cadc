"""Hardware probe: a node's memory, cores, addresses, disk space and inference backends.

Only the runner program may import MLX, so backends are probed in a subprocess and the result is cached.
"""

import hashlib
import json
import os
import platform
import shutil
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import cast

import psutil

from exo_cli import __version__
from exo_cli.engine.core.devices import SYSTEM_BYTES, Device, Host
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.families import find_family
from exo_cli.engine.core.placement.engines import LLAMACPP_CPU, LLAMACPP_GPU
from exo_cli.engine.core.protocol.messages import PROTOCOL_VERSION
from exo_cli.engine.core.rdma import JACCL_BACKEND
from exo_cli.engine.core.topology import NodeFacts, address_host
from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.gpu.device_inventory import discover_devices
from exo_cli.engine.system.gpu.nvidia import VISIBLE_DEVICES_ENV, has_nvidia_driver
from exo_cli.engine.system.machine.cpu_threads import default_thread_count
from exo_cli.engine.system.machine.macos_memory import overcommit_limit_bytes, wired_limit_mb
from exo_cli.engine.system.machine.memory_monitor import MemoryMonitor, RunnerProcess
from exo_cli.engine.system.machine.resources import memory_bytes, read_text, usable_cpu_count
from exo_cli.engine.system.machine.thunderbolt import detect_rdma
from exo_cli.engine.system.node_options import CPU_ONLY_ENV, NodeOptions, emulates_gpu
from exo_cli.engine.system.process_activity import run_probe
from exo_cli.engine.system.software.engine_plugins import (
    discover_engine_plugins,
    discover_plugin_capabilities,
    is_disabled,
)
from exo_cli.engine.system.software.llama_server import find_llama_server, locate_program, read_version
from exo_cli.engine.system.software.model_libraries import find_implementation, list_model_types
from exo_cli.engine.system.software.plugin_descriptors import describe_engines

PROBE_COMMAND = (sys.executable, "-P", "-m", "exo_cli.engine.runner.child", "--probe")
PROBE_TIMEOUT_SECONDS = 20.0
_DEFAULT_OPTIONS = NodeOptions()
_DISTRIBUTIONS = (
    "mlx",
    "mlx-metal",
    "mlx-cpu",
    "mlx-cuda",
    "mlx-cuda-12",
    "mlx-cuda-13",
    "mlx-lm",
    "mlx-vlm",
    "exo-cli",
    "llvmlite",
)


@dataclass(frozen=True, slots=True)
class Backends:
    """The result of a backend probe. Field names are stored in the probe cache.

    `names` lists MLX's backends, the default first. `working_set_bytes` is Metal's memory limit, `bytes_per_second` the
    measured memory bandwidth, and `fault` says why the probe failed, or why it found no backend of MLX. `kernel_fault`
    says why MLX, running on a Linux CPU, lacks the CPU kernels.
    """

    names: tuple[str, ...] = ()
    engines: tuple[str, ...] = ()
    working_set_bytes: int | None = None
    bytes_per_second: float | None = None
    fault: str | None = None
    kernel_fault: str | None = None


def supports_architecture(architecture: str) -> bool:
    """Return whether exo's own tables know an architecture, or the installed mlx-lm or mlx-vlm implements it."""
    if architecture in ARCHITECTURES:
        return True
    if find_family(architecture).vlm_reference:  # Set for the families that only mlx-vlm implements.
        return True  # If mlx-vlm is missing, loading says how to install it.
    if not list_model_types("mlx_lm"):
        return True  # Without mlx-lm there is no way to tell, so assume support.
    return find_implementation(architecture) is not None


def probe_node(
    name: str,
    addresses: Sequence[str] = (),
    *,
    log_dir: str | None = None,
    cache: Path | None = None,
    runners: Sequence[RunnerProcess] = (),
    options: NodeOptions = _DEFAULT_OPTIONS,
    monitor: MemoryMonitor | None = None,
) -> NodeFacts:
    """Collect the resources and capabilities that this node reports to its cluster.

    `addresses` are its listen addresses, and default to those of its interfaces. `cache` is the directory for the
    result of the backend probe. A node passes the same `monitor` each time; without one, each call discovers the GPUs.
    """
    monitor = monitor or MemoryMonitor(discover_devices(options))
    backends = Backends() if options.client else probe_backends(cache)
    total_ram_bytes, free_ram_bytes = memory_bytes()
    host = monitor.read_host(free_ram_bytes, runners)
    # A GPU that shares the host's RAM may be limited to part of that RAM. On a Mac, that limit is Metal's working set.
    shareable_ram_bytes = backends.working_set_bytes or _default_gpu_limit_bytes(total_ram_bytes)
    if limit_bytes := overcommit_limit_bytes(total_ram_bytes, _count_wired_bytes(host, runners)):
        limit_bytes = min(limit_bytes, shareable_ram_bytes, max(0, total_ram_bytes - SYSTEM_BYTES))
        host = host.model_copy(update={"overcommit_limit_bytes": limit_bytes})
    devices = _read_gpus(monitor, runners, backends, shareable_ram_bytes)
    model_memory_bytes = _measure_model_memory(host, devices, backends)

    # `--cpu-dtype` asks for more precision, which rules out the fastest CPU kernels because they round activations.
    uses_fast_kernels = options.cpu_dtype is None and _has_cpu_kernels(backends)
    upcasts_weights = options.cpu_dtype == "float32"
    rdma = None
    if options.rdma:
        advertised_address = addresses[0] if addresses else ""
        rdma = detect_rdma(has_jaccl=JACCL_BACKEND in backends.names, address=advertised_address).facts
    engines = describe_engines(backends.engines)
    is_voter = options.votes and not options.client
    return NodeFacts(
        name=name,
        version=__version__,
        addresses=tuple(addresses) or interface_addresses(),
        memory_bytes=total_ram_bytes,
        memory_available_bytes=_cap_to_working_set(free_ram_bytes, backends),
        model_memory_bytes=0 if options.client else model_memory_bytes,
        gpu_limit_bytes=backends.working_set_bytes if "mlx_metal" in backends.names else None,
        bytes_per_second=backends.bytes_per_second,
        link_megabits=_link_megabits(addresses[0]) if addresses else None,
        backends=_list_backends(backends, devices),
        cores=usable_cpu_count(),
        threads=options.threads or default_thread_count(),
        platform=f"{sys.platform}-{platform.machine()}"[:64],  # The field allows 64 characters.
        engines=engines.names,
        plugin_capabilities=discover_plugin_capabilities(engines.names),
        plugin_descriptors=engines.plugin_descriptors,
        log_dir=log_dir,
        rdma=rdma,
        max_memory_bytes=options.max_memory_bytes,
        saves_prefixes=bool(options.prefix_cache_bytes),
        is_client=options.client,
        protocol=PROTOCOL_VERSION,
        gguf_kernels=uses_fast_kernels and _has_int8_dot_products(),
        host=host,
        devices=devices,
        # The remaining flags are None when they have their default: True for `votes`, and False for the others.
        votes=None if is_voter else False,
        trusts_code=options.trust_remote_code or None,
        founds_strict=options.strict or None,  # With `--strict`, a cluster that this node founds requires a quorum.
        fast_kernels=uses_fast_kernels or None,
        widens=upcasts_weights or None,
    )


def _count_wired_bytes(host: Host, runners: Sequence[RunnerProcess]) -> int:
    """Return the runners' wired RAM. Their estimates come from reservations, so they may exceed what is in use."""
    return min(host.runner_bytes, sum(runner.wired_bytes for runner in runners))


def _read_gpus(
    monitor: MemoryMonitor, runners: Sequence[RunnerProcess], backends: Backends, shareable_ram_bytes: int
) -> tuple[Device, ...]:
    """Return the node's GPUs with their current memory use."""
    default_backend = backends.names[0] if backends.names else None
    has_mlx_gpu = default_backend in ("mlx_cuda", "mlx_metal")
    return monitor.read_devices(runners, has_mlx_gpu=has_mlx_gpu, shared_bytes=shareable_ram_bytes)


def _cap_to_working_set(size_bytes: int, backends: Backends) -> int:
    return min(size_bytes, backends.working_set_bytes) if backends.working_set_bytes else size_bytes


def _measure_model_memory(host: Host, devices: Sequence[Device], backends: Backends) -> int:
    """Return the bytes that MLX can use for models, including the memory that this node's runners already use."""
    ram_bytes = _cap_to_working_set(host.free_bytes + host.runner_bytes, backends)
    mlx_gpu = next((device for device in devices if device.runs_mlx), None)
    if mlx_gpu is None:
        return ram_bytes
    gpu_bytes = ram_bytes if mlx_gpu.shares_ram else mlx_gpu.free_bytes + mlx_gpu.runner_bytes
    if mlx_gpu.max_memory_bytes:
        return min(gpu_bytes, mlx_gpu.max_memory_bytes)
    return gpu_bytes


def _list_backends(backends: Backends, devices: Sequence[Device]) -> tuple[str, ...]:
    """Return MLX's backends, followed by that of llama.cpp if it is installed."""
    if "llamacpp" not in backends.engines:
        return backends.names
    has_gpu = any(device.llamacpp_name for device in devices)
    return (*backends.names, LLAMACPP_GPU if has_gpu else LLAMACPP_CPU)


def _has_cpu_kernels(backends: Backends) -> bool:
    return sys.platform == "linux" and bool(find_spec("llvmlite")) and not backends.kernel_fault


@lru_cache
def _has_int8_dot_products() -> bool:
    """Return whether /proc/cpuinfo lists AVX2 or Arm's dot product, the minimum for the kernels' `dot_products`."""
    cpu_flags = read_text(Path("/proc/cpuinfo")).split()
    return "avx2" in cpu_flags or "asimddp" in cpu_flags


def _default_gpu_limit_bytes(total_bytes: int) -> int:
    """Return the RAM that a GPU may use, for when MLX reports no limit. macOS allows at least two thirds by default."""
    limit_mb = wired_limit_mb()
    if limit_mb is None:  # The system has no such setting.
        return total_bytes
    if limit_mb == 0:  # The system's default.
        return total_bytes * 2 // 3
    return limit_mb << 20


def interface_addresses() -> tuple[str, ...]:
    """Return this machine's addresses: IPv4, IPv6, then link-local with zone. Use loopback only as a last resort."""
    up_interfaces = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
    addresses = list[str]()
    for name, entries in psutil.net_if_addrs().items():
        if name in up_interfaces:
            addresses += (entry.address for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6))
    non_loopback = [address for address in addresses if not _is_loopback(address)]
    by_priority = sorted(non_loopback or addresses, key=_address_priority)
    return tuple(dict.fromkeys(by_priority))


def _link_megabits(address: str) -> int | None:
    """Return the link speed in Mbit/s of the interface for `host:port`, if known."""
    host = address_host(address)
    try:
        interfaces = psutil.net_if_addrs()
        stats = psutil.net_if_stats()
    except OSError:
        return None  # Some containers do not allow listing interfaces.
    for name, entries in interfaces.items():
        if any(entry.address == host for entry in entries):
            speed = int(stats[name].speed) if name in stats else 0
            return speed or None  # psutil reports an unknown speed as 0.
    return None


def free_disk_bytes(folder: Path) -> int:
    """Return the free space on the file system of `folder`, which need not exist."""
    existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    return shutil.disk_usage(existing).free


def probe_backends(cache: Path | None = None) -> Backends:
    """Probe the available backends once per process, persisting a successful result in the `cache` directory."""
    fingerprint = install_fingerprint()
    with suppress(UsageError):  # If the configured llama-server is missing, the runners that need it report that.
        if find_llama_server():
            fingerprint += " llama-server"  # It decides whether llama.cpp is available.
    return _probe_backends_cached(cache, fingerprint)


@lru_cache(maxsize=8)
def _probe_backends_cached(cache: Path | None, fingerprint: str) -> Backends:
    """Return the result stored for `fingerprint` in the `cache` directory, or probe and store a fault-free result."""
    file = cache / "backends.json" if cache else None
    if file and (cached := _read_probe_cache(file, fingerprint)):
        return cached
    result = _run_probe_process()
    if file and not result.fault and not result.kernel_fault:
        with suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            temporary = file.with_name(f"{file.name}.{os.getpid()}")
            content = json.dumps({"installed": fingerprint, "found": asdict(result)})
            atomic_write(file, content.encode(), temporary=temporary)
    return result


_PROBE_VERSION = "probe=6"
"""Changes with the method of a measurement."""


def install_fingerprint() -> str:
    """Return the probe cache key: the platform, the GPU that MLX sees and its limit, package versions and plugins."""
    parts = [_PROBE_VERSION, platform.machine(), platform.python_version(), f"nvidia={has_nvidia_driver()}"]
    if os.environ.get(CPU_ONLY_ENV):
        parts.append("gpu=excluded")
    elif has_nvidia_driver() and (visible := os.environ.get(VISIBLE_DEVICES_ENV)) is not None:
        parts.append(f"cuda={hashlib.sha256(visible.encode()).hexdigest()[:8]}")
    if emulates_gpu():
        parts.append("gpu=emulated")
    if not is_disabled("scripted"):
        parts.append("scripted")
    if (limit := wired_limit_mb()) is not None:
        parts.append(f"iogpu.wired_limit_mb={limit}")
    if os_version := platform.mac_ver()[0]:
        parts.append(f"macos={os_version}")
    folder_times = tuple(folder.stat().st_mtime_ns for folder in map(Path, sys.path) if os.access(folder, os.R_OK))
    return " ".join(parts + _list_packages(folder_times))


@lru_cache(maxsize=1)
def _list_packages(_folder_times: tuple[int, ...]) -> list[str]:
    """Return the engines' versions and plugins. The scan is slow, and only repeated after an installation."""
    packages = []
    for name in _DISTRIBUTIONS:
        with suppress(PackageNotFoundError):
            packages.append(f"{name}={version(name)}")
    return packages + [f"{name}={entry_point.value}" for name, entry_point in discover_engine_plugins().items()]


def describe_installation() -> list[str]:
    """Return the versions of the operating system, Python, the engines' packages and any `llama-server`."""
    parts = [*install_fingerprint().split(), f"os={platform.platform()}"]
    with suppress(UsageError, OSError):  # The doctor and the runners report a missing program.
        if program := locate_program():
            parts.append(f"llama-server={read_version(program).name}")
    return parts


def _read_probe_cache(file: Path, fingerprint: str) -> Backends | None:
    """Return the stored probe result if it is valid and was made for this `fingerprint`, else None.

    The file holds `{"installed": FINGERPRINT, "found": RESULT}`, where RESULT has the fields of `Backends`.
    """
    with suppress(OSError, ValueError):
        match json.loads(file.read_bytes()):
            case {"installed": stored_fingerprint, "found": dict(result)} if stored_fingerprint == fingerprint:
                names, engines = result.get("names"), result.get("engines")
                has_valid_working_set = isinstance(result.get("working_set_bytes"), int | None)
                if isinstance(names, list) and isinstance(engines, list) and has_valid_working_set:
                    return _parse_backends(names, engines, result)
            case _:
                pass
    return None


def _run_probe_process() -> Backends:
    """Run the probe subprocess and parse its result. A failure is returned as `fault`, not raised."""
    try:
        process = run_probe(PROBE_COMMAND, PROBE_TIMEOUT_SECONDS)
        report: object = json.loads(process.stdout) if process.returncode == 0 else None
    except TimeoutError as error:
        return Backends(fault=f"mlx probe {error}")
    except (OSError, ValueError) as error:
        return Backends(fault=f"mlx probe failed ({error})")
    match report:
        case {"backends": list(names), "engines": list(engines), "memory": dict(memory)}:
            faults = cast("dict[str, str]", report)
            backends = _parse_backends(names, engines, memory)
            return replace(backends, fault=faults.get("fault"), kernel_fault=faults.get("kernel_fault"))
        case _:  # The probe failed, so report the last line of its output.
            lines = (process.stdout or process.stderr).strip().splitlines()
            fault = lines[-1][:500] if lines else f"mlx probe exited with code {process.returncode}"
            return Backends(fault=fault)


def _parse_backends(names: Sequence[object], engines: Sequence[object], fields: Mapping[str, object]) -> Backends:
    """Build a probe's result from JSON values. An invalid memory limit or bandwidth becomes None."""
    limit = fields.get("working_set_bytes")
    speed = fields.get("bytes_per_second")
    return Backends(
        names=tuple(map(str, names)),
        engines=tuple(map(str, engines)),
        working_set_bytes=limit if isinstance(limit, int) else None,
        bytes_per_second=float(speed) if isinstance(speed, int | float) and speed > 0 else None,
    )


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"


def _address_priority(address: str) -> tuple[bool, bool]:
    """Return a sort key that puts routable addresses before link-local ones, and IPv4 before IPv6."""
    return address.startswith(("169.254.", "fe80:")), ":" in address
