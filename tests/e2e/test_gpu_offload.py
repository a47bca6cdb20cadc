"""A real node spreads a GGUF model over two software Vulkan devices and the CPU."""

import pytest

from tests.e2e.llama_nodes import (
    MAX_LOGPROB_ERROR,
    measure_logprob_error,
    place_across_devices,
    start_gpu_node,
    watch_cleanup,
    write_ascii_model,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_experts_that_exceed_both_devices_run_across_them_and_the_cpu(new_home, tmp_path):
    caps = (11_000_000, 10_000_000)
    model = write_ascii_model(tmp_path / "moe.gguf", layers=8, intermediate=128, experts=64)
    home = start_gpu_node(new_home(), caps)
    assert place_across_devices(home, model, caps)["offload"]["cpu_expert_layers"]
    assert measure_logprob_error(home, model, tuple(b"hi"), 4) < MAX_LOGPROB_ERROR
    wait_for_cleanup = watch_cleanup(home)
    home.kill()
    wait_for_cleanup()
