"""Requests that wait for a grammar, and how those beside them go on."""

import json
import threading

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.text.structured_output import GrammarQueue
from tests.engine.inference.tiny_models import LAYERS, write_model
from tests.engine.runner.child_harness import a_chat, an_instance

SCHEMA = '{"enum": ["no", "yes"]}'
WANTS_JSON = ChatParams(messages=(ChatMessage(role="user", content="?"),), json_schema=SCHEMA)


class Gate:
    """Makes nothing before it is opened."""

    def __init__(self, make=lambda _: None):
        self.opened, self._make = threading.Event(), make

    def __call__(self, params):
        assert self.opened.wait(30)
        self._make(params)


def all_due(joining):
    """Everybody who waited, once nobody does any more."""
    came = {}
    while joining.count:
        came |= dict(joining.pop_ready(is_idle=True))
    return came


def test_nobody_is_due_before_what_he_needs_is_made():
    gate = Gate()
    joining = GrammarQueue(gate)
    joining.add("t", WANTS_JSON, lambda: False)
    assert not list(joining.pop_ready(is_idle=True))
    gate.opened.set()
    waiting = all_due(joining)["t"]
    assert waiting.done.is_set()
    assert waiting.failure is None


def test_who_is_called_off_does_not_wait_and_who_fails_fails_alone():
    gate = Gate(json.loads)
    joining = GrammarQueue(gate)
    joining.add("off", WANTS_JSON, lambda: True)
    joining.add("bad", WANTS_JSON, lambda: False)
    [(name, waiting)] = joining.pop_ready(is_idle=False)
    assert (name, waiting.done.is_set()) == ("off", False)
    gate.opened.set()
    assert isinstance(all_due(joining)["bad"].failure, TypeError)


def test_nothing_is_made_for_who_was_called_off_and_is_gone():
    made, called_off = [], {"off"}
    gate = Gate(made.append)
    joining = GrammarQueue(gate)
    joining.add("first", WANTS_JSON, lambda: False)
    joining.add("off", WANTS_JSON.model_copy(update={"stop": ("off",)}), lambda: "off" in called_off)
    [(name, _)] = joining.pop_ready(is_idle=False)
    # A task that is over is forgotten, with all that was said of it.
    called_off.clear()
    joining.add("last", WANTS_JSON, lambda: False)
    gate.opened.set()
    assert (name, set(all_due(joining))) == ("off", {"first", "last"})
    joining.add("one more", WANTS_JSON, lambda: False)
    all_due(joining)
    assert made == [WANTS_JSON] * 3


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    folder = tmp_path_factory.mktemp("engine")
    instance = an_instance("mlx", layers=LAYERS)
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, "stored", folder), "")
    engine.connect(["only one"], 0)
    engine.load(write_model(folder / "m", "llama"), lambda _done, _all: None, lambda: False)
    engine.warmup(lambda: False)
    return engine


def test_others_write_while_a_grammar_is_made(engine):
    gate = Gate(engine._tokenizer.precompile_grammar)
    engine._grammar_queue = GrammarQueue(gate)
    engine.begin("json", WANTS_JSON, lambda: False)
    engine.begin("text", a_chat(max_tokens=5, temperature=0), lambda: False)
    engine.begin("refused", WANTS_JSON.model_copy(update={"json_schema": '{"not": {}}'}), lambda: False)
    came = {"json": [], "text": [], "refused": []}

    def go_on(name):
        while not came[name] or not isinstance(came[name][-1], GenerationResult | Exception):
            for task_id, made in engine.step():
                came[task_id].append(made)

    go_on("text")
    assert came["json"] == came["refused"] == []
    gate.opened.set()
    go_on("json")
    go_on("refused")
    assert "".join(each.text for each in came["json"] if isinstance(each, TextDelta)) in ('"no"', '"yes"')
    assert isinstance(came["refused"][-1], EngineError)


def test_one_that_waits_alone_may_be_called_off(engine):
    engine._grammar_queue = GrammarQueue(Gate())
    engine.begin("off", WANTS_JSON.model_copy(update={"sampling": Sampling()}), lambda: True)
    [(name, made)] = engine.step()
    assert (name, made.reason) == ("off", "cancelled")
