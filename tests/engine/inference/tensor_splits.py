"""Tiny models that are wide enough for uneven tensor splits, and their logit errors against unsplit mlx-lm."""

import json
from typing import NamedTuple

from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference import engine_worker
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.engine.inference.reference_logits import compare_logits, compute_reference_logits
from tests.support.tiny_architectures import ALL_CONFIGS, write_tiny_model


class Split(NamedTuple):
    shares: tuple[int, ...]
    n_groups: int
    transport: str


SPLITS = {
    "three-ranks": Split((1, 1, 1), 2, "tls"),  # Two ranks share a KV head.
    "3-to-1": Split((3, 1), 4, "tcp"),
}
_MLP_KEYS = ("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size", "share_expert_dim")
_TEXT_MODELS = {"idefics3": "llama", "smolvlm": "llama", "qwen2_5_vl": "qwen2"}


def write_wide_model(folder, name, n_groups, *, quantized):
    """Write a model with `n_groups` groups of two heads, and four quantization groups in each MLP."""
    fields = dict.fromkeys(_MLP_KEYS, 128) | {"num_attention_heads": 2 * n_groups, "num_key_value_heads": n_groups}
    if name not in ALL_CONFIGS:
        fields |= {"hidden_size": 64 * n_groups, "head_dim": 32}
        return write_tiny_model(folder, _TEXT_MODELS.get(name, name), narrow=True, quantized=quantized, **fields)
    fields |= {"linear_num_key_heads": n_groups, "linear_num_value_heads": 2 * n_groups}
    if name == "step3p5":
        sliding = {"num_attention_heads": 3 * n_groups, "num_attention_groups": n_groups}
        fields |= {"num_attention_groups": n_groups, "attention_other_setting": sliding}
    return write_tiny_model(folder, name, quantized=quantized, **fields)


def _nest_text_config(folder, model_type):
    """Turn a text model into a vision model without a vision tower."""
    text = json.loads((folder / "config.json").read_text())
    outer = {key: text[key] for key in ("quantization", "tie_word_embeddings") if key in text}
    (folder / "config.json").write_text(json.dumps({**outer, "model_type": model_type, "text_config": text}))


def measure_split_errors(root, names, split, *, quantized):
    """Return each model's largest logit error on a split."""
    folders = {name: write_wide_model(root / name, name, split.n_groups, quantized=quantized) for name in names}
    expected = compute_reference_logits(folders)
    for name in folders.keys() & _TEXT_MODELS.keys() - ALL_CONFIGS.keys():
        _nest_text_config(folders[name], name)
    options = {"SHARES": json.dumps(split.shares), "TRANSPORT": split.transport}
    environment = blas_environment(root / "cache", 1) | options
    actual = compute_sharded_logits(
        len(split.shares), folders.values(), "tensor", engine_worker.__name__, 1200, environment
    )
    assert actual.keys() == expected.keys()
    return compare_logits(expected, actual)
