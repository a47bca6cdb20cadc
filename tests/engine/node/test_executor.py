"""Planner actions that run after the state they were planned for has changed."""

import trio.testing

from exo_cli.engine.core.scheduler.reconciler import Reconciler
from exo_cli.engine.core.tasks import DownloadModel
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.node.executor import ActionExecutor
from tests.support.builders import make_state


async def test_download_for_a_deleted_instance_does_not_block_later_downloads(nursery):
    reconciler, state = Reconciler("a"), make_state(nodes=("a",))
    reconciler.local.downloading.add("model")

    async def enqueue(change):
        for report in reconciler.downloads.handle_progress(change.progress, 0.0):
            reconciler.settle_report(report, state)

    executor = ActionExecutor(
        nursery=nursery,
        enqueue=enqueue,
        state=lambda: state,
        downloads=DownloadManager(None, "a", enqueue),
        node_id="a",
        ring_ports=range(0),
        **dict.fromkeys(("local_runner", "host", "requests", "ring_host", "threads", "secret")),
    )
    executor.execute(DownloadModel(instance_id="i-deleted", model_id="model"))
    await trio.testing.wait_all_tasks_blocked()
    assert reconciler.local.downloading == set()
