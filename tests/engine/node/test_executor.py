"""Planner actions that run after the state they were planned for has changed."""

from types import SimpleNamespace

import trio.testing

from exo_cli.engine.core.scheduler.planner import LocalRunner
from exo_cli.engine.core.scheduler.reconciler import Reconciler
from exo_cli.engine.core.tasks import CreateRunner, DownloadModel
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.node.executor import ActionExecutor
from exo_cli.engine.runner.protocol import LimitCache, Memory
from tests.support.builders import make_instance, make_state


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


async def test_cache_limit_is_kept_while_another_rank_is_absent(nursery):
    instance, commands = make_instance("i", "ab"), []
    state = make_state(nodes="ab", instances=[instance])

    async def send(command):
        commands.append(command)

    async def run(_assign, on_start, on_report):
        on_start(SimpleNamespace(send=send))
        await on_report(Memory(resident_bytes=1))
        await trio.sleep_forever()

    async def limit_caches():
        await trio.testing.wait_all_tasks_blocked()
        executor.limit_caches()
        await trio.testing.wait_all_tasks_blocked()

    executor = ActionExecutor(
        nursery=nursery,
        state=lambda: state,
        local_runner=lambda runner_id: LocalRunner(runner_id, instance, attempt=1),
        host=SimpleNamespace(run=run),
        node_id="a",
        ring_ports=range(0),
        threads=lambda: 1,
        **dict.fromkeys(("enqueue", "downloads", "requests", "ring_host", "secret")),
    )
    executor.execute(CreateRunner(instance_id="i", runner_id="i-0"))
    await limit_caches()
    [limit] = commands
    assert isinstance(limit, LimitCache)
    assert min(limit.spare_bytes) > 0

    del state.nodes["b"], state.instances["i"]
    await limit_caches()
    assert commands == [limit]
