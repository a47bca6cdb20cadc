"""Prompt logprobs from the scheduler equal those of one forward pass of unmodified mlx-lm."""

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.chunks import SampledTokenLogprob, TokenChunk
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.dataplane.response import ResponseTracker
from exo_cli.engine.inference import ContextOverflowError, TextDelta
from exo_cli.engine.inference.mlx.generation import prompt_logprobs
from exo_cli.engine.inference.mlx.loading.loader import open_model_directory
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.mlx.test_scheduler import SchedulerHarness
from tests.engine.inference.rank_worker import PROMPT, load_stage
from tests.engine.inference.tiny_models import CONTEXT
from tests.support.tiny_architectures import write_tiny_model


@pytest.fixture(scope="module", params=["llama", pytest.param("qwen3_next", marks=pytest.mark.numerics)])
def folder(request, tmp_path_factory):
    return write_tiny_model(tmp_path_factory.mktemp("models") / "m", request.param, narrow=request.param == "llama")


@pytest.fixture
def harness(folder, monkeypatch):
    monkeypatch.setattr(prompt_logprobs, "_BLOCK_POSITIONS", 6)
    return SchedulerHarness((load_stage(folder), load_tokenizer(folder, open_model_directory(folder, folder).config)))


def add_prompt(harness, task_id, tokens, **settings):
    harness.add_request(task_id, "", raw=True, prompt_token_ids=tuple(tokens), max_tokens=3, **settings)


def get_scores(harness, task_id):
    deltas = (output for output in harness.outputs[task_id] if isinstance(output, TextDelta))
    return [entry for delta in deltas if delta.kind == "prompt_logprobs" for entry in delta.logprobs]


@pytest.mark.long
def test_scores_match_mlx_lm_despite_cached_prefix_and_other_requests(folder, harness):
    logits = import_mlx_lm_full("utils").load_model(folder)[0](mx.array([PROMPT]))[0]
    expected = np.array(logits - mx.logsumexp(logits, axis=-1, keepdims=True))
    add_prompt(harness, "plain", PROMPT)
    harness.finish()
    lengths = {"whole": len(PROMPT), "short": 5, "one": 1, "chunk": 17}
    add_prompt(harness, "neighbor", PROMPT[:5])
    for task_id, length in lengths.items():
        add_prompt(harness, task_id, PROMPT[:length], prompt_logprobs=3, count_only=task_id == "chunk" or None)
    texts = harness.finish()
    assert (texts["whole"], texts["short"], texts["chunk"]) == (texts["plain"], texts["neighbor"], "")
    assert harness.result("whole").usage.cached_tokens == harness.result("chunk").usage.tokens == 0
    for task_id, length in lengths.items():
        scores = get_scores(harness, task_id)
        assert [entry.token for entry in scores] == PROMPT[:length]
        for entry, row in zip(scores[1:], expected, strict=False):
            assert [top.token for top in entry.top] == np.argsort(-row)[:3].tolist()
            for each in (entry, *entry.top):
                assert each.logprob == pytest.approx(row[each.token], abs=1e-4)


@pytest.mark.long
def test_prompt_without_output_may_fill_the_context(harness):
    tokens = (PROMPT * CONTEXT)[: CONTEXT + 1]
    with pytest.raises(ContextOverflowError):
        add_prompt(harness, "long", tokens, prompt_logprobs=0, count_only=True)
    add_prompt(harness, "full", tokens[:-1], prompt_logprobs=1, count_only=True)
    assert harness.finish() == {"full": ""}
    assert [entry.token for entry in get_scores(harness, "full")] == tokens[:-1]


def test_migrated_request_reports_each_prompt_token_once():
    request = ChatParams(messages=(ChatMessage(role="user", content="a"),), raw=True, prompt_logprobs=0)
    response, received = ResponseTracker(request, 0), []
    for attempt in ([range(3)], [range(2), range(2, 5)], [range(4), range(4, 6)]):
        assert response.can_resume
        response.start_attempt("mlx")
        for tokens in attempt:
            logprobs = tuple(SampledTokenLogprob(token=token, text="", logprob=0) for token in tokens)
            chunk = TokenChunk(task_id="t", sequence=0, text="", kind="prompt_logprobs", logprobs=logprobs)
            received += getattr(response.add_chunk(chunk, 0), "logprobs", ())
    assert [entry.token for entry in received] == list(range(6))
