"""Completes the report of a failed runner from its exit status, the kernel's kill counts and its model's files."""

import signal
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.runner.protocol import Load
from exo_cli.engine.store.file_faults import FileFault, find_file_fault, identify_model_files
from exo_cli.engine.system.machine.pressure import describe_oom_kill, read_oom_kills
from exo_cli.engine.system.machine.resources import ROOT

if TYPE_CHECKING:
    from exo_cli.engine.system.filesystem.file_identity import FileIdentity

EXTERNAL_SIGNALS = frozenset({signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
_KILL_COUNT_SAMPLES = 8
"""The kernel counts a kill at once, but a large process can take several samples to exit."""
_DISK_SECONDS = 3.0
_SYMPTOMS = frozenset({None, FailureCause.STALL, FailureCause.HEALTH_CHECK, FailureCause.ENGINE_ERROR})
"""The causes that a damaged model file may lie behind."""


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

    async def explain(self, status: RunnerFailed, exit_code: int | None) -> RunnerFailed:
        """Return a copy of `status` with the process's exit status and, unless the network is to blame, a cause.

        A kill from outside overrides what `status` says, including that a retry would repeat the failure. So does a
        damaged model file, unless `status` has a specific cause.
        """
        failure = status.model_copy(update=_split_exit_code(exit_code))
        if status.is_network_error:
            return failure
        if status.signal in EXTERNAL_SIGNALS:
            return self._explain_kill(failure, status.signal)
        if status.cause in _SYMPTOMS and (fault := await self._find_file_fault()):
            failure = _override_cause(failure, fault.cause, f"{fault}: {status.error_message}")
            return failure.model_copy(update={"path": str(fault.path)})
        return failure.model_copy(update={"cause": status.cause or FailureCause.ENGINE_ERROR})

    def _explain_kill(self, status: RunnerFailed, signal_number: int | None) -> RunnerFailed:
        """Return `status` with the cause of the signal that killed the runner or its engine's server."""
        if signal_number == signal.SIGKILL and (shortage := describe_oom_kill(self._kill_counts, self._root)):
            return _override_cause(status, FailureCause.HOST_MEMORY, f"{shortage}: {status.error_message}")
        return _override_cause(status, FailureCause.SIGNAL, status.error_message)

    async def _find_file_fault(self) -> FileFault | None:
        """Return the first recorded file that has changed or cannot be read. A disk that hangs is a fault too."""
        if not self._files:
            return None
        with trio.move_on_after(_DISK_SECONDS):
            return await trio.to_thread.run_sync(find_file_fault, self._files, abandon_on_cancel=True)
        first_file = next(iter(self._files))  # The check timed out, and it is unknown on which file.
        return FileFault(FailureCause.FILE_UNREADABLE, first_file, "is on a disk that does not respond")


def _split_exit_code(exit_code: int | None) -> dict[str, int | None]:
    if exit_code is not None and exit_code < 0:
        return {"signal": -exit_code, "exit_code": None}
    return {"signal": None, "exit_code": exit_code}


def _override_cause(status: RunnerFailed, cause: FailureCause, message: str | None) -> RunnerFailed:
    """Return a copy of `status` that blames a cause which a retry may not meet again."""
    return status.model_copy(update={"cause": cause, "error_message": message, "is_permanent": None, "defect": None})
