"""Decides whether a failed request was the runner's fault, by the runner's own results."""

from collections.abc import Callable

from exo_cli.engine.core.failure_causes import find_shortage
from exo_cli.engine.inference import Cancelled, Engine, EngineError, EngineOutput, GroupLostError
from exo_cli.engine.inference.health_check import INVALID_OUTPUT, CheckableEngine, is_suspect
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.runner.protocol import Done

MAX_SHORTAGES = 3
"""Placement reserves enough for any valid request, so repeated shortages are the host's, however small the check."""


class HealthCheckError(Exception):
    """The runner cannot answer. Its cause, if any, is the error of the minimal request."""


class HealthJudge:
    """Holds back the result of a suspect failure until the engine has shown that it works.

    A token of another request shows that. Otherwise the engine runs a minimal request once it is alone, so that no
    other request can make it fail. If it does fail, the held requests end with the runner, and their nodes resume them.
    """

    def __init__(self, engine: Engine, rank: int, send: Callable[[Done], None]) -> None:
        # Only rank 0 runs health checks, and only if its engine supports them. None disables the checks.
        self._engine = engine if rank == 0 and isinstance(engine, CheckableEngine) else None
        self._send = send
        self._held: list[Done] = []
        self._shortage_messages: list[str] = []  # Messages such as "out of memory" since the last successful task.
        self._is_check_due = self._has_invalid_output = False

    @property
    def is_in_doubt(self) -> bool:
        """Whether a suspect failure is unresolved. No request may start then, so that the engine drains for a check."""
        return bool(self._held) or self._has_invalid_output

    def report(self, done: Done, error: Exception | None) -> None:
        """Send a task's result, or hold it back if its `error` may mean that the engine is broken."""
        can_check_engine = self._engine is not None
        if can_check_engine and error is not None and is_suspect(error):
            self._handle_suspect_failure(done, error)
            return
        has_succeeded = done.reason in {"stop", "length"} and (done.usage.tokens or done.embeddings)
        if has_succeeded:
            # Errors such as "out of memory" stop the runner only if several occur in a row.
            self._shortage_messages.clear()
        self._send(done)

    def _handle_suspect_failure(self, done: Done, error: Exception) -> None:
        """Schedule a health check after a task failure that may mean that the engine is broken.

        Hold back the task's result until the engine is known to work, unless the task has produced invalid output.
        """
        self._is_check_due = True
        if done.code == INVALID_OUTPUT:
            self._has_invalid_output = True  # No new request starts until the health check has run.
            # The client has already received garbage, so fail the request now. If the result were held back and the
            # check failed, another runner would resume the request and continue from that garbage.
            self._send(done)
            return
        self._held.append(done)
        is_first_failure = len(self._held) == 1
        if is_first_failure:  # One shortage can fail a whole batch of tasks, and must be counted only once.
            self._record_any_shortage(error, message=done.error or "")

    def _record_any_shortage(self, error: Exception, message: str) -> None:
        """If an error's `message` reports a shortage of a resource such as memory, count it toward `MAX_SHORTAGES`."""
        # Search only system errors. Other messages may quote a prompt that happens to say "out of memory".
        is_system_error = isinstance(error, MemoryError | OSError | RuntimeError)
        if is_system_error and (shortage := find_shortage(message)):
            self._shortage_messages.append(shortage.evidence)

    def note_late_output(self, output: EngineOutput) -> None:
        """Take note of an output for a task that has already finished. The engine expects a check after it too."""
        self._is_check_due |= is_suspect(output)

    def release(self) -> None:
        """Send the held results, because the engine works or has been lost."""
        held = self._held
        self._held = []
        for done in held:
            self._send(done)

    def check_if_due(self, cancelled: Cancelled) -> None:
        """After a suspect failure, check the engine and send the held-back results. No task may be running.

        Raises:
            HealthCheckError: The check failed, or `MAX_SHORTAGES` requests in a row ran out of a resource.
            GroupLostError: A rank was lost.
        """
        if self._engine is None or not self._is_check_due:
            return
        self._is_check_due = self._has_invalid_output = False
        if len(self._shortage_messages) >= MAX_SHORTAGES:
            raise HealthCheckError(
                f"{len(self._shortage_messages)} requests in a row failed with {self._shortage_messages[-1]}"
            )
        try:
            with convert_panics():
                self._engine.check_health(cancelled)
        except GroupLostError:
            self.release()
            raise
        except Exception as error:
            reason = str(error) if isinstance(error, EngineError) else f"{type(error).__name__}: {error}"
            raise HealthCheckError(f"health check failed: {reason}") from error
        self.release()
