"""The tiny files of llama.cpp's converter in tests/data/gguf, widened to real dimensions with random 4-bit weights."""

import math
import re
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from gguf import GGMLQuantizationType as TensorType

from bench.random_models import EMBEDDING_GAIN, MAX_POSITIONS, STEP, random_blocks
from tests.oracle import gguf_cases
from tests.oracle.gguf_rewriter import rewrite

# fmt: off
_KEYS = {
    "width": "embedding_length", "mlp": "feed_forward_length", "heads": "attention.head_count",
    "kv_heads": "attention.head_count_kv", "window": "attention.sliding_window", "context": "context_length",
    "experts": "expert_count", "used": "expert_used_count", "expert": "expert_feed_forward_length",
    "shared": "expert_shared_feed_forward_length", "per_layer": "embedding_length_per_layer_input",
    "inner": "ssm.inner_size", "state": "ssm.state_size", "rank": "ssm.time_step_rank", "groups": "ssm.group_count",
    "head": "attention.key_length",
}
WIDTHS = {
    "gpt_neox": {"width": 2048, "mlp": 8192, "heads": 16},
    "gemma4_shared": {
        "width": 1536, "mlp": 12288, "heads": 8, "kv_heads": 1, "head": 512, "window": 512, "per_layer": 256},
    "olmoe": {"width": 2048, "mlp": 1024, "heads": 16, "kv_heads": 16, "experts": 64, "used": 8},
    "lfm2": {"width": 2048, "mlp": 8192, "heads": 32, "kv_heads": 8},
    "mamba": {"width": 2560, "inner": 5120, "state": 16, "rank": 160},
    "granitemoehybrid": {
        "width": 1536, "mlp": 512, "heads": 12, "kv_heads": 4, "shared": 1024, "experts": 64, "used": 6,
        "inner": 3072, "state": 128, "rank": 48},
    "falcon_h1": {
        "width": 2048, "mlp": 4608, "heads": 8, "kv_heads": 2, "head": 128, "inner": 3072, "state": 256, "rank": 48,
        "groups": 1},
    "nemotron_h_moe": {
        "width": 2688, "heads": 32, "kv_heads": 2, "head": 128, "inner": 4096, "state": 128, "rank": 64, "groups": 8,
        "mlp": 1856, "expert": 1856, "shared": 3712, "experts": 128, "used": 6},
}
"""By case: dimensions like those of a small model of its family."""
# fmt: on


def write_widened_case(folder: Path, case: str) -> Path:
    tiny = gguf_cases.write_gguf(folder, case)
    metadata = {key: field.contents() for key, field in gguf.GGUFReader(tiny).fields.items()}
    keys = {name: f"{metadata['general.architecture']}.{key}" for name, key in _KEYS.items()}
    stored = {name: int(np.max(metadata[key])) for name, key in keys.items() if key in metadata}
    old, new = _add_defaults(stored), _add_defaults(stored | WIDTHS[case] | {"context": MAX_POSITIONS})
    dimensions = {key: name for name, key in keys.items() if stored.get(name)}
    dimensions |= {key: "head" for key in metadata if re.search(r"(key|value)_length|rope\.dimension_count", key)}
    changes = {key: (np.array(metadata[key]) * new[name] // old[name]).tolist() for key, name in dimensions.items()}
    rng = np.random.default_rng(0)

    def widen(name: str, values: np.ndarray) -> dict[str, Any]:
        stem = re.sub(r"^blk\.\d+\.|\.weight$|\.bias$", "", name)
        if stem in ("attn_q_norm", "attn_k_norm") and values.size > old["head"]:  # It spans all heads.
            stem = stem.removesuffix("_norm")
        is_mamba1 = "groups" not in stored
        before, after = _find_axes(stem, old, is_mamba1), _find_axes(stem, new, is_mamba1)
        shape = [size * b // a for size, a, b in zip(values.shape, before, after, strict=False)]
        if stem in ("output_norm", "token_embd_norm"):  # Small logits let a bias choose the tokens.
            return {name: (np.full(shape, 1e-3, np.float32), TensorType.F32)}
        if stem in ("ffn_gate_inp", "exp_probs_b"):
            return {name: (rng.normal(0, 0.02, shape).astype(np.float32), TensorType.F32)}
        if len(shape) == 1 or re.search(r"norm|ssm_[ad]$|conv1d|\.conv", stem):
            floats = np.repeat(values, math.ceil(math.prod(shape) / values.size))
            return {name: (np.resize(floats, shape), TensorType.F32)}
        kind = TensorType.Q4_0 if shape[-1] % 256 else TensorType.Q4_K
        return {name: (random_blocks(kind, shape, EMBEDDING_GAIN * STEP if stem == "token_embd" else STEP), kind)}

    return rewrite(tiny, tiny.with_stem(f"{case}-wide"), widen, changes)


def _add_defaults(sizes: Mapping[str, int]) -> Mapping[str, int]:
    heads, expert = sizes["heads"] or 1, sizes.get("expert", sizes["mlp"])
    defaults = {"head": sizes["width"] // heads, "kv_heads": heads, "expert": expert, "shared": expert}
    return defaultdict(int, {**defaults, **sizes})


def _find_axes(stem: str, sizes: Mapping[str, int], is_mamba1: bool) -> tuple[int, ...]:
    """Return the sizes to which the axes of a tensor are proportional. A bias has only the first axis."""
    width, head, inner, state, rank = (sizes[name] for name in ("width", "head", "inner", "state", "rank"))
    queries, keys = sizes["heads"] * head, sizes["kv_heads"] * head
    channels = inner + 2 * sizes["groups"] * state
    axes = {
        "token_embd|output|layer_output_scale": (1, width),
        "attn_q": (queries, width),
        "attn_[kv]": (keys, width),
        "attn_qkv": (queries + 2 * keys, width),
        "attn_output": (width, queries),
        "attn_[qk]_norm|rope_freqs": (head,),
        "ffn_(gate|up)": (sizes["mlp"], width),
        "ffn_down": (width, sizes["mlp"]),
        "ffn_(gate|up)_shexp": (sizes["shared"], width),
        "ffn_down_shexp": (width, sizes["shared"]),
        "ffn_(gate|up)_exps": (sizes["experts"], sizes["expert"], width),
        "ffn_down_exps": (sizes["experts"], width, sizes["expert"]),
        "ffn_gate_inp|exp_probs_b": (sizes["experts"], width),
        "inp_gate|per_layer_model_proj|per_layer_proj_norm": (sizes["per_layer"], width),
        "per_layer_token_embd": (1, sizes["per_layer"]),
        "proj": (width, sizes["per_layer"]),
        "shortconv.conv": (width, 1),
        "ssm_in": (inner if is_mamba1 else inner + channels + rank, width),
        "ssm_conv1d": (channels, 1),
        "ssm_x": (rank + 2 * state, inner),
        "ssm_dt": (inner, rank) if is_mamba1 else (rank,),
        "ssm_[ad]": (inner, state) if is_mamba1 else (rank, 1),
        "ssm_norm": (sizes["groups"], inner // max(1, sizes["groups"])),
        "ssm_out": (width, inner),
    }
    return next((value for pattern, value in axes.items() if re.fullmatch(pattern, stem)), (width, width))
