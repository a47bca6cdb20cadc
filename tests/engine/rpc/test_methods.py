"""The control surface: which methods tell events, who is asked for images, and a runner's log as it grows."""

import inspect
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.membership import FailureDetector
from exo_cli.engine.core.errors import BadStateError, NotFoundError, UnavailableError
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.rpc import STREAMING_METHODS
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.logs import LogFileHandlers
from exo_cli.engine.rpc.handlers.router import RequestRouter
from exo_cli.engine.rpc.methods import build_method_table
from exo_cli.engine.store import ModelStore
from tests.support.builders import a_card, a_node, a_state, an_instance


def test_every_method_that_tells_is_marked_and_says_what_it_is():
    table = build_method_table(SimpleNamespace(secret=None), None)
    last = {name: list(inspect.signature(method).parameters)[-1] for name, method in table.items()}
    assert set(last.values()) == {"tell", "_tell"}
    assert {name for name, parameter in last.items() if parameter == "tell"} == STREAMING_METHODS


@pytest.mark.parametrize(
    ("engines", "code", "says"),
    [
        ({"writer": "mlx"}, "no_image_engine", "no image engine on this cluster"),
        ({"writer": "mlx", "painter": "scripted:x"}, "no_instance", "no instance of 'writer' makes images"),
    ],
)
async def test_an_instance_whose_engine_makes_no_images_is_not_asked_for_one(engines, code, says, tmp_path):
    placed = [an_instance(name, card=a_card(name), engine=engine) for name, engine in engines.items()]
    state = a_state(instances=placed, runners={f"{name}-0": "Ready" for name in engines})
    replica = SimpleNamespace(is_master=True, follower=SimpleNamespace(link=None))
    talks = GenerationHandlers(SimpleNamespace(state=state, replica=replica, store=ModelStore(tmp_path)))
    with pytest.raises(NotFoundError, match=says) as caught:
        await talks.image({"model": "writer", "prompt": "a cat"}, None)
    assert caught.value.code == code


async def test_a_placed_model_is_found_by_its_short_name_too():
    placed = an_instance("i", card=a_card("mlx-community/Qwen3-4B-4bit"))
    node = SimpleNamespace(state=a_state(instances=[placed], runners={"i-0": "Ready"}), node_id="a")
    for name in ("qwen3-4b", "mlx-community/Qwen3-4B-4bit", None):
        rank_0 = await RequestRouter(node).route(name, ChatParams(messages=({"role": "user", "content": "hi"},)), None)
        assert rank_0.instance == placed


@pytest.mark.parametrize(
    ("index", "error", "says"),
    [
        (999, UnavailableError, r"i-1 was placed, but this node has not heard of it yet: .* \(disk full\)"),
        (0, BadStateError, "i-1 was placed, and is gone again"),
    ],
)
async def test_who_does_not_see_what_was_placed_says_why(autojump_clock, index, error, says):
    async def submit(_submission):
        return CommandResult(command_id="x", status="committed", index=index, subject="i-1", changed="created")

    node = SimpleNamespace(
        node_id="a",
        state=a_state(nodes={"a": a_node("a")}),
        submit=submit,
        wait_changed=trio.sleep,
        engine_name=lambda engine: engine,
        options=SimpleNamespace(keep_alive_seconds=None),
        replica=SimpleNamespace(membership=FailureDetector(), waits_for=lambda _now: []),
        log_write_error="disk full",
    )
    node.store = ModelStore(Path("nowhere"))
    with pytest.raises(error, match=says):
        await InstanceHandlers(node).place({"model": "m", "engine": "scripted:x"}, None)


class Log:
    """`exo runners logs` of a file that a test writes."""

    def __init__(self, folder: Path):
        self.path = folder / "i-a-0.log"
        self.told: list[str] = []
        self._node = SimpleNamespace(state=State(), node_id="n-a", runner_log_dir=folder)

    async def tell(self, event):
        self.told.append(event["text"])

    async def run(self, **params):
        await LogFileHandlers(self._node).runner_logs({"runner_id": "i-a-0", **params}, self.tell)

    async def until(self, *lines):
        with trio.fail_after(5):
            while self.told != list(lines):  # noqa: ASYNC110 - a list has no event
                await trio.sleep(0.01)

    def add(self, data: bytes):
        with self.path.open("ab") as file:
            file.write(data)


@pytest.fixture
def log(tmp_path):
    return Log(tmp_path)


@pytest.mark.parametrize(("lines", "told"), [(2, ["b", "c"]), (9, ["", "a", "b", "c"]), (0, []), (-1, [])])
async def test_the_last_lines_are_told_also_one_without_its_end(log, lines, told):
    log.add(b"\na\nb\nc")
    await log.run(lines=lines)
    assert log.told == told


async def test_following_tells_whole_lines_whatever_way_they_come(log):
    log.add(b"old\nhal")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: log.run(follow=True))
        await log.until("old")
        log.add("f \N{SNOWMAN}".encode()[:-1])
        await trio.sleep(0.6)
        log.add("\N{SNOWMAN}\nnext".encode()[2:])
        await log.until("old", "half \N{SNOWMAN}")
        log.path.rename(log.path.with_suffix(".log.1"))
        log.add(b"n\n")
        await log.until("old", "half \N{SNOWMAN}", "next", "n")
        nursery.cancel_scope.cancel()
