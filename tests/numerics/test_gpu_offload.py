"""A real node with two capped lavapipe devices matches llama.cpp on the CPU. tests/e2e has a smaller case."""

import json

import openai
import pytest

from bench.serve import start_exo_serve
from tests.e2e.llama_nodes import (
    LOAD_SECONDS,
    MAX_LOGPROB_ERROR,
    find_server,
    measure_logprob_error,
    place_across_devices,
    start_gpu_node,
    watch_cleanup,
    write_moe_model,
)
from tests.engine.inference.llamacpp_env import find_program
from tests.engine.inference.smollm import QUESTION
from tests.models.reference import llama_cpp_tokenize

pytestmark = [pytest.mark.numerics, pytest.mark.needs("llama-rpc")]

DENSE_CAPS, MOE_CAPS = (50_000_000, 200_000_000), (16_000_000, 20_000_000)
TOOL = {
    "name": "get_weather",
    "parameters": {"type": "object", "properties": {"city": {"enum": ["Paris", "Rome"]}}, "required": ["city"]},
}


@pytest.fixture(scope="module")
def moe(tmp_path_factory):
    return write_moe_model(tmp_path_factory.mktemp("moe"))


def test_real_dense_model(new_home, model_cache):
    model = model_cache.gguf("135m", "F16")
    home = start_gpu_node(new_home(), DENSE_CAPS)
    place_across_devices(home, model, DENSE_CAPS)
    [prompt] = llama_cpp_tokenize(find_program("llama-server"), model, [{"content": "Once upon a time, there was a"}])
    error = measure_logprob_error(home, model, tuple(prompt), 8)
    assert error < MAX_LOGPROB_ERROR
    with start_exo_serve(home) as (port, _), openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="-") as api:
        options = {"model": api.models.list().data[0].id, "temperature": 0, "max_tokens": 40}
        stream = api.chat.completions.create(messages=[{"role": "user", "content": QUESTION}], stream=True, **options)
        deltas = [chunk.choices[0].delta.content for chunk in stream if chunk.choices[0].delta.content]
        assert len(deltas) > 3
        assert "Paris" in "".join(deltas)
        response = api.chat.completions.create(
            messages=[{"role": "user", "content": "Weather in Rome?"}],
            tools=[{"type": "function", "function": TOOL}],
            tool_choice="required",
            **options,
        )
        call = response.choices[0].message.tool_calls[0].function
        assert (call.name, json.loads(call.arguments)["city"] in ("Paris", "Rome")) == ("get_weather", True)
    wait_for_cleanup = watch_cleanup(home)
    home.clear()
    wait_for_cleanup()
    home.stop()


def test_experts_in_ram_give_the_same_logprobs(new_home, moe):
    home = start_gpu_node(new_home(), MOE_CAPS)
    place_across_devices(home, moe, MOE_CAPS)
    assert measure_logprob_error(home, moe, tuple(b"Once upon a time"), 16) < MAX_LOGPROB_ERROR


def test_expert_cache_gives_the_same_logprobs(new_home, moe):
    home = start_gpu_node(new_home(), (30_000_000, 2_000_000))
    item = home.exo("place", moe, "--context", 256, "--expert-cache", "-o", "json", seconds=LOAD_SECONDS).ok().item
    assert "gpu_warnings" not in item
    assert "--moe-cache-mib" in find_server(home).cmdline()
    assert measure_logprob_error(home, moe, tuple(b"hi"), 8) < MAX_LOGPROB_ERROR
