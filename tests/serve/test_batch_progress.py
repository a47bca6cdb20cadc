"""The progress line of `exo batch`."""

import time
from types import SimpleNamespace

from exo_serve.batch.dispatcher import Dispatcher


def test_time_left_follows_from_the_rows_of_this_run_alone():
    lines = []
    host = SimpleNamespace(console=SimpleNamespace(progress=lines.append, info=print), async_client=lambda: None)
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
