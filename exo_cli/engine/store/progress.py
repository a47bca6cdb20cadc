"""Progress of the slow steps before a model is placed: hashing, checking, reloading and measuring.

These steps lie deep below a request's handler, so the handler's listener reaches them in a context variable.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.concurrency import run_with_background

REPORT_SECONDS = 2.0
"""A step that is faster reports nothing."""
Listener = Callable[[str], Awaitable[None]]
_listener = ContextVar[Listener | None]("progress_listener", default=None)


@contextmanager
def listen_to_progress(listener: Listener) -> Iterator[None]:
    """Pass the progress of this task and its children to `listener` while the block runs."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


@contextmanager
def emit_progress(emit: rpc.Emit[rpc.ProgressEvent]) -> Iterator[None]:
    """Send the progress of the block to a client, as `waiting` events."""
    with listen_to_progress(lambda text: emit({"type": "waiting", "text": text})):
        yield


async def report_progress(text: str) -> None:
    """Pass one line to the listener, if there is one."""
    if listener := _listener.get():
        await listener(text)


async def run_with_progress[T](step: Callable[[], Awaitable[T]], describe: Callable[[], str]) -> T:
    """Run `step` and return its result. Report `describe()` at intervals meanwhile."""
    results = list[T]()

    async def run() -> None:
        results.append(await step())

    async def report() -> None:
        while True:
            await trio.sleep(REPORT_SECONDS)
            await report_progress(describe())

    await run_with_background(run, report)
    return results[0]
