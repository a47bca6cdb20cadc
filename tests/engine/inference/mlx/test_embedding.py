"""The embedding engine against sentence-transformers' outputs for tiny models, and its batch scheduler."""

import json
import shutil

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.lib.vectors import decode_vector
from exo_cli.engine.core.tasks import EmbeddingParams, TokenInput
from exo_cli.engine.inference import EngineError, GenerationResult
from exo_cli.engine.inference.embedding.inputs import TokenizedInput
from exo_cli.engine.inference.embedding.scheduler import EmbeddingRequest, EmbeddingScheduler
from exo_cli.engine.inference.mlx.embedding.model import EmbeddingModel
from exo_cli.engine.inference.mlx.embedding.tokenizer import InputTokenizer
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Assign, Generate, Load, Warmup
from exo_cli.engine.store.inventory import card_from_path
from tests.engine.runner.child_harness import RunnerProcess, make_instance
from tests.models.embedding_reference import DATA, TINY_MODELS, TINY_QUERY, TINY_TEXTS, load_reference


@pytest.fixture(scope="module")
def blas(tmp_path_factory):
    return blas_environment(tmp_path_factory.mktemp("blas"), 1)


@pytest.mark.long
@pytest.mark.parametrize(("name", "has_kernels"), [*((name, True) for name in TINY_MODELS), ("bert", False)])
def test_architecture_matches_sentence_transformers(name, has_kernels, blas):
    card = card_from_path(DATA / name)
    instance = make_instance("mlx-embedding", layers=2, context=card.context_length).model_copy(
        update={"model_card": card}
    )
    params = EmbeddingParams(inputs=TINY_TEXTS, query=TINY_QUERY if card.supports("rerank") else None, truncate=True)
    with RunnerProcess(env=blas if has_kernels else {}) as child:
        for command in (Assign(instance=instance, runner_id="i-1-0", threads=2), Load(model_path=card.path), Warmup()):
            child.send(command)
        child.wait_for_status("RunnerReady")
        child.send(Generate(task_id="t", params=params))
        embeddings = child.wait_for_done("t").embeddings
    # mlx-vlm's ModernBERT approximates GELU.
    tolerance = {"modernbert": 5e-4, "modernbert-reranker": 2e-3}.get(name, 1e-5)
    np.testing.assert_allclose([*map(decode_vector, embeddings.vectors)], load_reference(name), atol=tolerance)
    assert embeddings.truncated == (3,)


@pytest.mark.parametrize(
    ("kind", "path", "message"),
    [("Pooling", "9_Pooling", "cannot read config.json"), ("Pooling", "..", "invalid path"), ("LSTM", "", "'LSTM'")],
)
def test_unusable_module_fails_the_load(kind, path, message, tmp_path):
    folder = shutil.copytree(DATA / "bert", tmp_path / "model")
    (folder / "modules.json").write_text(json.dumps([{"type": f"sentence_transformers.{kind}", "path": path}]))
    with pytest.raises(EngineError, match=message):
        EmbeddingModel(folder, is_reranker=False)


@pytest.mark.long
@pytest.mark.parametrize("dtype", [mx.float32, mx.float16], ids=str)
@pytest.mark.parametrize("name", TINY_MODELS)
@pytest.mark.sweep(7)
def test_padding_beyond_the_sliding_window_changes_no_vector(name, dtype):
    """A GPU computes in the checkpoint's dtype."""
    model = EmbeddingModel(DATA / name, is_reranker=name.endswith("reranker"), max_padded_length=78)
    model.network.set_dtype(dtype)
    short, long = (TokenizedInput([5] * length, [0] * length) for length in (3, 77))
    mx.disable_compile()
    try:
        alone, padded = model.forward([short])[0], model.forward([short, long])[0]
    finally:
        mx.enable_compile()
    np.testing.assert_allclose(padded, alone, atol=1e-5 if dtype == mx.float32 else 1e-2, equal_nan=False)


def test_prompts_and_length_limit():
    def encode(text, **options):
        return InputTokenizer(DATA / "bert", 8, 1 << 20).encode(EmbeddingParams(inputs=(text,), **options))[0]

    assert encode("cc", prompt_name="query").token_ids == [0, 4, 12, 5, 12, 6, 6, 2]
    assert len(encode("a" * 10**6, query="b" * 10**6, truncate=True).token_ids) == 8
    with pytest.raises(EngineError, match=r"context length of 8 tokens: 'ccc'; .* --truncate"):
        encode("ccc", prompt_name="query")
    with pytest.raises(EngineError, match=r"'a' with the query 'b+'\.\.\. \(99 characters\)"):
        encode("a", query="b" * 99)
    assert encode("ccc", max_input_tokens=5, truncate=True).token_ids == encode("c").token_ids
    for options in ({"max_input_tokens": 2, "truncate": True}, {"max_input_tokens": 3}):
        with pytest.raises(EngineError, match=r"context length of [23]"):
            encode("ccc", **options)
    with pytest.raises(EngineError, match="no prompt named 'x'"):
        encode("a", prompt_name="x")


def test_token_ids_are_the_models_only_between_its_special_tokens(tmp_path):
    def encode(folder, token_ids, text=None, error=None, **options):
        params = EmbeddingParams(inputs=(TokenInput(token_ids=token_ids, text=text, decode_error=error),), **options)
        [item] = InputTokenizer(folder, 8, 1 << 20).encode(params)
        return item.token_ids, item.is_truncated, item.is_decoded

    bert = DATA / "bert"
    assert encode(bert, (0, 6, 2), "a") == ([0, 6, 2], False, False)
    assert encode(bert, (0, *[6] * 9, 2), truncate=True) == ([0, *[6] * 6, 2], True, False)
    assert encode(bert, (7, 7), "c") == ([0, 11, 12, 6, 2], False, True), "text gets the default prompt"
    with pytest.raises(EngineError, match=r"not the model's \(which start with \[0\] and end with \[2\]\)"):
        encode(bert, (6, 6))
    with pytest.raises(EngineError, match="context length of 8"):
        encode(bert, (0, *[6] * 9, 2))
    document = json.loads((bert / "tokenizer.json").read_text()) | {"post_processor": None}
    (tmp_path / "tokenizer.json").write_text(json.dumps(document))
    assert encode(tmp_path, (6,)) == ([6], False, False)
    with pytest.raises(EngineError, match="may be the model's or OpenAI's"):
        encode(tmp_path, (6,), "a")
    assert encode(bert, (0, 6, 2), error="it is gone") == ([0, 6, 2], False, False)
    for folder in (bert, tmp_path):
        with pytest.raises(EngineError, match="cl100k_base, but it is gone; send text"):
            encode(folder, (6,), error="it is gone")


def run_scheduler(lengths_by_task, *, cancelled=(), dimensions=None, guests=()):
    """Return the input lengths of each batch, and the results in order of completion."""
    batches, results = [], {}

    def forward(inputs):
        batches.append([len(item.token_ids) for item in inputs])
        return np.array([[length, 4, 9] for length in batches[-1]], np.float32)

    scheduler = EmbeddingScheduler(forward, 64, normalize=dimensions is not None)
    for task_id, lengths in lengths_by_task.items():
        inputs = [TokenizedInput([1] * length, [0] * length) for length in lengths]
        salt = task_id if task_id in guests else ""
        scheduler.add_request(task_id, EmbeddingRequest(inputs, lambda key=task_id: key in cancelled, dimensions, salt))
    while outputs := list(scheduler.step()):
        results |= {task_id: output for task_id, output in outputs if isinstance(output, GenerationResult)}
    return batches, results


def test_requests_share_batches_by_length_and_keep_their_order():
    batches, results = run_scheduler({"a": [3, 100, 20], "b": [19, 3, 2], "c": [7]}, cancelled={"c"})
    assert batches == [[100], [20, 19], [3, 3, 2]]
    assert [decode_vector(vector)[0] for vector in results["a"].embeddings.vectors] == [3, 100, 20]
    assert (results["b"].usage.prompt_tokens, results["c"].reason) == (24, "cancelled")


def test_accounts_share_no_batch():
    assert run_scheduler({"a": [3], "b": [3], "c": [3]}, guests={"b"})[0] == [[3, 3], [3]]


def test_query_overtakes_a_bulk_request():
    assert run_scheduler({"bulk": [32] * 6, "query": [5]})[0] == [[32, 32], [5], [32, 32], [32, 32]]


def test_shortened_vector_is_normalized():
    [vector] = run_scheduler({"a": [3]}, dimensions=2)[1]["a"].embeddings.vectors
    assert decode_vector(vector) == pytest.approx((0.6, 0.8))
