"""Buffer sizes and shortages of GPU memory in llama.cpp's log."""

import pytest

from exo_cli.engine.inference.llamacpp.server_log import count_buffer_bytes, find_gpu_shortage, load_error

LOAD = """\
0.00.715 I llama_model_loader: - kv 2: general.description str = never out of memory
0.00.715 I load_tensors:   CPU_Mapped model buffer size =   256.00 MiB
0.00.715 I load_tensors:        CUDA0 model buffer size =   100.00 MiB
0.00.715 I load_tensors:        CUDA1 model buffer size =    50.50 MiB
0.00.888 I llama_context:   CUDA_Host  output buffer size =     0.75 MiB
0.01.016 I llama_kv_cache:      CUDA0 KV buffer size =    20.00 MiB
0.01.016 I llama_memory_recurrent: CUDA0 RS buffer size =     3.00 MiB
0.01.127 I sched_reserve:       CUDA0 compute buffer size =     7.00 MiB
0.01.128 I sched_reserve:       CUDA0 compute buffer size =     5.00 MiB""".splitlines()
FAILURE = [
    "E ggml_backend_cuda_buffer_type_alloc_buffer: allocating 9.00 MiB on device 1: cudaMalloc failed: out of memory",
    "E ggml_gallocr_reserve_n: failed to allocate CUDA1 buffer of size 9437184",
]


def test_buffers_are_summed_per_device():
    assert count_buffer_bytes(LOAD, ["CUDA0", "CUDA1"]) == (130 << 20, 101 << 19)
    assert count_buffer_bytes(LOAD, ["Vulkan0"]) == ()


def test_load_error_names_the_device_and_ignores_metadata():
    assert "allocate CUDA1 buffer" in str(load_error("m", [*LOAD, *FAILURE], "exited"))
    assert load_error("m", [*LOAD, "E llama_model_load: missing tensor 'x'"], "exited").code == "bad_model"


@pytest.mark.parametrize(
    ("message", "lines", "is_shortage"),
    [
        ("decode() failed: vk::Device::allocateMemory: ErrorOutOfDeviceMemory", [], True),
        ("Compute error.", FAILURE, True),
        ("Compute error.", [], False),
        ("Failed to parse 'OutOfDeviceMemory'", FAILURE, False),
    ],
)
def test_only_a_failed_computation_shows_a_shortage(message, lines, is_shortage):
    assert bool(find_gpu_shortage(message, lines)) == is_shortage
