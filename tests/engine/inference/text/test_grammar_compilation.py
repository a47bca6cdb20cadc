"""Grammars compile in the background without blocking other requests."""

import json
import threading

import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.text.structured_output import GrammarQueue
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import make_chat_params, make_instance
from tests.support.tiny_architectures import write_tiny_model

SCHEMA = '{"enum": ["no", "yes"]}'
JSON_PARAMS = ChatParams(messages=(ChatMessage(role="user", content="?"),), json_schema=SCHEMA)


class BlockingCompiler:
    """A compile callback that blocks until `released` is set."""

    def __init__(self, compile_grammar=lambda _: None):
        self.released, self._compile = threading.Event(), compile_grammar

    def __call__(self, params):
        assert self.released.wait(30)
        self._compile(params)


def drain_queue(queue):
    """Wait for all queued requests and return them by task ID."""
    ready = {}
    while queue.count:
        ready |= dict(queue.pop_ready(is_idle=True))
    return ready


def test_request_is_not_ready_until_grammar_is_compiled():
    compiler = BlockingCompiler()
    queue = GrammarQueue(compiler)
    queue.add("t", JSON_PARAMS, lambda: False)
    assert not list(queue.pop_ready(is_idle=True))
    compiler.released.set()
    pending = drain_queue(queue)["t"]
    assert pending.done.is_set()
    assert pending.failure is None


def test_cancelled_request_returns_immediately_and_compile_errors_are_isolated():
    compiler = BlockingCompiler(json.loads)
    queue = GrammarQueue(compiler)
    queue.add("cancelled", JSON_PARAMS, lambda: True)
    queue.add("bad", JSON_PARAMS, lambda: False)
    [(name, pending)] = queue.pop_ready(is_idle=False)
    assert (name, pending.done.is_set()) == ("cancelled", False)
    compiler.released.set()
    assert isinstance(drain_queue(queue)["bad"].failure, TypeError)


def test_cancelled_request_is_not_compiled():
    compiled, cancelled = [], {"cancelled"}
    compiler = BlockingCompiler(compiled.append)
    queue = GrammarQueue(compiler)
    queue.add("first", JSON_PARAMS, lambda: False)
    queue.add("cancelled", JSON_PARAMS.model_copy(update={"stop": ("cancelled",)}), lambda: "cancelled" in cancelled)
    [(name, _)] = queue.pop_ready(is_idle=False)
    # The runner drops a finished task's state, including its cancellation flag.
    cancelled.clear()
    queue.add("last", JSON_PARAMS, lambda: False)
    compiler.released.set()
    assert (name, set(drain_queue(queue))) == ("cancelled", {"first", "last"})
    queue.add("one more", JSON_PARAMS, lambda: False)
    drain_queue(queue)
    assert compiled == [JSON_PARAMS] * 3


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    folder = tmp_path_factory.mktemp("engine")
    instance = make_instance("mlx", layers=LAYERS)
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, "stored", folder), "")
    engine.connect(["unused"], 0)
    engine.load(write_tiny_model(folder / "m", "llama", narrow=True), lambda _loaded, _total: None, lambda: False)
    engine.warmup(lambda: False)
    return engine


@pytest.mark.long
def test_decode_continues_during_grammar_compilation(engine):
    compiler = BlockingCompiler(engine._leader.tokenizer.precompile_grammar)
    engine._grammar_queue = GrammarQueue(compiler)
    engine.add_request("json", JSON_PARAMS, lambda: False)
    engine.add_request("text", make_chat_params(max_tokens=5, temperature=0), lambda: False)
    engine.add_request("rejected", JSON_PARAMS.model_copy(update={"json_schema": '{"not": {}}'}), lambda: False)
    outputs = {"json": [], "text": [], "rejected": []}

    def run_until_done(name):
        while not outputs[name] or not isinstance(outputs[name][-1], GenerationResult | Exception):
            for task_id, output in engine.step():
                outputs[task_id].append(output)

    run_until_done("text")
    assert outputs["json"] == outputs["rejected"] == []
    compiler.released.set()
    run_until_done("json")
    run_until_done("rejected")
    assert "".join(delta.text for delta in outputs["json"] if isinstance(delta, TextDelta)) in ('"no"', '"yes"')
    assert isinstance(outputs["rejected"][-1], EngineError)


def test_only_pending_request_can_be_cancelled_during_compilation(engine):
    engine._grammar_queue = GrammarQueue(BlockingCompiler())
    engine.add_request("cancelled", JSON_PARAMS.model_copy(update={"sampling": Sampling()}), lambda: True)
    [(name, output)] = engine.step()
    assert (name, output.reason) == ("cancelled", "cancelled")
