"""What `exo doctor` looks at on this machine, whether or not a node runs: programs, engines, memory, disk, ports."""

import fcntl
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from shlex import quote

from exo_cli import __version__
from exo_cli.api import Host
from exo_cli.commands.doctor.finding import NOTE, WELL, WRONG, Finding
from exo_cli.engine.core.quantities import bytes_said
from exo_cli.engine.installation import backend_install_command

FEW_BYTES, SCARCE_BYTES = 5 << 30, 1 << 30
_HEAD_BYTES = 4096


def programs(environment: Mapping[str, str]) -> Iterator[Finding]:
    """Every `exo` on PATH: programs of others have this name too, and the first one is what runs."""
    folders = dict.fromkeys(Path(each) for each in environment.get("PATH", "").split(os.pathsep) if each)
    there = [file for folder in folders if os.access(file := folder / "exo", os.X_OK) and file.is_file()]
    own = Path(sys.executable).with_name("exo")
    if not there:
        yield Finding(
            "program", NOTE, f"exo is not on PATH; this one is {own}", f"export PATH={quote(str(own.parent))}:$PATH"
        )
        return
    for place, file in enumerate(there):
        is_ours = _is_ours(file)
        what = f"exo-cli {__version__}" if file == own else "another exo-cli" if is_ours else "another program"
        if place == 0:
            state, remedy = (WELL, None) if is_ours else (WRONG, f"alias exo={quote(str(own))}")
            yield Finding("program", state, f"exo is {file}, {what}", remedy)
        elif file.resolve() != there[0].resolve():
            yield Finding("program", NOTE, f"{file}, {what}, comes later on PATH", "type -a exo")


def _is_ours(file: Path) -> bool:
    try:
        with file.open("rb") as opened:
            return b"exo_cli" in opened.read(_HEAD_BYTES)
    except OSError:
        return False


def engines(host: Host) -> Iterator[Finding]:
    """What models can run on here."""
    from exo_cli.engine.core.engines import ENGINES
    from exo_cli.engine.probe import backends

    has = backends(host.config.cache)
    if has.fault:
        yield Finding("engine", WRONG, has.fault, backend_install_command())
    else:
        # What runs on no backend plays a script, for tests.
        real = [each for each in has.engines if each not in ENGINES or ENGINES[each].backends or ENGINES[each].is_extra]
        yield Finding("engine", WELL, f"{', '.join(real)} on {', '.join(has.names)}")
        if "mlx" not in has.engines:
            detail = "mlx is unavailable, so only GGUF models run, each on one node"
            yield Finding("engine", NOTE, detail, backend_install_command())


def memory() -> Iterator[Finding]:
    """Whether a model would have room."""
    from exo_cli.engine.machine import memory_bytes

    total, available = memory_bytes()
    free = f"{bytes_said(available)} of {bytes_said(total)} are free"
    is_scarce = available < SCARCE_BYTES
    yield Finding("memory", NOTE if is_scarce else WELL, free, "exo models fit" if is_scarce else None)


def disk(host: Host) -> Iterator[Finding]:
    """Room for models, and for the log."""
    from exo_cli.engine.probe import free_disk_bytes

    for name, folder in (("models", host.config.models), ("log", host.config.log)):
        there = next(each for each in (folder, *folder.parents) if each.exists())
        free = free_disk_bytes(folder)
        state = WRONG if free < SCARCE_BYTES else NOTE if free < FEW_BYTES else WELL
        if os.access(there, os.W_OK | os.X_OK):
            remedy = None if state == WELL else "exo models" if name == "models" else f"df -h {quote(str(there))}"
            yield Finding("disk", state, f"{bytes_said(free)} are free for the {name} in {folder}", remedy)
        else:
            yield Finding("disk", WRONG, f"the {name} cannot be written in {there}", f"ls -ld {quote(str(there))}")


def models(host: Host) -> Iterator[Finding]:
    """Report models that may be corrupt, and the disk space taken by cached GGUF conversions."""
    from exo_cli.engine.store.conversions import ConversionCache
    from exo_cli.engine.store.inventory import stored_models
    from exo_cli.engine.store.places import places

    for model in stored_models([place for place in places(host.config.models, os.environ) if place.is_ours]):
        if model.warning:
            yield Finding("models", NOTE, f"{model.name} {model.warning}", "exo models import FILE.gguf NEW_NAME")
    if size := sum(entry.here_bytes for entry in ConversionCache(host.config.converted).entries()):
        yield Finding("models", WELL, f"cached GGUF conversions take {bytes_said(size)} in {host.config.converted}")


def ports(*, node_runs: bool) -> Iterator[Finding]:
    """Whether a node would find ports, and the ranks of a split model theirs. Raises ConflictError: it would not."""
    from exo_cli.engine.core.errors import ConflictError
    from exo_cli.engine.net.addresses import BLOCK, first_free_block
    from exo_cli.engine.node import RING_PORTS

    if not node_runs:
        first = first_free_block()
        yield Finding("ports", WELL, f"a node would take {first} to {first + BLOCK - 1}")
    try:
        first_free_block(starts=tuple(RING_PORTS)[: 1 - BLOCK])
    except ConflictError:
        taken = f"ports {RING_PORTS[0]} to {RING_PORTS[-1]} are in use, and split models need some"
        yield Finding("ports", WRONG, taken, "exo runners")


def locks(host: Host, *, node_answers: bool) -> Iterator[Finding]:
    """What a process holds that does not answer, or left behind."""
    socket = host.config.control_socket
    if node_answers:
        yield Finding("socket", WELL, str(socket))
        return
    if (pid := _holder(host.config.lock)) is not None:
        from exo_cli.engine.client.endpoint import how_to_end

        yield Finding("lock", WRONG, f"pid {pid} holds {host.config.lock} and does not answer", how_to_end(pid))
    elif socket.exists():
        yield Finding("socket", NOTE, f"{socket} was left by a node that was killed", "exo node start --detach")


def _holder(lock: Path) -> int | None:
    """Who holds it; a file that nobody holds says nothing."""
    try:
        with lock.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                text = file.read(32).strip()
                return int(text) if text.isdigit() else None
    except OSError:
        return None
    return None
