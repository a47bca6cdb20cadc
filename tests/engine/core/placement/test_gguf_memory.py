"""Reservations against the buffers that llama.cpp reports for the same arguments."""

import os
import re
import subprocess
import tempfile

import pytest

from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.core.placement.offload import GPU_LIBRARY_BYTES, HOST_MARGIN_BYTES
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.inference.llamacpp.settings import plan_settings, server_arguments
from exo_cli.engine.store.inventory import read_gguf
from tests.engine.inference.llamacpp_env import require_lavapipe_env
from tests.support.builders import make_state
from tests.support.machines import DEVICE_MARGIN_BYTES, GIB, MIB, make_card_device, make_machine
from tests.support.real_width_ggufs import LOOPED_RECIPES, RECIPES, write_sparse_gguf

pytestmark = pytest.mark.system

_MAX_TENSOR_BYTES = 128 * MIB
"""Lavapipe leaves a larger tensor to the CPU, so models get fewer tokens and experts, and a context of 16,384."""
_REPORT_LINE = re.compile(r"\|\s+- (Vulkan\d|Host).*?(\d+) = +\d+ \+ +\d+ \+ +\d+\)? ")
_CPU_COMPUTE_LINE = re.compile(r" CPU compute buffer size = +(\d+)")
_HOST_MARGIN_BYTES = HOST_MARGIN_BYTES + GPU_LIBRARY_BYTES + 512 * MIB
"""Also covers the runner, its tokenizer, and a compute buffer that is idle if the CPU has no layers."""
SIZES = {"mostly in RAM": 0.35, "partly in RAM": 0.8, "on both cards": 1.6, "on the CPU": 0}
SAMPLE = {("gemma4-26b-a4b", "partly in RAM"), ("qwen3.6-27b", "on both cards"), ("glm-4.7-flash", "mostly in RAM")}
LARGE_BATCH_MODELS = ("qwen3-30b-a3b", "gemma4-26b-a4b", "gpt-oss-20b", "glm-4.7-flash")
CASES = [
    pytest.param(name, size, marks=() if (name, size) in SAMPLE else pytest.mark.numerics)
    for name in RECIPES
    for size in SIZES
    if name not in {"qwen3-235b-a22b", "gpt-oss-120b"}  # With fewer experts, these repeat their smaller siblings.
]


def report_buffers(arguments):
    """Return the bytes by device, from the trial without allocations that precedes llama.cpp's own fitting."""
    environment = os.environ | require_lavapipe_env()
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        overrides = ["--fit", "on", "--log-verbosity", "5", "--host", f"{folder}/s.sock"]
        command = [environment["EXO_LLAMA_SERVER"], *arguments, *overrides]
        with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as server:
            try:
                sizes, lines = {}, []
                for line in server.stderr:
                    lines.append(line)
                    if match := _REPORT_LINE.search(line):
                        sizes[match[1]] = int(match[2]) * MIB
                    elif "Host" in sizes and (extra := re.search(r"\|\s+- \S+\s+\|\s+(\d+) =", line)):
                        sizes["Host"] += int(extra[1]) * MIB  # Repacked weights.
                    elif "Host" in sizes:
                        # The BLAS and CPU backends share one buffer. Only the trial counts it for each of them.
                        for repeated_mib in _CPU_COMPUTE_LINE.findall("".join(lines))[1:2]:
                            sizes["Host"] -= int(repeated_mib) * MIB
                        return sizes
            finally:
                server.kill()
    if any("GGML_SCHED_MAX_SPLIT_INPUTS" in line for line in lines):
        pytest.xfail("this llama.cpp build limits the tensors that may cross between devices")
    pytest.fail("".join(lines[-20:]))


@pytest.mark.parametrize(("name", "size"), CASES)
def test_reservations_cover_the_buffers_within_15_percent(name, size, tmp_path):
    vocab_size = min(61440, _MAX_TENSOR_BYTES * 7 // 8 // RECIPES[name].width)
    path = write_sparse_gguf(tmp_path, name, vocab_size=vocab_size if SIZES[size] else None, n_experts=24)
    card = with_gguf_layout(*read_gguf(path, name))
    cards_gib = [share * SIZES[size] * card.storage_bytes / GIB + 2.4 for share in (0.6, 0.4) if SIZES[size]]
    devices = [
        make_card_device(gib, index, backend="vulkan", llamacpp_name=f"Vulkan{index}")
        for index, gib in enumerate(cards_gib)
    ]
    kv_bits = 8 if size == "mostly in RAM" else None
    command = PlaceInstance(model_card=card, engine="llamacpp", context_tokens=16384, kv_bits=kv_bits)
    instance = plan_placement(make_state(nodes={"a": make_machine("a", 128, *devices)}), command).to_instance("x")
    [shard] = instance.shards
    assert bool(shard.devices) == bool(devices)
    compare_reservations(instance, path)


@pytest.mark.parametrize(
    "name", ["qwen3.6-35b-a3b", *(pytest.param(name, marks=pytest.mark.numerics) for name in LARGE_BATCH_MODELS)]
)
def test_reservations_cover_the_buffers_of_a_large_batch(name, tmp_path):
    # The logits of a batch must also fit in one of lavapipe's buffers.
    path = write_sparse_gguf(tmp_path, name, vocab_size=15360, n_experts=24)
    card = with_gguf_layout(*read_gguf(path, name))
    dense_bytes = sum(layer.dense_bytes for layer in card.gguf_layout.layers)
    spare_gib = 2.2 if name == "qwen3.6-35b-a3b" else 2.8
    device = make_card_device(dense_bytes / GIB + spare_gib, llamacpp_name="Vulkan0")
    command = PlaceInstance(model_card=card, engine="llamacpp", context_tokens=8192)
    instance = plan_placement(make_state(nodes={"a": make_machine("a", 128, device)}), command).to_instance("x")
    assert instance.shards[0].offload.batch_tokens > 512
    compare_reservations(instance, path, max_ratio=1.2)


@pytest.mark.numerics
@pytest.mark.needs("llama-rpc")
@pytest.mark.parametrize("card_gib", [0, 4, 24])
@pytest.mark.parametrize("name", LOOPED_RECIPES)
def test_reservations_cover_the_cache_of_every_pass(name, card_gib, tmp_path):
    path = write_sparse_gguf(tmp_path, name, vocab_size=15360, n_experts=24)
    card = with_gguf_layout(*read_gguf(path, name))
    devices = [make_card_device(card_gib, llamacpp_name="Vulkan0")] if card_gib else []
    batch_tokens = 64 if card_gib else 512  # Inkling's masks must fit in one of lavapipe's buffers.
    command = PlaceInstance(model_card=card, engine="llamacpp", context_tokens=8192, batch_tokens=batch_tokens)
    instance = plan_placement(make_state(nodes={"a": make_machine("a", 128, *devices)}), command).to_instance("x")
    compare_reservations(instance, path)


def compare_reservations(instance, path, max_ratio=1.15):
    [shard], card, kv_bits = instance.shards, instance.model_card, instance.kv_bits
    reported = report_buffers(server_arguments(plan_settings(instance, shard, path)))

    assert reported.keys() == {"Host", *(each.llamacpp_name for each in shard.devices)}
    for each in shard.devices:
        buffer_bytes = reported[each.llamacpp_name]
        assert buffer_bytes <= each.memory_bytes <= max_ratio * buffer_bytes + DEVICE_MARGIN_BYTES
        assert each.memory_bytes - DEVICE_MARGIN_BYTES >= 0.98 * buffer_bytes, "the margin is not meant for buffers"
    # llama.cpp does not report the states that it saves while it serves.
    plan = shard.offload
    checkpoint_bytes = GgufMemory(card, 1, 1, 1, kv_bits).checkpoint_bytes(instance.context_tokens)
    saved_bytes = plan.prompt_cache_bytes + plan.n_slots * plan.n_checkpoints * checkpoint_bytes
    if plan.defaults_to_lookup:  # Each slot saves its recurrent state before a draft.
        saved_bytes += plan.n_slots * 4 * sum(layer.state_size for layer in card.gguf_layout.layers)
    ram_bytes = shard.memory_bytes - saved_bytes - sum(each.memory_bytes for each in shard.devices)
    host_bytes = reported["Host"] - card.gguf_layout.lazy_bytes  # A table on disk is mapped, but not loaded.
    assert host_bytes <= ram_bytes <= 1.15 * host_bytes + _HOST_MARGIN_BYTES
