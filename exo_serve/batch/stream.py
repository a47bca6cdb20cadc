"""Run rows as they are read, and print their records in input order. Only a window of rows is in memory."""

from collections.abc import Iterator
from dataclasses import dataclass, field

import trio

from exo_cli.api import ExoError, Host, JsonObject
from exo_serve.batch.dispatcher import Dispatcher
from exo_serve.batch.index import RowIndex
from exo_serve.batch.layout import build_record
from exo_serve.batch.requests import RowRequest, ServedModel
from exo_serve.batch.tally import Tally

MAX_UNPRINTED_ROWS = 512
"""How far the input may run ahead of a slow row, or of a slow reader of the output."""


@dataclass(slots=True)
class _Slot:
    """A row's place in the output."""

    request: RowRequest
    result: JsonObject = field(default_factory=JsonObject)
    is_done: trio.Event = field(default_factory=trio.Event)

    def finish(self, result: JsonObject) -> None:
        self.result = result
        self.is_done.set()


class StreamDispatcher(Dispatcher):
    """A dispatcher whose rows come from an iterator that may block. It uses the index only to number equal rows.

    Each `run` answers the row that `peek` returned and those that follow it. It ends at a row for another model, or
    once no row is running, since an idle model may be unloaded. The caller then loads the next row's model.
    """

    def __init__(self, host: Host, index: RowIndex, requests: Iterator[RowRequest], tally: Tally) -> None:
        super().__init__(host, index)
        self._requests = requests
        self._tally = tally
        self._next: RowRequest | None = None
        self._input_error: ExoError | None = None

    def peek(self) -> RowRequest | None:
        """Return the next row that can run, after printing the errors of any before it, or None at the end.

        Raises ExoError if the input is malformed, once all earlier rows are printed.
        """
        self._next = self._next or self._read()
        while self._next and self._next.row.problem:
            self._print(self._next, self._fail_bad_row(self._index.take_key(""), self._next))
            self._next = self._read()
        if self._input_error:
            raise self._input_error
        return self._next

    def skip(self) -> None:
        """Drop the row that `peek` returned."""
        self._next = None

    def _read(self) -> RowRequest | None:
        try:
            return next(self._requests, None)
        except ExoError as error:
            self._input_error = error
            return None

    def _print(self, request: RowRequest, result: JsonObject) -> None:
        self._console.json_line(build_record(request, result))
        self._tally.add(request, result)

    async def _run_rows(self, model: ServedModel) -> None:
        assert self._next is not None, "`peek` has found a row"
        route = self._next.route
        room = trio.Semaphore(MAX_UNPRINTED_ROWS - 1)  # The first row takes its place at once.
        unprinted, to_print = trio.open_memory_channel[_Slot](MAX_UNPRINTED_ROWS)
        async with trio.open_nursery() as nursery, unprinted:
            nursery.start_soon(self._print_in_order, to_print, room)
            while (request := self._next) and (request.row.problem or request.route == route):
                slot = _Slot(request)
                unprinted.send_nowait(slot)
                await self._start_row(nursery, model, slot)
                await room.acquire()
                self._next = await trio.to_thread.run_sync(self._read, abandon_on_cancel=True)
                if not self._window.borrowed_tokens:
                    break

    async def _start_row(self, nursery: trio.Nursery, model: ServedModel, slot: _Slot) -> None:
        request = slot.request
        if request.row.problem:
            slot.finish(self._fail_bad_row(self._index.take_key(""), request))
            return
        identity = request.identify(request.to_node_request(model.preset), model.identifying_weights)
        key = self._index.take_key(identity)
        await self._window.acquire_on_behalf_of(key)
        nursery.start_soon(self._fill_slot, model, key, slot)

    async def _fill_slot(self, model: ServedModel, key: str, slot: _Slot) -> None:
        slot.finish(await self._answer(model, key, slot.request))

    async def _print_in_order(self, slots: trio.MemoryReceiveChannel[_Slot], room: trio.Semaphore) -> None:
        async for slot in slots:
            await slot.is_done.wait()
            # A full pipe must not stop the running rows, or keep a signal from ending the job.
            await trio.to_thread.run_sync(self._print, slot.request, slot.result, abandon_on_cancel=True)
            room.release()

    def _count_rows_left(self) -> int:
        """The end is unknown, so assume that it is far."""
        return MAX_UNPRINTED_ROWS

    def _show_progress(self) -> None:
        """Only explain a stall. A progress line would mix with what the rest of the pipeline prints."""
        if reason := self._explain_stall():
            self._warn_once(f"waiting: {reason}")
