"""`exo doctor --self-test` on clusters: it passes, blames the right node or link, and leaves no trace."""

import signal
from contextlib import closing

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.self_tests import (
    SELF_TEST,
    SELF_TEST_SECONDS,
    SelfTestCluster,
    assert_passes_in_every_layout,
    list_model_files,
    run_self_test,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * SELF_TEST_SECONDS)]


@pytest.fixture
def start(new_home):
    with closing(SelfTestCluster(new_home)) as cluster:
        yield cluster.start


def list_failures(report):
    return [trial for trial in report["trials"] if trial["status"] == "failed"]


def test_two_nodes_pass_and_stay_as_they_were(start, script):
    desk, lap = (start("one-model", "short", options=("--save-prefixes", "1GB")) for _ in range(2))
    desk.place("mine", script("echo"), min_nodes=2)

    def snapshot():
        pids = [process.pid for home in (desk, lap) for process in home.runner_processes()]
        prefixes = [file for file in desk.paths.cache.glob("prefixes/**/*") if file.is_file()]
        return desk.call("instances")["items"], pids, prefixes, list_model_files(desk), list_model_files(lap)

    before = snapshot()
    assert_passes_in_every_layout(desk, lap, ["full"])
    assert snapshot() == before


@pytest.mark.cpu_path
def test_wrong_results_name_their_nodes(start):
    desk, kernel, batch = start("one-model"), start("one-model", "kernel"), start("one-model", "batch")
    result, report = run_self_test(desk)
    result.failed(1, f"exo node show {kernel.label}", f"exo node show {batch.label}")
    assert {trial["nodes"][0]: trial["detail"] for trial in list_failures(report)} == {
        kernel.label: "wrong logits: alone, batched, speculative",
        batch.label: "wrong logits: batched",
    }
    assert [node["node"] for node in report["nodes"] if node["status"] == "ok"] == [desk.label]
    assert desk.exo("node", "show", kernel.label, "-o", "json").ok().item["name"] == "private1"


def test_unfit_nodes_are_explained(start):
    desk = start("one-model", "short")
    small = start("one-model", "short", options=("--max-memory", "100MB"))
    bare = start("no-mlx")
    closed = start("one-model", "short", options=("--no-share",))
    _, report = run_self_test(desk)
    assert list_failures(report) == []
    nodes = {node["node"]: node for node in report["nodes"]}
    assert [nodes[home.label]["status"] for home in (desk, small, bare)] == ["ok", "skipped", "skipped"]
    assert "no MLX" in nodes[bare.label]["detail"]
    assert "--no-share" in nodes[closed.label]["detail"]
    assert "memory" in next(trial["detail"] for trial in report["trials"] if trial["nodes"] == [small.label])
    bare.exo(*SELF_TEST).failed(9, "needs MLX", "--self-test --endpoint")


def test_corrupting_link_names_its_node(start):
    bad = start("one-model", "short", "link")
    desk, lap = start("one-model", "short"), start("one-model", "short")
    result, report = run_self_test(bad)
    result.failed(1, f"failed on the links of {bad.label}")
    assert {
        (frozenset(trial["nodes"]), trial["strategy"], trial["detail"][:12]) for trial in list_failures(report)
    } == {
        (frozenset({home.label, bad.label}), strategy, "wrong logits")
        for home in (desk, lap)
        for strategy in ("pipeline", "tensor")
    }


@pytest.mark.explore
def test_node_that_dies_is_named_instead_of_its_link(start):
    desk, lap = start("one-model"), start("one-model")
    running = desk.spawn(*SELF_TEST, "-o", "json")
    wait_until(lambda: desk.runner_processes() and lap.runner_processes(), "a split trial", 600)
    lap.kill()
    result = running.wait(SELF_TEST_SECONDS).failed(1, f"failed on {lap.label}")
    assert [node["status"] for node in result.item["nodes"]] == ["ok", "failed"]
    assert list_failures(result.item) == []


@pytest.mark.explore
def test_interrupt_cleans_up_and_the_next_run_passes(start):
    desk, lap = start("one-model"), start("one-model")
    running = desk.spawn(*SELF_TEST)
    wait_until(lambda: list_model_files(lap) and lap.runner_processes(), "a trial on the peer", 300)
    desk.exo(*SELF_TEST).failed(11, "already running")
    running.process.send_signal(signal.SIGINT)
    running.wait().failed(-signal.SIGINT, "interrupted")
    wait_until(lambda: not list_model_files(desk), "the cleanup", 60)
    assert (list_model_files(lap), desk.call("instances")["items"], lap.runner_processes()) == ([], [], [])
    desk.exo(*SELF_TEST, seconds=SELF_TEST_SECONDS).ok()
