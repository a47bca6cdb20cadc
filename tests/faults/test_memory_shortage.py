"""Real nodes correct a plan that runs out of memory, and move a model from a node that has too little."""

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.host_faults import memory_limit
from tests.e2e.llama_nodes import LOAD_SECONDS, install_small_gpu
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.inference.smollm import QUESTION
from tests.models.model_cache import ModelCache
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.model, pytest.mark.needs("root"), pytest.mark.timeout(1800)]

MIB = 1 << 20
LIMIT_FILES = ("memory.max", "memory.limit_in_bytes")
MODELS = ModelCache()


def list_statuses(home, kind):
    return [each for each in home.events("RunnerStatusUpdated") if each["runner_status"]["type"] == kind]


def count_loads(home):
    return len({(each["runner_id"], each["attempt"]) for each in list_statuses(home, "RunnerLoading")})


def get_instance(home):
    return home.events("InstanceCreated")[-1]["instance"]


def assert_answers(home):
    assert "Paris" in home.exo("chat", QUESTION, "--temperature", 0, "--max-tokens", 12, seconds=LOAD_SECONDS).ok().out


def assert_one_incident(home, root_cause):
    report = home.exo("replay", "--check", "-o", "json").ok().item
    assert [(each["root_cause"], each["status"]) for each in report["incidents"]] == [(root_cause, "recovered")]


def test_gpu_that_holds_70_percent_of_its_size(new_home, tmp_path):
    # The headroom of a GPU that shares the RAM would hide the shortage of one this small, so `--device` gives its size.
    home, model, size_mb = new_home(), MODELS.gguf("135m", "F16"), 560
    install_small_gpu(home, tmp_path, 4096 * MIB).write_text(str(size_mb * 700_000))
    home.start(f"--device=Vulkan0={size_mb}MB")
    placed = home.exo("place", model, seconds=LOAD_SECONDS).ok()
    n_loads = count_loads(home)
    assert 2 <= n_loads <= 3
    assert "ran out of GPU memory" in placed.err
    reserved_bytes = get_instance(home)["shards"][0]["devices"][0]["memory_bytes"]
    [buffer_bytes] = list_statuses(home, "RunnerLoaded")[-1]["runner_status"]["device_bytes"]
    assert 0.8 * reserved_bytes < buffer_bytes <= reserved_bytes
    assert_answers(home)
    assert_one_incident(home, "memory")

    home.exo("delete", placed.out.strip()).ok()
    home.stop()
    home.start(f"--device=Vulkan0={size_mb}MB")
    assert "vulkan0 of" in home.exo("place", model, seconds=LOAD_SECONDS).ok().err
    assert count_loads(home) == n_loads + 1
    home.exo("node", "uncordon", home.show()["node_id"], "--reset-limits").ok()
    assert "is limited to" not in home.exo("place", model, "--dry-run").ok().err


@pytest.mark.explore
def test_mlx_shortens_its_context_under_a_new_cgroup_limit(new_home):
    home, model = new_home(), MODELS.checkpoint("135m")
    home.start()
    with memory_limit([home.pid], 8192 * MIB) as cgroup:
        placed = home.exo("place", model, seconds=LOAD_SECONDS).ok()
        first = get_instance(home)
        limit_file = next(file for name in LIMIT_FILES if (file := cgroup / name).exists())
        limit_file.write_text(str(first["shards"][0]["memory_bytes"] * 80 // 100))
        home.exo("chat", "--max-tokens", 1, stdin="one two three " * 2650, seconds=LOAD_SECONDS)
        assert home.events("RecoveryDecided"), "the limit must be too low for a full context"
        home.exo("wait", placed.out.strip(), seconds=LOAD_SECONDS).ok()
        second = get_instance(home)
        assert second["context_tokens"] < first["context_tokens"]
        assert_answers(home)
        assert_one_incident(home, "memory")
        n_loads = count_loads(home)
        home.exo("delete", placed.out.strip()).ok()
        home.exo("place", model, seconds=LOAD_SECONDS).ok()
        assert count_loads(home) == n_loads + 1
        assert get_instance(home)["context_tokens"] < first["context_tokens"]


@pytest.mark.parametrize("engine", sample(["mlx", "llamacpp"], "llamacpp", rest=pytest.mark.explore))
def test_model_leaves_a_node_whose_cgroup_is_too_small(new_home, engine):
    homes, model = [new_home(), new_home()], MODELS.gguf("135m", "F16")
    for home in homes:
        home.environment |= require_llamacpp_env()
        home.start(peer=None if home is homes[0] else homes[0])
    homes[0].exo("place", model, "--engine", engine, seconds=LOAD_SECONDS).ok()
    victim, survivor = homes if homes[0].runner_processes() else homes[::-1]
    with memory_limit([victim.pid], 140 * MIB):
        victim.runner_processes()[0].kill()
        wait_until(survivor.runner_processes, "the move", LOAD_SECONDS)
        assert_answers(survivor)
        assert_one_incident(survivor, "memory")


@pytest.mark.explore
def test_new_limit_and_client_option_apply_to_a_placed_model(new_home):
    desk, lap = new_home(), new_home()
    homes = {desk.start(name="desk")["node_id"]: desk, lap.start(name="lap", peer=desk)["node_id"]: lap}
    desk.exo("place", "smollm2", "--context", 512, seconds=LOAD_SECONDS).ok()
    first = homes.pop(desk.runners()[0]["node_id"])
    [(second_id, second)] = homes.items()

    first.exo("node", "restart", "--max-memory", "100MB").ok()
    wait_until(lambda: [each["node_id"] for each in second.runners()] == [second_id], "the model to move")
    assert "Paris" in first.exo("chat", QUESTION, "--temperature", 0, "--max-tokens", 12, seconds=LOAD_SECONDS).ok().out

    second.exo("node", "restart", "--client").ok()
    wait_until(lambda: first.events("PlacementBlocked"), "the model to wait")
    first.exo("status", "--check").failed(8)
    assert not first.runner_processes() + second.runner_processes()

    second.exo("node", "restart", "--no-client").ok()
    first.exo("status", "--wait", LOAD_SECONDS, seconds=LOAD_SECONDS).ok()
    assert count_loads(first) == 3
    first.exo("replay", "--check").ok()
