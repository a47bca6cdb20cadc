"""The runner child with the scripted engine: real processes, real pipes."""

import itertools
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.engine.core.images import MAX_IMAGE_CHARS, Image
from exo_cli.engine.core.runners import TRANSITIONS
from exo_cli.engine.core.scrubbing import mask_error
from exo_cli.engine.core.tasks import ImageParams
from exo_cli.engine.rpc.server import LINE_LIMIT_BYTES
from exo_cli.engine.runner.protocol import (
    Assign,
    Cancel,
    Connect,
    Done,
    Generate,
    Load,
    Memory,
    StatusReport,
    Step,
    Stop,
    Warmup,
    encode,
)
from exo_cli.engine.runner.worker import MAX_WAITING_TASKS
from tests.engine.runner.child_harness import RunnerProcess, count_tokens, make_chat_params, make_instance
from tests.support.tiers import sample_first

ENDLESS_SCRIPT = "rate 2000\nrepeat forever token x"


@pytest.fixture
def child():
    with RunnerProcess() as process:
        yield process


@pytest.fixture
def script(tmp_path):
    def write(text):
        (tmp_path / "script").write_text(text)
        return f"scripted:{tmp_path / 'script'}"

    return write


def task_results(child):
    return [(report.task_id, report.reason, report.code) for report in child.reports if isinstance(report, Done)]


def test_runner_that_fails_its_own_request_exits(child, script):
    child.make_ready(script("raise the prompt\non check raise broken"))
    child.submit()
    assert child.wait_for_status("RunnerFailed").error_message.startswith("health check failed: ")
    assert (child.wait(), task_results(child)) == (1, [])


def test_runner_lifecycle_reports_statuses_in_order(child, script):
    child.send(Assign(instance=make_instance(script("token Hel\ntoken lo"), layers=2), runner_id="i-1-0", threads=1))
    child.send(Load(model_path="/none"), Warmup(), Generate(task_id="t-1", params=make_chat_params(seed=7)))
    done = child.wait_for_done("t-1")
    child.wait_for_status("RunnerReady")
    child.send(Stop())
    child.read_to_eof()
    assert child.wait() == 0
    assert child.statuses() == [
        "RunnerIdle", "RunnerLoading", "RunnerLoading", "RunnerLoading", "RunnerLoaded", "RunnerWarmingUp",
        "RunnerReady", "RunnerRunning", "RunnerReady", "RunnerShuttingDown", "RunnerShutdown",
    ]  # fmt: skip
    loading = [r.status for r in child.reports if isinstance(r, StatusReport) and r.status.type == "RunnerLoading"]
    assert [(status.layers_loaded, status.total_layers) for status in loading] == [(0, 2), (1, 2), (2, 2)]
    assert child.generated_text("t-1") == "Hello"
    assert (done.reason, done.seed, done.usage.tokens, done.usage.prompt_tokens) == ("stop", 7, 2, 1)
    assert done.usage.first_token_seconds is not None
    assert all(report.resident_bytes > 1_000_000 for report in child.reports if isinstance(report, Memory))


def test_status_changes_follow_transition_table(child, script):
    child.make_ready(script("token a"), ranks=1)
    child.submit("t-1")
    child.submit("t-2")
    child.wait_for_done("t-2")
    child.send(Stop())
    child.read_to_eof()
    names = ["RunnerReady", *child.statuses()]
    assert all(after in TRANSITIONS[before] for before, after in itertools.pairwise(names))


def test_ranks_connect_before_loading_and_follow_rank0(script):
    engine = script("token a")
    with socket.socket() as first, socket.socket() as second:
        for sock in (first, second):
            sock.bind(("127.0.0.1", 0))
        ring = tuple(f"127.0.0.1:{sock.getsockname()[1]}" for sock in (first, second))
    with RunnerProcess() as rank0, RunnerProcess() as rank1:
        for child, runner in ((rank0, "i-1-0"), (rank1, "i-1-1")):
            child.send(Assign(instance=make_instance(engine, ranks=2), runner_id=runner, threads=1))
            child.send(Connect(ring=ring), Load(model_path="/none"), Warmup())
        for child in (rank0, rank1):
            child.wait_for_status("RunnerReady")
            assert child.statuses()[:4] == ["RunnerIdle", "RunnerConnecting", "RunnerConnected", "RunnerLoading"]
        rank0.send(Generate(task_id="t-1", params=make_chat_params()))
        rank1.send(Generate(task_id="t-1"))
        assert rank0.wait_for_done("t-1").reason == "stop"
        assert rank1.wait_for_done("t-1").reason == "stop"
        assert rank1.generated_text("t-1") == ""


def test_library_stdout_does_not_corrupt_reports(child, script):
    child.make_ready(script('print loud\ntoken a\nprint "{\\"type\\":\\"Done\\"}"\ntoken b\non load print early'))
    child.submit("t-1")
    assert child.wait_for_done("t-1").reason == "stop"
    assert child.generated_text("t-1") == "ab"
    child.send(Stop())
    child.read_to_eof()
    assert child.wait() == 0
    child.close()
    assert b"early" in child.errors
    assert b"loud" in child.errors


def test_request_failure_does_not_affect_other_requests(child, script):
    child.make_ready(script("token ok\nrequest 1:\nrepeat 6 token x\nraise at token seven"))
    child.submit("t-1")
    child.submit("t-2")
    child.submit("t-3")
    first = child.wait_for_done("t-1")
    assert (first.reason, first.code, first.error) == ("error", "generation_failed", "RuntimeError: at token seven")
    assert child.generated_text("t-1") == "xxxxxx"
    assert child.wait_for_done("t-2").reason == "stop"
    assert child.wait_for_done("t-3").reason == "stop"
    child.wait_for_status("RunnerReady")
    assert child.alive()


def test_request_error_reaches_client_but_is_redacted_in_log(child, script):
    child.make_ready(script("raise the secret words"))
    child.submit("t-1")
    assert child.wait_for_done("t-1").error == "RuntimeError: the secret words"
    child.send(Stop())
    child.read_to_eof()
    child.close()
    assert b"RuntimeError, message redacted" in child.errors
    assert "handled this error" in mask_error(f"last output: {child.errors.decode()}")
    assert b"in _generate" in child.errors
    assert b"secret" not in child.errors


def test_cancel_stops_request_during_decode(child, script):
    child.make_ready(script(ENDLESS_SCRIPT))
    child.submit("t-1")
    child.wait_for_tokens(5)
    child.send(Cancel(task_id="t-1"))
    done = child.wait_for_done("t-1")
    assert done.reason == "cancelled"
    assert done.usage.tokens >= 5
    child.wait_for_status("RunnerReady")


def test_cancel_stops_blocked_request(child, script):
    child.make_ready(script("repeat 6 token x\nblock"))
    child.submit("t-1")
    child.wait_for_tokens(6)
    child.send(Cancel(task_id="t-1"))
    assert child.wait_for_done("t-1").reason == "cancelled"


def test_cancel_removes_queued_request_and_ignores_unknown_id(child, script):
    child.make_ready(script("token ok\nrequest 1:\nrepeat 3 token x\nblock"))
    child.submit("t-1")
    child.submit("t-2")
    child.submit("t-3")
    child.send(Cancel(task_id="t-2"), Cancel(task_id="unknown"))
    child.wait_for_tokens(3)
    child.send(Cancel(task_id="t-1"))
    child.wait_for_done("t-3")
    assert task_results(child) == [("t-2", "cancelled", None), ("t-1", "cancelled", None), ("t-3", "stop", None)]
    # Cancelling an unknown ID does not affect a later request with that ID.
    child.submit("unknown")
    assert child.wait_for_done("unknown").reason == "stop"


def test_full_queue_rejects_requests_as_busy(child, script):
    child.make_ready(script("token ok\nrequest 1:\ntoken x\nblock"))
    child.submit("t-0")
    child.wait_for_tokens(1)
    for number in range(1, MAX_WAITING_TASKS + 4):
        child.submit(f"t-{number}")
    child.wait_for_done(f"t-{MAX_WAITING_TASKS + 3}")
    assert task_results(child) == [(f"t-{MAX_WAITING_TASKS + excess}", "error", "busy") for excess in (1, 2, 3)]
    child.send(Cancel(task_id="t-0"))
    child.wait_for_done(f"t-{MAX_WAITING_TASKS}")
    assert [done[0] for done in task_results(child)[3:]] == [f"t-{number}" for number in range(MAX_WAITING_TASKS + 1)]
    child.wait_for_status("RunnerReady")
    child.submit("t-again")
    assert child.wait_for_done("t-again").reason == "stop"


def test_invalid_request_does_not_affect_other_requests(child, script):
    child.make_ready(script("token ok"))
    child.send_bytes(b'{"type":"Generate","task_id":"t-1","params":{"messages":[]}}\n')
    child.submit("t-2")
    bad = child.wait_for_done("t-1")
    assert (bad.reason, bad.code) == ("error", "bad_request")
    assert "messages" in (bad.error or "")
    assert child.wait_for_done("t-2").reason == "stop"


@pytest.mark.long
def test_runner_accepts_request_larger_than_rpc_line_limit(child, script):
    child.make_ready(script("token x"))
    # Requests grow in transit because serialization adds default fields to each message.
    child.submit("t-1", "x" * 2 * LINE_LIMIT_BYTES)
    assert child.wait_for_done("t-1").reason == "stop"


def test_request_before_ready_is_rejected(child, script):
    child.send(Assign(instance=make_instance(script("token ok")), runner_id="i-1-0", threads=1))
    child.submit("t-1")
    assert child.wait_for_done("t-1").code == "not_ready"
    child.send(Load(model_path="/none"), Warmup())
    child.wait_for_status("RunnerReady")


@pytest.mark.parametrize(
    ("commands", "message"),
    [
        ([Load(model_path="/none")], "before Assign"),
        ([b"not json\n"], "malformed command"),
        (["assign", Warmup()], "Warmup in status RunnerIdle"),
        (["assign", "assign"], "already assigned"),
    ],
)
def test_invalid_command_fails_runner(child, script, commands, message):
    for command in commands:
        if command == "assign":
            child.send(Assign(instance=make_instance(script("token ok")), runner_id="i-1-0", threads=1))
        elif isinstance(command, bytes):
            child.send_bytes(command)
        else:
            child.send(command)
    failed = child.wait_for_status("RunnerFailed")
    assert message in (failed.error_message or "")
    assert child.wait() == 1


@pytest.mark.parametrize(
    ("text", "phase"),
    sample_first(
        [
            ("on connect raise no", "RunnerConnecting"),
            ("on load raise no", "RunnerLoading"),
            ("on warmup raise no", "RunnerWarmingUp"),
        ]
    ),
)
def test_startup_failure_reports_phase(child, script, text, phase):
    child.send(Assign(instance=make_instance(script(text)), runner_id="i-1-0", threads=1))
    child.send(Connect(ring=("127.0.0.1:1",)), Load(model_path="/none"), Warmup())
    failed = child.wait_for_status("RunnerFailed")
    assert (failed.error_message, failed.phase) == ("RuntimeError: no", phase)
    assert child.wait() == 1


def test_script_error_fails_runner_with_line_number(child, script):
    child.send(Assign(instance=make_instance(script("token a\n\nsleep long")), runner_id="i-1-0", threads=1))
    failed = child.wait_for_status("RunnerFailed")
    assert failed.error_message == "script line 3: sleep needs a number, got 'long'"
    assert failed.phase == "RunnerIdle"


@pytest.mark.parametrize(
    ("text", "code"),
    sample_first([("on load abort", -signal.SIGABRT), ("on warmup exit 3", 3), ("token a\nabort", -signal.SIGABRT)]),
)
def test_scripted_crash_terminates_process(child, script, text, code):
    child.send(Assign(instance=make_instance(script(text)), runner_id="i-1-0", threads=1))
    child.send(Load(model_path="/none"), Warmup())
    child.submit("t-1")
    child.read_to_eof()
    assert child.wait() == code
    assert not task_results(child)


def test_once_directive_is_skipped_after_restart(script, tmp_path):
    engine = script(f"token a\non load once {tmp_path / 'mark'} exit 9")
    with RunnerProcess() as first:
        first.send(Assign(instance=make_instance(engine), runner_id="i-1-0", threads=1), Load(model_path="/none"))
        assert first.wait() == 9, first.errors
    with RunnerProcess() as second:
        second.make_ready(engine)


@pytest.mark.parametrize(
    "text",
    sample_first(["on load block", "on warmup block hard", "token a\nblock hard", ENDLESS_SCRIPT]),
)
def test_runner_exits_on_stdin_eof_in_any_phase(child, script, text):
    child.send(Assign(instance=make_instance(script(text)), runner_id="i-1-0", threads=1))
    child.send(Load(model_path="/none"), Warmup())
    child.submit("t-1")
    child.wait_for_status("RunnerLoading")
    if "on" not in text:
        child.wait_for_tokens(1)
    child.close_stdin()
    assert child.wait() == 0


@pytest.mark.long
def test_runner_exits_when_report_pipe_closes(script):
    commands = (
        Assign(instance=make_instance(script(ENDLESS_SCRIPT)), runner_id="i-1-0", threads=1),
        Load(model_path="/none"),
        Warmup(),
        Generate(task_id="t-1", params=make_chat_params()),
    )
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "exo_cli.engine.runner.child"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        process.stdin.write(b"".join(map(encode, commands)))
        process.stdin.flush()
        while b"Step" not in process.stdout.readline():
            pass
        process.stdout.close()
        assert process.wait(60) == 0
    finally:
        process.kill()
        process.wait(60)
        process.stdin.close()


@pytest.mark.parametrize(
    "text", sample_first(["on load sleep 600", "on warmup block", "token a\nblock", ENDLESS_SCRIPT])
)
def test_stop_cancels_work_in_any_phase(child, script, text):
    child.send(Assign(instance=make_instance(script(text)), runner_id="i-1-0", threads=1))
    child.send(Load(model_path="/none"), Warmup())
    child.wait_for_status("RunnerLoading")
    if not text.startswith("on"):
        child.wait_for_status("RunnerReady")
        child.submit("t-1")
        child.submit("t-2")
        child.wait_for_tokens(1)
    child.send(Stop())
    child.read_to_eof()
    assert child.wait() == 0
    assert child.statuses()[-2:] == ["RunnerShuttingDown", "RunnerShutdown"]
    expected = [] if text.startswith("on") else [("t-1", "cancelled", None), ("t-2", "cancelled", None)]
    assert task_results(child) == expected


def test_script_can_block_shutdown(child, script):
    child.make_ready(script("token a\non stop block hard"))
    child.send(Stop())
    child.wait_for_status("RunnerShuttingDown")
    child.signal(signal.SIGTERM)
    assert child.wait() == -signal.SIGTERM


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_kernel_prefers_to_kill_the_runner_when_memory_runs_out(child, script):
    child.make_ready(script("token a"))
    runner, parent = (int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in (child.pid, "self"))
    assert runner > parent or runner == 1000  # the maximum


def test_runner_ignores_sigint(child, script):
    child.make_ready(script("token a\nrequest 1:\ntoken x\nblock"))
    child.submit("t-1")
    child.wait_for_tokens(1)
    child.signal(signal.SIGINT)
    child.send(Cancel(task_id="t-1"))
    assert child.wait_for_done("t-1").reason == "cancelled"
    child.submit("t-2")
    assert child.wait_for_done("t-2").reason == "stop"


def test_scripted_engine_honors_max_tokens_and_stop_strings(child, script):
    child.make_ready(script("repeat forever token ab"))
    child.submit("t-1", max_tokens=3)
    done = child.wait_for_done("t-1")
    assert (done.reason, done.usage.tokens, child.generated_text("t-1")) == ("length", 3, "ababab")
    child.send(Generate(task_id="t-2", params=make_chat_params(stop=("baba",))))
    done = child.wait_for_done("t-2")
    assert (done.reason, child.generated_text("t-2")) == ("stop", "a")


def test_each_token_emits_step_even_when_text_is_buffered(child, script):
    child.make_ready(script("token e\ntoken n\ntoken d\ntoken !"))
    child.send(Generate(task_id="t-1", params=make_chat_params(stop=("end?",))))
    child.wait_for_done("t-1")
    steps = [report for report in child.reports if isinstance(report, Step)]
    assert [(count_tokens(step), "".join(part.text for part in step.texts)) for step in steps] == [
        (1, ""),
        (1, ""),
        (1, ""),
        (1, "end!"),
    ]


def test_script_serves_both_text_and_image_requests(child, script):
    child.make_ready(
        script("token a\npartial YQ==\nrepeat forever image Yg==\nrequest 1:\ntoken a\nimage Yg==\ntoken b")
    )
    child.submit("text")
    child.wait_for_done("text")
    assert (child.generated_text("text"), child.generated_images("text")) == ("ab", [])
    child.send(Generate(task_id="images", params=ImageParams(prompt="a cat", n=2, seed=7)))
    done = child.wait_for_done("images")
    assert (done.reason, done.seed, done.usage.prompt_tokens, done.usage.tokens) == ("stop", 7, 2, 0)
    assert child.generated_text("images") == ""
    assert child.generated_images("images") == [
        Image(number=0, data="YQ==", partial=True),
        Image(number=0, data="Yg=="),
        Image(number=1, data="Yg=="),
    ]


@pytest.mark.long
def test_maximum_size_image_round_trips_through_edit(child, script):
    child.make_ready(script("echo"))
    data = "A" * MAX_IMAGE_CHARS
    child.send(Generate(task_id="t-1", params=ImageParams(prompt="a cat", image=data)))
    assert child.wait_for_done("t-1").reason == "stop"
    assert child.generated_images("t-1") == [Image(number=0, data=data)]


@pytest.mark.long
def test_runner_imports_heavy_modules_lazily():
    """A runner may wait for a download for hours."""
    heavy = ("mlx", "mlx_lm", "transformers", "tokenizers", "trio", "numpy", "psutil")
    code = f"import exo_cli.engine.runner.child, sys; print([m for m in {heavy} if m in sys.modules])"
    result = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, timeout=30, check=True)
    assert result.stdout.strip() == "[]"


@pytest.mark.long
def test_the_scripted_engine_needs_no_mlx(script, tmp_path):
    (tmp_path / "mlx").mkdir()
    (tmp_path / "mlx" / "__init__.py").write_text("raise ImportError('not here')")
    with RunnerProcess(env={"PYTHONPATH": str(tmp_path)}) as child:
        child.make_ready(script("echo"))
        child.submit("t-1", "three small words")
        child.wait_for_done("t-1")
        assert child.generated_text("t-1") == "three small words"


@pytest.mark.parametrize(
    ("engine", "message"),
    sample_first(
        [
            ("nonsense", "unknown engine 'nonsense' (available: adopted, "),
            ("mlx:x", "takes no argument"),
            ("scripted:/no", "not found"),
        ]
    ),
)
def test_invalid_engine_spec_fails_runner(child, engine, message):
    child.send(Assign(instance=make_instance(engine), runner_id="i-1-0", threads=1))
    assert message in (child.wait_for_status("RunnerFailed").error_message or "")
