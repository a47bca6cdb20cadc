"""Constants and request handling shared by all transports.

An empty response signals that the handler failed. Real responses are JSON, which is never empty.
"""

import logging

from exo_cli.engine.ports import Handler

_log = logging.getLogger(__name__)

TOPICS = ("events", "gossip")
CONTROL_WORKERS = 32
DATA_WORKERS = 64  # each long poll or chat occupies a worker until it ends

DIAL_TIMEOUT_SECONDS = 2.0  # after this, a peer counts as unreachable
SECRET_MISMATCH = "cluster secret mismatch"
FAILED_RESPONSE = b""


async def invoke_handler(handler: Handler, request: bytes) -> bytes:
    """Return the handler's response, or FAILED_RESPONSE if it raises, so one bad request cannot stop the server."""
    try:
        response = await handler(request)
    except Exception:
        _log.exception("handler failed on a request of %d bytes", len(request))
        return FAILED_RESPONSE
    if not response:
        _log.error("handler returned an empty response to a request of %d bytes", len(request))
    return response
