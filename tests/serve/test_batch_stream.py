"""A job without an output file reads only a window ahead of what it has printed."""

from contextlib import closing
from types import SimpleNamespace

import trio

from exo_serve.batch.index import RowIndex
from exo_serve.batch.requests import RequestBuilder, ServedModel
from exo_serve.batch.rows import Row
from exo_serve.batch.stream import MAX_UNPRINTED_ROWS, StreamDispatcher
from exo_serve.batch.tally import Tally


def test_a_slow_row_holds_back_the_input():
    builder = RequestBuilder("m", str, False, None, {"sampling": {}}, {})
    printed, leads = [], []
    n_rows = 2 * MAX_UNPRINTED_ROWS
    is_window_full = trio.Event()

    def read():
        for number in range(n_rows):
            leads.append(number - len(printed))
            yield builder.build(Row("-", number, {}, str(number)))

    class Echo(StreamDispatcher):
        async def _monitor(self, model):
            self._window.total_tokens = 4

        async def _generate_with_retries(self, model, key, request):
            if request.row.line == 0:
                await is_window_full.wait()
                await trio.sleep(0.1)  # An unbounded reader would now run further ahead.
            if request.row.line == MAX_UNPRINTED_ROWS - 1:
                is_window_full.set()
            return {"id": key, "output": request.row.line}

    console = SimpleNamespace(json_line=printed.append, note=print, end_progress=lambda: None)
    with closing(RowIndex()) as index:
        stream = Echo(SimpleNamespace(console=console, async_client=lambda: None), index, read(), Tally(()))
        while stream.peek():
            stream.run(ServedModel("m", [], {}), None)
    assert [record["output"] for record in printed] == list(range(n_rows))
    assert max(leads) == MAX_UNPRINTED_ROWS - 1
