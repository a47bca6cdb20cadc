"""Single-node acceptance tests: repeated crashes, log truncation and corruption, idle cost and latency."""

import shutil
import statistics
import subprocess
import sys
import time
from contextlib import suppress

import psutil
import pytest

from exo_cli.engine.core.errors import BadDataError, BadStateError
from exo_cli.engine.replay import replay
from tests.e2e.cluster import PROGRAM, UNLIMITED_TOKENS, filter_alive, wait_until
from tests.e2e.log_growth import count_own_bytes
from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub

pytestmark = pytest.mark.release_only

REPETITIONS = 20
IDLE_SECONDS = 120.0


@pytest.fixture(scope="module")
def scripts(script):
    return {
        "endless": script("rate 200", 'repeat forever token "w{n} "'),
        "long": script('repeat 200 token "w{n} "'),
        "short": script("token Hello"),
        "broken": script("on load raise tensor 7 is missing"),
    }


def format_log_growth(home, before):
    """Describe the log's growth since `before`, a (records, bytes) pair."""
    records, size = before
    return f"{len(home.records()) - records} records, {home.log_bytes() - size} bytes"


def wait_status(home, instance_id, status, seconds=60.0):
    def find_instance():
        matches = [item for item in home.call("instances")["items"] if item["instance_id"] == instance_id]
        return matches and matches[0]["status"] == status and matches[0]

    return wait_until(find_instance, f"{instance_id} is {status}", seconds)


def test_node_recovers_from_repeated_runner_kills(new_home, scripts, record_metric):
    home = new_home()
    home.start()
    instance = home.place("m", scripts["endless"])
    before = (len(home.records()), home.log_bytes())
    seconds = []
    for number in range(REPETITIONS):
        wait_status(home, instance, "ready")
        chat = home.spawn("chat", "count", *UNLIMITED_TOKENS)
        chat.wait_for_output("w3 ")
        [process] = home.runner_processes()
        process.kill()
        start = time.monotonic()
        wait_until(lambda chat=chat: "waiting for" in chat.err or "SIGKILL" in chat.err, "the interruption", 3)
        seconds.append(time.monotonic() - start)
        if number % 5 < 4:
            chat.wait_for_output(f"w{len(chat.out.split()) + 3} ", 30)
            chat.process.terminate()
            chat.wait()
        else:
            chat.wait(3).failed(7, "SIGKILL")
            # Five crashes within a minute fail the instance until it is restarted manually.
            wait_status(home, instance, "failed")
            assert home.runner_processes() == []
            home.call("restart", instance_id=instance)
    wait_status(home, instance, "ready")
    assert len(home.runner_processes()) == 1
    assert home.exo("chat", "again", "--max-tokens", 2).ok().out == "w0 w1 \n"
    assert len(home.records()) - before[0] <= REPETITIONS * 17
    record_metric(f"log of {REPETITIONS} killed runners, each with a chat", format_log_growth(home, before))
    record_metric("from kill -9 of a runner to the notice in its chat", f"{max(seconds):.2f} s at most", "3 s")
    replayed = replay(str(home.paths.log))
    assert replayed["item"]["state_hash"] == home.show()["state_hash"]
    assert home.stop().code == 0


def test_repeated_load_failures_have_bounded_log_growth(new_home, scripts, record_metric):
    home = new_home()
    home.start()
    before = (len(home.records()), home.log_bytes())
    item = home.call("place", model="m", engine=f"scripted:{scripts['broken']}")["item"]
    for _ in range(REPETITIONS // 5):
        wait_status(home, item["instance_id"], "failed", 120)  # Five starts, each after a backoff of up to 10 s.
        [runner] = home.runners()
        assert (runner["status"], runner["failures"]) == ("RunnerFailed", 5)
        assert "tensor 7 is missing" in runner["error"]
        home.call("restart", instance_id=item["instance_id"])
    home.delete(item["instance_id"])
    assert len(home.records()) - before[0] <= REPETITIONS * 9
    record_metric(f"log of {REPETITIONS} failing loads", format_log_growth(home, before), "bounded")


def test_repeated_download_failures_have_bounded_log_growth(new_home, record_metric):
    with serve_hub(FakeHub(error_statuses=[503] * 1000)) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        home.start()
        before = (len(home.records()), home.log_bytes())
        item = home.call("place", model="org/tiny", engine="mlx")["item"]
        wait_until(lambda: len(hub.requested_ranges()) >= REPETITIONS, f"{REPETITIONS} tries", 400)
        new_records = len(home.records()) - before[0]
        assert new_records <= REPETITIONS * 3 + 5, home.record_counts()
        record_metric(f"log of {REPETITIONS} failing downloads", format_log_growth(home, before), "bounded")
        assert "503" in home.call("instances")["items"][0]["error"]
        home.delete(item["instance_id"])


def test_log_truncation_and_corruption_are_detected_at_every_offset(new_home, scripts, record_metric, tmp_path):
    home = new_home()
    home.start()
    instance = home.place("m", scripts["short"])
    for _ in range(3):
        home.exo("chat", "hello").ok()
    home.delete(instance)
    node = home.call("node")
    assert home.stop().code == 0
    [segment] = home.paths.log.glob("*.log")
    data = segment.read_bytes()
    lines = data.splitlines(keepends=True)
    full = replay(str(segment))
    assert full["exit_code"] == 0
    before_stop = replay(str(segment), at=node["revision"])
    assert before_stop["item"]["state_hash"] == node["item"]["state_hash"]
    last = full["item"]["last_index"]
    # A clean shutdown appends a footer. Only record lines start with an index.
    record_lines = [position for position, line in enumerate(lines) if b'"index":' in line[:9]]
    first_cut = sum(map(len, lines[: record_lines[-2]]))

    file = tmp_path / "cut.log"
    torn = 0
    for cut in range(first_cut, len(data)):
        file.write_bytes(data[:cut])
        replayed = replay(str(file))["item"]
        complete_lines = data[:cut].count(b"\n")
        missing = sum(position >= complete_lines for position in record_lines)
        assert last - missing <= replayed["last_index"] <= last, cut
        assert (replayed["torn_tail"] is None) == data[:cut].endswith(b"\n"), cut
        torn += replayed["torn_tail"] is not None
        assert file.read_bytes() == data[:cut], "replay never writes"
    record_metric(
        "truncations of the last two records", f"{len(data) - first_cut} replayed, {torn} with a torn tail", "all"
    )

    middle = record_lines[len(record_lines) // 2]
    record_offset = sum(map(len, lines[:middle]))
    rejected = 0
    for position in range(record_offset, record_offset + len(lines[middle])):
        flipped = bytearray(data)
        flipped[position] ^= 0x15
        file.write_bytes(flipped)
        with pytest.raises(BadDataError) as caught:
            replay(str(file))
        assert caught.value.exit_code == 12
        assert str(record_offset) in str(caught.value.message), caught.value.message
        rejected += 1
    record_metric(
        "corruptions of a middle record", f"{rejected} of {len(lines[middle])} rejected, with the offset", "all"
    )

    # A node warns about a torn tail, truncates it and keeps appending.
    segment.write_bytes(data[: sum(map(len, lines[: record_lines[-1]])) + 9])
    shutil.rmtree(home.paths.journal, ignore_errors=True)
    home.start()
    assert "torn" in home.node.err, home.node.err
    home.place("m", scripts["short"])
    assert home.exo("chat", "hello").ok().out == "Hello\n"
    assert home.stop().code == 0
    assert replay(str(home.paths.log))["exit_code"] == 0


def test_node_recovers_from_repeated_kills_without_orphans(new_home, scripts, record_metric):
    home = new_home(forks=False)
    home.start()
    instance = home.place("m", scripts["endless"])
    seconds = []
    for _ in range(REPETITIONS):
        chat = home.spawn("chat", "count", *UNLIMITED_TOKENS)
        chat.wait_for_output("w3 ")
        children = home.kill()
        start = time.monotonic()
        wait_until(lambda children=children: not filter_alive(children), "child process exit", 3)
        seconds.append(time.monotonic() - start)
        chat.wait(3).failed(5)
        home.start()
        wait_status(home, instance, "ready")
    record_metric("from kill -9 of a node to the end of its runner", f"{max(seconds):.2f} s at most", "3 s")
    assert replay(str(home.paths.log))["exit_code"] == 0


def test_idle_node_uses_little_memory_and_log_space(new_home, scripts, record_metric):
    home = new_home(forks=False)
    home.start()
    home.place("m", scripts["short"])
    home.exo("chat", "hello").ok()
    node = psutil.Process(home.pid)
    [runner] = home.runner_processes()
    time.sleep(3.0)  # let debounced status updates reach the log
    before, size, start = node.cpu_times(), count_own_bytes(home), time.monotonic()
    runner_before = runner.cpu_times()
    time.sleep(IDLE_SECONDS)
    elapsed, now = time.monotonic() - start, node.cpu_times()
    node_cpu = (now.user + now.system - before.user - before.system) / elapsed
    runner_cpu = (sum(runner.cpu_times()[:2]) - sum(runner_before[:2])) / elapsed
    memory = node.memory_info().rss >> 20
    size = count_own_bytes(home) - size
    record_metric("idle node, CPU", f"{100 * node_cpu:.2f} %", "under 1 %")
    record_metric("idle scripted runner, CPU", f"{100 * runner_cpu:.2f} %")
    record_metric("idle node, resident memory", f"{memory} MiB", "under 120 MB")
    record_metric(
        "idle node, log", f"{size} bytes in {elapsed:.0f} s, {size * 86400 / elapsed / 1e6:.2f} MB a day", "under 1 MB"
    )
    assert memory < 120
    assert size * 86400 / elapsed < 1e6


def quantile(values, fraction):
    return sorted(values)[min(len(values) - 1, int(fraction * len(values)))]


def test_command_latency_is_measured_and_chat_log_size_is_bounded(new_home, scripts, record_metric):
    home = new_home()
    home.start()
    places, deletes = [], []
    with home.client() as client:
        for number in range(REPETITIONS):
            start = time.perf_counter()
            item = client.call("place", model=f"m{number}", engine=f"scripted:{scripts['short']}")["item"]
            placed = time.perf_counter()
            with suppress(BadStateError):
                for _ in client.stream("wait", instance_id=item["instance_id"], **{"for": "ready"}):
                    pass
            delete_start = time.perf_counter()
            client.call("delete", instance_id=item["instance_id"])
            places.append(placed - start)
            deletes.append(time.perf_counter() - delete_start)
            for _ in client.stream("wait", instance_id=item["instance_id"], **{"for": "deleted"}):
                pass
    for operation, values in (("place", places), ("delete", deletes)):
        record_metric(
            f"{operation} acknowledged, one node",
            f"p50 {1e3 * statistics.median(values):.1f} ms, p90 {1e3 * quantile(values, 0.9):.1f} ms",
            "p50 5 ms",
        )

    home.place("m", scripts["short"])
    baseline = [time_first_byte([sys.executable, "-c", "print(1)"], home) for _ in range(REPETITIONS)]
    chats = [time_first_byte([str(PROGRAM), "chat", "--no-stdin", "hi"], home) for _ in range(REPETITIONS)]
    lists = [time_first_byte([str(PROGRAM), "runners"], home) for _ in range(REPETITIONS)]
    record_metric("python -c, first byte", f"p50 {1e3 * statistics.median(baseline):.0f} ms")
    record_metric("warm exo chat, first byte", f"p50 {1e3 * statistics.median(chats):.0f} ms", "300 ms")
    record_metric("exo runners, first byte", f"p50 {1e3 * statistics.median(lists):.0f} ms", "25 times python")

    home.clear()
    home.place("m", scripts["long"])
    before = (len(home.records()), home.log_bytes())
    for _ in range(REPETITIONS):
        home.exo("chat", "tell me").ok()
    wait_until(lambda: home.records()[-1]["event"]["type"] == "TaskDeleted", "the last TaskDeleted event")
    size = (home.log_bytes() - before[1]) / REPETITIONS
    record_metric("log of a chat of 200 tokens", f"{size:.0f} bytes", "1500 bytes")
    assert size <= 1500


def time_first_byte(argv, home):
    """Return the seconds from spawning a process to its first byte of output."""
    start = time.perf_counter()
    with subprocess.Popen(argv, env=home.environment, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL) as process:
        assert process.stdout is not None
        assert process.stdout.read(1), argv
        seconds = time.perf_counter() - start
        process.stdout.read()
    assert process.returncode == 0
    return seconds
