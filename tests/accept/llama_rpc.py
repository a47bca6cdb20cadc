"""GGUF models split over three network namespaces by real llama.cpp, which must be built with RPC. Needs root."""

import socket
import struct
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.system.software.llama_server import find_rpc_server
from tests.e2e.cluster import filter_alive, wait_until
from tests.e2e.namespaces import create_lan, enter_namespace, run_ip
from tests.e2e.rpc_splits import (
    LOAD_SECONDS,
    boot,
    find_rpc_process,
    list_failures,
    list_runner_family,
    read_instance,
    read_socket_path,
    run_chat,
    share_secret,
)
from tests.e2e.shaping import sent_bytes
from tests.e2e.test_gpu_offload import find_server, measure_logprob_error, write_ascii_model
from tests.engine.inference.llamacpp.random_gguf import write_real_width_model, write_recipe_model
from tests.engine.inference.llamacpp_env import find_program, require_lavapipe_env, require_rpc_env
from tests.models.model_cache import ModelCache
from tests.models.nodes import peak_rss_bytes
from tests.models.reference import llama_cpp_tokenize
from tests.support.real_width_ggufs import SMALL_HYBRID

NEEDS = ("root", "llama-rpc")

pytestmark = pytest.mark.timeout(3600)
MODELS = ModelCache()
MAX_LOGPROB_ERROR, STORY_TOKENS, DROPOUT_SECONDS = 0.05, 120, 15
HELLO = struct.pack("<BQ24x", 14, 24)


@contextmanager
def start_cluster(root, *options):
    """Yield three machines. The first ones get `options`, and the others hold no model."""
    environment = require_rpc_env()
    with create_lan(root, "desk", "lap", "box") as machines:
        share_secret(machines)
        for index, machine in enumerate(machines):
            own = options[index] if index < len(options) else ("--client",)
            machine.environment |= require_lavapipe_env() if "--device" in own else environment
            boot(machine, *own)
        wait_until(lambda: all(len(machine.nodes()) == 3 for machine in machines), "three nodes")
        yield machines


def place(machine, model, *options):
    machine.exo("place", model, "--engine", "llamacpp", "--context", 512, *options, seconds=LOAD_SECONDS).ok()
    return read_instance(machine)


def write_model(folder, name):
    """Return a model and a prompt."""
    if name == "smollm2-1.7b":
        model = MODELS.gguf("1.7b", "F16")
        [prompt] = llama_cpp_tokenize(find_program("llama-server"), model, [{"content": "Once upon a time, there was"}])
        return model, tuple(prompt)
    return write_real_width_model(folder / f"{name}.gguf", name, n_layers=8, n_experts=16), tuple(b"Once upon a time")


@pytest.mark.parametrize("n_nodes", [2, 3])
@pytest.mark.parametrize("name", ["smollm2-1.7b", "qwen3-30b-a3b", "qwen3.6-35b-a3b"])
def test_split_matches_one_machine(name, n_nodes, tmp_path, record_metric):
    """Of three nodes, the last has a lavapipe device beside its RAM."""
    model, prompt = write_model(tmp_path, name)
    size = model.stat().st_size
    options = [("--max-memory", f"{size * 3 // 4 + 250_000_000}B")] * 2
    if n_nodes == 3:
        options.append(("--max-memory", f"{size}B", "--device", f"Vulkan0={size // 4}B"))
    with start_cluster(tmp_path, *options) as machines:
        desk, label = machines[0], f"{name} on {n_nodes}"
        for machine in machines[:n_nodes]:
            alone = "place", model, "--engine", "llamacpp", "--context", 512, "--nodes", machine.name
            desk.exo(*alone).failed(ExitCode.INFEASIBLE, "more than available")
        shards = place(desk, model, *(("--min-nodes", 3) if n_nodes == 3 else ()))["shards"]
        assert len(shards) == n_nodes
        assert any(shard.get("devices") for shard in shards) == (n_nodes == 3)
        record_metric(f"{label}: layers", str([shard["end_layer"] - shard["start_layer"] for shard in shards]))
        error = measure_logprob_error(desk, model, prompt, 8)
        record_metric(f"{label}: logprob error", f"{error:.4f}", f"< {MAX_LOGPROB_ERROR}")
        by_id, shares = {machine.show()["node_id"]: machine for machine in machines}, []
        for shard in shards:
            peak_bytes = sum(map(peak_rss_bytes, list_runner_family(by_id[shard["node_id"]])))
            shares.append(peak_bytes / shard["memory_bytes"])
        record_metric(f"{label}: peak RSS / reservation", " ".join(f"{share:.2f}" for share in shares), "<= 1")
        assert error < MAX_LOGPROB_ERROR
        assert max(shares) <= 1


def test_gpus_on_both_ranks(tmp_path, record_metric):
    """Rank 0 has the head on its GPU and experts in RAM. The other rank serves its CPU and its GPU."""
    model = write_ascii_model(tmp_path / "moe.gguf", layers=12, hidden=128, intermediate=256, experts=24)
    with start_cluster(tmp_path, *[("--device", "Vulkan0=20MB")] * 2) as (desk, lap, _):
        first, _ = place(desk, model, "--layers", "desk=6,lap=6")["shards"]
        assert first["offload"]["cpu_expert_layers"]
        assert any(word.endswith("^output=Vulkan0") for word in find_server(desk).cmdline())
        assert "CPU,Vulkan0" in find_rpc_process(lap).cmdline()
        error = measure_logprob_error(desk, model, tuple(b"Once upon a time"), 8)
    record_metric("small MoE with two GPUs: logprob error", f"{error:.4f}", f"< {MAX_LOGPROB_ERROR}")
    assert error < MAX_LOGPROB_ERROR


@pytest.fixture
def machines(tmp_path_factory):
    """Each test gets a new cluster, since replay joins the faults of one host within a minute into one incident."""
    with start_cluster(tmp_path_factory.mktemp("lan"), *[("--max-memory", "2GB")] * 3) as machines:
        yield machines


@pytest.fixture
def split(machines):
    """Split SmolLM2-135M over desk and lap. After the test, deleting it must leave no process."""
    desk, lap, _ = machines
    place(desk, MODELS.gguf("135m", "Q4_K_M"), "--layers", "desk=12,lap=18")
    yield machines
    processes = [*list_runner_family(desk), *list_runner_family(lap)]
    desk.exo("delete", read_instance(desk)["instance_id"]).ok()
    wait_until(lambda: not filter_alive(processes), "the runners and servers to exit", 20)


def test_small_split_matches_one_machine(machines, tmp_path, record_metric):
    """A quick case, whose rank 0 keeps only one layer and the output head."""
    model = write_ascii_model(tmp_path / "moe.gguf", layers=6, hidden=128, intermediate=256, experts=8)
    place(machines[0], model, "--layers", "desk=1,lap=2,box=3")
    error = measure_logprob_error(machines[0], model, tuple(b"Once upon a time"), 8)
    machines[0].clear()
    record_metric("small MoE on 3: logprob error", f"{error:.4f}", f"< {MAX_LOGPROB_ERROR}")
    assert error < MAX_LOGPROB_ERROR


@pytest.mark.parametrize("layers", ["desk=1,lap=7", "desk=3,lap=2,box=3"])
def test_overlapped_batches_match_one_machine(machines, tmp_path, layers):
    model = write_recipe_model(tmp_path / "hybrid.gguf", SMALL_HYBRID)
    place(machines[0], model, "--layers", layers, "--prefill-batch", 32)
    assert measure_logprob_error(machines[0], model, tuple(b"Once upon a time. " * 13), 4) < MAX_LOGPROB_ERROR


def test_graphs_of_a_long_session_stay_within_the_reservation(machines, tmp_path, record_metric):
    """A prompt and its response each add a graph, and recent servers keep 1,024."""
    desk, lap, _ = machines
    _, shard = place(desk, write_ascii_model(tmp_path / "m.gguf", layers=7), "--layers", "desk=1,lap=6")["shards"]
    client = ServerClient(read_socket_path(find_server(desk)))
    for _ in range(550):
        client.call("/completion", {"prompt": [65, 66], "n_predict": 2, "ignore_eos": True, "cache_prompt": False})
    share = sum(map(peak_rss_bytes, list_runner_family(lap))) / shard["memory_bytes"]
    desk.clear()
    record_metric("after 1,100 graphs: peak RSS / reservation", f"{share:.2f}", "<= 1")
    assert share <= 1


def test_rank_that_cannot_allocate_is_the_one_that_fails(tmp_path):
    program, folder = find_program("llama-server"), tmp_path / "small"
    folder.mkdir()
    (folder / "llama-server").symlink_to(program)
    (folder / "rpc-server").write_text(f'#!/bin/sh\nulimit -d 150000\nexec "{find_rpc_server(program)}" "$@"\n')
    (folder / "rpc-server").chmod(0o755)
    with start_cluster(tmp_path, ("--max-memory", "2GB"), ("--llama-server", folder / "llama-server")) as (desk, _, _):
        runner_id = place(desk, MODELS.gguf("135m", "F16"), "--layers", "desk=2,lap=28", "--no-wait")["shards"][1][
            "runner_id"
        ]
        failure, *_ = wait_until(lambda: list_failures(desk), "a failed load")
    assert failure[0] == runner_id
    assert "to allocate a buffer" in failure[1]


def test_second_load_sends_almost_nothing(machines, record_metric):
    desk, sizes = machines[0], []
    for _ in range(2):
        before = sent_bytes(desk)
        place(desk, MODELS.gguf("135m", "F16"), "--layers", "desk=5,lap=25")
        sizes.append(sent_bytes(desk) - before)
        desk.clear()
    record_metric("second load / first load, bytes sent", f"{sizes[1] / sizes[0]:.3f}", "< 0.05")
    assert sizes[1] < 0.05 * sizes[0]
    assert not list(machines[1].paths.models.rglob("*.gguf"))


def tell_story(machine, interrupt):
    """Return the result of a response, and call `interrupt` after its first tokens."""
    request = {"messages": [{"role": "user", "content": "Tell a story."}], "logit_bias": [[2, -100]]}
    return run_chat(machine, interrupt, **request, sampling={"temperature": 0, "max_tokens": STORY_TOKENS})


def count_incidents(machine):
    """Return the number of incidents by host."""
    incidents = machine.exo("replay", "-o", "json").ok().item["incidents"]
    return Counter(incident["host"] for incident in incidents for _ in range(incident["count"]))


def kill_rpc_server(lap):
    find_rpc_process(lap).kill()


def restart_node(lap):
    orphans = lap.kill()
    wait_until(lambda: not filter_alive(orphans), "the killed node's processes to exit", 20)
    boot(lap)


def drop_out(lap):
    lap.set_connected(False)
    time.sleep(DROPOUT_SECONDS)
    lap.set_connected(True)


@pytest.mark.parametrize("fault", [kill_rpc_server, restart_node, drop_out])
def test_answer_survives(split, fault, record_metric):
    desk, lap, _ = split
    known, server, started_at = count_incidents(desk), find_server(desk), time.monotonic()
    last = tell_story(desk, lambda: fault(lap))
    record_metric(f"{fault.__name__}: seconds for the answer", f"{time.monotonic() - started_at:.0f}")
    assert (last["finish_reason"], last["usage"]["tokens"]) == ("length", STORY_TOKENS)
    assert bool(filter_alive([server])) == (fault is drop_out)
    wait_until(lambda: desk.call("status")["item"]["health"] == "ok", "a healthy cluster")
    assert count_incidents(desk) - known == {"lap": 1}, desk.exo("replay").ok().out


def answers_hello(address):
    with suppress(OSError), socket.create_connection(address, 3) as connection:
        connection.sendall(HELLO)
        return connection.recv(8) == struct.pack("<Q", 28)
    return False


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
