"""Reads the cause of a failure in the words of Python, the loader, MLX, llama.cpp or a driver, which give only text."""

import re

from exo_cli.engine.core.failure_causes import FailureCause, find_shortage
from exo_cli.engine.core.runners import RunnerFailed

_MLX_RING_ERROR = "[ring]"
_BROKEN_INSTALLATION = re.compile(
    r"^(ImportError|ModuleNotFoundError): |No module named "
    r"|error while loading shared|cannot open shared object|Library not loaded|undefined symbol",
    re.MULTILINE,
)


def classify_native_error(message: str) -> RunnerFailed:
    """Return a failure with `message`, and with the cause that it shows, if any."""
    if _MLX_RING_ERROR in message:
        return RunnerFailed(error_message=message, is_network_error=True)
    if shortage := find_shortage(message):
        return RunnerFailed(error_message=message, cause=shortage.cause)
    if _BROKEN_INSTALLATION.search(message):
        return RunnerFailed(error_message=message, cause=FailureCause.INSTALLATION)
    return RunnerFailed(error_message=message)
