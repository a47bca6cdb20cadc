"""The MLX engine in a real runner process, with a tiny random model and with SmolLM2."""

import json
import shutil
import sys
from contextlib import ExitStack

import mlx.core as mx
import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf
from exo_cli.engine.inference.mlx.loading.loader import Precision, load_model, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, Stage, StageSpec
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Assign, Cancel, Generate, Load, Memory, Step, Warmup
from tests.engine.inference import smollm
from tests.engine.inference.rank_groups import ENCRYPTED, RunnerGroup
from tests.engine.inference.tiny_models import CONTEXT, LAYERS
from tests.engine.runner.child_harness import RunnerProcess, count_tokens, make_chat_params, make_instance
from tests.support.tiny_architectures import write_tiny_model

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
    return write_tiny_model(tmp_path_factory.mktemp("tiny") / "m", "llama", narrow=True)


@pytest.fixture(scope="module")
def shared_runner(folder):
    with RunnerProcess() as child:
        child.make_ready(model=folder, layers=LAYERS, context=SMALL_CONTEXT)
        yield child


@pytest.fixture
def child(shared_runner):
    """The runner shared by this module. Every test must leave it usable."""
    assert shared_runner.alive()
    shared_runner.reports.clear()
    return shared_runner


def make_prompt(child, extra=0):
    """Return a prompt that leaves exactly `extra` tokens of context. Each character is one token."""
    template_tokens = len("[user]") + len("[assistant]")
    return "x" * (SMALL_CONTEXT - template_tokens - extra)


def test_context_limit_covers_prompt_and_output(child):
    child.submit("fits", make_prompt(child, 1), temperature=0)
    done = child.wait_for_done("fits")
    assert done.reason in ("length", "stop")
    assert done.usage.prompt_tokens == SMALL_CONTEXT - 1
    for name, extra, tokens in (("full", 0, SMALL_CONTEXT), ("over", -5000, SMALL_CONTEXT + 5000)):
        child.submit(name, make_prompt(child, extra))
        done = child.wait_for_done(name)
        assert (done.reason, done.code) == ("error", "context_overflow")
        assert f"has {tokens} tokens" in done.error
        assert f"context length is {SMALL_CONTEXT}" in done.error
    child.submit("grows", "a", temperature=2, seed=3, max_tokens=10_000)
    done = child.wait_for_done("grows")
    if done.reason == "length":
        assert done.usage.prompt_tokens + done.usage.tokens == SMALL_CONTEXT


@pytest.mark.long
def test_seeded_output_is_reproducible_in_batch(child):
    for name, seed in (("a", 7), ("b", 8), ("c", 7)):
        child.submit(name, temperature=1.5, seed=seed, max_tokens=40)
    child.submit("long", "word " * 40, temperature=1.5, seed=7, max_tokens=10)
    child.submit("d", temperature=1.5, seed=7, max_tokens=40)
    results = [child.wait_for_done(name) for name in "abcd"]
    texts = {name: child.generated_text(name) for name in "abcd"}
    assert texts["a"] == texts["c"] == texts["d"] != texts["b"]
    assert results[-1].seed == 7


@pytest.mark.long
def test_unseeded_request_reports_reusable_random_seed(child):
    child.submit("a", temperature=1.5, max_tokens=40)
    child.submit("b", temperature=1.5, max_tokens=40)
    seeds = [child.wait_for_done(name).seed for name in "ab"]
    assert seeds[0] != seeds[1]
    child.submit("again", temperature=1.5, max_tokens=40, seed=seeds[0])
    child.wait_for_done("again")
    assert child.generated_text("again") == child.generated_text("a") != child.generated_text("b")


@pytest.mark.long
def test_sampling_defaults_come_from_generation_config(tmp_path, folder):
    model_dir = tmp_path / "m"
    shutil.copytree(folder, model_dir)
    (model_dir / "generation_config.json").write_text('{"temperature": 0.0}')
    with RunnerProcess() as child:
        child.make_ready(model=model_dir, layers=LAYERS, context=CONTEXT)
        child.submit("greedy", temperature=0, max_tokens=20)
        child.submit("default", max_tokens=20)
        child.submit("explicit", temperature=3, max_tokens=20)
        for name in ("greedy", "default", "explicit"):
            child.wait_for_done(name)
        assert child.generated_text("greedy") == child.generated_text("default") != child.generated_text("explicit")


@pytest.fixture
def broken(tmp_path, folder):
    """A model that produces NaN whenever the prompt contains "Z"."""
    broken = tmp_path / "m"
    shutil.copytree(folder, broken)
    weights = mx.load(str(broken / "model.safetensors"))
    token_id = json.loads((broken / "tokenizer.json").read_text())["model"]["vocab"]["Z"]
    embedding = weights["model.embed_tokens.weight"]
    embedding[token_id] = mx.nan
    mx.save_safetensors(str(broken / "model.safetensors"), {**weights, "model.embed_tokens.weight": embedding})
    return broken


@pytest.mark.long
def test_ranks_stay_in_step_through_a_health_check(broken):
    with ExitStack() as stack:
        group = RunnerGroup(stack, broken, 2)
        for number, (text, codes) in enumerate([("Z", ["generation_failed", None]), ("hello", [None, None])] * 2):
            group.submit(f"t-{number}", text, temperature=0, max_tokens=3)
            assert [done.code for done in group.done(f"t-{number}")] == codes
        group.stop()


@pytest.mark.long
def test_nan_logits_fail_only_affected_request(broken):
    with RunnerProcess() as child:
        child.make_ready(model=broken, layers=LAYERS, context=CONTEXT)
        child.submit("bad", "Z", temperature=0)
        done = child.wait_for_done("bad")
        assert (done.reason, done.code) == ("error", "generation_failed")
        assert "NaN" in done.error
        assert child.generated_text("bad") == ""
        child.submit("good", temperature=0, max_tokens=3)
        assert child.wait_for_done("good").reason in ("length", "stop")


def test_each_prefill_chunk_reports_progress(child):
    if device.on_gpu():
        pytest.skip("a GPU prefills this context in one chunk")
    child.submit("t", "new to it " * 20, temperature=0, max_tokens=2)
    child.wait_for_done("t")
    steps = [count_tokens(report) for report in child.reports if isinstance(report, Step)]
    assert steps[:3] == [0, 0, 0]
    assert sum(steps) <= 2


def test_request_can_be_cancelled_during_prefill(child):
    request = Generate(task_id="t", params=make_chat_params("word " * 40, temperature=0))
    child.send(request, Cancel(task_id="t"))  # In one write, so that the answer cannot end first.
    assert child.wait_for_done("t").reason == "cancelled"


@pytest.mark.long
def test_output_is_truncated_before_stop_string(child):
    child.submit("whole", temperature=1.5, seed=11, max_tokens=60)
    child.wait_for_done("whole")
    text = child.generated_text("whole")
    stop = text[20:23]
    child.send(Generate(task_id="cut", params=make_chat_params(temperature=1.5, seed=11, max_tokens=60, stop=(stop,))))
    done = child.wait_for_done("cut")
    assert done.reason == "stop"
    assert child.generated_text("cut") == text[: text.index(stop)]


@pytest.mark.long
def test_chat_template_exception_is_bad_request(tmp_path, folder):
    model_dir = tmp_path / "m"
    shutil.copytree(folder, model_dir)
    (model_dir / "chat_template.jinja").write_text(
        "{% if messages[0].content == 'forbidden' %}{{ raise_exception('forbidden content') }}{% endif %}"
        "{{ messages[0].content }}"
    )
    with RunnerProcess() as child:
        child.make_ready(model=model_dir, layers=LAYERS, context=CONTEXT)
        params = ChatParams(messages=(ChatMessage(role="user", content="forbidden"),))
        child.send(Generate(task_id="t", params=params))
        done = child.wait_for_done("t")
        assert (done.reason, done.code) == ("error", "bad_request")
        assert "forbidden content" in done.error


@pytest.mark.long
def test_unlisted_architecture_falls_back_to_mlx_lm(tmp_path):
    unlisted = write_tiny_model(tmp_path / "m", "llama", narrow=True)
    config = json.loads((unlisted / "config.json").read_text())
    (unlisted / "config.json").write_text(json.dumps({**config, "model_type": "iquestcoder"}))
    with RunnerProcess() as native, RunnerProcess() as child:
        native.make_ready(
            model=write_tiny_model(tmp_path / "native", "llama", narrow=True), layers=LAYERS, context=CONTEXT
        )
        child.make_ready(model=unlisted, layers=LAYERS, context=CONTEXT)
        for runner in (native, child):
            runner.submit("t", "word " * 30, temperature=0, max_tokens=12)
            runner.wait_for_done("t")
        assert child.generated_text("t") == native.generated_text("t") != ""


@pytest.mark.long
def test_nan_weights_fail_warmup(tmp_path, folder):
    broken = tmp_path / "m"
    shutil.copytree(folder, broken)
    weights = mx.load(str(broken / "model.safetensors"))
    weights = {name: value * mx.nan if "norm" in name else value for name, value in weights.items()}
    mx.eval(weights)
    mx.save_safetensors(str(broken / "model.safetensors"), weights)
    with RunnerProcess() as child:
        child.send(Assign(instance=make_instance("mlx", layers=LAYERS), runner_id="i-1-0", threads=1))
        child.send(Load(model_path=str(broken)), Warmup())
        failed = child.wait_for_status("RunnerFailed")
        assert failed.phase == "RunnerWarmingUp"
        assert failed.defect == "nan_logits"
        assert child.wait() == 1


@pytest.mark.long
def test_layer_count_mismatch_fails_runner(folder):
    with RunnerProcess() as child:
        child.send(Assign(instance=make_instance("mlx", layers=LAYERS + 1), runner_id="i-1-0", threads=1))
        child.send(Load(model_path=str(folder)))
        assert "has 6 layers, but the instance expects 7" in child.wait_for_status("RunnerFailed").error_message


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


@pytest.fixture(scope="module")
def baseline(cache):
    """The result, text and memory reports from running SmolLM2 on a single rank."""
    with RunnerProcess(cache=cache, env=blas_environment(cache, 1)) as child:
        instance = make_instance("mlx", layers=smollm.LAYERS, context=2048)
        child.send(Assign(instance=instance, runner_id="i-1-0", threads=1))
        child.send(Load(model_path=str(smollm.gguf_file())), Warmup())
        child.wait_for_status("RunnerReady", 60)
        child.submit("t", smollm.QUESTION, temperature=0, max_tokens=40)
        done = child.wait_for_done("t", 60)
        notes = [report for report in child.reports if isinstance(report, Memory) and report.note]
        return done, child.generated_text("t"), notes


@pytest.mark.long
@pytest.mark.model
def test_smollm_answers_factual_question(baseline):
    done, text, notes = baseline
    assert done.reason == "stop"
    assert "Paris" in text
    assert done.usage.prompt_tokens == 42
    if sys.platform == "linux":
        assert notes[0].note == "weights as stored, computed by the CPU kernels"
    assert notes[0].model_bytes > 90_000_000


@pytest.mark.model
@pytest.mark.numerics
@pytest.mark.parametrize(("size", "split"), [(2, {"borders": [0, 14, 30]}), (3, {"strategy": "tensor"})])
def test_sharded_smollm_matches_single_rank(baseline, cache, size, split):
    with ExitStack() as stack:
        group = start_smollm_group(stack, cache, size, **split)
        group.submit("t", smollm.QUESTION, temperature=0, max_tokens=40)
        assert [done.reason for done in group.done("t")] == ["stop"] * size
        assert group.text("t") == baseline[1]
        weight_bytes = group.weight_bytes()
        assert max(weight_bytes[1:]) < weight_bytes[0] < baseline[2][0].model_bytes
        group.stop()


def start_smollm_group(stack, cache, size, **split):
    def child():
        return RunnerProcess(cache=cache, env=blas_environment(cache, 1))

    return RunnerGroup(stack, smollm.gguf_file(), size, child=child, layers=smollm.LAYERS, context=2048, **split)


@pytest.mark.long
@pytest.mark.model
def test_quantized_concurrent_pipeline_output_matches_sequential_single_rank(cache):
    """The pipeline uses microbatches when it measures a speedup, as it does with these weights."""
    outputs = []
    for size in (1, 2):
        with ExitStack() as stack:
            group = start_smollm_group(stack, cache, size, precisions=("stored",) * size, **ENCRYPTED)
            for index, prompt in enumerate(PROMPTS[:4]):
                group.submit(f"t-{index}", prompt, temperature=0, max_tokens=12)
                if size == 1:
                    group.done(f"t-{index}")
            [group.done(f"t-{index}") for index in range(4)]
            outputs.append([group.text(f"t-{index}") for index in range(4)])
    assert outputs[0] == outputs[1]


@pytest.mark.numerics
@pytest.mark.model
@pytest.mark.timeout(1800)
def test_smollm_greedy_output_is_identical_across_shardings(cache):
    splits = {
        "unsharded": (1, {}),
        "pipeline 2": (2, {}),
        "pipeline 4/10/16": (3, {"borders": [0, 4, 14, 30]}),
    }  # A tensor split adds partial sums in another order.
    outputs = {}
    for name, (size, split) in splits.items():
        with ExitStack() as stack:
            group = start_smollm_group(stack, cache, size, **split)
            for index, prompt in enumerate(PROMPTS):
                group.submit(f"t-{index}", prompt, temperature=0, max_tokens=24)
            results = [group.done(f"t-{index}", 400)[0] for index in range(len(PROMPTS))]
            outputs[name] = [group.text(f"t-{index}") for index in range(len(PROMPTS))]
            assert max(done.usage.prompt_tokens for done in results) > 600
            group.stop()
    assert {name: texts for name, texts in outputs.items() if texts != outputs["unsharded"]} == {}


@pytest.mark.numerics
@pytest.mark.model
def test_reference_question_has_wide_logit_margin(cache):
    """Greedy outputs are only guaranteed to match when the top two logits are not nearly tied."""
    folder = open_model_directory(convert_gguf(smollm.gguf_file(), cache / "margin"), cache)
    stage_spec = StageSpec(range(smollm.LAYERS))
    model = load_model(folder, stage_spec, Precision(True, ""), lambda _l, _t: None, lambda: False)
    runner = LocalModelRunner(Stage(model, stage_spec))
    runner.fork(1, 0, 0)
    prompt = load_tokenizer(folder.path, folder.config).apply_chat_template(
        (ChatMessage(role="user", content=smollm.QUESTION),)
    )
    logits = runner.prefill(1, mx.array([prompt]), True)()
    first, second = sorted(logits[0].tolist())[:-3:-1]
    assert first - second > 0.5
