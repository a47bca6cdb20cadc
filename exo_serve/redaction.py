"""What a guest is told of errors and waits.

A node's messages are written for its owner, and name machines, paths, URLs and commands. A guest gets only those that
describe its own request, so a new kind of error is private by default.
"""

import logging
import re

from exo_cli.api import ExitCode, ExoError
from exo_serve.http import Exchange

_LOG = logging.getLogger(__name__)
_HTTP_CODES = frozenset({"guest_key", "unknown_url", "method_not_allowed", "too_large", "too_slow", "bad_body"})
_REQUEST_CODES = frozenset({"usage", "bad_request", "context_overflow", "unsupported", "missing_capability"})
_LOCATION = re.compile(r"""://|(?:^|[\s'"(=])(?:[~.]*/\w|[A-Z]:\\|--\w|i-\w{8})|\b\d+(?:\.\d+){3}\b""")
"""A URL, path, command-line option, instance ID or IP address. An engine or an adopted server may quote one."""
_MESSAGE_BY_CODE = {
    "busy": "the server is busy; try again later",
    "cancelled": "the request was cancelled",
    "stopping": "the server is stopping",
    "context_overflow": "it exceeds the model's context",
}
_MESSAGE_BY_EXIT_CODE = {
    ExitCode.USAGE: "the model cannot serve this request",
    ExitCode.NOT_FOUND: "the model or request was not found on this server",
    ExitCode.INFEASIBLE: "the model does not fit in the server's free memory",
    ExitCode.UNAVAILABLE: "the model is unavailable; try again later",
    ExitCode.TIMEOUT: "timed out waiting for the model",
}


def redact_error(exchange: Exchange, error: ExoError) -> ExoError:
    """Return an error as its caller may see it, with the same code. A withheld cause goes to the server's log."""
    if not exchange.caller.is_guest or error.code in _HTTP_CODES:
        return error
    is_field_error = "param" in error.details
    if is_field_error or (error.code in _REQUEST_CODES and not _LOCATION.search(error.message)):
        message = error.message
    elif error.code in _MESSAGE_BY_CODE:
        message = _MESSAGE_BY_CODE[error.code]
    else:
        message = _MESSAGE_BY_EXIT_CODE.get(error.exit_code, "the request failed on the server")
        may_quote_prompt = error.code in _REQUEST_CODES or "task_id" in error.details  # Prompts are never logged.
        cause = error.code if may_quote_prompt else error.message
        _LOG.warning("a request of %s failed: %.500a", exchange.caller.name, cause)
    return type(error)(message, code=error.code, exit_code=error.exit_code, details=error.details)


def redact_wait_reason(exchange: Exchange, reason: str) -> str:
    """Return the reason for a wait as its caller may see it."""
    if not exchange.caller.is_guest or not reason:
        return reason
    progress = re.match(r"prefilling \d+/\d+ tokens", reason)
    return progress[0] if progress else "waiting for the model"
