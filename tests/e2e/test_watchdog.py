"""The watchdog restarts stalled runners and leaves busy ones alone."""

import re

import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until

# Twice the slowest step of a scripted runner's startup on two busy cores.
STALL_SECONDS = 6


@pytest.fixture
def new_watchdog_home(new_home):
    """Factory for homes with a short stall timeout."""

    def make():
        home = new_home()
        home.environment |= {"EXO_STALL_SECONDS": str(STALL_SECONDS)}
        return home

    return make


def read_task_errors(home):
    return "\n".join(record["event"].get("error_message") or "" for record in home.records())


def read_runner_errors(home):
    events = home.events("RunnerStatusUpdated")
    return "\n".join(f"{event['runner_id']}: {event['runner_status'].get('error_message')}" for event in events)


@pytest.mark.long
def test_runner_stalled_in_prefill_is_reported_and_restarted(new_watchdog_home, script, tmp_path):
    home = new_watchdog_home()
    home.start()
    hang_once = script(f"once {tmp_path / 'was-here'} block hard", 'repeat 3 token "w{n} "')
    home.place("m", hang_once)
    [process] = home.runner_processes()
    assert home.exo("chat", "hello").ok().out == "w0 w1 w2 \n"
    assert not filter_alive([process])
    wait_until(lambda: f"no progress for {STALL_SECONDS} s while prefilling" in read_task_errors(home), "the reason")


@pytest.mark.long
def test_runner_suspended_while_idle_restarts(new_home, script):
    home = new_home()
    home.start()
    home.place("m", script('repeat 3 token "w{n} "'))
    [process] = home.runner_processes()
    process.suspend()
    assert home.exo("chat", "hello").ok().out == "w0 w1 w2 \n"
    wait_until(lambda: "stalled: its process is stopped by a signal" in read_runner_errors(home), "the reason")
    assert "runner_stalled" in [event["condition"]["kind"] for event in home.events("ConditionRaised")]


@pytest.mark.long
def test_queue_time_does_not_count_as_stall(new_watchdog_home, script):
    home = new_watchdog_home()
    home.start()
    home.place("m", script("rate 10", 'repeat 90 token "w{n} "'))
    [process] = home.runner_processes()
    chats = [home.spawn("chat", "hello") for _ in range(2)]
    results = [chat.wait().ok() for chat in chats]
    assert max(result.seconds for result in results) > 2 * STALL_SECONDS
    assert home.runner_processes() == [process]


@pytest.mark.long
@pytest.mark.model
@pytest.mark.parametrize(
    ("rank", "pattern"),
    [
        pytest.param(0, "-0: stalled: its process is stopped by a signal", marks=pytest.mark.explore),
        # Once rank 1 is killed, both ranks fail. The log may hold only the first failure, which must name rank 1.
        (1, r"-1: stalled: its process is stopped by a signal|-0: .*lost its connection to rank 1"),
    ],
    ids=["rank0", "rank1"],
)
def test_suspended_rank_restarts_all_ranks_and_chat_resumes(new_home, rank, pattern):
    homes = new_home(), new_home()
    homes[0].start(name="first", core=0)
    homes[1].start(name="second", peer=homes[0], core=1)
    # Over TLS, the other rank would keep its process.
    homes[0].exo("place", "smollm2", "--min-nodes", 2, "--strategy", "pipeline", "--transport", "tcp").ok()
    [suspended] = [runner for runner in homes[0].runners() if runner["rank"] == rank]
    [process] = next(home for home in homes if home.show()["node_id"] == suspended["node_id"]).runner_processes()
    old_pids = [runner.pid for home in homes for runner in home.runner_processes()]
    # The greedy response is long. A sampled one could finish before the rank is suspended.
    chat = homes[0].spawn("chat", "Tell a long story about a dragon.", "--temperature", 0, *UNLIMITED_TOKENS)
    chat.wait_for_output("dragon")
    process.suspend()
    wait_until(lambda: re.search(pattern, read_runner_errors(homes[0])), "the runner failure")
    length = len(chat.out)
    wait_until(lambda: len(chat.out) > length + 10, "more output")
    chat.process.terminate()
    assert not {runner.pid for home in homes for runner in home.runner_processes()} & set(old_pids)
