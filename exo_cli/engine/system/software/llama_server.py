"""Choose the llama.cpp build, and list the GPUs that it drives.

A node makes the choice and passes it to its runners in `EXO_LLAMA_SERVER`.
"""

import os
import re
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.software.llama_version import OLDEST_BUILD, LlamaVersion, parse_version

LLAMA_SERVER_ENV = "EXO_LLAMA_SERVER"
AUTO, NONE = "auto", "none"
_STORED_AUTO = "wheel"
"""Configuration files, remembered options and services from before 0.11 may hold this setting."""
PINNED_RELEASE = "b13520"
"""The release that `exo engine install` takes by default, so that machines match."""
DEFAULT_RELEASES = tuple(f"b{int(PINNED_RELEASE[1:]) + offset}" for offset in (0, 1, -1, 2, -2, 3, -3))
"""That release, then those that stand in for it. llama.cpp tags a commit first, and publishes it only if it builds."""
LAST_ROCM_RELEASE = "b13468"
"""Later releases have no ROCm build for Linux."""
CURRENT_LINK = "current"
SERVER_NAME, _MULTICALL_NAME = "llama-server", "llama"
_RPC_SERVER_NAMES = ("ggml-rpc-server", "rpc-server", "llama-rpc-server")
LIST_TIMEOUT_SECONDS = 45.0 if sys.platform == "darwin" else 15.0
"""Listing a Metal device may compile its shaders."""
_DEVICE_LINE = re.compile(r"(?am)^ +([A-Za-z][\w.-]{0,63}): (.*) \((\d{1,11}) MiB, (\d{1,11}) MiB free\)\s*$")
_INTEGRATED_PATTERN = (
    r"(Radeon(\(TM\))?( \d+[MS]| Vega \d+)?|Xe|U?HD|Arc\(TM\)|Intel\(R\)) Graphics|Arc\(TM\) 1\d0[TV]|Tegra"
    r"|Ryzen|Core Processor"
)
"""Matches the names of integrated GPUs. `--list-devices` gives no other sign."""


@dataclass(frozen=True, slots=True)
class LlamaDevice:
    """A GPU as llama.cpp lists it."""

    name: str
    description: str
    memory_bytes: int
    free_bytes: int

    @property
    def looks_integrated(self) -> bool:
        return re.search(_INTEGRATED_PATTERN, self.description, re.IGNORECASE) is not None

    @property
    def is_software(self) -> bool:
        """Whether it computes on the CPU, as lavapipe does."""
        return re.search(r"llvmpipe|SwiftShader|Basic Render", self.description) is not None


@dataclass(frozen=True, slots=True)
class LlamaBuild:
    """A llama.cpp build and its GPUs. `fault` says why the build cannot be used."""

    program: Path
    devices: tuple[LlamaDevice, ...] = ()
    fault: str | None = None


def resolve_setting(setting: str | None = None) -> str:
    """Return the value of `--llama-server` if there is one, else that of `EXO_LLAMA_SERVER` or the default."""
    setting = setting or os.environ.get(LLAMA_SERVER_ENV) or AUTO
    return AUTO if setting == _STORED_AUTO else setting


def find_llama_server() -> Path | None:
    """Return the `llama-server` to run, unless it is too old. Raises UsageError if a configured one is missing."""
    program = locate_program()
    if program is None or read_version(program).is_too_old:
        return None
    return program


def locate_program(setting: str | None = None) -> Path | None:
    """Return the path of the llama.cpp program that `setting` (by default `EXO_LLAMA_SERVER`) names.

    `auto` takes the build that exo has installed, else `llama-server` or `llama` on PATH. The result is None for
    `none`, and for `auto` if there is no program. The installed build also replaces a named one that is too old.

    Raises:
        UsageError: The named program is missing.
    """
    setting = resolve_setting(setting)
    if setting == NONE:
        return None
    if setting == AUTO:
        found = find_installed_program() or shutil.which(SERVER_NAME) or shutil.which(_MULTICALL_NAME)
        return Path(found).absolute() if found else None
    path = os.path.expanduser(setting)  # noqa: PTH111  # Path drops a leading "./", and raises for an unknown user.
    if found := shutil.which(path):
        named, installed = Path(found).absolute(), find_installed_program()
        return installed if installed and read_version(named).is_too_old else named
    if os.sep not in path:
        problem = "is not on PATH"
    elif os.path.lexists(path):
        problem = "is not an executable file"
    else:
        problem = "does not exist"
    raise UsageError(
        f"--llama-server: {setting!a} {problem}",
        Hint("exo config set node.start.llama-server /path/to/llama-server", f"or {AUTO}, or {NONE}"),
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


def lacks_architecture(program: Path, architecture: str) -> bool:
    """Return whether a build certainly cannot load a GGUF architecture.

    No option lists the architectures, but their names are C strings in the file that has the model loader.
    """
    program = program.resolve()
    files = [program]
    if _contains(program, b"libllama"):  # It is linked dynamically.
        files += [*program.parent.glob("libllama.*"), *program.parent.parent.glob("lib*/libllama.*")]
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


def choose_build(setting: str | None = None) -> LlamaBuild | None:
    """Return the build for a value of `--llama-server`, or None if none is installed. Raises UsageError."""
    program = locate_program(setting)
    return _inspect_program(program, file_stamp(program)) if program else None


def read_version(program: Path) -> LlamaVersion:
    """Return what a program's `--version` says. The result is cached until the file changes."""
    return _read_version(program, file_stamp(program))


@lru_cache(maxsize=8)
def _read_version(program: Path, _stamp: tuple[int, ...]) -> LlamaVersion:
    try:
        return parse_version(run_listing(build_command(program, "--version"), with_stderr=True))
    except OSError:
        return LlamaVersion()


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
    version = read_version(program)
    if version.is_too_old:
        age = f"is {version.name}, which is" if version.number else "is"
        fault = f"{program} {age} older than b{OLDEST_BUILD}, so exo can only host it through servers.toml"
        return LlamaBuild(program, fault=fault)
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


def run_listing(argv: Sequence[str], *, with_stderr: bool = False) -> str:
    """Return a command's output. Raises OSError with the cause of a failure."""
    from exo_cli.engine.system.process_activity import run_probe  # Short commands avoid importing psutil.

    process = run_probe(argv, LIST_TIMEOUT_SECONDS)
    if process.returncode:
        last_line = process.stderr.strip().rpartition("\n")[2][:300]
        raise ChildProcessError(last_line or f"exit code {process.returncode}")
    return process.stdout + process.stderr if with_stderr else process.stdout
