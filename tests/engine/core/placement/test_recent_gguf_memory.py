"""The layouts of the newest architectures against the buffers that a recent llama.cpp reports."""

import pytest

from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.store.inventory import read_gguf
from tests.engine.core.placement.test_gguf_memory import compare_reservations, report_buffers
from tests.engine.inference.llamacpp_env import require_build
from tests.support.builders import make_state
from tests.support.machines import GIB, MIB, make_card_device, make_machine
from tests.support.real_width_ggufs import RECENT_BUILD, RECENT_RECIPES, write_sparse_gguf

pytestmark = [pytest.mark.slow, pytest.mark.needs("llama-rpc")]


@pytest.mark.parametrize(
    ("spare_gib", "options"),
    [(None, {}), (32, {}), (2.5, {"kv_bits": 8}), (2.5, {"batch_tokens": 1024, "context_tokens": 8192})],
    ids=["on the CPU", "on the card", "small card", "large batch"],
)
@pytest.mark.parametrize("name", RECENT_RECIPES)
def test_reservations_cover_the_buffers(name, spare_gib, options, tmp_path):
    require_build(RECENT_BUILD)
    path = write_sparse_gguf(tmp_path, name, vocab_size=15360, n_experts=24)  # Lavapipe's buffers are small.
    card = with_gguf_layout(*read_gguf(path, name))
    dense_gib = sum(layer.dense_bytes for layer in card.gguf_layout.layers) / GIB
    devices = [make_card_device(dense_gib + spare_gib, llamacpp_name="Vulkan0")] if spare_gib else []
    machine = make_machine("a", 128, *devices)
    command = PlaceInstance(model_card=card, engine="llamacpp", draft="none", **{"context_tokens": 16384} | options)
    instance = plan_placement(make_state(nodes={"a": machine}), command).to_instance("x")
    compare_reservations(instance, path, options=["--load-mode"])


@pytest.mark.parametrize("cache_tokens", [4096, 262144])
@pytest.mark.parametrize("name", RECENT_RECIPES)
def test_layout_covers_the_buffers_of_the_full_size_model(name, cache_tokens, tmp_path):
    """Only the CPU can allocate such buffers here. As on one GPU, it has a single mask."""
    require_build(RECENT_BUILD)
    path = write_sparse_gguf(tmp_path, name)
    card = with_gguf_layout(*read_gguf(path, name))
    sizes = ("--ctx-size", cache_tokens, "--batch-size", 2048, "--ubatch-size", 2048, "--parallel", 2)
    options = ("--model", path, "--device", "none", "--kv-unified", "--flash-attn", "on", "--no-repack", *sizes)
    memory = GgufMemory(card, cache_tokens, n_slots=2, batch_tokens=2048, max_logit_rows=2, has_single_mask=True)
    layers = card.gguf_layout.layers
    mtp_bytes = layers[-1].dense_bytes + layers[-1].expert_bytes if card.gguf_layout.draft_head else 0  # It is unused.
    buffer_bytes = report_buffers(list(map(str, options)))["Host"] - (card.storage_bytes - mtp_bytes)
    planned_bytes = sum(map(memory.cache_bytes, layers)) + memory.compute_bytes(has_head=True)
    max_ratio = 1.7 if name == "nemochonk-nano" else 1.1  # Its experts have no gate, but are charged for one.
    assert buffer_bytes - MIB <= planned_bytes <= max_ratio * buffer_bytes
