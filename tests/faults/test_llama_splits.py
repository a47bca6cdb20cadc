"""GGUF models split over three network namespaces by real llama.cpp: their failures, and who can reach their ports."""

import json
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager

import pytest

from exo_cli.engine.system.software.llama_server import find_rpc_server
from tests.e2e.cluster import filter_alive, wait_until
from tests.e2e.llama_nodes import MAX_LOGPROB_ERROR, find_server, measure_logprob_error, write_ascii_model
from tests.e2e.namespaces import Machine, enter_namespace
from tests.e2e.rpc_splits import (
    boot,
    find_rpc_process,
    list_failures,
    list_runner_family,
    place_on_llamacpp,
    start_rpc_cluster,
)
from tests.engine.inference.llamacpp_env import find_program
from tests.faults import lan, rpc_stranger
from tests.faults.diagnosis import RECOVERY_SECONDS
from tests.models.model_cache import ModelCache
from tests.models.nodes import peak_rss_bytes
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(1800)]

DROPOUT_SECONDS = 15
QUESTION = "chat", "--temperature", 0, "--max-tokens", 16, "What is the capital of France? Answer in one sentence."


@pytest.fixture
def machines(tmp_path_factory):
    with start_rpc_cluster(tmp_path_factory.mktemp("lan"), *[("--max-memory", "2GB")] * 3) as machines:
        yield machines


@pytest.fixture
def split(machines):
    """Split SmolLM2-135M over desk and lap. After the test, deleting it must leave no process."""
    desk, lap, _ = machines
    instance = place_on_llamacpp(desk, "smollm2", "--layers", "desk=12,lap=18", context_tokens=lan.CONTEXT_TOKENS)
    yield machines
    processes = [*list_runner_family(desk), *list_runner_family(lap)]
    desk.exo("delete", instance["instance_id"]).ok()
    wait_until(lambda: not filter_alive(processes), "the runners and servers to exit")


def test_split_matches_one_machine_within_its_reservations(machines, tmp_path):
    """Rank 0 keeps only one layer and the output head."""
    desk = machines[0]
    model = write_ascii_model(tmp_path / "moe.gguf", layers=6, hidden=128, intermediate=256, experts=8)
    shards = place_on_llamacpp(desk, model, "--layers", "desk=1,lap=2,box=3")["shards"]
    assert measure_logprob_error(desk, model, tuple(b"Once upon a time"), 8) < MAX_LOGPROB_ERROR
    for machine, shard in zip(machines, shards, strict=True):
        assert sum(map(peak_rss_bytes, list_runner_family(machine))) <= shard["memory_bytes"]
    desk.clear()


def test_rank_that_cannot_allocate_is_the_one_that_fails(tmp_path):
    program, folder = find_program("llama-server"), tmp_path / "small"
    folder.mkdir()
    (folder / "llama-server").symlink_to(program)
    (folder / "rpc-server").write_text(f'#!/bin/sh\nulimit -d 150000\nexec "{find_rpc_server(program)}" "$@"\n')
    (folder / "rpc-server").chmod(0o755)
    with start_rpc_cluster(tmp_path, ("--max-memory", "2GB"), ("--llama-server", folder / "llama-server")) as (
        desk,
        _,
        _,
    ):
        model = ModelCache().gguf("135m", "F16")
        _, shard = place_on_llamacpp(desk, model, "--layers", "desk=2,lap=28", "--no-wait")["shards"]
        failure, *_ = wait_until(lambda: list_failures(desk), "a failed load", RECOVERY_SECONDS)
    assert failure[0] == shard["runner_id"]
    assert "to allocate a buffer" in failure[1]


def count_incidents(machine):
    """Return the number of incidents by host."""
    incidents = machine.exo("replay", "-o", "json").ok().item["incidents"]
    return Counter(incident["host"] for incident in incidents for _ in range(incident["count"]))


def kill_rpc_server(lap):
    find_rpc_process(lap).kill()


def restart_node(lap):
    orphans = lap.kill()
    wait_until(lambda: not filter_alive(orphans), "the killed node's processes to exit")
    boot(lap)


def drop_out(lap):
    lap.set_connected(False)
    time.sleep(DROPOUT_SECONDS)
    lap.set_connected(True)


@pytest.mark.model
@pytest.mark.parametrize(
    "fault", sample([kill_rpc_server, restart_node, drop_out], kill_rpc_server, rest=pytest.mark.explore)
)
def test_answer_survives(split, fault):
    desk, lap, _ = split
    earlier_incidents = count_incidents(desk)
    server = find_server(desk)
    story = lan.start_story(desk)

    fault(lap)
    if fault is not drop_out:
        wait_until(lambda: not filter_alive([server]), "rank 0 to restart")

    lan.wait_for_progress(story)
    lan.interrupt(story)
    assert bool(filter_alive([server])) == (fault is drop_out)
    wait_until(lambda: desk.call("status")["item"]["health"] == "ok", "a healthy cluster")
    assert count_incidents(desk) - earlier_incidents == {"lap": 1}, desk.exo("replay").ok().out


@contextmanager
def run_stranger(machine):
    """Yield a dictionary that gets the stranger's report once the block ends."""
    argv, report = ["ip", "netns", "exec", machine.namespace, sys.executable, "-I", "-S", rpc_stranger.__file__], {}
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stranger:
        yield report
        report |= json.loads(stranger.communicate()[0])


@pytest.mark.model
@pytest.mark.parametrize("has_namespaces", [False, pytest.param(True, marks=pytest.mark.explore)])
def test_another_user_gets_no_answer_throughout_a_split(tmp_path, monkeypatch, has_namespaces):
    if not has_namespaces:  # As on Ubuntu 24.04
        restriction, build_wrapper = ("setpriv", "--bounding-set", "-sys_admin,-setfcap"), Machine._build_wrapper
        monkeypatch.setattr(Machine, "_build_wrapper", lambda machine: (*build_wrapper(machine), *restriction))
    with start_rpc_cluster(tmp_path, *[("--max-memory", "2GB")] * 2) as (desk, lap, _):
        assert (lap.shell("unshare --net true || unshare --net --map-root-user true").code == 0) == has_namespaces
        with run_stranger(desk) as desk_report, run_stranger(lap) as lap_report:
            instance = place_on_llamacpp(desk, ModelCache().gguf("135m", "F16"), "--layers", "desk=12,lap=18")
            for victim in (lap, desk, None):
                assert "Paris" in desk.exo(*QUESTION, seconds=RECOVERY_SECONDS).ok().out
                servers = [find_server(desk), find_rpc_process(lap)]
                with enter_namespace(desk.namespace):  # llama-server holds rank 0's port for as long as it lives.
                    [port] = [end.laddr for end in servers[0].net_connections() if end.status == "LISTEN"]
                if victim:
                    victim.runner_processes()[0].kill()
                else:
                    desk.exo("delete", instance["instance_id"]).ok()
                wait_until(lambda: not filter_alive(servers), "the servers to exit", RECOVERY_SECONDS)  # noqa: B023
    assert (desk_report["answered"], lap_report["answered"]) == ([], [])
    assert list(port) in desk_report["tried"]
    assert sum(str(address).endswith("/s.sock") for address in lap_report["tried"]) >= 3
