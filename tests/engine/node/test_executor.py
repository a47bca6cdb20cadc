"""Planner actions that run after the state they were planned for has changed."""

from types import SimpleNamespace

import pytest
import trio.testing

from exo_cli.engine.core.devices import DeviceReservation
from exo_cli.engine.core.runners import RunnerFailed, RunnerReady, RunnerRunning, RunnerShutdown
from exo_cli.engine.core.scheduler.planner import LocalRunner
from exo_cli.engine.core.scheduler.runner_reconciler import Reconciler
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import CreateRunner, DownloadModel, LoadModel
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.node.executor import ActionExecutor
from exo_cli.engine.runner.protocol import LimitCache, Memory, StatusReport
from tests.support.builders import make_instance, make_state
from tests.support.households import make_household, make_mac_in_use
from tests.support.stand_in_node import StandInNode


async def test_download_for_a_deleted_instance_does_not_block_later_downloads(nursery):
    reconciler, state = Reconciler("a"), make_state(nodes=("a",))
    reconciler.local.downloading.add("model")

    async def enqueue(change):
        reconciler.downloads.handle_progress(change.progress, 0.0)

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


@pytest.fixture
def overcommitted_state(model):
    node = StandInNode(make_household(make_mac_in_use("mac", "mini-16")))
    node.place(model, engine="mlx", context_tokens=512, overcommit=True)
    return node.state


@pytest.mark.parametrize(
    ("model", "pressure", "expected"),
    [("qwen3.5-9b", "normal", "Load"), ("qwen3.5-9b", "warning", "RunnerFailed"), ("smollm2", "warning", "Load")],
)
async def test_pressure_after_a_download_stops_an_overcommitted_load(
    nursery, monkeypatch, overcommitted_state, pressure, expected
):
    [instance] = overcommitted_state.instances.values()
    outcomes, received = trio.open_memory_channel(2)

    async def download(*_):
        monkeypatch.setattr("exo_cli.engine.node.executor.pressure_level", lambda: pressure)
        return "weights"

    async def run(_assign, on_start, on_report):
        on_start(SimpleNamespace(send=outcomes.send, stop=lambda: on_report(StatusReport(status=RunnerShutdown()))))
        await trio.sleep_forever()

    executor = ActionExecutor(
        nursery=nursery,
        enqueue=lambda change: outcomes.send(change.status),
        state=lambda: overcommitted_state,
        local_runner=lambda runner_id: LocalRunner(runner_id, instance, attempt=1),
        host=SimpleNamespace(run=run),
        downloads=SimpleNamespace(ensure_downloaded=download),
        node_id="mac",
        ring_ports=range(0),
        threads=lambda: 1,
        **dict.fromkeys(("requests", "ring_host", "secret")),
    )
    for action in CreateRunner, LoadModel:
        executor.execute(action(instance_id=instance.instance_id, runner_id=instance.runner_ids[0]))
        await trio.testing.wait_all_tasks_blocked()
    assert received.receive_nowait().type == expected


async def test_only_runners_that_are_busy_on_the_cpu_share_the_threads(nursery):
    instances, reporters, limits = {f"{name}-0": make_instance(name) for name in ("x", "y", "z", "gpu")}, {}, {}
    [shard] = instances["gpu-0"].shards
    devices = (DeviceReservation(device_id="cuda:0", memory_bytes=1, n_layers=shard.n_layers),)
    instances["gpu-0"] = make_instance("gpu", shards=(shard.model_copy(update={"devices": devices}),))

    async def run(assign, on_start, on_report):
        async def send(command):
            limits[assign.runner_id] = command.threads

        assert assign.threads == 8
        on_start(SimpleNamespace(send=send))
        reporters[assign.runner_id] = on_report
        await trio.sleep_forever()

    async def report(runner_id, status):
        await reporters[runner_id](StatusReport(status=status))
        await trio.testing.wait_all_tasks_blocked()
        return {runner_id: limit for runner_id, limit in limits.items() if limit}

    executor = ActionExecutor(
        nursery=nursery,
        enqueue=trio.open_memory_channel(100)[0].send,
        local_runner=lambda runner_id: LocalRunner(runner_id, instances[runner_id], attempt=1),
        host=SimpleNamespace(run=run),
        node_id="a",
        ring_ports=range(0),
        threads=lambda: 8,
        state=State,
        **dict.fromkeys(("downloads", "requests", "ring_host", "secret")),
    )
    for runner_id, instance in instances.items():
        executor.execute(CreateRunner(instance_id=instance.instance_id, runner_id=runner_id))
        await trio.testing.wait_all_tasks_blocked()
    assert await report("x-0", RunnerRunning()) == {}
    assert await report("gpu-0", RunnerRunning()) == {}
    assert await report("y-0", RunnerRunning()) == {"x-0": 4, "y-0": 4}
    assert await report("z-0", RunnerRunning()) == {"x-0": 3, "y-0": 3, "z-0": 2}
    assert await report("x-0", RunnerReady()) == {"y-0": 4, "z-0": 4}
    assert await report("y-0", RunnerFailed(error_message="killed")) == {}
