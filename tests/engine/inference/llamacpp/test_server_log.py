"""Buffer sizes and shortages of GPU memory in llama.cpp's log."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.engine.inference import fallbacks
from exo_cli.engine.inference.llamacpp.process import ServerProcess, build_environment
from exo_cli.engine.inference.llamacpp.server_log import (
    count_buffer_bytes,
    find_crash_cause,
    find_gpu_shortage,
    load_error,
    report_slow_expert_cache,
)
from exo_cli.engine.runner.native_errors import classify_native_error
from tests.engine.inference.llamacpp_env import BUILT_PREFIX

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


def reserve(mib):
    return f"0.01.127 I sched_reserve:      CUDA0 compute buffer size = {mib:8.2f} MiB"


CONTEXT = "0.01.100 I llama_context: constructing llama_context"
SHARING = "0.01.120 I sched_new: sharing the compute buffers of the parent context"
ENCODER = "0.02.000 I mtmd_context:      CUDA0 compute buffer size =    30.00 MiB"


@pytest.mark.parametrize(
    ("lines", "mib"),
    [
        pytest.param([CONTEXT, reserve(900), CONTEXT, reserve(300)], 1200, id="a head's own"),
        pytest.param([CONTEXT, reserve(900), CONTEXT, SHARING, reserve(900)], 900, id="shared with a head"),
        pytest.param([CONTEXT, reserve(900), CONTEXT, reserve(300), reserve(950), reserve(300)], 1250, id="grown"),
        pytest.param([CONTEXT, reserve(900), ENCODER], 930, id="an image encoder's"),
    ],
)
def test_each_compute_buffer_counts_once(lines, mib):
    assert count_buffer_bytes(lines, ["CUDA0"]) == (mib << 20,)


CACHE = "0.01.110 I impl:      CUDA0 MoE cache size =   300.00 MiB for 648.00 MiB of host experts, 0% of the misses"
IN_GRAPH = "0.01.109 I init_dev: 24 layers: ubatches of up to 8 tokens look up and fill the cache within the graph"


@pytest.mark.parametrize(("lines", "kinds"), [([IN_GRAPH, CACHE], []), ([CACHE], ["expert_cache"])])
def test_expert_cache_outside_the_graph_is_a_fallback(monkeypatch, lines, kinds):
    monkeypatch.setattr(fallbacks, "_fallbacks", {})
    report_slow_expert_cache([*LOAD, *lines])
    assert [fallback.kind for fallback in fallbacks.list_fallbacks()] == kinds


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


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("CUDA error: out of memory", "device_memory"),
        ("ROCm error: out of memory", "device_memory"),
        ("CUDA error: the resource allocation failed", "device_memory"),
        ("CUDA error: an illegal memory access was encountered", None),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
def test_reason_of_an_abort_is_found_on_either_side_of_it(reason, cause, order):
    lines = [f"0.05.100 E {reason}\n", f"/src/ggml-cuda.cu:119: {reason.partition(':')[0]}\n"][::order]
    for message in (find_crash_cause(lines), str(load_error("m", lines, "exited"))):
        assert message.endswith(reason)
        assert classify_native_error(message).cause == cause


@pytest.mark.long
def test_reason_survives_the_real_logger_and_abort(tmp_path):
    program, libraries = tmp_path / "abort", BUILT_PREFIX / "bin"
    if sys.platform != "linux" or not libraries.is_dir() or not shutil.which("c++"):
        pytest.skip("not run: needs Linux, a C++ compiler and make llama-server")
    source = Path(__file__).parents[3] / "support" / "cuda_abort.cpp"
    flags = [f"-L{libraries}", f"-Wl,-rpath,{libraries}", "-lllama-common", "-lggml-base"]
    subprocess.run(["c++", "-o", program, source, *flags], check=True)
    servers = [ServerProcess("llama-server", [program, "out of memory"], build_environment(), 0) for _ in range(10)]
    for server in servers:
        assert server.wait_for_exit(60)
        assert classify_native_error(str(server.loss_error())).cause == "device_memory"
        assert len(server.log) == 3, "a backtrace would push the reason out of the last output"


@pytest.mark.parametrize("ending", ["exit 1", "kill -SEGV $$"])
def test_second_interrupt_is_the_cause_even_if_the_exit_crashes(ending):
    script = f"ulimit -c 0; echo 'Received second interrupt, terminating immediately.'; {ending}"
    server = ServerProcess("llama-server", ["sh", "-c", script], build_environment(), 0)
    assert server.wait_for_exit(60)
    assert "was interrupted twice, as if it was killed by signal 15" in str(server.loss_error())
    assert server.loss_error().signal == 15
