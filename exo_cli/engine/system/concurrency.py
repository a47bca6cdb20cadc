"""Run a task alongside a background task, such as a progress reporter."""

from collections.abc import Awaitable, Callable

import trio

AsyncTask = Callable[[], Awaitable[object]]


async def run_with_background(main: AsyncTask, background: AsyncTask) -> None:
    """Run `main` and `background` concurrently until either finishes, then cancel the other.

    The first exception is re-raised unwrapped, because callers do not handle exception groups.
    """
    first_error: Exception | None = None
    async with trio.open_nursery() as nursery:

        async def run_then_cancel(task: AsyncTask) -> None:
            nonlocal first_error
            try:
                await task()
            except Exception as error:
                first_error = first_error or error
            nursery.cancel_scope.cancel()

        nursery.start_soon(run_then_cancel, background)
        await run_then_cancel(main)
    if first_error is not None:
        raise first_error
