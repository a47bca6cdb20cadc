"""Run a task alongside a background task, such as a progress reporter."""

from collections.abc import Awaitable, Callable

import trio

Work = Callable[[], Awaitable[object]]


async def beside(work: Work, talk: Work) -> None:
    """Run `main` and `background` concurrently until either finishes, then cancel the other.

    The first exception is re-raised unwrapped, because callers do not handle exception groups.
    """
    first_error: Exception | None = None
    async with trio.open_nursery() as nursery:

        async def until_it_ends(one: Work) -> None:
            nonlocal first_error
            try:
                await one()
            except Exception as error:
                first_error = first_error or error
            nursery.cancel_scope.cancel()

        nursery.start_soon(until_it_ends, talk)
        await until_it_ends(work)
    if first_error is not None:
        raise first_error
