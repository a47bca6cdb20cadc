"""GGUF embedding and reranking models with random weights. tests/models compares real ones with references."""

import base64
from contextlib import contextmanager

import numpy as np
import psutil
import pytest

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, plan_request, refuse_request
from exo_cli.engine.core.tasks import EmbeddingParams, TokenInput
from exo_cli.engine.runner.protocol import Assign, Generate, Load, Warmup
from exo_cli.engine.store.inventory import read_capabilities, read_gguf
from tests.engine.inference.llamacpp.random_gguf import write_pooled_model
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.runner.child_harness import RunnerProcess
from tests.models.nodes import peak_rss_bytes
from tests.support.builders import make_state
from tests.support.machines import make_machine

KINDS = ("bert", "bert-reranker", "qwen3", "qwen3-reranker")
STATE = make_state(nodes={"a": make_machine("a", 64)})
TEXTS = ("one", "two words", "long " * 100, "東京 🙂" * 40)


def make_request(file, engine="auto"):
    model = ModelFormat(*read_gguf(file, "m"))
    return PlacementRequest(PlaceInstance(model_card=model.card, engine=engine), (model,))


@contextmanager
def start(file, *, forks=True):
    instance = plan_request(STATE, make_request(file)).to_instance("i")
    with RunnerProcess(env=require_llamacpp_env(), forks=forks) as runner:
        runner.send(Assign(instance=instance, runner_id=instance.shards[0].runner_id, threads=1))
        runner.send(Load(model_path=str(file)), Warmup())
        runner.wait_for_status("RunnerReady")
        yield runner, instance


def embed(runner, inputs, **options):
    task_id = f"t-{len(runner.reports)}"
    runner.send(Generate(task_id=task_id, params=EmbeddingParams(inputs=inputs, **options)))
    return runner.wait_for_done(task_id, 200)


def read_vectors(done):
    return np.array([np.frombuffer(base64.b64decode(row), "<f4") for row in done.embeddings.vectors])


@pytest.mark.parametrize("kind", KINDS)
def test_header_gives_the_capability_and_the_engine(kind, tmp_path):
    file = write_pooled_model(tmp_path / "m.gguf", kind)
    assert read_capabilities(file) == (("rerank",) if "reranker" in kind else ("embedding",))
    assert plan_request(STATE, make_request(file)).to_instance("i").engine == "llamacpp"
    assert "needs llama.cpp" in refuse_request(STATE, make_request(file, "mlx")).message


def test_reranker_that_needs_token_types_is_refused(tmp_path):
    metadata = {"tokenizer.ggml.model": "bert", "tokenizer.ggml.token_type_count": 2}
    file = write_pooled_model(tmp_path / "m.gguf", "bert-reranker", metadata=metadata)
    error = refuse_request(STATE, make_request(file))
    assert isinstance(error, InfeasibleError)
    assert "wrong scores" in error.message


@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [*KINDS[::3], *(pytest.param(kind, marks=pytest.mark.numerics) for kind in KINDS[1:3])]
)
def test_inputs_are_independent_and_truncated_to_the_context(kind, tmp_path):
    options = {"query": "which one? " * 20} if "reranker" in kind else {}
    with start(write_pooled_model(tmp_path / "m.gguf", kind)) as (runner, _):
        together = embed(runner, TEXTS, truncate=True, **options)
        alone = np.concatenate([read_vectors(embed(runner, (text,), truncate=True, **options)) for text in TEXTS])
        assert embed(runner, TEXTS, **options).code == "context_overflow"
        assert embed(runner, (TokenInput(token_ids=(257, 9999, 257)),)).reason == "error"
    assert together.embeddings.truncated == ((0, 1, 2, 3) if options else (2, 3))
    np.testing.assert_allclose(read_vectors(together), alone, atol=0.01)
    assert len({row.tobytes() for row in alone}) == len(TEXTS)


@pytest.mark.numerics
@pytest.mark.parametrize("kind", KINDS)
def test_reservation_covers_a_full_context(kind, tmp_path):
    file = write_pooled_model(tmp_path / "m.gguf", kind, hidden=256, context=4096, vocab_size=60000)
    with start(file, forks=False) as (runner, instance):
        done = embed(runner, ("x" * 5000,), truncate=True, query="y" if "reranker" in kind else None)
        process = psutil.Process(runner.pid)
        peak_bytes = sum(map(peak_rss_bytes, (process, *process.children(recursive=True))))
    assert done.usage.prompt_tokens > 4080
    assert peak_bytes <= instance.shards[0].memory_bytes
