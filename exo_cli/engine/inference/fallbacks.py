"""The runner's fallbacks: what it serves without, such as its GPU. Any thread may record one for its status."""

import sys
import threading

from exo_cli.engine.core.fallbacks import FALLBACK_TYPES, MAX_CAUSE_CHARS, MAX_REMEDY_CHARS, Fallback, FallbackKind

_fallbacks: dict[FallbackKind, Fallback] = {}
_lock = threading.Lock()


def report_fallback(kind: FallbackKind, cause: str, remedy: str = "") -> None:
    """Record and log a fallback, unless one of the same kind is already recorded.

    `cause` is logged, so it must not quote a request. `remedy` replaces the command that `FALLBACK_TYPES` suggests,
    unless it is too long or unprintable.
    """
    cause = " ".join(cause.encode(errors="replace").decode().split())  # One line of valid UTF-8.
    if len(remedy) > MAX_REMEDY_CHARS or not remedy.isprintable():
        remedy = ""
    with _lock:
        if kind not in _fallbacks:
            _fallbacks[kind] = Fallback(kind=kind, cause=cause[:MAX_CAUSE_CHARS], remedy=remedy)
            log_note(f"the model {FALLBACK_TYPES[kind].template.cause}", cause)


def clear_fallback(kind: FallbackKind) -> None:
    """Withdraw a fallback that has ended."""
    with _lock:
        _fallbacks.pop(kind, None)


def list_fallbacks() -> tuple[Fallback, ...]:
    """Return the fallbacks in force, oldest first."""
    with _lock:
        return tuple(_fallbacks.values())


def log_note(consequence: str, cause: str) -> None:
    """Write only to the runner's log: for a mode that the user chose, or one that concerns a single request."""
    sys.stderr.write(f"note: {consequence}: {cause}\n")
