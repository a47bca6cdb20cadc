"""RPC methods: routing, placement errors and runner logs."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.errors import BadStateError, NotFoundError, UnavailableError
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.logs import LogFileHandlers
from exo_cli.engine.rpc.handlers.router import RequestRouter
from exo_cli.engine.store import ModelStore
from tests.support.builders import (
    RoutingNode,
    make_card,
    make_instance,
    make_master_replica,
    make_node_facts,
    make_state,
)


@pytest.mark.parametrize(
    ("engines", "code", "message"),
    [
        ({"writer": "mlx"}, "no_image_engine", "no image engine on this cluster"),
        (
            {"writer": "mlx", "painter": "scripted:x"},
            "no_instance",
            "no instance of 'writer' supports image generation",
        ),
    ],
)
async def test_image_request_is_not_routed_to_text_engine(engines, code, message, tmp_path):
    instances = [make_instance(name, card=make_card(name), engine=engine) for name, engine in engines.items()]
    state = make_state(instances=instances, runners={f"{name}-0": "Ready" for name in engines})
    node = RoutingNode()
    node.node_id, node.state, node.replica, node.store = "a", state, make_master_replica(), ModelStore(tmp_path)
    handlers = GenerationHandlers(node)
    with pytest.raises(NotFoundError, match=message) as caught:
        await handlers.image({"model": "writer", "prompt": "a cat"}, None)
    assert caught.value.code == code


async def test_router_resolves_short_model_name():
    instance = make_instance("i", card=make_card("mlx-community/Qwen3-4B-4bit"))
    node = RoutingNode()
    node.state, node.node_id = make_state(instances=[instance], runners={"i-0": "Ready"}), "a"
    node.replica = make_master_replica()
    for name in ("qwen3-4b", "mlx-community/Qwen3-4B-4bit", None):
        rank_0 = await RequestRouter(node).route(name, ChatParams(messages=({"role": "user", "content": "hi"},)), None)
        assert rank_0.instance == instance


@pytest.mark.parametrize(
    ("index", "error", "message"),
    [
        (999, UnavailableError, r"i-1 was placed, but this node has not replicated it yet: .* \(disk full\)"),
        (0, BadStateError, "i-1 was placed but has already been deleted"),
    ],
)
async def test_place_explains_why_committed_instance_is_missing(autojump_clock, index, error, message):
    async def submit(_submission):
        return CommandResult(command_id="x", status="committed", index=index, subject="i-1", changed="created")

    node = SimpleNamespace(
        node_id="a",
        state=make_state(nodes={"a": make_node_facts("a")}),
        submit=submit,
        wait_changed=trio.sleep,
        has_cluster_secret=False,
        engine_name=lambda engine: engine,
        options=SimpleNamespace(keep_alive_seconds=None),
        replica=SimpleNamespace(is_master=True, membership=FailureDetector(), blocking_voters=lambda _now: []),
        log_write_error="disk full",
    )
    node.store = ModelStore(Path("nowhere"))
    with pytest.raises(error, match=message):
        await InstanceHandlers(node).place({"model": "m", "engine": "scripted:x"}, None)


class RunnerLog:
    """Write a runner log file and read it through the `runner_logs` method."""

    def __init__(self, folder: Path):
        self.path = folder / "i-a-0.log"
        self.lines: list[str] = []
        self._node = SimpleNamespace(state=State(), node_id="n-a", runner_log_dir=folder, store=ModelStore(folder))

    async def emit(self, event):
        self.lines.append(event["text"])

    async def run(self, **params):
        await LogFileHandlers(self._node).runner_logs({"runner_id": "i-a-0", **params}, self.emit)

    async def wait_for_lines(self, *lines):
        with trio.fail_after(60):
            while self.lines != list(lines):  # noqa: ASYNC110 - a list has no event
                await trio.sleep(0.01)

    def append(self, data: bytes):
        with self.path.open("ab") as file:
            file.write(data)


@pytest.fixture
def log(tmp_path):
    return RunnerLog(tmp_path)


@pytest.mark.parametrize(("lines", "expected"), [(2, ["b", "c"]), (9, ["", "a", "b", "c"]), (0, []), (-1, [])])
async def test_tail_includes_unterminated_last_line(log, lines, expected):
    log.append(b"\na\nb\nc")
    await log.run(lines=lines)
    assert log.lines == expected


async def test_follow_emits_whole_lines_across_partial_writes_and_rotation(log):
    log.append(b"old\nhal")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: log.run(follow=True))
        await log.wait_for_lines("old")
        log.append("f \N{SNOWMAN}".encode()[:-1])
        await trio.sleep(0.6)
        log.append("\N{SNOWMAN}\nnext".encode()[2:])
        await log.wait_for_lines("old", "half \N{SNOWMAN}")
        log.path.rename(log.path.with_suffix(".log.1"))
        log.append(b"n\n")
        await log.wait_for_lines("old", "half \N{SNOWMAN}", "next", "n")
        nursery.cancel_scope.cancel()
