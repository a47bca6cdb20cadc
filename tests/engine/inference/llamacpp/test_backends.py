"""llama.cpp in real runner processes: plans, failures, clean-up, images and grammars."""

import base64
import io
import json
import random
import re
import shlex
import signal
from collections import Counter
from pathlib import Path

import jsonschema_rs
import psutil
import pytest
from PIL import Image

from exo_cli.engine.core.devices import DeviceReservation, OffloadPlan
from exo_cli.engine.core.images import InputImage
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import Assign, Done, Generate, Load, Memory, Step, Stop, Warmup
from tests.e2e.cluster import filter_alive, filter_by_argument, wait_until
from tests.engine.inference.llamacpp.random_gguf import IMAGE_TOKENS, write_model, write_projector
from tests.engine.inference.llamacpp_env import (
    require_lavapipe_env,
    require_llamacpp_env,
    wrap_program,
)
from tests.engine.runner.child_harness import RunnerProcess, make_instance

pytestmark = pytest.mark.long
CONTEXT = 256
PROJECTOR_DEVICE = re.compile(r"(?:CLIP|mtmd_backends:) using (\w+) backend")
PLAN = OffloadPlan(cache_tokens=2 * CONTEXT, n_slots=2, batch_tokens=64)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("model") / "m.gguf", context=4 * CONTEXT)


def send_load(runner, model, *, layers=2, plan=PLAN, gpu_layers=(), paths=None, context=CONTEXT, **options):
    instance = make_instance("llamacpp", layers=layers, context=context, **options)
    devices = tuple(
        DeviceReservation(device_id=name, memory_bytes=0, n_layers=count, llamacpp_name=name)
        for name, count in dict(gpu_layers).items()
    )
    shard = instance.shards[0].model_copy(update={"offload": plan, "devices": devices})
    runner.send(Assign(instance=instance.model_copy(update={"shards": (shard,)}), runner_id="i-1-0", threads=1))
    runner.send(Load(model_path=str(model), **{name: str(path) for name, path in (paths or {}).items()}))


def start(runner, model, **options):
    send_load(runner, model, **options)
    runner.send(Warmup())
    runner.wait_for_status("RunnerReady", 300)
    return runner.until(lambda report: isinstance(report, Memory))


def generate(runner, text="hello", images=(), *, sampling=None, **params):
    """Return a request's Done report, text and logprobs."""
    task_id, messages = f"t-{len(runner.reports)}", (ChatMessage(role="user", content=text, images=images),)
    sampling = Sampling(**{"temperature": 0, "max_tokens": 4, **(sampling or {})})
    runner.send(Generate(task_id=task_id, params=ChatParams(messages=messages, sampling=sampling, **params)))
    done = runner.wait_for_done(task_id, 300)
    texts = [part for step in runner.reports if isinstance(step, Step) for part in step.texts]
    logprobs = [entry for part in texts if part.task_id == task_id for entry in part.logprobs]
    return done, runner.generated_text(task_id), logprobs


def log_verbosely(folder, env):
    return wrap_program(folder, env, f'real "$@" --verbose 2>{shlex.quote(str(folder / "log"))}')


def find_descendants(runner):
    """Return a runner's processes, and its socket folder."""
    processes = psutil.Process(runner.pid).children(recursive=True)
    [reaper] = filter_by_argument(processes, "exo-reaper")
    return processes, Path(reaper.cmdline()[-1])


def wait_for_cleanup(processes, folder):
    wait_until(lambda: not filter_alive(processes) and not folder.exists(), "the server and its socket to go")


# Plans


@pytest.mark.numerics
def test_each_device_gets_its_planned_layers_despite_the_environment(tmp_path):
    model = write_model(tmp_path / "moe.gguf", layers=12, experts=4)
    env = log_verbosely(tmp_path, require_lavapipe_env())
    env |= {"LLAMA_ARG_CPU_MOE": "1", "LLAMA_ARG_KV_OFFLOAD": "0", "LLAMA_API_KEY": "key"}
    plan = PLAN.model_copy(update={"cpu_expert_layers": (1, 10)})
    paths = {
        "projector_path": write_projector(tmp_path / "mmproj.gguf"),
        "draft_path": write_model(tmp_path / "d.gguf"),
    }
    with RunnerProcess(env=env) as runner:
        options = {"plan": plan, "paths": paths, "draft": "lookup"}
        send_load(runner, model, layers=12, gpu_layers={"Vulkan1": 5, "Vulkan0": 7}, **options)
        runner.wait_for_status("RunnerLoaded", 300)
    log = (tmp_path / "log").read_text(errors="replace")
    planned = ["CPU", *["Vulkan1"] * 5, *["Vulkan0"] * 7]
    assert re.findall(r"\d assigned to device (\w+)", log) == [*planned, *["Vulkan1"] * 3], "then the draft model"
    assert re.findall(r"llama_kv_cache: layer +\d+: dev = (\w+)", log)[:12] == planned[:12]
    assert Counter(re.findall(r"blk\.(\d+)\.\S+ .* overridden to", log)) == {"1": 3, "10": 3}
    assert PROJECTOR_DEVICE.findall(log) == ["Vulkan1"]


def test_plan_without_devices_touches_no_gpu_and_keeps_experts_mapped(tmp_path):
    model = write_model(tmp_path / "moe.gguf", experts=4)
    paths = {
        "projector_path": write_projector(tmp_path / "mmproj.gguf"),
        "draft_path": write_model(tmp_path / "d.gguf"),
    }
    with RunnerProcess(env=log_verbosely(tmp_path, require_lavapipe_env())) as runner:
        start(runner, model, plan=PLAN.model_copy(update={"mapped_bytes": 1}), paths=paths, draft="lookup")
    log = (tmp_path / "log").read_text(errors="replace")
    assert set(re.findall(r"(\w+) +model buffer size", log)) == {"CPU_Mapped"}
    assert set(re.findall(r"(\w+) +\w+ buffer size", log)) == {"CPU_Mapped", "CPU"}
    assert PROJECTOR_DEVICE.findall(log) == ["CPU"]


@pytest.mark.numerics
@pytest.mark.parametrize("batch_tokens", [64, 512], ids=["cancelled", "chunked"])
def test_prefill_pauses_for_another_clients_stream_and_keeps_its_result(batch_tokens, tmp_path):
    context, n_batches, results = 16384, 180, []
    model = write_model(tmp_path / "m.gguf", layers=4, context=context, is_ascii=True)
    plan = OffloadPlan(cache_tokens=2 * context, n_slots=4, batch_tokens=batch_tokens, prompt_cache_bytes=64 << 20)
    text = "".join(random.Random(0).choices("cdefgh", k=64 * n_batches))
    stream = ChatParams(messages=(ChatMessage(role="user", content="x"),), logit_bias=((ord("x"), 100),))
    for is_shared in (False, True):
        with RunnerProcess(env=require_llamacpp_env()) as runner:
            start(runner, model, layers=4, plan=plan, context=context, draft="none")
            if is_shared:
                runner.send(Generate(task_id="stream", params=stream))
                runner.wait_for_tokens(1, 300)
            done, _, logprobs = generate(runner, text, top_logprobs=0, client_id=("a", "1"))
            results.append((done.usage, [entry.logprob for entry in logprobs]))
    (alone, expected), (shared, actual) = results
    # Without pauses, the stream would get one token per batch.
    assert len(runner.generated_text("stream")) > 3 * n_batches
    assert (shared.prompt_tokens, shared.cached_tokens) == (alone.prompt_tokens, pytest.approx(0, abs=16))
    assert (len(actual), actual) == (4, pytest.approx(expected, abs=0.02))


def test_quantized_cache_is_smaller_and_nearly_exact(model):
    results = {}
    for kv_bits in (None, 8, 4):
        with RunnerProcess(env=require_llamacpp_env()) as runner:
            memory = start(runner, model, kv_bits=kv_bits)
            [entry] = generate(runner, top_logprobs=0, sampling={"max_tokens": 1}, logit_bias=((ord("a"), 100),))[2]
            results[kv_bits] = memory.cache_bytes, entry.logprob
    (exact_bytes, exact), (bytes_8, logprob_8), (bytes_4, logprob_4) = results.values()
    assert (bytes_8 / exact_bytes, bytes_4 / exact_bytes) == (34 / 64, 18 / 64)
    assert 0 < abs(logprob_8 - exact) < abs(logprob_4 - exact) < 1


# Failures and clean-up


@pytest.mark.parametrize(
    ("old", "new", "defect", "cause"),
    [
        (b"blk.0.ffn_up", b"blk.0.ffn_xx", "bad_model", "blk.0.ffn_up.weight"),
        (b"gpt-2", b"gpt-x", "old_llamacpp", "unknown pre-tokenizer type: 'gpt-x'"),
    ],
)
def test_failed_load_reports_its_cause(model, tmp_path, old, new, defect, cause):
    (broken := tmp_path / "m.gguf").write_bytes(model.read_bytes().replace(old, new))
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        send_load(runner, broken)
        failed = runner.wait_for_status("RunnerFailed")
    assert failed.defect == defect
    assert re.fullmatch(rf"llama.cpp cannot load m.gguf: .*{re.escape(cause)}.*", failed.error_message)


@pytest.mark.parametrize(
    ("script", "defect", "message"),
    [
        ("echo --model", "no_backend", "has no --threads: run exo engine install"),
        ("echo 'version: 9222 (3c585b3)'", "no_backend", "has no llama.cpp b12651 or later: run exo engine install"),
        ("echo 'libcuda.so.1: no such file' >&2; exit 127", "no_backend", "libcuda.so.1: no such file"),
        ('[ "$1" != --host ] || kill -9 $$; real "$@"', None, "llama-server was killed by signal 9"),
        ('real "$@" $([ "$1" != --host ] || echo --device CUDA9)', None, "invalid device: CUDA9"),
    ],
)
def test_unusable_program_fails_the_load(model, tmp_path, script, defect, message):
    with RunnerProcess(env=wrap_program(tmp_path, require_llamacpp_env(), script)) as runner:
        send_load(runner, model)
        failed = runner.wait_for_status("RunnerFailed")
    assert message in failed.error_message
    assert failed.defect == defect


def test_cause_is_found_although_the_first_start_loses_its_log(model, tmp_path):
    (broken := tmp_path / "m.gguf").write_bytes(model.read_bytes().replace(b"gpt-2", b"gpt-x"))
    script = '[ "$1" = --host ] && mkdir "$0.ran" 2>/dev/null && exec >/dev/null 2>&1; real "$@"'
    with RunnerProcess(env=wrap_program(tmp_path, require_llamacpp_env(), script)) as runner:
        send_load(runner, broken)
        assert "unknown pre-tokenizer type" in runner.wait_for_status("RunnerFailed").error_message


def test_stop_cancels_a_load_that_hangs(model, tmp_path):
    script = '[ "$1" != --host ] || sleep 600; real "$@"'
    with RunnerProcess(env=wrap_program(tmp_path, require_llamacpp_env(), script)) as runner:
        send_load(runner, model)
        wait_until(lambda: filter_by_argument(psutil.Process(runner.pid).children(recursive=True), "600"), "the server")
        descendants = find_descendants(runner)
        runner.send(Stop())
        assert runner.wait() == 0
        wait_for_cleanup(*descendants)


def test_killed_runner_leaves_no_process_or_socket(model):
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        memory = start(runner, model)
        processes, folder = find_descendants(runner)
        assert memory.resident_bytes > 0.9 * sum(
            each.memory_info().rss for each in (psutil.Process(runner.pid), *processes)
        )
        assert (folder.stat().st_mode & 0o777, (folder / "s.sock").is_socket()) == (0o700, True)
        runner.signal(signal.SIGKILL)
        wait_for_cleanup(processes, folder)


@pytest.mark.parametrize("is_busy", [False, True])
def test_runner_fails_with_its_server(model, is_busy):
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        start(runner, model)
        processes, folder = find_descendants(runner)
        [server] = filter_by_argument(processes, "--host")
        if is_busy:
            server.suspend()
            runner.submit("t")
            runner.wait_for_status("RunnerRunning")
        server.kill()
        failed = runner.wait_for_status("RunnerFailed")
        assert (failed.signal, runner.wait()) == (9, 1)
        assert failed.error_message.startswith("llama-server was killed by signal 9")
        assert not is_busy or runner.wait_for_done("t").code == "group_lost", "so that the request migrates"
        wait_for_cleanup(processes, folder)


def test_server_that_is_signaled_twice_counts_as_killed(model):
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        start(runner, model)
        [server] = filter_by_argument(find_descendants(runner)[0], "--host")
        server.suspend()  # So that it cannot exit between the signals.
        server.send_signal(signal.SIGINT)
        server.terminate()
        server.resume()
        # Any thread may get a signal, so the server sometimes exits cleanly before it handles the second one.
        assert "as if it was killed by signal 15" in runner.wait_for_status("RunnerFailed").error_message


# Requests


@pytest.fixture(scope="module")
def runner(model):
    """A runner with a projector."""
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        start(runner, model, paths={"projector_path": write_projector(model.with_name("mmproj.gguf"))})
        yield runner


def make_image(color, image_format="PNG", size=(40, 30), **fields):
    Image.new("RGB", size, color).save(file := io.BytesIO(), image_format)
    return InputImage(data=base64.b64encode(file.getvalue()).decode(), **fields)


def test_request_is_limited_to_the_context_not_the_cache(runner):
    for images in ((), (make_image("red"),)):
        done, _, _ = generate(runner, images=images, sampling={"max_tokens": None}, logit_bias=((97, 100),))
        assert (done.reason, done.usage.prompt_tokens + done.usage.tokens) == ("length", CONTEXT)
        assert generate(runner, "x" * CONTEXT, images)[0].code == "context_overflow"


def test_images_reach_the_model_and_are_counted(runner):
    def run(*images, text="hi", **params):
        return generate(runner, text, images, top_logprobs=0, logit_bias=((97, 100),), **params)

    red, blue = make_image("red"), make_image("blue", "WEBP", (1, 1))
    scores = [run(*images)[2][0].logprob for images in ((), (red,), (blue,), (red, blue), (blue, red))]
    assert len({round(score, 3) for score in scores}) == len(scores)
    counts = [run(*images)[0].usage.prompt_tokens for images in ((), (red,), (red, blue))]
    assert counts[2] - counts[1] == counts[1] - counts[0] >= IMAGE_TOKENS
    assert run(red, blue, count_only=True)[0].usage.prompt_tokens == counts[2]
    assert run(make_image("red", size=(20_000, 1)))[0].error is None
    assert run(red, text="<|end|>")[0].usage.prompt_tokens >= counts[1] + 5, "quoted control tokens stay text"
    assert run(red, sampling={"presence_penalty": 1})[1] == "aaaa"
    assert generate(runner, images=(red,), json_schema='{"const": "ok"}')[1] == '"ok"'


def test_another_account_reuses_nothing_beside_a_projector(runner):
    text = "a secret " * 20
    generate(runner, text, (make_image("red"),))
    done, _, _ = generate(runner, text, (make_image("red"),), cache_salt="guest")
    assert (done.error, done.usage.cached_tokens) == (None, 0)


def test_invalid_image_fails_only_a_request_that_requires_it(runner):
    sound = base64.b64encode(b"RIFF\0\0\0\0WAVEfmt ").decode()
    done, _, _ = generate(runner, images=(InputImage(data=sound),))
    assert (done.code, done.error) == ("bad_request", "the image is not a PNG, JPEG, WebP or GIF file")
    assert generate(runner, images=(InputImage(data=sound, optional=True),))[0].error is None


def test_invalid_utf8_does_not_fail_a_response(runner):
    done, text, _ = generate(runner, logit_bias=((0x80, 100),))
    assert (done.error, text) == (None, "\N{REPLACEMENT CHARACTER}" * 4)


SCHEMA = {
    "type": "object",
    "properties": {
        "\u4e16\u754c": {"enum": ["\u00e9\U0001f600", "\u00e8"]},
        "n": {"type": "integer", "minimum": 17, "maximum": 42},
        "id": {"type": "string", "pattern": "^[a-c]{3}-[0-9]$"},
        "text": {"type": "string", "maxLength": 8},
    },
    "required": ["\u4e16\u754c", "n", "id", "text"],
}


@pytest.mark.parametrize("sampling", [{}, {"temperature": 1.0, "seed": 1, "repetition_penalty": 1.2}])
def test_program_enforces_a_schema_without_llguidance(runner, sampling):
    """The random model breaks the grammar at nearly every token, also inside characters."""
    options = {"json_schema": json.dumps(SCHEMA), "sampling": {"max_tokens": 150, **sampling}, "top_logprobs": 0}
    done, text, logprobs = generate(runner, **options)
    assert (done.error, done.reason) == (None, "stop")
    jsonschema_rs.validate(SCHEMA, json.loads(text))
    assert "".join(entry.text for entry in logprobs) == text
    assert done.usage.tokens == len(text.encode()) - [entry.text for entry in logprobs].count("ab")
    assert generate(runner, **options)[1] == text
    options["sampling"]["max_tokens"] = 4
    done, text, _ = generate(runner, **options)
    assert (done.reason, done.usage.tokens, text) == ("length", 4, '{"')


def test_penalties_apply_beside_a_schema(runner):
    schema = json.dumps({"type": "string", "pattern": "^[cdef]{4}$"})
    options = {"json_schema": schema, "logit_bias": ((ord("c"), 30),)}
    assert generate(runner, sampling={"max_tokens": 20}, **options)[1] == '"cccc"'
    options["json_schema"] = json.dumps({"type": "string", "pattern": "^[cdef]{40}$"})
    done, text, _ = generate(runner, sampling={"max_tokens": 60, "frequency_penalty": 2}, **options)
    assert (done.reason, len(json.loads(text))) == ("stop", 40)
    assert 10 < text.count("c") < 30


def test_responses_that_outgrow_the_cache_take_turns(tmp_path):
    """All four start at once, although the cache holds only two of them to their end."""
    plan = OffloadPlan(cache_tokens=2 * CONTEXT, n_slots=4, batch_tokens=64, prompt_cache_bytes=1 << 20)
    with RunnerProcess(env=require_llamacpp_env()) as runner:
        start(runner, write_model(tmp_path / "m.gguf"), plan=plan)
        for name in "wxyz":
            messages, bias = (ChatMessage(role="user", content=name),), ((ord(name), 100),)
            params = ChatParams(messages=messages, logit_bias=bias, sampling=Sampling(max_tokens=32000))
            runner.send(Generate(task_id=name, params=params))
        runner.until(lambda report: isinstance(report, Done))
        assert all(map(runner.generated_text, "wxyz"))
        for name in "wxyz":
            done = runner.wait_for_done(name)
            assert (done.reason, runner.generated_text(name)) == ("length", name * (CONTEXT - done.usage.prompt_tokens))
