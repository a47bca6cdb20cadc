"""The loss of the master barely delays a cluster. These limits on latency need a machine with nothing else to do."""

import signal
import statistics
import time

import pytest

from tests.accept.cluster import engine, get_status, start_cluster, wait_for_master
from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until

__all__ = ["engine", "start_cluster"]

pytestmark = pytest.mark.release_only

ROUNDS = 20
NEW_MASTER_SECONDS = 3.0
FIRST_TOKEN_SECONDS = 0.05


def count_words(chat):
    return len(chat.out.split())


def interrupt(chat):
    chat.process.send_signal(signal.SIGINT)
    chat.wait()


def list_ready_instances(home):
    return {item["instance_id"] for item in home.call("instances")["items"] if item["status"] == "ready"}


def list_runner_placements(home):
    return sorted((item["runner_id"], item["node_id"], item["status"]) for item in home.runners())


def test_chat_survives_repeated_master_failover(start_cluster, engine, record_metric):
    """The chat and its runner survive each failover, and the old master rejoins as a follower."""
    homes, elapsed = start_cluster(3), []
    for _ in range(ROUNDS):
        master = wait_for_master(homes)
        worker, other = (home for home in homes if home is not master)
        instance_id = worker.exo("place", "m", "--new", "--nodes", worker.show()["node_id"]).ok().out.strip()
        runner = worker.runner_processes()[-1]
        chat = worker.spawn("chat", "hello", *UNLIMITED_TOKENS)
        chat.wait_for_output("w3 ")
        old_master_id = master.show()["node_id"]
        master.kill()
        start = time.monotonic()
        wait_until(
            lambda old_master_id=old_master_id, worker=worker: (
                get_status(worker)["master"] not in {old_master_id, None, ""}
            ),
            "another master",
            15,
        )
        elapsed.append(time.monotonic() - start)
        n_words = count_words(chat)
        wait_until(lambda chat=chat, n_words=n_words: count_words(chat) > n_words + 10, "more words")
        assert chat.out.split()[:-1] == [f"w{number}" for number in range(count_words(chat) - 1)]
        assert filter_alive([runner]) == [runner]
        assert instance_id in list_ready_instances(worker)
        wait_until(
            lambda worker=worker, other=other: list_runner_placements(worker) == list_runner_placements(other),
            "matching runner lists",
        )
        interrupt(chat)
        master.start(engine=engine, peer=worker)
        assert wait_for_master(homes) is not master
        worker.delete(instance_id)
    p95 = sorted(elapsed)[-2]
    record_metric("failover time", f"p50 {statistics.median(elapsed):.2f} s, p95 {p95:.2f} s", "p95 3 s")
    assert p95 <= NEW_MASTER_SECONDS


def test_time_to_first_token_is_unaffected_by_master_loss(start_cluster, record_metric):
    first, second = start_cluster(2)
    instance_id = second.exo("place", "m", "--nodes", second.show()["node_id"]).ok().out.strip()

    def measure_ttft():
        messages = [{"role": "user", "content": "hello"}]
        with second.client() as client:
            start = time.perf_counter()
            stream = client.stream("chat", model=instance_id, messages=messages, sampling={"max_tokens": 1})
            next(event for event in stream if event["type"] == "chunk" and event["text"])
            elapsed = time.perf_counter() - start
            for _ in stream:
                pass
        return elapsed

    measure_ttft()
    baseline = statistics.median(measure_ttft() for _ in range(ROUNDS))
    first.kill()
    without_master = [measure_ttft() for _ in range(ROUNDS)]
    assert get_status(second)["master"] != second.show()["node_id"], "the measurement must finish before failover"
    record_metric(
        "first token without a master", f"{1e3 * (max(without_master) - baseline):.1f} ms later at worst", "50 ms"
    )
    assert max(without_master) <= baseline + FIRST_TOKEN_SECONDS
