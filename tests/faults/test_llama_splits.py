"""GGUF models split over three network namespaces by real llama.cpp: their failures, and who can reach their ports."""

import socket
import struct
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from exo_cli.engine.system.software.llama_server import find_rpc_server
from tests.e2e.cluster import filter_alive, wait_until
from tests.e2e.llama_nodes import MAX_LOGPROB_ERROR, find_server, measure_logprob_error, write_ascii_model
from tests.e2e.namespaces import enter_namespace, run_ip
from tests.e2e.rpc_splits import (
    boot,
    find_rpc_process,
    list_failures,
    list_runner_family,
    place_on_llamacpp,
    start_rpc_cluster,
)
from tests.engine.inference.llamacpp_env import find_program
from tests.faults import lan
from tests.faults.diagnosis import RECOVERY_SECONDS
from tests.models.model_cache import ModelCache
from tests.models.nodes import peak_rss_bytes
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(1800)]

DROPOUT_SECONDS = 15
HELLO = struct.pack("<BQ24x", 14, 24)
"""The first message of llama.cpp's RPC protocol."""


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


def answers_hello(address):
    with suppress(OSError), socket.create_connection(address, 3) as connection:
        connection.sendall(HELLO)
        return connection.recv(8) == struct.pack("<Q", 28)
    return False


@pytest.mark.model
def test_no_port_accepts_a_handshake(split):
    """Try every listening port of both ranks from the third machine, and from their own loopback."""
    desk, lap, box = split
    for machine in (desk, lap):
        listing = run_ip("netns", "exec", machine.namespace, "ss", "-Hltn")
        ports = [int(line.split()[3].rpartition(":")[2]) for line in listing.splitlines()]
        assert ports
        for origin, host in ((box, machine.ip), (machine, "127.0.0.1")):
            with enter_namespace(origin.namespace):
                assert [port for port in ports if answers_hello((host, port))] == []
    arguments = (server := find_rpc_process(lap)).cmdline()
    assert Path(f"/proc/{server.pid}/ns/net").readlink() != Path(f"/proc/{lap.pid}/ns/net").readlink()
    with enter_namespace(lap.namespace):
        assert not answers_hello(("127.0.0.1", int(arguments[arguments.index("--port") + 1])))
