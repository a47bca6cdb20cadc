"""Constants and request handling shared by all transports.

An empty response signals that the handler failed. Real responses are JSON, which is never empty.
"""

import logging

from exo_cli.engine.ports import Handler

_log = logging.getLogger(__name__)

TOPICS = ("events", "gossip")
CONTROL_WORKERS = 32
DATA_WORKERS = 64  # each long poll or chat occupies a worker until it ends

NOBODY_SECONDS = 2.0  # after this, a peer counts as unreachable
OTHER_SECRET = "cluster secret mismatch"
FAILED = b""


async def answer(handler: Handler, question: bytes) -> bytes:
    """Return the handler's response, or FAILED_RESPONSE if it raises, so one bad request cannot stop the server."""
    try:
        response = await handler(question)
    except Exception:
        _log.exception("handler failed on a request of %d bytes", len(question))
        return FAILED
    if not response:
        _log.error("handler returned an empty response to a request of %d bytes", len(question))
    return response
