"""Requests to a real runner child with the mlx engine: a tiny random model, and the small real one."""

import json
import shutil
import sys
from contextlib import ExitStack

import mlx.core as mx
import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference.mlx.gguf import convert_gguf
from exo_cli.engine.inference.mlx.loader import Precision, load_model, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, Stage, StageSpec
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Assign, Cancel, Generate, Load, Memory, Step, Warmup
from tests.engine.inference import smollm
from tests.engine.inference.rank_groups import Group
from tests.engine.inference.tiny_models import CONTEXT, LAYERS, write_model
from tests.engine.runner.child_harness import Child, a_chat, an_instance, tokens_of

SMALL_CONTEXT = 256
PROMPTS = (
    smollm.QUESTION,
    "Name three colours.",
    "Write a short story about a robot.",
    "What is 12 plus 30? Think step by step.",
    f"Summarise this in one sentence. {'The miller went to the river, and the river was dry. ' * 50}",
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("tiny") / "m", "llama")


@pytest.fixture(scope="module")
def tiny(folder):
    with Child() as child:
        child.make_ready(model=folder, layers=LAYERS, context=SMALL_CONTEXT)
        yield child


@pytest.fixture
def child(tiny):
    """The one child of this module: whatever a test does to it, it must be as good as new for the next."""
    assert tiny.alive()
    tiny.reports.clear()
    return tiny


def room_for(child, extra=0):
    """A prompt of exactly so many characters (one token each) that `extra` tokens of context are left."""
    empty = len("[user]") + len("[assistant]")
    return "x" * (SMALL_CONTEXT - empty - extra)


def test_the_context_holds_the_prompt_and_the_answer(child):
    child.ask("fits", room_for(child, 1), temperature=0)
    done = child.until_done("fits")
    assert done.reason in ("length", "stop")
    assert done.usage.prompt_tokens == SMALL_CONTEXT - 1
    for name, extra, tokens in (("full", 0, SMALL_CONTEXT), ("over", -5000, SMALL_CONTEXT + 5000)):
        child.ask(name, room_for(child, extra))
        done = child.until_done(name)
        assert (done.reason, done.code) == ("error", "context_overflow")
        assert f"has {tokens} tokens" in done.error
        assert f"holds {SMALL_CONTEXT}" in done.error
    child.ask("grows", "a", temperature=2, seed=3, max_tokens=10_000)
    done = child.until_done("grows")
    if done.reason == "length":
        assert done.usage.prompt_tokens + done.usage.tokens == SMALL_CONTEXT


def test_a_seed_is_a_text_also_beside_others(child):
    for name, seed in (("a", 7), ("b", 8), ("c", 7)):
        child.ask(name, temperature=1.5, seed=seed, max_tokens=40)
    child.ask("long", "word " * 40, temperature=1.5, seed=7, max_tokens=10)
    child.ask("d", temperature=1.5, seed=7, max_tokens=40)
    dones = [child.until_done(name) for name in "abcd"]
    texts = {name: child.text_of(name) for name in "abcd"}
    assert texts["a"] == texts["c"] == texts["d"] != texts["b"]
    assert dones[-1].seed == 7


def test_without_a_seed_texts_differ_and_the_seed_is_told(child):
    child.ask("a", temperature=1.5, max_tokens=40)
    child.ask("b", temperature=1.5, max_tokens=40)
    seeds = [child.until_done(name).seed for name in "ab"]
    assert seeds[0] != seeds[1]
    child.ask("again", temperature=1.5, max_tokens=40, seed=seeds[0])
    child.until_done("again")
    assert child.text_of("again") == child.text_of("a") != child.text_of("b")


def test_who_says_nothing_gets_what_the_makers_advise(tmp_path, folder):
    advised = tmp_path / "m"
    shutil.copytree(folder, advised)
    (advised / "generation_config.json").write_text('{"temperature": 0.0}')
    with Child() as child:
        child.make_ready(model=advised, layers=LAYERS, context=CONTEXT)
        child.ask("greedy", temperature=0, max_tokens=20)
        child.ask("advised", max_tokens=20)
        child.ask("asked", temperature=3, max_tokens=20)
        for name in ("greedy", "advised", "asked"):
            child.until_done(name)
        assert child.text_of("greedy") == child.text_of("advised") != child.text_of("asked")


def test_numbers_that_are_none_fail_the_request_alone(tmp_path, folder):
    """A model that computes NaN as soon as the prompt has a Z in it."""
    broken = tmp_path / "m"
    shutil.copytree(folder, broken)
    weights = mx.load(str(broken / "model.safetensors"))
    number = json.loads((broken / "tokenizer.json").read_text())["model"]["vocab"]["Z"]
    embedding = weights["model.embed_tokens.weight"]
    embedding[number] = mx.nan
    mx.save_safetensors(str(broken / "model.safetensors"), {**weights, "model.embed_tokens.weight": embedding})
    with Child() as child:
        child.make_ready(model=broken, layers=LAYERS, context=CONTEXT)
        child.ask("bad", "Z", temperature=0)
        done = child.until_done("bad")
        assert (done.reason, done.code) == ("error", "generation_failed")
        assert "NaN" in done.error
        assert child.text_of("bad") == ""
        child.ask("good", temperature=0, max_tokens=3)
        assert child.until_done("good").reason in ("length", "stop")


def test_each_chunk_of_the_prompt_is_a_sign_of_life(child):
    child.ask("t", "new to it " * 20, temperature=0, max_tokens=2)
    child.until_done("t")
    steps = [tokens_of(report) for report in child.reports if isinstance(report, Step)]
    assert steps[:3] == [0, 0, 0]
    assert sum(steps) <= 2


def test_cancel_is_heard_while_the_prompt_is_read(child):
    child.ask("t", "word " * 40, temperature=0)
    child.send(Cancel(task_id="t"))
    assert child.until_done("t").reason == "cancelled"


def test_a_stop_string_ends_the_text_before_it(child):
    child.ask("whole", temperature=1.5, seed=11, max_tokens=60)
    child.until_done("whole")
    text = child.text_of("whole")
    stop = text[20:23]
    child.send(Generate(task_id="cut", params=a_chat(temperature=1.5, seed=11, max_tokens=60, stop=(stop,))))
    done = child.until_done("cut")
    assert done.reason == "stop"
    assert child.text_of("cut") == text[: text.index(stop)]


def test_a_template_that_refuses_is_an_answer(tmp_path, folder):
    changed = tmp_path / "m"
    shutil.copytree(folder, changed)
    (changed / "chat_template.jinja").write_text(
        "{% if messages[0].role == 'assistant' %}{{ raise_exception('a user speaks first') }}{% endif %}hi"
    )
    with Child() as child:
        child.make_ready(model=changed, layers=LAYERS, context=CONTEXT)
        params = ChatParams(messages=(ChatMessage(role="assistant", content="me first"),))
        child.send(Generate(task_id="t", params=params))
        done = child.until_done("t")
        assert (done.reason, done.code) == ("error", "bad_request")
        assert "a user speaks first" in done.error


@pytest.mark.long
def test_a_family_that_is_not_in_the_table_answers_too(tmp_path):
    """The other way, through mlx_lm and transformers: loading, template, tokens and text."""
    other = write_model(tmp_path / "m", "llama")
    config = json.loads((other / "config.json").read_text())
    (other / "config.json").write_text(json.dumps({**config, "model_type": "iquestcoder"}))
    with Child() as known, Child() as child:
        known.make_ready(model=write_model(tmp_path / "known", "llama"), layers=LAYERS, context=CONTEXT)
        child.make_ready(model=other, layers=LAYERS, context=CONTEXT)
        for each in (known, child):
            each.ask("t", "word " * 30, temperature=0, max_tokens=12)
            each.until_done("t")
        assert child.text_of("t") == known.text_of("t") != ""


def test_a_model_that_computes_nothing_fails_while_warming_up(tmp_path, folder):
    broken = tmp_path / "m"
    shutil.copytree(folder, broken)
    weights = mx.load(str(broken / "model.safetensors"))
    weights = {name: value * mx.nan if "norm" in name else value for name, value in weights.items()}
    mx.eval(weights)
    mx.save_safetensors(str(broken / "model.safetensors"), weights)
    with Child() as child:
        child.send(Assign(instance=an_instance("mlx", layers=LAYERS), runner_id="i-1-0", threads=1))
        child.send(Load(model_path=str(broken)), Warmup())
        failed = child.until_status("RunnerFailed")
        assert failed.phase == "RunnerWarmingUp"
        assert "NaN" in failed.error_message
        assert child.wait() == 1


def test_an_instance_that_does_not_fit_fails_the_runner(folder):
    with Child() as child:
        child.send(Assign(instance=an_instance("mlx", layers=LAYERS + 1), runner_id="i-1-0", threads=1))
        child.send(Load(model_path=str(folder)))
        assert "has 6 layers, the instance was placed for 7" in child.until_status("RunnerFailed").error_message


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


@pytest.fixture(scope="module")
def answer(cache):
    """The small model alone: its answer and what was said of its memory."""
    with Child(cache=cache, env=blas_environment(cache, 1)) as child:
        instance = an_instance("mlx", layers=smollm.LAYERS, context=2048)
        child.send(Assign(instance=instance, runner_id="i-1-0", threads=1))
        child.send(Load(model_path=str(smollm.gguf_file())), Warmup())
        child.until_status("RunnerReady", 60)
        child.ask("t", smollm.QUESTION, temperature=0, max_tokens=40)
        done = child.until_done("t", 60)
        notes = [report for report in child.reports if isinstance(report, Memory) and report.note]
        return done, child.text_of("t"), notes


@pytest.mark.long
@pytest.mark.model
def test_the_small_model_knows_the_capital_of_france(answer):
    done, text, notes = answer
    assert done.reason == "stop"
    assert "Paris" in text
    assert done.usage.prompt_tokens == 42
    if sys.platform == "linux":
        assert notes[0].note == "weights as stored, computed in float32"
    assert notes[0].model_bytes > 90_000_000


@pytest.mark.model
@pytest.mark.long
@pytest.mark.parametrize(("size", "split"), [(2, {"borders": [0, 14, 30]}), (3, {"strategy": "tensor"})])
def test_ranks_of_the_small_model_say_the_same(answer, cache, size, split):
    with ExitStack() as stack:
        group = small_group(stack, cache, size, **split)
        group.ask("t", smollm.QUESTION, temperature=0, max_tokens=40)
        assert [done.reason for done in group.done("t")] == ["stop"] * size
        assert group.text("t") == answer[1]
        held = group.held_bytes()
        assert max(held[1:]) < held[0] < answer[2][0].model_bytes
        group.stop()


def small_group(stack, cache, size, **split):
    def child():
        return Child(cache=cache, env=blas_environment(cache, 1))

    return Group(stack, smollm.gguf_file(), size, child=child, layers=smollm.LAYERS, context=2048, **split)


@pytest.mark.long
@pytest.mark.model
def test_packed_weights_say_the_same_alone_and_to_several_at_once_in_two(cache):
    """In two each request is a micro-batch where that was measured to pay, as it does with these weights."""
    said = []
    for size in (1, 2):
        with ExitStack() as stack:
            group = small_group(stack, cache, size, precisions=("stored",) * size)
            for number, prompt in enumerate(PROMPTS[:4]):
                group.ask(f"t-{number}", prompt, temperature=0, max_tokens=12)
                if size == 1:
                    group.done(f"t-{number}")
            [group.done(f"t-{number}") for number in range(4)]
            said.append([group.text(f"t-{number}") for number in range(4)])
    assert said[0] == said[1]


@pytest.mark.accept
@pytest.mark.model
@pytest.mark.timeout(1800)
def test_the_small_model_says_the_same_however_it_is_split(cache):
    """Greedily; one of the prompts has more than 600 tokens."""
    splits = {
        "alone": (1, {}),
        "pipeline 2": (2, {}),
        "pipeline 4/10/16": (3, {"borders": [0, 4, 14, 30]}),
        "tensor 3": (3, {"strategy": "tensor"}),
    }
    said = {}
    for name, (size, split) in splits.items():
        with ExitStack() as stack:
            group = small_group(stack, cache, size, **split)
            for number, prompt in enumerate(PROMPTS):
                group.ask(f"t-{number}", prompt, temperature=0, max_tokens=24)
            dones = [group.done(f"t-{number}", 400)[0] for number in range(len(PROMPTS))]
            said[name] = [group.text(f"t-{number}") for number in range(len(PROMPTS))]
            assert max(done.usage.prompt_tokens for done in dones) > 600
            group.stop()
    assert {name: texts for name, texts in said.items() if texts != said["alone"]} == {}


@pytest.mark.accept
@pytest.mark.model
def test_the_margin_of_the_question_is_wide(cache):
    """Equality of greedy texts is only promised where the first token is no near tie."""
    folder = open_model_directory(convert_gguf(smollm.gguf_file(), cache / "margin"), cache)
    share = StageSpec(range(smollm.LAYERS))
    model = load_model(folder, share, Precision(True, ""), lambda _l, _t: None, lambda: False)
    alone = LocalModelRunner(Stage(model, share))
    alone.fork(1, 0, 0)
    prompt = load_tokenizer(folder.path, folder.config).apply_chat_template(
        (ChatMessage(role="user", content=smollm.QUESTION),)
    )
    logits = alone.prefill(1, mx.array([prompt]), True)
    first, second = sorted(logits[0].tolist())[:-3:-1]
    assert first - second > 0.5
