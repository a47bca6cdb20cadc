"""The watchdog counts ticks while work is pending and resets on progress."""

import pytest

from exo_cli.engine.core.runners import (
    RunnerConnected,
    RunnerConnecting,
    RunnerIdle,
    RunnerLoaded,
    RunnerLoading,
    RunnerReady,
    RunnerRunning,
    RunnerWarmingUp,
)
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import (
    Assign,
    Connect,
    Done,
    Generate,
    Load,
    Memory,
    Ping,
    Pong,
    StatusReport,
    Step,
    StepText,
    Warmup,
)
from exo_cli.engine.runner.watchdog import StallTimeouts, Watchdog
from tests.support.builders import make_instance

PARAMS = ChatParams(messages=(ChatMessage(role="user", content="hi"),))
TIMEOUTS = StallTimeouts(1, 2, 3, 4, 5, 6, 7)
ASSIGN = Assign(instance=make_instance(), runner_id="i-0", threads=1)


def make_step(task_id, tokens=1):
    return Step(texts=(StepText(task_id=task_id, tokens=tokens),))


def tick_until_stall(watchdog, *, max_ticks=50):
    """Tick one second at a time. Return (seconds, error) on a stall, or None."""
    for second in range(1, max_ticks + 1):
        if (error := watchdog.tick(1.0)) is not None:
            return second, error
    return None


def test_follower_has_no_timeout():
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Assign(instance=make_instance(node_ids=("a", "b")), runner_id="i-1", threads=1))
    watchdog.on_report(StatusReport(status=RunnerIdle()))
    watchdog.on_report(StatusReport(status=RunnerReady()))
    watchdog.on_command(Generate(task_id="t"))
    watchdog.on_report(StatusReport(status=RunnerRunning()))
    assert watchdog.tick(100) is None
    assert watchdog.liveness.phase == "following rank 0"


@pytest.mark.parametrize(
    ("engine", "rank", "has_timeout"), [("llamacpp", 1, False), ("llamacpp", 0, True), ("mlx", 1, True)]
)
def test_rpc_server_may_wait_for_its_weights(engine, rank, has_timeout):
    watchdog, instance = Watchdog(TIMEOUTS), make_instance(node_ids=("a", "b"), engine=engine)
    watchdog.on_command(Assign(instance=instance, runner_id=f"i-{rank}", threads=1))
    watchdog.on_command(Load(model_path="m"))
    assert (watchdog.tick(100) is not None, watchdog.liveness.phase) == (has_timeout, "loading")


def test_pong_is_a_sign_of_life_but_no_progress():
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Load(model_path="m"))
    watchdog.on_command(Ping())
    assert watchdog.tick(2) is None
    assert watchdog.liveness.pong is None
    watchdog.on_report(Pong())
    assert (watchdog.liveness.pong, watchdog.liveness.n_reports) == (Pong(), 0)
    assert watchdog.tick(1) == "no progress for 3 s while loading"


@pytest.mark.parametrize(
    ("command", "seconds", "phase", "progress", "end"),
    [
        (ASSIGN, 1, "starting", None, RunnerIdle()),
        (Connect(ring=("a:1", "b:1")), 2, "connecting to its group", RunnerConnecting(), RunnerConnected()),
        (Load(model_path="m"), 3, "loading", RunnerLoading(layers_loaded=1, total_layers=2), RunnerLoaded()),
        (Warmup(), 4, "warming up", RunnerWarmingUp(), RunnerReady()),
    ],
)
def test_each_startup_phase_has_own_timeout(command, seconds, phase, progress, end):
    watchdog = Watchdog(TIMEOUTS)
    assert tick_until_stall(watchdog) is None
    watchdog.on_command(command)
    assert tick_until_stall(watchdog) == (seconds, f"no progress for {seconds} s while {phase}")
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(command)
    for _ in range(10):
        assert tick_until_stall(watchdog, max_ticks=seconds - 1) is None
        if progress is None:
            break
        watchdog.on_report(StatusReport(status=progress))
    watchdog.on_report(StatusReport(status=end))
    assert tick_until_stall(watchdog) is None


def test_prefill_and_decode_have_separate_timeouts():
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Generate(task_id="t", params=PARAMS))
    assert tick_until_stall(watchdog) == (5, "no progress for 5 s while prefilling")
    watchdog.on_report(make_step("t", 0))
    assert tick_until_stall(watchdog, max_ticks=4) is None
    watchdog.on_report(make_step("t"))
    assert tick_until_stall(watchdog) == (6, "no progress for 6 s while decoding")
    watchdog.on_report(Done(task_id="t", reason="stop"))
    assert tick_until_stall(watchdog) is None


def test_prefill_timeout_applies_while_any_request_is_prefilling():
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Generate(task_id="t", params=PARAMS))
    watchdog.on_report(make_step("t"))
    watchdog.on_command(Generate(task_id="u", params=PARAMS))
    watchdog.on_report(make_step("t"))
    assert tick_until_stall(watchdog) == (5, "no progress for 5 s while prefilling")
    watchdog.on_report(make_step("u"))
    assert tick_until_stall(watchdog) == (6, "no progress for 6 s while decoding")
    watchdog.on_report(Done(task_id="t", reason="stop"))
    assert tick_until_stall(watchdog) == (6, "no progress for 6 s while decoding")


def test_queued_request_does_not_reset_timer():
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Generate(task_id="t", params=PARAMS))
    assert tick_until_stall(watchdog, max_ticks=4) is None
    watchdog.on_command(Generate(task_id="u", params=PARAMS))
    assert tick_until_stall(watchdog) == (1, "no progress for 5 s while prefilling")
    watchdog.on_report(Done(task_id="t", reason="stop"))
    assert tick_until_stall(watchdog) == (5, "no progress for 5 s while prefilling")


def test_rejected_request_does_not_count_as_progress():
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Generate(task_id="t", params=PARAMS))
    watchdog.on_report(make_step("t"))
    for number in range(5):
        watchdog.on_command(Generate(task_id=f"u{number}", params=PARAMS))
        watchdog.on_report(Done(task_id=f"u{number}", reason="error", code="busy"))
        assert watchdog.tick(1.0) is None
    assert watchdog.tick(1.0) == "no progress for 6 s while decoding"


@pytest.mark.parametrize(("runner_id", "expected"), [("i-0", 5), ("i-1", None)])
def test_only_rank0_must_report_generation_progress(runner_id, expected):
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Assign(instance=make_instance("i", ("a", "b")), runner_id=runner_id, threads=1))
    watchdog.on_report(StatusReport(status=RunnerIdle()))
    watchdog.on_command(Generate(task_id="t", params=None))
    assert (tick_until_stall(watchdog) or (None,))[0] == expected


@pytest.mark.parametrize(("runner_id", "phase"), [("i-0", "prefilling"), ("i-1", None)])
def test_accept_timeout_applies_to_every_rank(runner_id, phase):
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_command(Assign(instance=make_instance("i", ("a", "b")), runner_id=runner_id, threads=1))
    watchdog.on_report(StatusReport(status=RunnerIdle()))
    watchdog.on_report(StatusReport(status=RunnerReady()))
    assert tick_until_stall(watchdog) is None
    watchdog.on_command(Generate(task_id="t", params=PARAMS))
    watchdog.on_report(Memory(resident_bytes=1))
    assert tick_until_stall(watchdog, max_ticks=4) is None
    watchdog.on_command(Generate(task_id="u", params=PARAMS))
    assert tick_until_stall(watchdog) == (3, "no progress for 7 s while accepting a request")
    watchdog.on_report(StatusReport(status=RunnerRunning()))
    assert (tick_until_stall(watchdog) or (0, ""))[1].partition("while ")[2] == (phase or "")


def test_queued_request_starts_without_new_status_report():
    watchdog = Watchdog(TIMEOUTS)
    watchdog.on_report(StatusReport(status=RunnerReady()))
    watchdog.on_command(Generate(task_id="t", params=PARAMS))
    watchdog.on_report(StatusReport(status=RunnerRunning()))
    watchdog.on_command(Generate(task_id="u", params=PARAMS))
    watchdog.on_report(Done(task_id="t", reason="stop"))
    assert tick_until_stall(watchdog) == (5, "no progress for 5 s while prefilling")


@pytest.mark.parametrize(
    ("value", "expected"),
    [("2", StallTimeouts(*[2] * 8)), ("2000", StallTimeouts(*[2000] * 8)), ("inf", StallTimeouts(*[float("inf")] * 8))]
    + [(text, StallTimeouts()) for text in ("", "x", "-1", "nan", "0")],
)
def test_environment_overrides_stall_timeouts(value, expected):
    assert StallTimeouts.from_environment({"EXO_STALL_SECONDS": value}) == expected
    assert StallTimeouts.from_environment({}) == StallTimeouts()
