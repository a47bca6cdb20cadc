"""A runner that cannot answer is never Ready: faults on a real node with SmolLM2-135M, on every engine.

After a fault, a chat gets the right answer, or else `exo status --check` names the host and the cause. The log has that
cause, replay shows it in one incident, and its remedy works once the fault is undone.
To add a fault, add a row to `FAULTS`. `SLOW_CASES` has one case for each cause, and `make explore` runs the others.
"""

import os
import re
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.e2e import disk_faults, host_faults
from tests.e2e.cluster import wait_until
from tests.faults.desk import ENGINES, HOST, LLAMACPP, MODELS, Desk, damage, empty, kill, once, start_desk
from tests.faults.diagnosis import DIAGNOSIS_SECONDS, RECOVERY_SECONDS, combine, list_incidents, paste
from tests.faults.nan_weights import corrupt_file, corrupt_memory

pytestmark = [pytest.mark.slow, pytest.mark.model, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(1200)]


@contextmanager
def run_cleaner(desk: Desk) -> Iterator[None]:
    with empty(desk.temporary, desk.paths.cache, desk.paths.runtime):
        wait_until(desk.show, "a new control socket", DIAGNOSIS_SECONDS)
        yield


def damage_weights(action: Callable[[Path], object]) -> Callable[[Desk], AbstractContextManager]:
    """Damage the file, and kill the runner so that the next one has to read it."""
    return lambda desk: combine(damage(desk, desk.weights, action), kill(desk))


def replace_file(source: Path, target: Path) -> None:
    target.unlink()  # The loaded model keeps its pages.
    shutil.copy(source, target)


def erase_page(file: Path) -> None:
    """Write ones over 4 KiB in the middle of a file, as erased flash memory reads."""
    with file.open("r+b") as stream:
        stream.seek(file.stat().st_size // 2)
        stream.write(b"\xff" * 4096)


@contextmanager
def run_out_of_memory(desk: Desk, *, is_lasting: bool) -> Iterator[None]:
    """Have the kernel kill the runners that start under a limit. It spares the node, which is smaller."""
    with ExitStack() as limit:
        limit.enter_context(host_faults.memory_limit([desk.pid], 120 << 20))
        desk.call("restart", runner_id=HOST)
        if not is_lasting:
            wait_until(desk.list_causes, "a kill")
            limit.close()
        yield


def limit(process: psutil.Process, resource: int, value: int) -> AbstractContextManager:
    return once(process.rlimit, resource, (value, value))


@dataclass(frozen=True)
class Fault:
    """A fault and what must become of it.

    Attributes:
        cause: A pattern for a cause in the log. None means that no runner may fail.
        diagnosis: A pattern for the cause in `exo status --check`. None means that the node must heal unaided.
    """

    inject: Callable[[Desk], AbstractContextManager]
    cause: str | None
    diagnosis: str | None = None
    engines: tuple[str, ...] = ENGINES


FAULTS = {
    "cleaner": Fault(run_cleaner, None),
    "cleaner-and-kill": Fault(lambda d: combine(run_cleaner(d), kill(d)), "signal"),
    "state-removed-and-kill": Fault(lambda d: combine(once(shutil.rmtree, d.paths.state), kill(d)), "signal"),
    "socket-removed": Fault(lambda d: empty(d.paths.runner_sockets), "health_check", engines=LLAMACPP),
    "server-killed": Fault(lambda d: once(d.server.kill), "signal"),
    "server-terminated": Fault(lambda d: once(d.server.terminate), "signal"),
    "server-crashed": Fault(lambda d: once(d.server.send_signal, signal.SIGSEGV), "engine_error"),
    "server-stopped": Fault(lambda d: once(d.server.suspend), "stall"),
    "nan-in-memory": Fault(lambda d: once(corrupt_memory, d.server), "health_check"),
    "no-file-descriptors": Fault(
        lambda d: limit(d.runner, psutil.RLIMIT_NOFILE, 3), "resource_limit", engines=LLAMACPP
    ),
    "server-has-no-file-descriptors": Fault(
        # A blocked `accept` already has its descriptor, so one more chat may succeed.
        lambda d: combine(limit(d.server, psutil.RLIMIT_NOFILE, 3), once(d.ask)),
        "stall",
        engines=LLAMACPP,
    ),
    "one-oom-kill": Fault(lambda d: run_out_of_memory(d, is_lasting=False), "host_memory"),
    "oom-kills": Fault(lambda d: run_out_of_memory(d, is_lasting=True), "host_memory", "out of memory"),
    "file-deleted": Fault(lambda d: damage(d, d.weights, Path.unlink), None),
    "file-truncated": Fault(
        lambda d: damage(d, d.weights, lambda file: os.truncate(file, 1 << 20)),
        None,
        "is truncated|extends past the end of the file",
    ),
    "file-deleted-and-kill": Fault(damage_weights(Path.unlink), "file_missing", "model.* was not found"),
    "file-truncated-and-kill": Fault(
        damage_weights(lambda file: os.truncate(file, 1 << 20)), "file_missing", "model.* is incomplete"
    ),
    "file-replaced-and-kill": Fault(
        damage_weights(lambda file: shutil.copy(MODELS.gguf("135m", "F16"), file)),
        "file_(changed|missing)",  # MLX cannot load a GGUF file under the name of its weights.
        "model.* (differs|is incomplete)",
        ("mlx",),
    ),
    "file-replaced-by-another-model": Fault(
        lambda d: damage(d, d.weights, lambda file: replace_file(MODELS.gguf("135m", "Q4_K_M"), file)),
        None,
        engines=LLAMACPP,
    ),
    "file-unreadable-and-kill": Fault(
        damage_weights(lambda file: file.chmod(0)), "file_unreadable", "model.* cannot be read .Permission denied"
    ),
    "nan-in-file-and-kill": Fault(damage_weights(corrupt_file), "engine_error", "NaN"),
    "erased-page-and-kill": Fault(damage_weights(erase_page), "engine_error", "NaN", ("mlx",)),
    "disk-unplugged-and-kill": Fault(
        lambda d: combine(disk_faults.unmount_disk(d.disk), kill(d)), "file_missing", "model.* was not found"
    ),
    "program-removed-and-kill": Fault(
        lambda d: combine(damage(d, d.link, Path.unlink), kill(d)), "installation", "llama-server", LLAMACPP
    ),
}
SLOW_CASES = {
    ("cleaner-and-kill", "llamacpp"),
    ("server-crashed", "llamacpp"),
    ("server-stopped", "llamacpp"),
    ("nan-in-memory", "mlx"),
    ("no-file-descriptors", "llamacpp"),
    ("oom-kills", "mlx"),
    ("file-replaced-by-another-model", "llamacpp"),
    ("file-unreadable-and-kill", "llamacpp"),
    ("disk-unplugged-and-kill", "llamacpp"),
    ("program-removed-and-kill", "llamacpp"),
}
CASES = [
    pytest.param(name, engine, marks=() if (name, engine) in SLOW_CASES else pytest.mark.explore)
    for name, fault in FAULTS.items()
    for engine in fault.engines
]


def list_faults(desk: Desk) -> list[str]:
    return [fault["what"] for fault in desk.call("status")["item"]["faults"]]


def assert_heals(desk: Desk) -> None:
    if "Paris" not in (answer := desk.ask()):
        assert answer.startswith("error: the model produced NaN")  # After some nonsense, which cannot be resumed.
        assert "Paris" in desk.ask()
    # The new runner can answer before its node has cleared the old one's stall.
    wait_until(lambda: not list_faults(desk), "the faults to end", DIAGNOSIS_SECONDS)


def assert_names_fault(desk: Desk, diagnosis: str) -> None:
    def is_diagnosis(text: str) -> bool:
        return bool(re.search(diagnosis, text)) and HOST in re.sub(r"/\S+", "", text)

    with suppress(AssertionError):  # The command's output explains a failure better.
        wait_until(lambda: any(map(is_diagnosis, list_faults(desk))), "a diagnosis", DIAGNOSIS_SECONDS)
    check = desk.exo("status", "--check")
    assert check.code in {7, 8}, check
    assert is_diagnosis(check.err), check


@pytest.mark.parametrize(("name", "engine"), CASES)
def test_fault_heals_or_is_named(name, engine, tmp_path_factory):
    fault = FAULTS[name]
    with start_desk(tmp_path_factory.mktemp("n"), engine) as desk:
        with fault.inject(desk):
            if fault.diagnosis:
                assert_names_fault(desk, fault.diagnosis)
            else:
                assert_heals(desk)
            causes = desk.list_causes()
            incidents = list_incidents(desk)
        if fault.diagnosis:
            for incident in incidents:
                if incident["remedy"]:
                    paste(desk, incident["remedy"], "bash")
            wait_until(lambda: not list_faults(desk), "the recovery", RECOVERY_SECONDS)
            assert "Paris" in desk.ask()
        assert not [fallback for runner in desk.runners() for fallback in runner.get("fallbacks", ())]

    if fault.cause is None:
        assert (causes, incidents) == ([], [])
    else:
        assert any(re.fullmatch(fault.cause, cause) for cause in causes), causes
        assert len({incident["at"] for incident in incidents}) == 1, incidents
