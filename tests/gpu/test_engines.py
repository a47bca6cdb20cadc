"""Both engines on a GPU give the CPU's answers: alone, concurrently, with a quantized cache and after a kill."""

import json

import pytest

from tests.e2e.cluster import filter_alive, wait_until
from tests.e2e.llama_nodes import LOAD_SECONDS
from tests.gpu.answers import MAX_ERROR, assert_matches_cpu, complete, create_prompts, measure_error
from tests.gpu.hardware import place_on_gpu

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.parametrize("engine", ["llamacpp", "mlx"])]

KV_ERRORS = {8: 0.1, 4: 1.0}
"""What rounding the cache adds to the error."""


def test_answers_match_the_cpu_and_follow_a_schema(home, hardware, engine):
    place_on_gpu(home, hardware.model, engine)
    assert_matches_cpu(home, hardware, hardware.model)

    arguments = "--schema", "city Paris|Rome, is_large bool", "--temperature", 0, "--max-tokens", 200, "Name a capital."
    answer = json.loads(home.exo("chat", *arguments, seconds=LOAD_SECONDS).ok().out)
    assert answer["city"] in ("Paris", "Rome")
    assert isinstance(answer["is_large"], bool)


@pytest.mark.parametrize("kv_bits", KV_ERRORS)
def test_quantized_cache_matches_the_cpu(home, hardware, engine, kv_bits):
    place_on_gpu(home, hardware.model, engine, "--kv-bits", kv_bits)
    assert_matches_cpu(home, hardware, hardware.model, MAX_ERROR + KV_ERRORS[kv_bits])


def test_killed_runner_leaves_no_process_and_is_replaced(home, hardware, engine):
    place_on_gpu(home, hardware.model, engine)
    runner = home.runner_processes()[0]
    processes = [runner, *runner.children(recursive=True)]
    runner.kill()
    wait_until(lambda: not filter_alive(processes), "the runner's processes to end")

    prompt = create_prompts(hardware, hardware.model)[1]
    assert measure_error(hardware, hardware.model, prompt, complete(home, prompt)) < MAX_ERROR
