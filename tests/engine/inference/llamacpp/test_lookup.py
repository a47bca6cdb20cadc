"""Prompt lookup as llama.cpp's default: logprobs, images and concurrent streams."""

import json

import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import Assign, Generate, Load, Warmup
from tests.engine.inference.llamacpp.random_gguf import write_hybrid_model, write_projector
from tests.engine.inference.llamacpp.test_backends import PLAN, generate, make_image, start
from tests.engine.inference.llamacpp.test_draft_heads import place
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.inference.smollm import LAYERS, gguf_file
from tests.engine.runner.child_harness import RunnerProcess

pytestmark = pytest.mark.long
DEFAULTS = {"plan": PLAN.model_copy(update={"defaults_to_lookup": True}), "draft": None}
SENTENCE = "The quick brown fox jumps over the lazy dog near the old river bank."
PROMPT = f"{SENTENCE} {SENTENCE} {SENTENCE} The quick"


@pytest.mark.model
def test_every_token_has_logprobs_although_it_could_be_drafted():
    sampling = {"max_tokens": 30}
    schema = json.dumps({"const": SENTENCE})
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        start(runner, gguf_file(), layers=LAYERS, **DEFAULTS)
        drafted, drafted_text, _ = generate(runner, PROMPT, raw=True, sampling=sampling)
        done, text, logprobs = generate(runner, PROMPT, raw=True, sampling=sampling, top_logprobs=2)
        _, json_text, json_logprobs = generate(runner, PROMPT, sampling=sampling, top_logprobs=0, json_schema=schema)
    assert drafted.usage.accepted_draft_tokens > 0
    assert (text, done.reason, done.usage.tokens) == (drafted_text, drafted.reason, drafted.usage.tokens)
    assert "".join(entry.text for entry in logprobs) == text
    assert all(entry.token == entry.top[0].token for entry in logprobs)
    assert "".join(entry.text for entry in json_logprobs) == json_text
    assert json.loads(json_text) == json.loads(schema)["const"]


@pytest.mark.model
@pytest.mark.numerics
def test_a_repeated_phrase_starts_no_draft():
    prompt = "Repeat this sentence exactly: The quick brown fox jumps over the lazy dog."
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        start(runner, gguf_file(), layers=LAYERS, **DEFAULTS)
        done, text, _ = generate(runner, prompt, sampling={"max_tokens": 12})
    assert "quick brown fox jumps over" in text
    assert done.usage.draft_tokens == 0


def test_lookup_keeps_the_text_of_a_recurrent_model_after_an_image_and_in_concurrent_streams(tmp_path):
    files = {"model": write_hybrid_model(tmp_path / "model.gguf", has_good_head=True)}
    projector = write_projector(tmp_path / "projector.gguf")
    texts, usages = {}, []
    for draft in ("none", None):
        instance = place(files, draft, context_tokens=1024)
        with RunnerProcess(env=require_llamacpp_env()) as runner:
            runner.send(Assign(instance=instance, runner_id=instance.shards[0].runner_id, threads=1))
            runner.send(Load(model_path=str(files["model"]), projector_path=str(projector)))
            runner.send(Warmup())
            runner.wait_for_status("RunnerReady")
            long_cycles = {"max_tokens": 400, "repetition_penalty": 2, "repetition_context": 16}
            done, text, _ = generate(runner, images=(make_image("red"),), sampling=long_cycles)
            usages.append(done.usage)
            texts[draft] = [text]
            for name in "abcd":
                messages, sampling = (ChatMessage(role="user", content=name),), Sampling(temperature=0, max_tokens=200)
                runner.send(Generate(task_id=name, params=ChatParams(messages=messages, sampling=sampling)))
            for name in "abcd":
                usages.append(runner.wait_for_done(name, 300).usage)
                texts[draft].append(runner.generated_text(name))
    assert usages[-5].accepted_draft_tokens, "the answer about the image had no drafts"
    assert texts[None] == texts["none"]
    assert 0 < sum(usage.accepted_draft_tokens for usage in usages) < sum(usage.draft_tokens for usage in usages)
