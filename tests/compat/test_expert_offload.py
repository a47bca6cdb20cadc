"""A mixture that 0.9.0 divided between a GPU and RAM keeps its plan, whether or not that has an expert cache."""

from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from exo_cli.engine.core.state import load
from exo_cli.engine.inference.llamacpp.settings import plan_settings, server_arguments
from tests.compat.fixtures import (
    V0_9,
    assert_same_logprobs,
    read_fixture,
    read_fixture_bytes,
    restore_home,
    run_exo_json,
    top_logprobs,
)
from tests.e2e.cluster import wait_until
from tests.e2e.llama_nodes import find_server
from tests.engine.inference.llamacpp_env import require_lavapipe_env

MOMENTS = read_fixture("moments.json.zst", V0_9)["gpu-home"]
MEMORY_FLAGS = (
    "--device",
    "--gpu-layers",
    "--override-tensor",
    "--moe-cache-mib",
    "--ctx-size",
    "--parallel",
    "--ubatch-size",
    "--cache-type-k",
    "--cache-type-v",
)


def read_memory_flags(arguments):
    """Return the values of the flags that decide what llama-server allocates on each device."""
    return {flag: value for flag, value in pairwise(arguments) if flag in MEMORY_FLAGS}


@pytest.mark.parametrize("model", MOMENTS)
def test_instance_keeps_its_memory_flags(model):
    released = MOMENTS[model]
    state = run_exo_json("replay", V0_9 / "gpu-home", "--at", str(released["index"]))["item"]["state"]
    [instance] = load(state).instances.values()
    settings = plan_settings(instance, instance.shards[0], Path("moe.gguf"), has_gpu=True)
    arguments = server_arguments(settings)
    assert read_memory_flags(arguments) == read_memory_flags(released["arguments"])


@pytest.mark.long
@pytest.mark.timeout(900)
def test_node_resumes_the_fixed_layers_that_were_the_default(tmp_path):
    released = MOMENTS["default"]
    [instance] = released["ps"]["items"]
    with closing(restore_home(V0_9, "gpu-home", tmp_path)) as home:
        for model in MOMENTS:
            (home.path / "models" / model / "moe.gguf").write_bytes(read_fixture_bytes("moe.gguf.zst", V0_9))
        home.environment |= require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0"}
        home.node = home.spawn("node", "start")
        wait_until(lambda: (home.show() or {}).get("master_address"), "a master")
        home.wait_for(instance["placement_id"], "ready")
        assert home.exo("apply", "--export").ok().out == released["export"]
        assert read_memory_flags(find_server(home).cmdline()) == read_memory_flags(released["arguments"])
        logprobs = read_fixture("gpu-logprobs.json", V0_9)["default"]
        assert_same_logprobs(top_logprobs(home, "default", "hello")[0], logprobs)
