"""Turns the exception that ends a runner into its RunnerFailed report."""

import re
from collections.abc import Iterator

from exo_cli.engine.core.failure_causes import Defect, FailureCause
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.inference import EngineError
from exo_cli.engine.runner.health import HealthCheckError
from exo_cli.engine.runner.native_errors import classify_native_error
from exo_cli.engine.runner.worker import format_exception

_DEFECT_BY_PERMANENT_CODE = {
    "bad_model": Defect.BAD_MODEL,
    "unsupported_model": Defect.UNSUPPORTED_MODEL,
    "unsupported_strategy": Defect.UNSUPPORTED_MODEL,
    "no_backend": Defect.NO_BACKEND,
    "no_engine": Defect.NO_BACKEND,
    "foreign_code": Defect.REMOTE_CODE,
    "bad_server": Defect.BAD_SERVER,
}
"""The codes of the engine errors that a retry would repeat."""
_RESOURCE_ERROR = re.compile(r"malloc\]|out of memory|Failed to open|Unable to read|\(os error")
"""How MLX and tokenizers report memory and I/O errors, which they do not raise as MemoryError or OSError."""


def describe_failure(error: Exception, phase: str) -> RunnerFailed:
    """Return the report of a fatal error in the status `phase`.

    What an engine states in an EngineError counts, even if another error wraps it. Otherwise the message may quote a
    native library.
    """
    message = format_exception(error)
    native = classify_native_error(message)
    chain = list(_iter_engine_errors(error))
    permanent_defect = _find_permanent_defect(error)
    if not permanent_defect and (native.is_network_error or any(each.is_network_error for each in chain)):
        return RunnerFailed(error_message=message, phase=phase, is_network_error=True)
    cause = next((each.cause for each in chain if each.cause), native.cause)
    if cause is None and isinstance(error, HealthCheckError):
        cause = FailureCause.HEALTH_CHECK
    return RunnerFailed(
        error_message=message,
        phase=phase,
        cause=cause,
        signal=next((each.signal for each in chain if each.signal), None),
        defect=next((each.defect for each in chain if each.defect), permanent_defect),
        is_permanent=True if permanent_defect else None,
    )


def _iter_engine_errors(error: BaseException | None) -> Iterator[EngineError]:
    """Yield the engine errors among an exception and its causes, outermost first."""
    while error is not None:
        if isinstance(error, EngineError):
            yield error
        error = error.__cause__


def _find_permanent_defect(error: Exception) -> Defect | None:
    """Return why a retry would repeat an error, or None if it might not, as after an I/O or memory error."""
    cause = error.__cause__
    is_transient = isinstance(cause, OSError | MemoryError) or _RESOURCE_ERROR.search(str(cause))
    if is_transient or not isinstance(error, EngineError):
        return None
    return _DEFECT_BY_PERMANENT_CODE.get(error.code)
