"""Choose the llama.cpp build, a program or the xllamacpp wheel, and list the GPUs that it drives.

A node makes the choice and passes it to its runners in `EXO_LLAMA_SERVER`.
"""

import json
import os
import re
import shutil
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.system.gpu.gpus import count_pci_cards
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.machine.resources import ROOT

LLAMA_SERVER_ENV = "EXO_LLAMA_SERVER"
AUTO, WHEEL = "auto", "wheel"
PINNED_RELEASE = "b13520"
"""The release that `exo engine install` takes by default, so that machines match."""
LAST_ROCM_RELEASE = "b13468"
"""Later releases have no ROCm build for Linux."""
CURRENT_LINK = "current"
SERVER_NAME, _MULTICALL_NAME = "llama-server", "llama"
_RPC_SERVER_NAMES = ("ggml-rpc-server", "rpc-server", "llama-rpc-server")
LIST_TIMEOUT_SECONDS = 45.0 if sys.platform == "darwin" else 15.0
"""Listing a Metal device may compile its shaders."""
WHEEL_LIST_COMMAND = (sys.executable, "-P", "-m", "exo_cli.engine.inference.llamacpp.wheel_devices")
_DEVICE_LINE = re.compile(r"(?am)^ +([A-Za-z][\w.-]{0,63}): (.*) \((\d{1,11}) MiB, (\d{1,11}) MiB free\)\s*$")
VERSION_MARKERS = frozenset({"--direct-io", "--load-mode"})
"""Builds with neither option count GPU layers differently. Packaged builds often report no version number."""
_INTEGRATED_PATTERN = (
    r"(Radeon(\(TM\))?( \d+[MS]| Vega \d+)?|Xe|U?HD|Arc\(TM\)|Intel\(R\)) Graphics|Arc\(TM\) 1\d0[TV]|Tegra"
    r"|Ryzen|Core Processor"
)
"""Matches the names of integrated GPUs. `--list-devices` gives no other sign."""


@dataclass(frozen=True, slots=True)
class LlamaDevice:
    """A GPU as llama.cpp lists it. Only the wheel reports `pci_address` and `is_integrated`."""

    name: str
    description: str
    memory_bytes: int
    free_bytes: int
    pci_address: str = ""
    is_integrated: bool = False

    @property
    def looks_integrated(self) -> bool:
        return self.is_integrated or re.search(_INTEGRATED_PATTERN, self.description, re.IGNORECASE) is not None

    @property
    def is_software(self) -> bool:
        """Whether it computes on the CPU, as lavapipe does."""
        return re.search(r"llvmpipe|SwiftShader|Basic Render", self.description) is not None


@dataclass(frozen=True, slots=True)
class LlamaBuild:
    """A llama.cpp build and its GPUs. `program` is None for the wheel. `fault` says why the build does not run."""

    program: Path | None
    devices: tuple[LlamaDevice, ...] = ()
    fault: str | None = None

    @property
    def setting(self) -> str:
        """The value of `--llama-server` that selects this build."""
        return str(self.program or WHEEL)


def resolve_setting(setting: str | None = None) -> str:
    """Return the value of `--llama-server` if there is one, else that of `EXO_LLAMA_SERVER` or the default."""
    return setting or os.environ.get(LLAMA_SERVER_ENV) or AUTO


def find_llama_server() -> Path | None:
    """Return the `llama-server` to run, or None for the wheel. Raises UsageError if a configured one is missing."""
    setting = resolve_setting()
    program = locate_program(setting)
    if setting == AUTO and program is not None:  # The wheel may still beat the program that was found.
        build = choose_build(setting)
        return build.program if build else None
    return program


def locate_program(setting: str | None = None) -> Path | None:
    """Return the path of the llama.cpp program that `setting` (by default `EXO_LLAMA_SERVER`) names.

    `auto` takes the build that exo has installed, else `llama-server` or `llama` on PATH. The result is None for
    `wheel`, and for `auto` if there is no program.

    Raises:
        UsageError: The named program is missing.
    """
    setting = resolve_setting(setting)
    if setting == WHEEL:
        return None
    if setting == AUTO:
        found = find_installed_program() or shutil.which(SERVER_NAME) or shutil.which(_MULTICALL_NAME)
        return Path(found).absolute() if found else None
    path = os.path.expanduser(setting)  # noqa: PTH111  # Path drops a leading "./", and raises for an unknown user.
    if found := shutil.which(path):
        return Path(found).absolute()
    if os.sep not in path:
        problem = "is not on PATH"
    elif os.path.lexists(path):
        problem = "is not an executable file"
    else:
        problem = "does not exist"
    raise UsageError(
        f"--llama-server: {setting!a} {problem}",
        Hint("exo config set node.start.llama-server /path/to/llama-server", f"or {AUTO}, or {WHEEL}"),
    )


def find_installed_program() -> Path | None:
    """Return the `llama-server` that `exo engine install` has made the current one."""
    folder = find_paths().llama_builds / CURRENT_LINK
    return folder.resolve() / SERVER_NAME if folder.is_dir() else None


def find_rpc_server(llama_server: Path) -> Path | None:
    """Return the RPC server beside a `llama-server`. One from elsewhere could be of another build."""
    folders = (llama_server.parent, llama_server.resolve().parent)
    found = (shutil.which(folder / name) for folder in folders for name in _RPC_SERVER_NAMES)
    return next((Path(program) for program in found if program), None)


def lacks_architecture(program: Path | None, architecture: str) -> bool:
    """Return whether a build, or with None the wheel, certainly cannot load a GGUF architecture.

    No option lists the architectures, but their names are C strings in the file that has the model loader.
    """
    files = list[Path]()
    if program is not None:
        files.append(program := program.resolve())
        if _contains(program, b"libllama"):  # It is linked dynamically.
            files += [*program.parent.glob("libllama.*"), *program.parent.parent.glob("lib*/libllama.*")]
    elif (spec := find_spec("xllamacpp")) and spec.origin:
        files += Path(spec.origin).parent.glob("*.so")
    loader = next((file for file in files if _contains(file, b"unknown model architecture")), None)
    return loader is not None and not _contains(loader, f"{architecture}\0".encode())


def _contains(file: Path, text: bytes) -> bool:
    with suppress(OSError), file.open("rb") as stream:
        tail = b""
        while block := stream.read(1 << 20):
            if text in tail + block:
                return True
            tail = block[-len(text) :]
    return False


def build_command(program: Path, *arguments: str) -> list[str]:
    """Return the command line of a server. In `llama`, which has all of llama.cpp's tools, it is a subcommand."""
    subcommand = [_find_subcommand(program, file_stamp(program))] if program.name == _MULTICALL_NAME else []
    return [str(program), *subcommand, *arguments]


@lru_cache(maxsize=2)
def _find_subcommand(program: Path, _stamp: tuple[int, ...]) -> str:
    """Return the subcommand of `llama` that serves a model in its own process. `_stamp` only keys the cache.

    Since b13446, `serve` hands the model to a background service, which opens a TCP port and outlives the command.
    """
    try:
        run_listing((str(program), "serve-child", "--version"))
    except ChildProcessError:  # An older build has no such subcommand.
        return "serve"
    except OSError:  # The caller's own run will report that the program is missing or hangs.
        pass
    return "serve-child"


def choose_build(setting: str | None = None, root: Path = ROOT) -> LlamaBuild | None:
    """Return the build for a value of `--llama-server`, or None if none is installed. Raises UsageError.

    A program that the setting names, or that exo has installed, always wins. One that was merely found on PATH replaces
    a working wheel only if it is recent enough and ranks higher, mainly by the GPUs that it drives.
    """
    setting = resolve_setting(setting)
    program = locate_program(setting)
    if program is None:
        return _inspect_wheel()
    is_found_on_path = setting == AUTO and program != find_installed_program()
    if is_found_on_path and (wheel := _inspect_wheel()):
        return _choose_program_or_wheel(program, wheel, root)
    return _inspect_program(program, file_stamp(program))


def _choose_program_or_wheel(program: Path, wheel: LlamaBuild, root: Path) -> LlamaBuild:
    """Return the build of a program found on PATH if it beats the wheel, and otherwise the wheel."""
    # The wheel already drives a Mac's only GPU, so there a program can win only by having an RPC server.
    if sys.platform == "darwin" and find_rpc_server(program) is None:
        return wheel
    program_build = _inspect_program(program, file_stamp(program))
    if program_build.fault:
        return wheel
    if wheel.fault:
        return program_build
    if _rank(program_build, root) <= _rank(wheel, root):
        return wheel
    is_recent_enough = bool(VERSION_MARKERS & read_help_words(program, file_stamp(program)))
    return program_build if is_recent_enough else wheel


class _Rank(NamedTuple):
    n_cards: int
    has_gpu: bool
    has_native_backend: bool
    has_rpc: bool


def _rank(build: LlamaBuild, root: Path) -> _Rank:
    """Return a sort key that is higher for the better build, first by the number of discrete GPUs that it drives.

    Several backends may list the same card, so only the backend with the most cards counts. An integrated GPU's name
    may look like a card's, so the count is capped at the number of cards in sysfs, if that lists any.
    """
    card_names = (device.name for device in build.devices if not device.looks_integrated)
    n_cards_by_backend = Counter(name.rstrip("0123456789") for name in card_names)  # "CUDA1" counts for "CUDA".
    n_cards = max(n_cards_by_backend.values(), default=0)
    n_sysfs_cards = count_pci_cards(root)
    return _Rank(
        n_cards=min(n_cards, n_sysfs_cards) if n_sysfs_cards else n_cards,
        has_gpu=bool(build.devices),
        has_native_backend=any(not device.name.startswith("Vulkan") for device in build.devices),
        has_rpc=build.program is not None and find_rpc_server(build.program) is not None,
    )


@lru_cache(maxsize=8)
def read_help_words(program: Path, _stamp: tuple[int, ...]) -> frozenset[str]:
    """Return the words of a program's `--help`, or none if that fails. `_stamp` only keys the cache."""
    try:
        return parse_help(run_listing(build_command(program, "--help")))
    except OSError:
        return frozenset()


def parse_help(help_text: str) -> frozenset[str]:
    """Return the words of a build's help, which include its flags and their possible values."""
    return frozenset(re.findall(r"[\w-]+", help_text))


def file_stamp(file: Path) -> tuple[int, ...]:
    """Return a cache key that changes when a file is replaced."""
    try:
        status = file.stat()
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns


@lru_cache(maxsize=8)
def _inspect_program(program: Path, _stamp: tuple[int, ...]) -> LlamaBuild:
    """Run `--list-devices` and return the program's build with its GPUs, or with a `fault` if that fails.

    The result is cached by the file's `_stamp`, but only in memory: cards and drivers may change between processes.
    """
    try:
        output = run_listing(build_command(program, "--list-devices"))
    except OSError as error:
        return LlamaBuild(program, fault=f"{program} --list-devices failed: {error.strerror or error}")
    if "Available devices" not in output:
        return LlamaBuild(program, fault=f"{program} is not a llama-server: --list-devices printed no device list")
    devices = [
        LlamaDevice(name, description, int(total_mib) << 20, int(free_mib) << 20)
        for name, description, total_mib, free_mib in _DEVICE_LINE.findall(output)
    ]
    # Accelerators such as BLAS have no memory.
    return LlamaBuild(program, tuple(device for device in devices if device.memory_bytes))


def _inspect_wheel() -> LlamaBuild | None:
    """Return the xllamacpp wheel's build with its GPUs, or None if the wheel is not installed."""
    if (spec := find_spec("xllamacpp")) is None:
        return None
    if sys.platform == "darwin":  # Listing a Metal device may compile its shaders, which can outlast the timeout.
        return LlamaBuild(program=None, devices=(LlamaDevice("MTL0", "Apple GPU", memory_bytes=0, free_bytes=0),))
    return _list_wheel_devices(file_stamp(Path(spec.origin or "")))


@lru_cache(maxsize=2)
def _list_wheel_devices(_stamp: tuple[int, ...]) -> LlamaBuild:
    """List the wheel's GPUs in a subprocess, whose last line of output is JSON. `_stamp` only keys the cache."""
    try:
        last_line = run_listing(WHEEL_LIST_COMMAND).strip().rpartition("\n")[2]
        rows = json.loads(last_line)
    except (OSError, ValueError) as error:
        return LlamaBuild(None, fault=f"the xllamacpp wheel cannot list its devices: {error}")
    return LlamaBuild(None, tuple(LlamaDevice(**row) for row in rows))


def run_listing(argv: Sequence[str], *, with_stderr: bool = False) -> str:
    """Return a command's output. Raises OSError with the cause of a failure."""
    from exo_cli.engine.system.process_activity import run_probe  # Short commands avoid importing psutil.

    process = run_probe(argv, LIST_TIMEOUT_SECONDS)
    if process.returncode:
        last_line = process.stderr.strip().rpartition("\n")[2][:300]
        raise ChildProcessError(last_line or f"exit code {process.returncode}")
    return process.stdout + process.stderr if with_stderr else process.stdout
