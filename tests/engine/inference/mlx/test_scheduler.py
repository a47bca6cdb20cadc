"""Continuous batching on tiny random models: batched output must equal unbatched output."""

import random
from dataclasses import replace
from functools import partial

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.architectures import BASELINE_ARCHITECTURES
from exo_cli.engine.core.placement.runtime_memory import CacheBudget, RuntimeMemory
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.mlx.generation import scheduler
from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler, SchedulerConfig
from exo_cli.engine.inference.mlx.loading.loader import open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.fake_ring import MicrobatchRunner
from tests.engine.inference.rank_worker import load_stage
from tests.engine.inference.tiny_models import CONFIGS, CONTEXT
from tests.support.tiers import sample, sample_first
from tests.support.tiny_architectures import write_tiny_model

BATCHING_ARCHITECTURES = [
    name for name, architecture in BASELINE_ARCHITECTURES.items() if architecture.supports_batching
]
PROMPTS = {f"t-{number}": "word " * number + "?" for number in (1, 20, 3, 8)}
"""Lengths differ so that prefill overlaps decode and no two requests are at the same position."""
MODEL_RUNNERS = {
    "lazy": LocalModelRunner,
    "eager": partial(LocalModelRunner, eager=True),
    "microbatched": MicrobatchRunner,
}
parametrize_model_runner = pytest.mark.parametrize(
    "runner_factory", sample(MODEL_RUNNERS.values(), MicrobatchRunner), ids=MODEL_RUNNERS
)


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root, cache = tmp_path_factory.mktemp("models"), {}

    def get_model(architecture):
        if architecture not in cache:
            folder = write_tiny_model(root / architecture, architecture, narrow=True)
            cache[architecture] = (
                load_stage(folder),
                load_tokenizer(folder, open_model_directory(folder, folder).config),
            )
        return cache[architecture]

    return get_model


def make_budget(tokens):
    card = card_from_config("m", {**CONFIGS["llama"], "max_position_embeddings": 4096}, 0)
    return CacheBudget(RuntimeMemory(card, tokens, on_cpu=True), [range(card.n_layers)])


class SchedulerHarness:
    """Drives a scheduler and records its outputs."""

    def __init__(
        self, model, *, cache_tokens=2048, spare_bytes=1 << 30, runner_factory=LocalModelRunner, ignore_eos=True
    ):
        stage, tokenizer = model
        self.runner = runner_factory(stage)
        config = SchedulerConfig(CONTEXT, 16, make_budget(cache_tokens), lambda: spare_bytes)
        self.scheduler = Scheduler(self.runner, tokenizer.without_eos() if ignore_eos else tokenizer, config)
        self.cancelled, self.outputs, self.order, self.requests = set(), {}, [], {}

    def add_request(self, task_id, text, **settings):
        """Add a request. `settings` may contain both `ChatParams` and `Sampling` fields."""
        messages = (ChatMessage(role="user", content=text),)
        chat_fields = {name: settings.pop(name) for name in ChatParams.model_fields if name in settings}
        sampling = Sampling(**{"temperature": 1.5, "seed": len(text), "max_tokens": 12, **settings})
        params = ChatParams(messages=messages, sampling=sampling, **chat_fields)
        self.scheduler.add_request(task_id, params, lambda: task_id in self.cancelled)
        self.requests[task_id] = self.scheduler._prefill_queue[-1]

    def step(self):
        for task_id, output in self.scheduler.step():
            self.outputs.setdefault(task_id, []).append(output)
            self.order.append(task_id)

    def finish(self):
        while self.scheduler.has_unfinished_requests:
            self.step()
        return {task_id: self.text(task_id) for task_id in self.outputs}

    def text(self, task_id):
        return "".join(output.text for output in self.outputs[task_id] if isinstance(output, TextDelta))

    def result(self, task_id):
        (result,) = (output for output in self.outputs[task_id] if not isinstance(output, TextDelta))
        assert self.outputs[task_id][-1] is result
        return result


_UNBATCHED_TEXTS = {}


def generate_unbatched(model, prompts, **sampling):
    """Return the text that each prompt yields alone. Many tests compare with the same ones, so they are kept."""
    texts = {}
    for task_id, text in prompts.items():
        if (key := (model[0], text, *sampling.items())) not in _UNBATCHED_TEXTS:
            harness = SchedulerHarness(model)
            harness.add_request(task_id, text, **sampling)
            _UNBATCHED_TEXTS[key] = harness.finish()[task_id]
        texts[task_id] = _UNBATCHED_TEXTS[key]
    return texts


@pytest.mark.parametrize(
    ("architecture", "runner_factory"),
    [
        ("llama", LocalModelRunner),
        *(
            pytest.param(name, LocalModelRunner, marks=pytest.mark.numerics if index % 6 else pytest.mark.long)
            for index, name in enumerate(BATCHING_ARCHITECTURES)
            if name != "llama"
        ),
        pytest.param("gemma3_text", MODEL_RUNNERS["eager"], marks=pytest.mark.long),
        pytest.param("gemma3_text", MicrobatchRunner, marks=pytest.mark.long),
    ],
)
def test_batched_output_equals_unbatched(models, architecture, runner_factory):
    harness = SchedulerHarness(models(architecture), runner_factory=runner_factory)
    for task_id, text in PROMPTS.items():
        harness.add_request(task_id, text)
    texts = harness.finish()
    assert texts == generate_unbatched(models(architecture), PROMPTS)
    assert len(set(texts.values())) > 1
    results = [harness.result(task_id) for task_id in PROMPTS]
    assert [(result.reason, result.usage.tokens) for result in results] == [("length", 12)] * len(PROMPTS)


@pytest.mark.long
@parametrize_model_runner
def test_seeded_output_is_stable_as_batch_changes(models, runner_factory):
    model = models("qwen3")
    expected = generate_unbatched(model, {"sampled": "hello"}, temperature=1.5, seed=7)["sampled"]
    harness = SchedulerHarness(model, runner_factory=runner_factory)
    harness.add_request("greedy", "x")
    harness.add_request("short", "y" * 40, temperature=1, max_tokens=3)
    for _ in range(5):
        harness.step()
    harness.add_request("sampled", "hello", temperature=1.5, seed=7)
    for _ in range(5):
        harness.step()
    harness.add_request("late", "z")
    assert harness.finish()["sampled"] == expected


@pytest.mark.long
def test_decode_continues_during_chunked_prefill(models):
    harness = SchedulerHarness(models("llama"))
    harness.add_request("decoding", "x", max_tokens=100)
    for _ in range(4):
        harness.step()
    harness.order.clear()
    harness.add_request("long", "word " * 60)
    for _ in range(20):
        harness.step()
    assert harness.order == ["long", "decoding"] * 10


@pytest.mark.long
def test_short_prompts_share_prefill_pass(models, monkeypatch):
    model = models("llama")
    prompts = {"t" * number: "words" + "!" * number for number in (3, 1, 4)}
    harness = SchedulerHarness(model)
    harness.scheduler._config = replace(harness.scheduler._config, chunk_tokens=256)
    shapes, prefill = [], harness.runner.prefill
    monkeypatch.setattr(harness.runner, "prefill", lambda *args: [shapes.append(args[1].shape), prefill(*args)][1])
    for task_id, text in prompts.items():
        harness.add_request(task_id, text)
    assert harness.finish() == generate_unbatched(model, prompts)
    assert [rows for rows, _ in shapes] == [1, 2], "the first pass must prefill the shared prefix"
    prompts = {f"{task_id}-again": f"words!!!{task_id}" for task_id in prompts}
    harness.outputs.clear()
    for task_id, text in prompts.items():
        harness.add_request(task_id, text)
    assert harness.finish() == generate_unbatched(model, prompts)
    assert [rows for rows, _ in shapes[2:]] == [3]
    assert shapes[2][1] < min(len(harness.requests[task_id].prompt) for task_id in prompts)


@pytest.mark.long
def test_simultaneous_requests_prefill_shared_prefix_once(models, monkeypatch):
    model = models("llama")
    questions = {name: "word " * 12 + name for name in ("ab", "c", "def")}
    harness = SchedulerHarness(model)
    prefill, token_counts = harness.runner.prefill, []
    monkeypatch.setattr(harness.runner, "prefill", lambda *args: [token_counts.append(args[1].size), prefill(*args)][1])
    for task_id, text in questions.items():
        harness.add_request(task_id, text)
    assert harness.finish() == generate_unbatched(model, questions)
    prompt_lengths = [len(request.prompt) for request in harness.requests.values()]
    assert sum(token_counts) < 1.5 * max(prompt_lengths) < sum(prompt_lengths)


def test_long_prompt_is_not_batched_with_short_prompts(models):
    """The short prompts would have to be padded to its length."""
    harness = SchedulerHarness(models("llama"))
    harness.scheduler._config = replace(harness.scheduler._config, chunk_tokens=256)
    for name, text in (("long", "word " * 25), ("a", "x"), ("b", "y")):
        harness.add_request(name, text)
    harness.step()
    assert [request.task_id for request in harness.scheduler._decoding] == ["long"]
    harness.step()
    assert [request.task_id for request in harness.scheduler._decoding] == ["long", "a", "b"]


def test_prefill_alternates_between_prompts(models):
    harness = SchedulerHarness(models("llama"))
    harness.add_request("long", "word " * 60)
    harness.add_request("short", "x")
    for _ in range(6):
        harness.step()
    assert harness.order.index("short") == 1
    assert sum(output.tokens for output in harness.outputs["short"]) > 0


@pytest.mark.long
def test_cached_prefix_is_not_prefilled_again(models):
    model = models("llama")
    first, second = "same words " * 8, "same words " * 8 + "and more"
    harness = SchedulerHarness(model)
    harness.add_request("first", first)
    harness.finish()
    harness.add_request("second", second)
    texts = harness.finish()
    assert harness.result("first").usage.cached_tokens == 0
    assert harness.result("second").usage.cached_tokens == len("[user]" + first)
    assert texts["second"] == generate_unbatched(model, {"second": second})["second"]


@pytest.mark.long
@pytest.mark.parametrize("architecture", sample_first(["llama", "gemma3_text"]))
def test_next_turn_reuses_kv_cache(models, architecture):
    """Includes sliding-window caches, which are reusable only if the entire earlier request is a prefix."""
    stage, tokenizer = models(architecture)
    prompt = tokenizer.apply_chat_template((ChatMessage(role="user", content="tell me something " * 4),))
    harness = SchedulerHarness((stage, tokenizer))
    harness.add_request("first", "-", raw=True, prompt_token_ids=prompt)
    harness.finish()
    # Use the generated token IDs, because re-encoding the text may yield different tokens.
    generated = harness.requests["first"].output_tokens
    next_prompt = [*prompt, *generated, 5, 6, 7]
    harness.add_request("second", "-", raw=True, prompt_token_ids=next_prompt)
    next_text = harness.finish()["second"]
    assert harness.result("second").usage.cached_tokens == len(next_prompt) - 4
    uncached = SchedulerHarness((stage, tokenizer))
    uncached.add_request("second", "-", raw=True, prompt_token_ids=next_prompt)
    assert next_text == uncached.finish()["second"]


@pytest.mark.long
@parametrize_model_runner
def test_memory_pressure_evicts_prefixes_without_changing_output(models, monkeypatch, runner_factory):
    monkeypatch.setattr(scheduler, "CACHE_GROWTH_TOKENS", 4)
    model = models("llama")
    expected = generate_unbatched(model, PROMPTS)
    for cache_tokens in (0, 256, 768):
        harness = SchedulerHarness(model, cache_tokens=cache_tokens, spare_bytes=0, runner_factory=runner_factory)
        for task_id, text in PROMPTS.items():
            harness.add_request(task_id, text)
        assert harness.finish() == expected
        cached_bytes = sum(map(harness.runner.kv_caches.cache_bytes, harness.runner.kv_caches._detached))
        assert cached_bytes <= make_budget(cache_tokens).reserved_bytes[0]


@pytest.mark.long
@parametrize_model_runner
def test_memory_pressure_preempts_newest_request(models, monkeypatch, runner_factory):
    monkeypatch.setattr(scheduler, "CACHE_GROWTH_TOKENS", 4)
    harness = SchedulerHarness(models("llama"), runner_factory=runner_factory)
    for task_id in ("first", "last"):
        harness.add_request(task_id, task_id, max_tokens=40)
        while not harness.requests[task_id].output_tokens:
            harness.step()
    monkeypatch.setattr(harness.scheduler._cache_manager, "ensure_capacity", lambda lengths: len(lengths) < 2)
    while len(harness.scheduler._decoding) > 1:
        harness.step()
    assert [request.task_id for request in harness.scheduler._decoding] == ["first"]
    assert harness.finish() == generate_unbatched(models("llama"), {"first": "first", "last": "last"}, max_tokens=40)


@pytest.mark.long
@pytest.mark.parametrize("seed", sample(range(15), 0, 1, 2, rest=pytest.mark.numerics))
def test_random_arrivals_and_cancellations_preserve_output(models, monkeypatch, seed):
    monkeypatch.setattr(scheduler, "CACHE_GROWTH_TOKENS", 4)
    rng, lengths = random.Random(seed), {}
    runner_factory, cache_tokens = list(MODEL_RUNNERS.values())[seed % 3], rng.choice((0, 512, 2048))
    harness = SchedulerHarness(models("llama"), cache_tokens=cache_tokens, spare_bytes=0, runner_factory=runner_factory)
    for index in range(8):
        lengths[f"t-{index}"] = rng.choice((1, 2, 5, 12, 20))
        harness.add_request(f"t-{index}", "word " * index, max_tokens=lengths[f"t-{index}"])
        for _ in range(rng.randrange(8)):
            harness.step()
        if rng.random() < 0.3:
            harness.cancelled.add(rng.choice(list(lengths)))
    texts = harness.finish()
    for task_id, tokens in lengths.items():
        expected = generate_unbatched(models("llama"), {task_id: "word " * int(task_id[2:])}, max_tokens=tokens)[
            task_id
        ]
        # Cancelled output may end in the middle of a character.
        is_complete = harness.result(task_id).reason != "cancelled"
        assert texts[task_id] == expected if is_complete else expected.startswith(texts[task_id].rstrip("\ufffd"))


@pytest.mark.long
@parametrize_model_runner
def test_cancellation_does_not_affect_other_requests(models, runner_factory):
    model = models("mistral")
    expected = generate_unbatched(model, PROMPTS)
    harness = SchedulerHarness(model, runner_factory=runner_factory)
    for task_id, text in PROMPTS.items():
        harness.add_request(task_id, text)
    harness.add_request("prefilling", "word " * 90)
    for _ in range(14):
        harness.step()
    harness.cancelled |= {"t-1", "prefilling"}
    harness.step()
    assert [harness.result(task_id).reason for task_id in ("t-1", "prefilling")] == ["cancelled"] * 2
    texts = harness.finish()
    assert {task_id: texts[task_id] for task_id in ("t-3", "t-8", "t-20")} == {
        task_id: expected[task_id] for task_id in ("t-3", "t-8", "t-20")
    }
    assert expected["t-1"].startswith(texts["t-1"])


@pytest.mark.long
def test_prefill_error_fails_only_affected_request(models, monkeypatch):
    harness = SchedulerHarness(models("llama"))
    harness.add_request("t-1", PROMPTS["t-1"])
    for _ in range(3):
        harness.step()
    prefill = harness.runner.prefill
    monkeypatch.setattr(harness.runner, "prefill", lambda *_: 1 / 0)
    harness.add_request("bad", "x")
    harness.step()
    harness.step()
    assert isinstance(harness.result("bad"), ZeroDivisionError)
    monkeypatch.setattr(harness.runner, "prefill", prefill)
    assert harness.finish()["t-1"] == generate_unbatched(models("llama"), {"t-1": PROMPTS["t-1"]})["t-1"]


@pytest.mark.long
@parametrize_model_runner
def test_decode_error_fails_batch_but_not_later_requests(models, monkeypatch, runner_factory):
    harness = SchedulerHarness(models("llama"), runner_factory=runner_factory)
    harness.add_request("t-1", PROMPTS["t-1"])
    harness.add_request("t-3", PROMPTS["t-3"])
    for _ in range(5):
        harness.step()
    decode = harness.runner.decode
    monkeypatch.setattr(harness.runner, "decode", lambda *_: 1 / 0)
    harness.finish()
    assert all(isinstance(harness.result(task_id), ZeroDivisionError) for task_id in ("t-1", "t-3"))
    monkeypatch.setattr(harness.runner, "decode", decode)
    harness.add_request("t-8", PROMPTS["t-8"])
    assert isinstance(harness.finish() and harness.result("t-8"), GenerationResult)


@pytest.mark.parametrize("context", [2, 16, 17, 18])
def test_warmup_supports_small_contexts(models, context):
    stage, tokenizer = models("llama")
    scheduler.run_warmup(
        LocalModelRunner(stage),
        tokenizer,
        SchedulerConfig(context, 16, make_budget(context), lambda: 1 << 30),
        lambda: False,
    )


def test_context_overflow_is_rejected_on_submission(models):
    harness = SchedulerHarness(models("llama"))
    with pytest.raises(EngineError, match="the context length is 512") as raised:
        harness.add_request("t", "x" * CONTEXT)
    assert raised.value.code == "context_overflow"
    assert not harness.scheduler.has_unfinished_requests


@pytest.mark.long
@parametrize_model_runner
def test_sampling_settings_are_isolated_per_request(models, runner_factory):
    settings = {
        "plain": {"temperature": 0},
        "biased": {"temperature": 0, "logit_bias": ((65, 100.0),)},
        "presence": {"temperature": 0, "presence_penalty": 2, "frequency_penalty": 2},
        "repetition": {"repetition_penalty": 5, "repetition_context": 8},
        "logprobs": {"temperature": 0, "top_logprobs": 3},
    }
    batched, texts = SchedulerHarness(models("llama"), runner_factory=runner_factory), {}
    for task_id, options in settings.items():
        batched.add_request(task_id, "hello", **options)
        harness = SchedulerHarness(models("llama"))
        harness.add_request(task_id, "hello", **options)
        texts |= harness.finish()
    assert batched.finish() == texts
    assert texts["logprobs"] == texts["plain"]
    assert len(set(texts.values())) == len(texts) - 1
    assert set(batched.requests["biased"].output_tokens) == {65}


@pytest.mark.long
def test_every_output_token_has_logprobs(models):
    harness = SchedulerHarness(models("llama"))
    harness.add_request("t", "hello", top_logprobs=2, max_tokens=60, stop=("never matched",))
    harness.finish()
    entries = [entry for output in harness.outputs["t"] if isinstance(output, TextDelta) for entry in output.logprobs]
    assert [entry.token for entry in entries] == harness.requests["t"].output_tokens
    assert all(len(entry.top) == 2 and entry.top[0].logprob >= entry.logprob for entry in entries)


@parametrize_model_runner
def test_sampler_error_fails_only_affected_request(models, runner_factory):
    harness = SchedulerHarness(models("llama"), runner_factory=runner_factory)
    for task_id in ("t-1", "t-3"):
        harness.add_request(task_id, PROMPTS[task_id])
    for _ in range(5):
        harness.step()
    harness.requests["t-1"].sampler.sample = lambda *_: 1 / 0
    texts = harness.finish()
    assert isinstance(harness.result("t-1"), ZeroDivisionError)
    assert texts["t-3"] == generate_unbatched(models("llama"), {"t-3": PROMPTS["t-3"]})["t-3"]
    harness.add_request("bad", "x", logit_bias=((256, 1.0),))
    harness.finish()
    assert harness.result("bad").code == "bad_request"


@pytest.mark.long
def test_microbatches_are_rebalanced_and_stay_in_flight(models):
    harness, expected = SchedulerHarness(models("llama"), runner_factory=MicrobatchRunner), {}
    lengths = {"a": 30, "b": 6, "c": 30, "d": 6}
    for task_id, tokens in lengths.items():
        harness.add_request(task_id, task_id * 3, max_tokens=tokens)
        expected |= generate_unbatched(models("llama"), {task_id: task_id * 3}, max_tokens=tokens)
    while len(harness.scheduler._decoding) < 4:
        harness.step()
    assert [len(batch) for batch in harness.scheduler._decode_batches] == [2, 2]
    while len(harness.scheduler._decoding) > 2:
        harness.step()
    harness.step()
    harness.step()
    assert [len(batch) for batch in harness.scheduler._decode_batches] == [1, 1]
    assert len(harness.runner.in_flight) == 2
    assert harness.finish() == expected
    assert not harness.runner.in_flight
