"""Two things at once, of which one is only there for the other: telling how far it is, while it is at it."""

from collections.abc import Awaitable, Callable

import trio

Work = Callable[[], Awaitable[object]]


async def beside(work: Work, talk: Work) -> None:
    """Do `work`, and `talk` for as long as that takes.

    The first error of either ends both and is raised as it is: what leaves a nursery is a group, which nobody above
    looks into.
    """
    fault: Exception | None = None
    async with trio.open_nursery() as nursery:

        async def until_it_ends(one: Work) -> None:
            nonlocal fault
            try:
                await one()
            except Exception as error:
                fault = fault or error
            nursery.cancel_scope.cancel()

        nursery.start_soon(until_it_ends, talk)
        await until_it_ends(work)
    if fault is not None:
        raise fault
