"""The progress line of `exo batch`, its response to Ctrl-C, and its check of the replicas."""

import signal
import time
from types import SimpleNamespace

import pytest
import trio

from exo_cli.api import ConflictError
from exo_serve.batch.dispatcher import Dispatcher
from exo_serve.batch.replicas import identify_model


def test_time_left_follows_from_the_rows_of_this_run_alone():
    lines = []
    host = SimpleNamespace(
        console=SimpleNamespace(progress=lines.append, info=print, note=print), async_client=lambda: None
    )
    index = SimpleNamespace(n_rows=1000, n_done=600)
    dispatcher = Dispatcher(host, index)
    dispatcher._show_progress()
    assert lines == ["rows: 600/1000"]

    index.n_done += 100
    dispatcher._n_run = 100
    dispatcher.failures["truncated"] = 2
    dispatcher._started_at = time.monotonic() - 1510
    dispatcher._show_progress()
    assert lines[-1].startswith("rows: 700/1000, 2 failed, 1:15:")
    assert lines[-1].endswith(" left")


def test_ctrl_c_just_after_a_row_is_written_still_counts_it():
    finished = {}
    console = SimpleNamespace(info=print, note=print, end_progress=lambda: None)
    index = SimpleNamespace(iter_pending=lambda: [(1, "a", None), (2, "b", None)], finish_row=finished.__setitem__)
    journal = SimpleNamespace(append=lambda request, record: signal.raise_signal(signal.SIGINT))

    class Echo(Dispatcher):
        async def _monitor(self, model):
            await trio.sleep_forever()

        async def _generate_with_retries(self, model, key, request):
            return {"output": key} if key == "a" else await trio.sleep_forever()

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job starts with it ignored.
    try:
        with pytest.raises(KeyboardInterrupt):
            Echo(SimpleNamespace(console=console, async_client=lambda: None), index).run(None, journal)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert finished == {1: {"output": "a"}}


def test_replicas_with_different_weights_are_refused():
    def identify(**details):
        reply = {"items": [], "matches": [], "sources": [], **details}
        return identify_model(SimpleNamespace(follow=lambda _: reply), SimpleNamespace(stream=lambda _: None), "m")

    assert identify(weights=["m@1"], adopted_digests=["a", "a"]).weights == ["m@1"]
    for details in ({"weights": ["m@1", "m@2"]}, {"weights": ["m@"], "adopted_digests": ["a", "b"]}):
        with pytest.raises(ConflictError, match="different weights"):
            identify(**details)
