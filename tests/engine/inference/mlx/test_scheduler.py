"""Requests beside one another on tiny random models: each is answered as if it were alone."""

import random
from dataclasses import replace
from functools import partial

import pytest

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
from exo_cli.engine.inference import EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.mlx import prefix_cache, scheduler
from exo_cli.engine.inference.mlx.loader import open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from exo_cli.engine.inference.mlx.scheduler import Scheduler, SchedulerConfig
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.fake_ring import Several
from tests.engine.inference.rank_worker import load
from tests.engine.inference.tiny_models import CONTEXT, write_model

MIB = 1 << 20
TOGETHER = [name for name, family in ARCHITECTURES.items() if family.supports_batching]
pytestmark = pytest.mark.long
ASKED = {f"t-{number}": "word " * number + "?" for number in (1, 20, 3, 8)}
"""Of different lengths: some are still read while others write, and none is at the same position as another."""
FORWARDS = {"queued": LocalModelRunner, "at once": partial(LocalModelRunner, eager=True), "several": Several}
on_each_forward = pytest.mark.parametrize("forward", FORWARDS.values(), ids=FORWARDS)


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    room, made = tmp_path_factory.mktemp("models"), {}

    def model(family):
        if family not in made:
            folder = write_model(room / family, family)
            made[family] = load(folder), load_tokenizer(folder, open_model_directory(folder, folder).config)
        return made[family]

    return model


class Table:
    """A batch over one model, and what it said."""

    def __init__(self, model, *, cache_bytes=MIB, spare_bytes=1 << 30, forward=LocalModelRunner, endless=True):
        stage, vocabulary = model
        self.forward = forward(stage)
        limits = SchedulerConfig(CONTEXT, 16, cache_bytes, lambda: spare_bytes)
        # Where it is endless, nothing ends an answer but its length.
        self.batch = Scheduler(self.forward, vocabulary.without_eos() if endless else vocabulary, limits)
        self.cancelled, self.made, self.order, self.requests = set(), {}, [], {}

    def ask(self, task_id, text, **settings):
        """`settings` are those of the request, and of its sampling."""
        messages = (ChatMessage(role="user", content=text),)
        asked = {name: settings.pop(name) for name in ChatParams.model_fields if name in settings}
        sampling = Sampling(**{"temperature": 1.5, "seed": len(text), "max_tokens": 12, **settings})
        params = ChatParams(messages=messages, sampling=sampling, **asked)
        self.batch.add_request(task_id, params, lambda: task_id in self.cancelled)
        self.requests[task_id] = self.batch._prefill_queue[-1]

    def step(self):
        for task_id, made in self.batch.step():
            self.made.setdefault(task_id, []).append(made)
            self.order.append(task_id)

    def finish(self):
        while self.batch.has_unfinished_requests:
            self.step()
        return {task_id: self.text(task_id) for task_id in self.made}

    def text(self, task_id):
        return "".join(made.text for made in self.made[task_id] if isinstance(made, TextDelta))

    def result(self, task_id):
        (result,) = (made for made in self.made[task_id] if not isinstance(made, TextDelta))
        assert self.made[task_id][-1] is result
        return result


def alone(model, asked, **sampling):
    said = {}
    for task_id, text in asked.items():
        table = Table(model)
        table.ask(task_id, text, **sampling)
        said |= table.finish()
    return said


@pytest.mark.parametrize(
    ("family", "forward"),
    [
        *((name, LocalModelRunner) for name in TOGETHER),
        *(("gemma3_text", each) for each in list(FORWARDS.values())[1:]),
    ],
)
def test_all_together_say_what_each_says_alone(models, family, forward):
    table = Table(models(family), forward=forward)
    for task_id, text in ASKED.items():
        table.ask(task_id, text)
    said = table.finish()
    assert said == alone(models(family), ASKED)
    assert len(set(said.values())) > 1
    results = [table.result(task_id) for task_id in ASKED]
    assert [(result.reason, result.usage.tokens) for result in results] == [("length", 12)] * len(ASKED)


@on_each_forward
def test_a_seed_draws_the_same_beside_others_who_come_and_go(models, forward):
    model = models("qwen3")
    wanted = alone(model, {"drawn": "hello"}, temperature=1.5, seed=7)["drawn"]
    table = Table(model, forward=forward)
    table.ask("greedy", "x")
    table.ask("short", "y" * 40, temperature=1, max_tokens=3)
    for _ in range(5):
        table.step()
    table.ask("drawn", "hello", temperature=1.5, seed=7)
    for _ in range(5):
        table.step()
    table.ask("late", "z")
    assert table.finish()["drawn"] == wanted


def test_who_writes_goes_on_while_a_long_prompt_is_read(models):
    table = Table(models("llama"))
    table.ask("writes", "x", max_tokens=100)
    for _ in range(4):
        table.step()
    table.order.clear()
    table.ask("long", "word " * 60)
    for _ in range(20):
        table.step()
    assert table.order == ["long", "writes"] * 10


def test_some_short_prompts_are_read_in_one_go(models, monkeypatch):
    """Of different lengths."""
    model = models("llama")
    asked = {"t" * number: "words" + "!" * number for number in (3, 1, 4)}
    monkeypatch.setattr(prefix_cache, "CACHE_GROWTH_TOKENS", 8)
    table = Table(model)
    table.batch._config = replace(table.batch._config, chunk_tokens=256)
    goes, read = [], table.forward.prefill
    monkeypatch.setattr(table.forward, "read", lambda *given: [goes.append(given[1].shape), read(*given)][1])
    for task_id, text in asked.items():
        table.ask(task_id, text)
    assert table.finish() == alone(model, asked)
    assert [rows for rows, _ in goes] == [1, 2], "the first one reads how all of them begin"
    asked = {f"{task_id}-again": f"words!!!{task_id}" for task_id in asked}
    table.made.clear()
    for task_id, text in asked.items():
        table.ask(task_id, text)
    assert table.finish() == alone(model, asked)
    assert [rows for rows, _ in goes[2:]] == [3]
    assert goes[2][1] < min(len(table.requests[task_id].prompt) for task_id in asked)


def test_a_beginning_that_all_share_is_read_once(models, monkeypatch):
    """Of questions about one text that come at the same moment."""
    monkeypatch.setattr(prefix_cache, "CACHE_GROWTH_TOKENS", 8)
    model = models("llama")
    asked = {name: "word " * 12 + name for name in ("ab", "c", "def")}
    table = Table(model)
    read, total = table.forward.prefill, []
    monkeypatch.setattr(table.forward, "read", lambda *given: [total.append(given[1].vocab_size), read(*given)][1])
    for task_id, text in asked.items():
        table.ask(task_id, text)
    assert table.finish() == alone(model, asked)
    prompts = [len(request.prompt) for request in table.requests.values()]
    assert sum(total) < 1.5 * max(prompts) < sum(prompts)


def test_a_long_prompt_is_not_read_beside_short_ones(models):
    """They would have to be as long."""
    table = Table(models("llama"))
    table.batch._config = replace(table.batch._config, chunk_tokens=256)
    for name, text in (("long", "word " * 25), ("a", "x"), ("b", "y")):
        table.ask(name, text)
    table.step()
    assert [request.task_id for request in table.batch._decoding] == ["long"]
    table.step()
    assert [request.task_id for request in table.batch._decoding] == ["long", "a", "b"]


def test_of_two_prompts_each_is_read_in_turn(models):
    table = Table(models("llama"))
    table.ask("long", "word " * 60)
    table.ask("short", "x")
    for _ in range(6):
        table.step()
    assert table.order.index("short") == 1
    assert sum(made.tokens for made in table.made["short"]) > 0


def test_the_beginning_of_an_earlier_request_is_not_read_again(models):
    model = models("llama")
    first, second = "same words " * 8, "same words " * 8 + "and more"
    table = Table(model)
    table.ask("first", first)
    table.finish()
    table.ask("second", second)
    said = table.finish()
    assert table.result("first").usage.cached_tokens == 0
    assert table.result("second").usage.cached_tokens == len("[user]" + first)
    assert said["second"] == alone(model, {"second": second})["second"]


@pytest.mark.parametrize("family", ["llama", "gemma3_text"])
def test_a_conversation_goes_on_where_it_was(models, family):
    """Also where a window has moved on, which only the whole of an earlier request can be the beginning of."""
    stage, vocabulary = models(family)
    said = vocabulary.apply_chat_template((ChatMessage(role="user", content="tell me something " * 4),))
    table = Table((stage, vocabulary.with_fixed_prompt(said)))
    table.ask("first", "-")
    table.finish()
    # Text and back may give other tokens: these are the ones that were written.
    written = table.requests["first"].output_tokens
    then = [*said, *written, 5, 6, 7]
    table.batch._tokenizer = vocabulary.with_fixed_prompt(then)
    table.ask("second", "-")
    said_then = table.finish()["second"]
    assert table.result("second").usage.cached_tokens == len(then) - 4
    assert said_then == alone((stage, vocabulary.with_fixed_prompt(then)), {"second": "-"})["second"]


@on_each_forward
def test_what_is_kept_makes_way_and_the_last_ones_wait_when_memory_is_short(models, monkeypatch, forward):
    monkeypatch.setattr(scheduler, "CACHE_GROWTH_TOKENS", 4)
    monkeypatch.setattr(prefix_cache, "CACHE_GROWTH_TOKENS", 4)
    model = models("llama")
    wanted = alone(model, ASKED)
    for cache_bytes in (1, 200_000, 700_000):
        table = Table(model, cache_bytes=cache_bytes, spare_bytes=0, forward=forward)
        for task_id, text in ASKED.items():
            table.ask(task_id, text)
        assert table.finish() == wanted
        kept = sum(map(table.forward.kv_caches.cache_bytes, table.forward.kv_caches._detached))
        assert kept <= cache_bytes


@on_each_forward
def test_who_came_last_begins_anew_when_memory_is_short(models, monkeypatch, forward):
    monkeypatch.setattr(scheduler, "CACHE_GROWTH_TOKENS", 4)
    table = Table(models("llama"), forward=forward)
    for task_id in ("first", "last"):
        table.ask(task_id, task_id, max_tokens=40)
        while not table.requests[task_id].output_tokens:
            table.step()
    monkeypatch.setattr(table.batch._cache_manager, "fits", lambda lengths: len(lengths) < 2)
    while len(table.batch._decoding) > 1:
        table.step()
    assert [request.task_id for request in table.batch._decoding] == ["first"]
    assert table.finish() == alone(models("llama"), {"first": "first", "last": "last"}, max_tokens=40)


@pytest.mark.parametrize("seed", range(15))
def test_whoever_comes_and_goes_each_says_what_it_says_alone(models, monkeypatch, seed):
    monkeypatch.setattr(scheduler, "CACHE_GROWTH_TOKENS", 4)
    monkeypatch.setattr(prefix_cache, "CACHE_GROWTH_TOKENS", 4)
    chance, lengths = random.Random(seed), {}
    forward, cache_bytes = list(FORWARDS.values())[seed % 3], chance.choice((1, 60_000, MIB))
    table = Table(models("llama"), cache_bytes=cache_bytes, spare_bytes=0, forward=forward)
    for number in range(8):
        lengths[f"t-{number}"] = chance.choice((1, 2, 5, 12, 20))
        table.ask(f"t-{number}", "word " * number, max_tokens=lengths[f"t-{number}"])
        for _ in range(chance.randrange(8)):
            table.step()
        if chance.random() < 0.3:
            table.cancelled.add(chance.choice(list(lengths)))
    said = table.finish()
    for task_id, tokens in lengths.items():
        wanted = alone(models("llama"), {task_id: "word " * int(task_id[2:])}, max_tokens=tokens)[task_id]
        # What is cut short may end in the middle of a character.
        whole = table.result(task_id).reason != "cancelled"
        assert said[task_id] == wanted if whole else wanted.startswith(said[task_id].rstrip("\ufffd"))


@on_each_forward
def test_who_is_called_off_leaves_the_others_as_they_were(models, forward):
    model = models("mistral")
    wanted = alone(model, ASKED)
    table = Table(model, forward=forward)
    for task_id, text in ASKED.items():
        table.ask(task_id, text)
    table.ask("read", "word " * 90)
    for _ in range(14):
        table.step()
    table.cancelled |= {"t-1", "read"}
    table.step()
    assert [table.result(task_id).reason for task_id in ("t-1", "read")] == ["cancelled"] * 2
    said = table.finish()
    assert {task_id: said[task_id] for task_id in ("t-3", "t-8", "t-20")} == {
        task_id: wanted[task_id] for task_id in ("t-3", "t-8", "t-20")
    }
    assert wanted["t-1"].startswith(said["t-1"])


def test_a_model_that_fails_while_it_reads_fails_that_request_alone(models, monkeypatch):
    table = Table(models("llama"))
    table.ask("t-1", ASKED["t-1"])
    for _ in range(3):
        table.step()
    read = table.forward.prefill
    monkeypatch.setattr(table.forward, "read", lambda *_: 1 / 0)
    table.ask("bad", "x")
    table.step()
    table.step()
    assert isinstance(table.result("bad"), ZeroDivisionError)
    monkeypatch.setattr(table.forward, "read", read)
    assert table.finish()["t-1"] == alone(models("llama"), {"t-1": ASKED["t-1"]})["t-1"]


@on_each_forward
def test_a_model_that_fails_in_a_step_fails_those_in_it_and_no_later_one(models, monkeypatch, forward):
    table = Table(models("llama"), forward=forward)
    table.ask("t-1", ASKED["t-1"])
    table.ask("t-3", ASKED["t-3"])
    for _ in range(5):
        table.step()
    step = table.forward.decode
    monkeypatch.setattr(table.forward, "step", lambda *_: 1 / 0)
    table.finish()
    assert all(isinstance(table.result(task_id), ZeroDivisionError) for task_id in ("t-1", "t-3"))
    monkeypatch.setattr(table.forward, "step", step)
    table.ask("t-8", ASKED["t-8"])
    assert isinstance(table.finish() and table.result("t-8"), GenerationResult)


@pytest.mark.parametrize("context", [2, 16, 17, 18])
def test_a_small_context_is_warmed_up_too(models, context):
    stage, vocabulary = models("llama")
    scheduler.run_warmup(
        LocalModelRunner(stage), vocabulary, SchedulerConfig(context, 16, MIB, lambda: 1 << 30), lambda: False
    )


def test_what_does_not_fit_is_refused_at_once(models):
    table = Table(models("llama"))
    with pytest.raises(EngineError, match="the context holds 512") as refused:
        table.ask("t", "x" * CONTEXT)
    assert refused.value.code == "context_overflow"
    assert not table.batch.has_unfinished_requests


@on_each_forward
def test_settings_of_one_are_nothing_to_the_others(models, forward):
    """Each of them in a batch of all, greedy ones too."""
    settings = {
        "plain": {"temperature": 0},
        "biased": {"temperature": 0, "logit_bias": ((65, 100.0),)},
        "fresh": {"temperature": 0, "presence_penalty": 2, "frequency_penalty": 2},
        "varied": {"repetition_penalty": 5, "repetition_context": 8},
        "watched": {"temperature": 0, "top_logprobs": 3},
    }
    together, said = Table(models("llama"), forward=forward), {}
    for task_id, given in settings.items():
        together.ask(task_id, "hello", **given)
        table = Table(models("llama"))
        table.ask(task_id, "hello", **given)
        said |= table.finish()
    assert together.finish() == said
    assert said["watched"] == said["plain"]
    assert len(set(said.values())) == len(said) - 1
    assert set(together.requests["biased"].output_tokens) == {65}


def test_each_token_has_its_chance_beside_its_text(models):
    table = Table(models("llama"))
    table.ask("t", "hello", top_logprobs=2, max_tokens=60, stop=("never said",))
    table.finish()
    chosen = [each for made in table.made["t"] if isinstance(made, TextDelta) for each in made.logprobs]
    assert [each.token for each in chosen] == table.requests["t"].output_tokens
    assert all(len(each.top) == 2 and each.top[0].logprob >= each.logprob for each in chosen)


@on_each_forward
def test_a_sampler_that_fails_fails_its_request_alone(models, forward):
    table = Table(models("llama"), forward=forward)
    for task_id in ("t-1", "t-3"):
        table.ask(task_id, ASKED[task_id])
    for _ in range(5):
        table.step()
    table.requests["t-1"].sampler.sample = lambda *_: 1 / 0
    said = table.finish()
    assert isinstance(table.result("t-1"), ZeroDivisionError)
    assert said["t-3"] == alone(models("llama"), {"t-3": ASKED["t-3"]})["t-3"]
    table.ask("bad", "x", logit_bias=((256, 1.0),))
    table.finish()
    assert table.result("bad").code == "bad_request"


def test_of_several_batches_each_has_a_step_under_way_and_none_is_left_alone(models):
    """Those who are left when others end are shared out anew."""
    table, wanted = Table(models("llama"), forward=Several), {}
    asked = {"a": 30, "b": 6, "c": 30, "d": 6}
    for task_id, tokens in asked.items():
        table.ask(task_id, task_id * 3, max_tokens=tokens)
        wanted |= alone(models("llama"), {task_id: task_id * 3}, max_tokens=tokens)
    while len(table.batch._decoding) < 4:
        table.step()
    assert [len(writers) for writers in table.batch._decode_batches] == [2, 2]
    while len(table.batch._decoding) > 2:
        table.step()
    table.step()
    table.step()
    assert [len(writers) for writers in table.batch._decode_batches] == [1, 1]
    assert len(table.forward.under_way) == 2
    assert table.finish() == wanted
    assert not table.forward.under_way
