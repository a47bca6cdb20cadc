"""Waits time out on lack of progress, unless the request sets a total."""

import pytest
import trio

from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.events import DownloadKind, DownloadProgress, NodeDownloadProgress
from exo_cli.engine.log.feed import get_head
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.server import discard_event
from exo_cli.engine.store.progress import report_progress
from tests.engine.rpc.handlers.test_watch import CREATED, INSTANCE, FakeNode, make_status_event, run_wait
from tests.support.builders import RoutingNode, make_master_replica
from tests.support.tiers import sample_first


class SlowNode(FakeNode):
    """Apply one batch of events every 100 seconds."""

    now, leftover_ids = RoutingNode.now, ()

    def __init__(self, *batches):
        super().__init__(*batches)
        vars(self.replica).update(vars(make_master_replica()))
        self.event_loop.read_log = self.read_log

    async def read_log(self, read):
        """Read without a thread, during which the mock clock would jump to the deadline."""
        return read(self.event_log, get_head(self.state))

    async def wait_changed(self, _seconds):
        await trio.sleep(100)
        self.apply_events(*self.batches.pop(0) if self.batches else ())


def downloaded(count, model_id=INSTANCE.model_card.model_id):
    progress = DownloadProgress(
        node_id="a", model_id=model_id, kind=DownloadKind.ONGOING, downloaded_bytes=count, total_bytes=1 << 40
    )
    return NodeDownloadProgress(download_progress=progress)


async def wait(node, total):
    await run_wait(node, "instance/i", within=total)


async def chat(node, total):
    params = {"messages": [{"role": "user", "content": "hi"}], "timeout_seconds": total}
    await GenerationHandlers(node).chat(params, discard_event)


@pytest.mark.parametrize("method", sample_first([wait, chat]))
@pytest.mark.parametrize(
    ("make_event", "total", "expected_seconds"),
    sample_first(
        [
            (downloaded, None, 3600),
            (lambda i: downloaded(i or 1 << 40), None, 3600),
            (downloaded, 1000, 1000),
            (lambda i: make_status_event("Loading", layers_loaded=i), None, 3600),
            (lambda i: make_status_event("Loading", layers_loaded=i % 2), None, 800),
            (lambda i: downloaded(i, "other"), None, 600),
        ]
    ),
    ids=["downloading", "after hashing", "total", "loading", "restarting", "other model"],
)
async def test_deadline_follows_progress(autojump_clock, method, make_event, total, expected_seconds):
    node = SlowNode(*([make_event(i)] for i in range(30)))
    node.apply_events(CREATED)
    with pytest.raises(WaitTimeoutError):
        await method(node, total)
    assert trio.current_time() == expected_seconds


async def test_hashing_extends_wait_for_on_demand_placement(autojump_clock, monkeypatch):
    # While a thread resolves the name, the clock jumps from one wait notice to the next.
    placed_at = []

    async def place(_handlers, _params):
        placed_at.append(trio.current_time())
        while True:
            await report_progress(f"hashing mine: {min(10, (trio.current_time() - placed_at[0]) // 100):.0f} %")
            await trio.sleep(2)

    monkeypatch.setattr(InstanceHandlers, "place_model", place)
    params = {"messages": [{"role": "user", "content": "hi"}], "model": "mine", "place": True}
    with pytest.raises(WaitTimeoutError):
        await GenerationHandlers(SlowNode()).chat(params, discard_event)
    assert trio.current_time() - placed_at[0] == 1600
