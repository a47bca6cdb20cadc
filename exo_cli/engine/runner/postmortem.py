"""Finds why a runner failed, in the kernel's kill counts, its exit status, its last error and its model's files."""

import re
import signal
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.failure_causes import KV_OVERFLOW, SERVER_UNAVAILABLE, FailureCause, find_shortage
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.runner.protocol import HEALTH_CHECK_FAILED, PERMANENT_EXIT_CODES, Load
from exo_cli.engine.store.file_faults import FileFault, find_file_fault, identify_model_files
from exo_cli.engine.system.machine.pressure import describe_oom_kill, read_oom_kills
from exo_cli.engine.system.machine.resources import ROOT

if TYPE_CHECKING:
    from exo_cli.engine.system.filesystem.file_identity import FileIdentity

EXTERNAL_SIGNALS = frozenset({signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
_KILL_COUNT_SAMPLES = 8
"""The kernel counts a kill at once, but a large process can take several samples to exit."""
_DISK_SECONDS = 3.0
# Matched by text: the ring's watchdog can only write to stderr, and released nodes reject new report fields.
_NETWORK_ERROR = re.compile(
    r"rank \d+ (lost its connection|cannot join the ring|timed out after)|\[ring\]|while connecting to its group"
)
_BROKEN_INSTALLATION = re.compile(
    r"^(ImportError|ModuleNotFoundError): |No module named |is not installed|llama\.cpp is missing|^--llama-server: "
    r"|error while loading shared|cannot open shared object|Library not loaded|undefined symbol"
    r"|^cannot (start|run) .*No such file",
    re.MULTILINE,
)
_KILL_SIGNAL = re.compile(r"killed by signal (\d+)")


def find_stated_cause(message: str) -> FailureCause | None:
    """Return the cause that an error states itself: an outage, an overflow, a shortage or a broken installation."""
    if message.removeprefix(f"{HEALTH_CHECK_FAILED}: ").startswith(SERVER_UNAVAILABLE):
        return FailureCause.SERVER
    if KV_OVERFLOW in message:
        return FailureCause.KV_OVERFLOW
    if shortage := find_shortage(message):
        return shortage.cause
    return FailureCause.INSTALLATION if _BROKEN_INSTALLATION.search(message) else None


def _add_exit_status(status: RunnerFailed, exit_code: int | None) -> RunnerFailed:
    if exit_code is not None and exit_code < 0:
        return status.model_copy(update={"signal": -exit_code})
    return status.model_copy(update={"exit_code": exit_code})


class Postmortem:
    """Keeps the evidence about one runner process that is gone once it has failed."""

    def __init__(self, pid: int, root: Path = ROOT) -> None:
        self._pid = pid
        self._root = root
        self._kill_counts = deque[dict[str, int]](maxlen=_KILL_COUNT_SAMPLES)
        self._files: dict[Path, FileIdentity] = {}
        self.sample()

    def sample(self) -> None:
        """Record the kill counts, so that a later failure is compared only with recent ones."""
        self._kill_counts.append(read_oom_kills([self._pid], root=self._root))

    async def record_files(self, load: Load) -> None:
        """Record the identity of the files that the runner is about to load."""
        with trio.move_on_after(_DISK_SECONDS):
            for path in filter(None, (load.model_path, load.draft_path, load.adapter_path, load.projector_path)):
                self._files |= await trio.to_thread.run_sync(identify_model_files, Path(path), abandon_on_cancel=True)

    async def explain(self, status: RunnerFailed, exit_code: int | None, evidence: str = "") -> RunnerFailed:
        """Return a copy of the runner's reported `status`, with the failure's cause and the process's `exit_code`.

        The runner may report a failure as permanent, which means that a retry would repeat it. The result keeps that
        verdict, unless an outside kill or a damaged model file explains the failure. `evidence` is the whole error, if
        the status has only its summary.
        """
        message = evidence or status.error_message or ""
        # Trust only the code in the runner's report, because a library can end the process with any `exit_code`.
        is_permanent = status.exit_code in PERMANENT_EXIT_CODES.values()
        failure = _add_exit_status(status, exit_code)

        if not is_permanent and _NETWORK_ERROR.search(message):
            # The node may have killed the runner as stalled, but the network is to blame, so clear that cause.
            return failure.model_copy(update={"is_network_error": True, "cause": None})
        is_killed_by_node = failure.cause is not None  # The node sets a cause when it kills a runner.
        if not is_killed_by_node and (external_kill := self._explain_kill(failure)):
            return external_kill
        cause = find_stated_cause(message)
        if cause is None and (fault := await self._find_file_fault()):  # A retry can succeed once the file is restored.
            fields = {
                "cause": fault.cause,
                "path": str(fault.path),
                "error_message": f"{fault}: {status.error_message}",
            }
            return failure.model_copy(update=fields)
        if cause is None and message.startswith(HEALTH_CHECK_FAILED):
            cause = FailureCause.HEALTH_CHECK
        cause = cause or failure.cause or FailureCause.ENGINE_ERROR
        # False is stored as None, which keeps `is_permanent` out of the serialized status.
        return failure.model_copy(update={"cause": cause, "is_permanent": is_permanent or None})

    def _explain_kill(self, status: RunnerFailed) -> RunnerFailed | None:
        """Return `status` with the cause if the runner or its engine's server was killed from outside, or else None."""
        match = _KILL_SIGNAL.search(status.error_message or "")
        signal_number = int(match[1]) if match else None
        if signal_number not in EXTERNAL_SIGNALS:
            return None
        if signal_number == signal.SIGKILL and (shortage := describe_oom_kill(self._kill_counts, self._root)):
            message = f"{shortage}: {status.error_message}"
            return status.model_copy(update={"cause": FailureCause.HOST_MEMORY, "error_message": message})
        return status.model_copy(update={"cause": FailureCause.SIGNAL})

    async def _find_file_fault(self) -> FileFault | None:
        """Return the first recorded file that has changed or cannot be read. A disk that hangs is a fault too."""
        if not self._files:
            return None
        with trio.move_on_after(_DISK_SECONDS):
            return await trio.to_thread.run_sync(find_file_fault, self._files, abandon_on_cancel=True)
        first_file = next(iter(self._files))  # The check timed out, and it is unknown on which file.
        return FileFault(FailureCause.FILE_UNREADABLE, first_file, "is on a disk that does not respond")
