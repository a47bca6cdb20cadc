"""Recovery from runner crashes, load and download failures, instance deletion and node crashes."""

import sys
import time

import pytest

from exo_cli.engine.core.errors import BadStateError
from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until
from tests.e2e.log_growth import count_own_bytes, list_own_records
from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub
from tests.support.fork_server import override_stall_timeouts

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def scripts(script):
    """Engine scripts by name."""
    return {
        "endless": script("rate 200", 'repeat forever token "w{n} "'),
        "fails_once": script("request 1:", "token one", "raise injected failure", "request 2:", "token two"),
        "hung": script("token one", "block hard", "on stop block hard"),
        "slow": script("on load sleep 600"),
        "steady": script("rate 40", 'repeat 120 token "w{n} "', "token end"),
    }


@pytest.fixture(scope="module")
def home(new_home, script):
    """A node whose hub returns 404 for downloads."""
    with serve_hub(FakeHub(error_statuses=[404] * 1000)) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        # The default engine script fails during load.
        home.start(engine=script("on load layers 2", "on load raise tensor 7 is missing"))
        yield home


@pytest.fixture(autouse=True)
def _delete_instances(home):
    yield
    if home.show() is not None:
        home.clear()


def wait_for_migration(chat):
    """Wait until a chat has paused and then continued."""
    wait_until(lambda: "waiting for" in chat.err, "the pause")
    chat.wait_for_output(f"w{len(chat.out.split()) + 5} ")


def start_chat(home, *argv):
    """Start an endless chat and wait for its first tokens."""
    chat = home.spawn("chat", "count", *argv, *UNLIMITED_TOKENS)
    chat.wait_for_output("w5 ")
    return chat


def test_chat_survives_one_runner_crash_but_not_two(home, scripts):
    instance = home.place("m", scripts["endless"])
    [process] = home.runner_processes()
    chat = start_chat(home)
    process.kill()
    wait_for_migration(chat)
    [process] = home.runner_processes()
    process.kill()
    result = chat.wait().failed(7, "signal 9", "SIGKILL", f"{instance}-0", "not resumed: a runner failed twice")
    assert result.out.split() == [f"w{number}" for number in range(len(result.out.split()))]
    assert result.out.endswith("\n")
    wait_until(lambda: home.runners()[0]["failures"] == 2, "both failures in exo runners")
    runner = home.exo("runners", "-o", "json").ok().items[0]
    assert "signal 9" in runner["last_error"]
    assert "signal 9" in home.exo("runners", "-o", "wide").ok().out
    # The next chat waits for the fresh runner.
    assert home.exo("chat", "again", "--max-tokens", 3).ok().out == "w0 w1 w2 \n"
    [restarted] = home.runner_processes()
    assert restarted.pid != process.pid


@pytest.mark.skipif(sys.platform != "linux", reason="only a forked node takes single stall timeouts")
def test_suspended_runner_times_out_and_restarts(new_home, scripts):
    home = new_home()
    home.environment |= override_stall_timeouts(decoding=5)
    home.start()
    home.place("m", scripts["endless"])
    [process] = home.runner_processes()
    chat = start_chat(home)
    process.suspend()
    wait_for_migration(chat)
    assert not filter_alive([process])
    wait_until(lambda: "no progress for 5 s while decoding" in (home.runners()[0]["last_error"] or ""), "the reason")
    home.clear()
    chat.wait().failed(7, "was deleted")


def test_delete_cancels_only_chats_on_deleted_instance(home, scripts):
    doomed, other = home.place("doomed", scripts["endless"]), home.place("other", scripts["steady"])
    other_chat = start_chat(home, "-m", "other")
    chat = start_chat(home, "-m", "doomed")
    home.call("delete", instance_id=doomed)
    result = chat.wait().failed(7, f"instance {doomed} was deleted")
    assert result.out.startswith("w0 w1 ")
    wait_until(lambda: {runner["instance_id"] for runner in home.runners()} == {other}, "the instance to be deleted")
    assert len(home.runner_processes()) == 1
    assert other_chat.wait().ok().out == "".join(f"w{n} " for n in range(120)) + "end\n"

    def read_final_statuses():
        tasks = [event["task"] for event in home.events("TaskCreated")]
        statuses = {event["task_id"]: event["task_status"] for event in home.events("TaskStatusUpdated")}
        return {task["instance_id"]: statuses.get(task["task_id"]) for task in tasks}.items()

    wait_until(lambda: read_final_statuses() >= {doomed: "Cancelled", other: "Complete"}.items(), "both tasks to end")


def test_failed_request_does_not_affect_runner(home, scripts):
    home.place("m", scripts["fails_once"])
    [process] = home.runner_processes()
    result = home.exo("chat", "hello").failed(7, "injected failure")
    assert result.out == "one\n"
    assert home.exo("chat", "hello").ok().out == "two\n"
    assert [child.pid for child in home.runner_processes()] == [process.pid]
    assert home.runners()[0]["failures"] == 0


def test_runner_ignoring_stop_command_is_killed(home, scripts):
    instance = home.place("m", scripts["hung"])
    chat = home.spawn("chat", "hello")
    chat.wait_for_output("one")
    deletion = home.spawn("delete", instance)
    chat.wait().failed(7, "was deleted")
    # A new placement does not wait for the hung runner.
    replacement = home.place("m", scripts["endless"])
    assert home.exo("chat", "hello", "--max-tokens", 1).ok().out == "w0 \n"
    deletion.wait().ok()
    assert [runner["instance_id"] for runner in home.runners()] == [replacement]


def test_runners_why_explains_blocked_runner(home, scripts):
    with home.client() as client:
        placement = client.call("place", model="m", engine=f"scripted:{scripts['slow']}", new=True)["item"]
    wait_until(lambda: home.runners()[0]["status"] == "RunnerLoading", "a loading runner")
    output = home.exo("runners", "why", "--rules", placement["instance_id"]).ok().out
    assert "warm up                runner is RunnerLoading" in output
    [row] = home.exo("runners", "why", "-o", "json").ok().items
    assert (row["runner_id"], row["stuck"]) == (placement["runners"][0], False)
    assert len(row["rules"]) == 8
    assert home.exo("runners", "--why").ok().out == home.exo("runners", "why").ok().out
    home.exo("runners", "why", "unknown").failed(3, "no placement matches 'unknown'")


def test_waiting_chat_fails_when_instance_is_deleted(home, scripts):
    item = home.call("place", model="slow", engine=f"scripted:{scripts['slow']}")["item"]
    chat = home.spawn("chat", "hello", "-m", "slow")
    wait_until(lambda: "waiting for" in chat.err, "the chat to queue")
    home.call("delete", instance_id=item["instance_id"])
    chat.wait().failed(7, f"instance {item['instance_id']} was deleted")


def test_load_failure_reports_reason_with_bounded_log_growth(home):
    before, n_records = count_own_bytes(home), len(list_own_records(home))
    with home.fast_forward():
        placement = home.exo("place", "broken").failed(7, "tensor 7 is missing")
    instance = placement.out.strip()
    assert f"hint: exo delete {instance}" in placement.err
    [runner] = home.runners()
    assert runner["status"] == "RunnerFailed"
    assert "tensor 7 is missing" in runner["error"]
    assert runner["failures"] == 5
    wait_until(lambda: not home.runner_processes(), "the runner to exit")
    home.exo("chat", "hi").failed(7, "tensor 7 is missing", "hint: exo runners logs", f"exo runners restart {instance}")
    assert len(list_own_records(home)[n_records:]) <= 7 * 5 + 5
    assert count_own_bytes(home) - before <= 13_500
    # Retries have stopped, so the log no longer grows.
    settled_bytes = count_own_bytes(home)
    time.sleep(1.0)
    assert count_own_bytes(home) == settled_bytes
    assert "tensor 7 is missing" in home.exo("runners", "logs", runner["runner_id"]).ok().out


def test_download_failure_reports_reason_with_bounded_log_growth(home):
    before, n_records = count_own_bytes(home), len(list_own_records(home))
    instance = home.call("place", model="org/tiny", engine="mlx")["item"]["instance_id"]
    with pytest.raises(BadStateError, match="org/tiny"):
        home.wait_for(instance, "ready")
    [item] = home.call("instances")["items"]
    assert item["status"] == "failed"
    settled_bytes = count_own_bytes(home)
    time.sleep(1.0)
    assert count_own_bytes(home) == settled_bytes
    new_types = [record["event"]["type"] for record in list_own_records(home)[n_records:]]
    # At most one record each for pending, ongoing (only after one second) and failed.
    assert new_types.count("NodeDownloadProgress") <= 3
    assert len(new_types) <= 9
    # The declaration and the instance each take about 2,600 bytes, once.
    assert count_own_bytes(home) - before <= 7000


def test_killed_node_leaves_no_orphans_and_recovers_from_log(home, scripts):
    instance = home.place("m", scripts["endless"])
    last_index = home.records()[-1]["index"]
    chat = start_chat(home)
    node_id = home.show()["node_id"]
    children = home.kill()
    assert len(children) == 1
    wait_until(lambda: not filter_alive(children), "child processes to exit")
    chat.wait().failed(5)
    home.exo("runners").failed(5, "no node is running")

    home.start()
    assert home.show()["node_id"] == node_id
    assert [item["instance_id"] for item in home.call("instances")["items"]] == [instance]
    home.wait_for(instance, "ready")
    assert len(home.runner_processes()) == 1
    assert home.exo("chat", "again", "--max-tokens", 2).ok().out == "w0 w1 \n"
    records = home.records()
    assert [record["index"] for record in records] == list(range(len(records)))
    assert len(records) > last_index
