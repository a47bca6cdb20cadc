"""Layouts follow llama.cpp's loaders. tests/numerics/test_new_models.py compares them with a real server."""

import pytest

from exo_cli.engine.core.models.gguf_header import TENSOR_TYPES, Header, Tensor, card_from_headers
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout


def read_layout(architecture, keys, table_bytes=0):
    shapes = {f"blk.{index}.attn_{name}.weight": (64, 64) for index in range(4) for name in "qkv"}
    shapes["per_layer_token_embd.weight"] = (table_bytes // 4,)
    keys = {"block_count": 4, "embedding_length": 64, "vocab_size": 256} | keys
    metadata = {f"{architecture}.{key}": value for key, value in keys.items()} | {"general.architecture": architecture}
    tensors = tuple(Tensor(name, TENSOR_TYPES[0], shape, 0) for name, shape in shapes.items())
    headers = [Header(metadata, tensors, 0, sum(tensor.size_bytes for tensor in tensors))]
    card = with_gguf_layout(card_from_headers("m", headers), headers)
    assert with_gguf_layout(card, headers) == card
    return card.gguf_layout


@pytest.mark.parametrize(
    ("keys", "passes"),
    [
        ({"loop.start": 1, "loop.end": 3, "loop.count": 3}, [1, 3, 3, 1]),
        ({"num_loops": 2}, [2] * 4),
        ({"block_count": 12, "metis.pass_count": 3}, [3] * 4),
        ({"block_count": 8, "hrm.h_cycles": 2}, [2] * 4),
        ({"num_loops": 999_999}, [1] * 4),
        ({"loop.start": 9, "loop.count": 2}, [1] * 4),
    ],
)
def test_each_pass_has_a_cache_but_weights_count_once(keys, passes):
    layers = read_layout("looped", keys).layers
    assert [layer.kv_size for layer in layers] == [128] * sum(passes)
    assert [layer.n_passes for layer in layers if layer.dense_bytes] == passes


@pytest.mark.parametrize(
    ("architecture", "gib", "lazy_gib"), [("qwen4exp", 27, 27), ("gemma4", 4, 0), ("gemma3n", 5, 0)]
)
def test_only_a_large_table_stays_on_disk(architecture, gib, lazy_gib):
    layout = read_layout(architecture, {}, gib << 30)
    assert (layout.lazy_bytes, layout.input_bytes, layout.output_bytes) == (lazy_gib << 30, (gib - lazy_gib) << 30, 0)
