"""Grammars compile in the background without blocking other requests."""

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
    """A compile callback that blocks until `released` is set."""

    def __init__(self, compile_grammar=lambda _: None):
        self.released, self._compile = threading.Event(), compile_grammar

    def __call__(self, params):
        assert self.released.wait(30)
        self._compile(params)


def all_due(joining):
    """Wait for all queued requests and return them by task ID."""
    ready = {}
    while joining.count:
        ready |= dict(joining.pop_ready(is_idle=True))
    return ready


def test_request_is_not_ready_until_grammar_is_compiled():
    compiler = Gate()
    queue = GrammarQueue(compiler)
    queue.add("t", WANTS_JSON, lambda: False)
    assert not list(queue.pop_ready(is_idle=True))
    compiler.released.set()
    pending = all_due(queue)["t"]
    assert pending.done.is_set()
    assert pending.failure is None


def test_cancelled_request_returns_immediately_and_compile_errors_are_isolated():
    compiler = Gate(json.loads)
    queue = GrammarQueue(compiler)
    queue.add("cancelled", WANTS_JSON, lambda: True)
    queue.add("bad", WANTS_JSON, lambda: False)
    [(name, pending)] = queue.pop_ready(is_idle=False)
    assert (name, pending.done.is_set()) == ("cancelled", False)
    compiler.released.set()
    assert isinstance(all_due(queue)["bad"].failure, TypeError)


def test_cancelled_request_is_not_compiled():
    compiled, cancelled = [], {"cancelled"}
    compiler = Gate(compiled.append)
    queue = GrammarQueue(compiler)
    queue.add("first", WANTS_JSON, lambda: False)
    queue.add("cancelled", WANTS_JSON.model_copy(update={"stop": ("cancelled",)}), lambda: "cancelled" in cancelled)
    [(name, _)] = queue.pop_ready(is_idle=False)
    # The runner drops a finished task's state, including its cancellation flag.
    cancelled.clear()
    queue.add("last", WANTS_JSON, lambda: False)
    compiler.released.set()
    assert (name, set(all_due(queue))) == ("cancelled", {"first", "last"})
    queue.add("one more", WANTS_JSON, lambda: False)
    all_due(queue)
    assert compiled == [WANTS_JSON] * 3


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    folder = tmp_path_factory.mktemp("engine")
    instance = an_instance("mlx", layers=LAYERS)
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, "stored", folder), "")
    engine.connect(["unused"], 0)
    engine.load(write_model(folder / "m", "llama"), lambda _loaded, _total: None, lambda: False)
    engine.warmup(lambda: False)
    return engine


def test_decode_continues_during_grammar_compilation(engine):
    compiler = Gate(engine._tokenizer.precompile_grammar)
    engine._grammar_queue = GrammarQueue(compiler)
    engine.begin("json", WANTS_JSON, lambda: False)
    engine.begin("text", a_chat(max_tokens=5, temperature=0), lambda: False)
    engine.begin("rejected", WANTS_JSON.model_copy(update={"json_schema": '{"not": {}}'}), lambda: False)
    outputs = {"json": [], "text": [], "rejected": []}

    def go_on(name):
        while not outputs[name] or not isinstance(outputs[name][-1], GenerationResult | Exception):
            for task_id, output in engine.step():
                outputs[task_id].append(output)

    go_on("text")
    assert outputs["json"] == outputs["rejected"] == []
    compiler.released.set()
    go_on("json")
    go_on("rejected")
    assert "".join(delta.text for delta in outputs["json"] if isinstance(delta, TextDelta)) in ('"no"', '"yes"')
    assert isinstance(outputs["rejected"][-1], EngineError)


def test_only_pending_request_can_be_cancelled_during_compilation(engine):
    engine._grammar_queue = GrammarQueue(Gate())
    engine.begin("cancelled", WANTS_JSON.model_copy(update={"sampling": Sampling()}), lambda: True)
    [(name, output)] = engine.step()
    assert (name, output.reason) == ("cancelled", "cancelled")
