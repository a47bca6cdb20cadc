"""Models stay within the GPU memory that was planned, also when their experts do not fit."""

from statistics import fmean

import pytest

from tests.gpu.answers import assert_matches_cpu
from tests.gpu.hardware import (
    CONTEXT_TOKENS,
    IS_REAL,
    create_mixture,
    find_gpu,
    place_on_gpu,
    read_facts,
    read_state,
    sample_card_bytes,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


MAX_ERROR = 0.3
MAX_MIXTURE_ERROR = 0.5 if IS_REAL else MAX_ERROR
MAX_MEAN_MIXTURE_ERROR = 0.25
"""For one of Granite's answers, and for all. Rounding swaps experts whose scores nearly tie, so errors vary widely.

On one CPU, other kernels or unquantized activations move an answer by up to 0.31, and the mean by up to 0.17. Losing
one expert in eight moves the mean by 0.33, and a wrong rotation moves every answer by over 0.7.
"""


def assert_right_within_plan(home, hardware, model, instance, max_error=MAX_ERROR):
    """Compare a reservation with the peak that NVIDIA's driver sees, or elsewhere with llama.cpp's own report.

    Return the errors of the answers.
    """
    [shard] = instance["shards"]
    [reservation] = shard["devices"]
    if find_gpu(home, instance["engine"])["backend"] == "cuda":
        with sample_card_bytes(home.children()) as samples:
            errors = assert_matches_cpu(home, hardware, model, max_error)
        used_bytes = max(samples)
    else:
        errors = assert_matches_cpu(home, hardware, model, max_error)
        [runner] = read_state(home)["runners"].values()
        [used_bytes] = runner["device_bytes"]
    print(f"{used_bytes >> 20} MiB used of {reservation['memory_bytes'] >> 20} MiB planned")
    assert 0 < used_bytes <= reservation["memory_bytes"]
    return errors


@pytest.mark.parametrize("options", [(), ("--kv-bits", 8)], ids=["float16", "8 bits"])
@pytest.mark.parametrize("engine", ["llamacpp", "mlx"])
def test_dense_model_stays_within_its_plan(home, hardware, engine, options):
    gpu = find_gpu(home, engine)
    if engine == "mlx" and (gpu is None or gpu["backend"] != "cuda"):
        pytest.skip("not run: only NVIDIA's driver reports the memory of an MLX runner")
    instance = place_on_gpu(home, hardware.model, engine, *options)
    assert_right_within_plan(home, hardware, hardware.model, instance)


@pytest.mark.parametrize("option", ["--no-expert-cache", "--expert-cache"])
def test_mixture_that_exceeds_the_gpu_stays_within_its_plan(home, new_home, hardware, tmp_path, option):
    if option == "--expert-cache" and not read_facts(home).get("caches_experts_in_graph"):
        pytest.skip("not run: needs the llama.cpp of exo engine install")
    if find_gpu(home, "llamacpp")["backend"] == "metal":
        pytest.skip("not run: a Mac's GPU has no memory of its own")
    model = create_mixture(hardware, tmp_path)
    options = "--engine", "llamacpp", "--processor", "gpu", "--context", CONTEXT_TOKENS, "--dry-run", "-o", "json"
    whole = home.exo("place", model, *options).ok().item
    [reservation] = (each for each in whole["reservations"] if each["device_id"] != "cpu")
    cap_bytes = reservation["memory_bytes"] - model.stat().st_size // 2
    small = hardware.start_node(new_home(), f"--device={reservation['device_id']}={cap_bytes // 10**6}MB")

    instance = place_on_gpu(small, model, "llamacpp", option)
    plan = instance["shards"][0]["offload"]
    assert plan["cpu_expert_layers"]
    assert bool(plan.get("expert_cache_bytes")) == (option == "--expert-cache")
    errors = assert_right_within_plan(small, hardware, model, instance, MAX_MIXTURE_ERROR)
    assert fmean(errors) < MAX_MEAN_MIXTURE_ERROR
    small.stop()
