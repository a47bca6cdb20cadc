"""GGUF files with the published dimensions of real models. They are sparse: only the header takes up space."""

import functools
import math
import re
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.store.inventory import read_gguf
from tests.support.gguf_files import add_metadata

_N_STREAMS, _N_HASHES = 4, 16
"""The residual streams of Qwen4, and the rows of its n-gram table that a token reads."""


class Recipe(NamedTuple):
    """`layer(index)` returns the shapes of a layer's tensors. `keys` lack the architecture's prefix.

    `outer_shapes` are those of the tensors besides the layers and embeddings, unless that is only `output_norm`.
    """

    architecture: str
    n_layers: int
    width: int
    vocab_size: int
    keys: dict
    layer: object
    is_tied: bool = False
    outer_shapes: dict | None = None

    def list_shapes(self):
        """Return the shapes of all tensors by name."""
        shapes = {"token_embd.weight": (self.vocab_size, self.width)}
        if not self.is_tied:
            shapes["output.weight"] = shapes["token_embd.weight"]
        shapes |= self.outer_shapes or _norms(self.width, "output_norm")
        for index in range(self.n_layers):
            shapes |= {f"blk.{index}.{name}": shape for name, shape in self.layer(index).items()}
        return shapes


def _norms(width, *names):
    return {f"{name}.weight": (width,) for name in names}


def _attention(width, heads, kv_heads, head_dim, *, query_factor=1, has_norms=True):
    kv_shape = kv_heads * head_dim, width
    shapes = {"q": (query_factor * heads * head_dim, width), "k": kv_shape, "v": kv_shape}
    shapes |= {"output": (width, heads * head_dim)}
    norms = _norms(head_dim, "attn_q_norm", "attn_k_norm") if has_norms else {}
    return {f"attn_{name}.weight": shape for name, shape in shapes.items()} | norms


def _mlp(width, inner, *experts, suffix=""):
    shapes = {"gate": (inner, width), "up": (inner, width), "down": (width, inner)}
    return {f"ffn_{name}{suffix}.weight": (*experts, *shape) for name, shape in shapes.items()}


def _experts(width, inner, n_experts):
    return _mlp(width, inner, n_experts, suffix="_exps") | {"ffn_gate_inp.weight": (n_experts, width)}


def _head_keys(heads, kv_heads, head_dim):
    keys = {"head_count": heads, "head_count_kv": kv_heads, "key_length": head_dim, "value_length": head_dim}
    return {f"attention.{key}": value for key, value in keys.items()}


def _expert_keys(n_experts, n_used, inner):
    return {"expert_count": n_experts, "expert_used_count": n_used, "expert_feed_forward_length": inner}


def _qwen3(n_layers, width, heads, inner):
    layer = _norms(width, "attn_norm", "ffn_norm") | _attention(width, heads, 8, 128) | _mlp(width, inner)
    keys = _head_keys(heads, 8, 128) | {"feed_forward_length": inner}
    return Recipe("qwen3", n_layers, width, 151936, keys, lambda _: layer)


def _qwen3_moe(n_layers, width, heads, inner):
    layer = _norms(width, "attn_norm", "ffn_norm") | _attention(width, heads, 4, 128) | _experts(width, inner, 128)
    keys = _head_keys(heads, 4, 128) | _expert_keys(128, 8, inner) | {"feed_forward_length": 3 * width}
    return Recipe("qwen3moe", n_layers, width, 151936, keys, lambda _: layer)


def _qwen3_5(n_layers, width, heads, kv_heads, value_heads, inner, n_experts=0):
    values, channels = 128 * value_heads, 128 * (value_heads + 2 * 16)
    delta = {"attn_qkv.weight": (channels, width), "attn_gate.weight": (values, width), "ssm_a": (value_heads,)}
    delta |= {"ssm_alpha.weight": (value_heads, width), "ssm_beta.weight": (value_heads, width)}
    delta |= {"ssm_out.weight": (width, values), "ssm_conv1d.weight": (channels, 4), "ssm_dt.bias": (value_heads,)}
    delta |= _norms(128, "ssm_norm")
    attention = _attention(width, heads, kv_heads, 256, query_factor=2)
    keys = _head_keys(heads, kv_heads, 256) | {"full_attention_interval": 4, "rope.dimension_count": 64}
    keys |= {"ssm.conv_kernel": 4, "ssm.inner_size": values, "ssm.state_size": 128, "ssm.group_count": 16}
    keys |= {"ssm.time_step_rank": value_heads, "rope.dimension_sections": [11, 11, 10, 0]}
    rest = _norms(width, "attn_norm", "post_attention_norm")
    if n_experts:
        rest |= _experts(width, inner, n_experts) | _mlp(width, inner, suffix="_shexp")
        rest |= _norms(width, "ffn_gate_inp_shexp")
        keys |= _expert_keys(n_experts, 8, inner) | {"expert_shared_feed_forward_length": inner}
    else:
        rest |= _mlp(width, inner)
        keys |= {"feed_forward_length": inner}
    architecture = "qwen35moe" if n_experts else "qwen35"
    return Recipe(architecture, n_layers, width, 248320, keys, lambda i: rest | (delta if (i + 1) % 4 else attention))


def _gemma3(n_layers, width, heads, kv_heads, head_dim, inner):
    layer = _norms(width, "attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm")
    layer |= _attention(width, heads, kv_heads, head_dim) | _mlp(width, inner)
    keys = _head_keys(heads, kv_heads, head_dim) | {"feed_forward_length": inner, "attention.sliding_window": 1024}
    return Recipe("gemma3", n_layers, width, 262144, keys, lambda _: layer, is_tied=True)


def _gemma4(n_layers, width, heads, kv_heads, inner, expert_inner=0):
    is_sliding = [(index + 1) % 6 != 0 for index in range(n_layers)]
    keys = _head_keys(heads, [kv_heads if flag else kv_heads // 4 for flag in is_sliding], 512)
    keys |= {"attention.key_length_swa": 256, "attention.value_length_swa": 256, "attention.sliding_window": 1024}
    keys |= {"attention.sliding_window_pattern": is_sliding, "feed_forward_length": inner}
    keys |= {"embedding_length_per_layer_input": 0, "rope.dimension_count": 512, "rope.dimension_count_swa": 256}
    rest = _norms(width, "attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm") | _mlp(width, inner)
    if expert_inner:
        keys |= _expert_keys(128, 8, expert_inner)
        rest |= _norms(width, "pre_ffw_norm_2", "post_ffw_norm_1", "post_ffw_norm_2")
        rest |= {"ffn_gate_inp.weight": (128, width), "ffn_gate_inp.scale": (width,)}
        rest |= {"ffn_gate_up_exps.weight": (128, 2 * expert_inner, width)}
        rest |= {"ffn_down_exps.weight": (128, width, expert_inner)}
    sliding, full = _attention(width, heads, kv_heads, 256), _attention(width, heads, kv_heads // 4, 512)
    del full["attn_v.weight"]  # The keys serve as values.
    return Recipe("gemma4", n_layers, width, 262144, keys, lambda i: rest | (sliding if is_sliding[i] else full), True)


def _gpt_oss(n_layers, n_experts):
    layer = _attention(2880, 64, 8, 64, has_norms=False) | _experts(2880, 2880, n_experts)
    layer |= {name.replace("weight", "bias"): shape[:-1] for name, shape in layer.items()}
    layer |= _norms(2880, "attn_norm", "post_attention_norm") | _norms(64, "attn_sinks")
    keys = _head_keys(64, 8, 64) | _expert_keys(n_experts, 4, 2880)
    keys |= {"feed_forward_length": 2880, "attention.sliding_window": 128}
    return Recipe("gpt-oss", n_layers, 2880, 201088, keys, lambda _: layer)


def _glm_flash():
    shapes = {"q_a": (768, 2048), "q_b": (20 * 256, 768), "kv_a_mqa": (576, 2048), "k_b": (20, 512, 192)}
    shapes |= {"v_b": (20, 256, 512), "output": (2048, 20 * 256), "q_a_norm": (768,), "kv_a_norm": (512,)}
    rest = {f"attn_{name}.weight": shape for name, shape in shapes.items()} | _norms(2048, "attn_norm", "ffn_norm")
    sparse = _experts(2048, 1536, 64) | _mlp(2048, 1536, suffix="_shexp") | {"exp_probs_b.bias": (64,)}
    keys = _head_keys(20, 1, 576) | _expert_keys(64, 4, 1536) | {"attention.value_length": 512}
    keys |= {"attention.key_length_mla": 256, "attention.value_length_mla": 256, "rope.dimension_count": 64}
    keys |= {"attention.q_lora_rank": 768, "attention.kv_lora_rank": 512, "leading_dense_block_count": 1}
    keys |= {"expert_shared_count": 1, "expert_gating_func": 2, "expert_weights_scale": 1.8}
    keys |= {"feed_forward_length": 10240}
    return Recipe("deepseek2", 47, 2048, 154880, keys, lambda i: rest | (sparse if i else _mlp(2048, 10240)))


def _phi3():
    layer = {"attn_qkv.weight": (7680, 5120), "attn_output.weight": (5120, 5120)}
    layer |= {"ffn_up.weight": (2 * 17920, 5120), "ffn_down.weight": (5120, 17920)} | _norms(
        5120, "attn_norm", "ffn_norm"
    )
    keys = _head_keys(40, 10, 128) | {"feed_forward_length": 17920, "attention.sliding_window": 2047}
    return Recipe("phi3", 40, 5120, 100352, keys, lambda _: layer)


def _nemotron_h():
    """Each layer is one block: Mamba-2, attention or experts."""
    mamba = {"ssm_in.weight": (10304, 2688), "ssm_out.weight": (2688, 4096), "ssm_conv1d.weight": (6144, 4)}
    mamba |= {"ssm_conv1d.bias": (6144,), "ssm_dt.bias": (64,), "ssm_a": (64, 1), "ssm_d": (64, 1)}
    mamba |= {"ssm_norm.weight": (8, 512)}
    experts = _experts(2688, 1856, 128) | _mlp(2688, 3712, suffix="_shexp") | {"exp_probs_b.bias": (128,)}
    del experts["ffn_gate_exps.weight"], experts["ffn_gate_shexp.weight"]
    blocks = {"M": mamba, "*": _attention(2688, 32, 2, 128, has_norms=False), "E": experts}
    pattern = "MEMEM*E" * 5 + "MEMEMEM*EMEMEMEME"
    keys = _head_keys(32, [2 * (kind == "*") for kind in pattern], 128) | _expert_keys(128, 6, 1856)
    keys |= {"feed_forward_length": [1856 * (kind == "E") for kind in pattern], "expert_shared_count": 1}
    keys |= {"ssm.conv_kernel": 4, "ssm.inner_size": 4096, "ssm.state_size": 128, "ssm.group_count": 8}
    keys |= {"ssm.time_step_rank": 64, "expert_shared_feed_forward_length": 3712}
    keys |= {"attention.layer_norm_epsilon": 1e-6}
    return Recipe("nemotron_h_moe", 52, 2688, 131072, keys, lambda i: _norms(2688, "attn_norm") | blocks[pattern[i]])


def _inkling2_mini():
    width, is_sliding = 2304, [(index + 1) % 6 != 0 for index in range(24)]

    def layer(index):
        shapes = {"attn_gate": (3072, width), "attn_q_clip": (24, 128), "attn_sink_proj": (24, width)}
        shapes |= {"attn_rel": (384, width), "attn_rel_bias": (1024, 16), "attn_rel_clip": (24, 16)}
        shapes |= {"attn_k_conv": (1024, 4), "attn_v_conv": (1024, 4), "attn_post_conv": (width, 4)}
        shapes |= {"ffn_post_conv": (width, 4), "ffn_res_query": (width,), "ffn_norm": (width,)}
        shapes |= {"ffn_gate_inp": (128, width), "ffn_gate_up_exps": (128, 2304, width)}
        shapes["ffn_down_exps"] = (128, width, 1152)
        if is_sliding[index]:
            shapes["attn_norm"] = (width,)
        else:
            shapes |= {f"attn_{name}_inp_norm": (width,) for name in "qkv"}
            shapes |= {f"attn_{name}_conv_proj": (32, width) for name in "kv"}
        if index:
            shapes["attn_res_query"] = (1 if is_sliding[index] else 3, width)
        if 6 <= index < 18:
            shapes["loop_msg_query"] = (4, width)
            for name in ("loop_q_ctrl", "loop_k_ctrl", "loop_v_ctrl", "loop_ffn_ctrl"):
                shapes |= {f"{name}_down": (64, 2 * width), f"{name}_gain": (width, 64), f"{name}_forget": (width, 64)}
        attention = _attention(width, 24, 8, 128, has_norms=False)
        return {f"{name}.weight": shape for name, shape in shapes.items()} | attention

    attention = {"qk_clip": 22.6, "relative_length": 16, "relative_extent": 1024, "relative_clip": 8.0}
    attention |= {"log_scale_floor": 128000, "log_scale_alpha": 0.1, "sliding_window": 1024}
    keys = {f"attention.{key}": value for key, value in attention.items()} | _head_keys(24, 8, 128)
    keys |= {"attention.sliding_window_pattern": is_sliding, "attn_res.block_size": 6, "shortconv.l_cache": 4}
    keys |= {"activation.situ_beta": 4.0, "activation.situ_linear_beta": 25.0} | _expert_keys(128, 8, 1152)
    keys |= {"loop.start": 6, "loop.end": 18, "loop.count": 3, "loop.gate_rank": 64}
    return Recipe("inkling2_loop", 24, width, 201024, keys, layer)


def _nanbeige():
    layer = _norms(3072, "attn_norm", "ffn_norm") | _attention(3072, 48, 8, 128, has_norms=False) | _mlp(3072, 10752)
    keys = _head_keys(48, 8, 128) | {"feed_forward_length": 10752, "num_loops": 2}
    return Recipe("nanbeige", 22, 3072, 166144, keys, lambda _: layer)


def _weights(**shapes):
    return {f"{name}.weight": shape for name, shape in shapes.items()}


def _qwen4(n_layers, width, heads, value_heads, inner, *, n_experts, n_used, rank, hash_rows, has_mtp):
    """Return a Qwen4 or Flash-Next: Qwen3.5's layers with hyper-connections, an indexer, and an n-gram table."""
    import numpy as np

    key_heads = min(16, value_heads)
    streams, values, channels = _N_STREAMS * width, 128 * value_heads, 128 * (value_heads + 2 * key_heads)
    rest = _experts(width, inner, n_experts) | _mlp(width, inner, suffix="_shexp")
    rest |= _weights(ffn_gate_inp_shexp=(width,))
    for name in ("hc_attn", "hc_ffn"):
        rest |= {f"{name}_norm.weight": (streams,), f"{name}_up.weight": (streams, rank)}
        rest[f"{name}_down_inject.weight"] = (rank + _N_STREAMS, streams)
    delta = _weights(attn_qkv_gate=(channels + values, width), ssm_beta_alpha=(2 * value_heads, width))
    delta |= _weights(ssm_conv1d=(channels, 4), ssm_norm=(128,), ssm_out=(width, values))
    delta |= {"ssm_a": (value_heads,), "ssm_dt.bias": (value_heads,)}
    indexer = _weights(q_proj=(512, width), k_proj=(128, width), q_norm=(128,), k_norm=(128,))
    attention = _attention(width, heads, 2, 256, query_factor=2)
    attention |= {f"indexer.{name}": shape for name, shape in indexer.items()}
    ple = _weights(ple_key=(streams, width), ple_value=(width, width), ple_conv1d=(streams, 4))
    ple |= _weights(ple_norm_key=(streams,), ple_norm_query=(streams,), ple_norm_conv=(streams,))
    head = _weights(norm=(streams,), down=(rank, streams), up=(streams, rank))
    mtp = _weights(eh_proj=(width, 2 * width), enorm=(width,), hnorm=(streams,))
    mtp |= {f"hc_head_{name}": shape for name, shape in head.items()}
    is_recurrent = [(index + 1) % 4 != 0 for index in range(n_layers)] + [False] * has_mtp

    def layer(index):
        shapes = rest | (delta if is_recurrent[index] else attention)
        if index == 1:
            shapes |= ple
        if index == n_layers:
            shapes |= {f"nextn.{name}": shape for name, shape in mtp.items()}
        return shapes

    keys = _head_keys(heads, 2, 256) | _expert_keys(n_experts, n_used, inner)
    keys |= {
        "expert_shared_feed_forward_length": inner, "nextn_predict_layers": int(has_mtp),
        "rope.dimension_count": 64, "rope.dimension_sections": [11, 11, 10, 0], "ssm.conv_kernel": 4,
        "ssm.inner_size": values, "ssm.state_size": 128, "ssm.group_count": key_heads,
        "ssm.time_step_rank": value_heads,
        "attention.recurrent_layers": is_recurrent, "hyper_connection.count": _N_STREAMS,
        "hyper_connection.low_rank": rank, "attention.indexer.head_count": 4, "attention.indexer.key_length": 128,
        "attention.indexer.top_k": 2048, "attention.compress_ratios": [0 if flag else 4 for flag in is_recurrent],
        "ple.layers": [1], "ple.ngram_size": 3, "ple.heads_per_ngram": 8, "ple.conv_kernel": 4, "ple.eos_token_id": 0,
        "embedding_length_per_layer_input": width // _N_HASHES,
        "ple.layer_multipliers": np.uint64([23703573157769, 20109073645365, 8052911324071]),
        "ple.head_offsets": np.uint64(range(0, _N_HASHES * hash_rows, hash_rows)),
        "ple.head_vocab_sizes": np.uint64([hash_rows] * _N_HASHES),
    }  # fmt: skip
    outer = {f"output_hc_{name}": shape for name, shape in head.items()}
    outer["per_layer_token_embd.weight"] = (_N_HASHES * hash_rows, width // _N_HASHES)
    return Recipe("qwen4exp", len(is_recurrent), width, 248320, keys, layer, outer_shapes=outer)


def _nemochonk():
    """Each layer has a gated delta product `M` or attention `*`, and then an MLP `-` or experts `E`."""
    width, keys_size, values_size = 3072, 24 * 128, 24 * 64
    kinds = re.findall("..?(?=[M*]|$)", "M-M-M*EMEMEM*E" + "MEMEMEM*E" * 5 + "MEMEM*EMEM-M-")
    delta = _weights(attn_q=(keys_size, width), attn_k=(3 * keys_size, width), attn_v=(3 * values_size, width))
    delta |= _weights(attn_output=(width, values_size), attn_gate=(values_size, width), ssm_norm=(values_size,))
    delta |= _weights(ssm_conv1d=(4 * keys_size + 3 * values_size, 4), ssm_alpha=(24, width), ssm_beta=(72, width))
    delta |= {"ssm_a.weight": (24,), "ssm_dt.bias": (24,)}
    indexer = _weights(q_norm=(width,), k_norm=(128,), attn_q_b=(512, width), attn_k=(128, width), proj=(4, width))
    indexer |= {"q_norm.bias": (width,), "k_norm.bias": (128,)}
    attention = _attention(width, 16, 1, 256, has_norms=False)
    attention |= {f"indexer.{name}": shape for name, shape in indexer.items()}
    mixer = _weights(attn_norm=(width,), hc_attn_read=(3,), hc_attn_write=(3,), hc_attn_mix=(3, 3))
    ffn = _weights(ffn_norm=(width,), hc_ffn_read=(3,), hc_ffn_write=(3,), hc_ffn_mix=(3, 3))
    experts = _weights(hc_moe_read=(3,), ffn_pre_exp_norm=(width,), ffn_gate_inp=(512, width), ffn_routed_norm=(768,))
    experts |= _weights(ffn_latent_down=(768, width), ffn_latent_up=(width, 768)) | {"exp_probs_b.bias": (512,)}
    experts |= _weights(ffn_up_exps=(512, 4096, 768), ffn_down_exps=(512, 768, 4096))
    experts |= _weights(ffn_up_shexp=(4096, width), ffn_down_shexp=(width, 4096))
    mlp = _weights(ffn_up=(12288, width), ffn_down=(width, 12288))
    blocks = {"M": mixer | delta, "*": mixer | attention, "-": ffn | mlp, "E": ffn | experts}

    def layer(index):
        return {name: shape for kind in kinds[index] for name, shape in blocks[kind].items()}

    keys = _head_keys(16, [int("*" in kind) for kind in kinds], 256)
    keys |= _expert_keys(512, 10, [4096 * ("E" in kind) for kind in kinds])
    keys |= {
        "feed_forward_length": [12288 * ("-" in kind) for kind in kinds], "attention.layer_norm_epsilon": 1e-6,
        "attention.indexer.head_count": 4, "attention.indexer.key_length": 128, "attention.indexer.top_k": 2048,
        "ssm.conv_kernel": 4, "ssm.inner_size": values_size, "ssm.state_size": 128, "ssm.time_step_rank": 24,
        "ssm.group_count": 24, "hyper_connection.count": 3, "moe_latent_size": 768, "expert_shared_count": 1,
        "expert_weights_scale": 3.16, "expert_weights_norm": True, "expert_gating_func": 2,
        "router_bias_space": "score",
    }  # fmt: skip
    outer = _weights(output_norm=(width,), hc_head_read=(3,))
    return Recipe("nemochonk", len(kinds), width, 262144, keys, layer, outer_shapes=outer)


def _glimmer():
    width, inner = 6656, 19968
    norms = dict.fromkeys(("attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm"), (width,))
    layer = _weights(attn_gate=(4096, width), **norms) | _attention(width, 32, 2, 128) | _mlp(width, inner)
    keys = _head_keys(32, 2, 128) | {"feed_forward_length": inner, "attention.sliding_window": 2048, "logit_scale": 0.2}
    return Recipe("muse-glimmer", 52, width, 202048, keys, lambda _: layer)


def _with_shared_caches(recipe, n_layers):
    return recipe._replace(keys=recipe.keys | {"attention.shared_kv_layers": n_layers})


SMALL_HYBRID = _qwen3_5(n_layers=8, width=256, heads=2, kv_heads=1, value_heads=16, inner=1024)
RECIPES = {
    "qwen3-8b": _qwen3(36, 4096, 32, 12288),
    "qwen3-32b": _qwen3(64, 5120, 64, 25600),
    "qwen3-30b-a3b": _qwen3_moe(48, 2048, 32, 768),
    "qwen3-235b-a22b": _qwen3_moe(94, 4096, 64, 1536),
    "qwen3.6-27b": _qwen3_5(64, 5120, 24, 4, 48, 17408),
    "qwen3.6-35b-a3b": _qwen3_5(40, 2048, 16, 2, 32, 512, n_experts=256),
    "gemma3-12b": _gemma3(48, 3840, 16, 8, 256, 15360),
    "gemma4-31b": _gemma4(60, 5376, 32, 16, 21504),
    "gemma4-26b-a4b": _gemma4(30, 2816, 16, 8, 2112, expert_inner=704),
    "gemma4-shared-kv": _with_shared_caches(_gemma4(42, 2560, 8, 8, 10240), 18),
    "phi-4": _phi3(),
    "nemotron-3-nano": _nemotron_h(),
    "gpt-oss-20b": _gpt_oss(24, 32),
    "gpt-oss-120b": _gpt_oss(36, 128),
    "glm-4.7-flash": _glm_flash(),
}
LOOPED_RECIPES = {"inkling2-mini": _inkling2_mini(), "nanbeige": _nanbeige()}
"""These need the pinned llama.cpp. Nanbeige's dimensions are only plausible."""
RECENT_RECIPES = {
    "qwen4-35b-a3b": _qwen4(
        40, 2048, 16, 32, 512, n_experts=256, n_used=8, rank=256, hash_rows=10_000_224, has_mtp=True
    ),
    "qwen3.8-flash-next": _qwen4(
        48, 2560, 24, 48, 640, n_experts=512, n_used=10, rank=320, hash_rows=20_000_096, has_mtp=False
    ),
    "nemochonk-nano": _nemochonk(),
    "glimmer1.5-30b": _glimmer(),
}
"""These have the names of their catalog entries."""
RECENT_BUILD = 13445
"""The first build of llama.cpp that loads all of them."""
SMALL_QWEN4 = _qwen4(4, 256, 2, 2, 256, n_experts=32, n_used=4, rank=32, hash_rows=64, has_mtp=True)
ALL_RECIPES = RECIPES | LOOPED_RECIPES | RECENT_RECIPES


def _select_type(recipe, name, shape):
    """Approximate a Q4_K_M file, in which the output and half of the down projections have six bits."""
    from gguf import GGMLQuantizationType as Type

    if (
        len(shape) == 1
        or not name.endswith(".weight")
        or re.search(r"gate_inp|conv1d|_conv\.|norm|clip|query|rel_bias|_mix", name)
    ):
        return Type.F32
    if recipe.architecture in {"gpt-oss", "nemochonk"}:
        return Type.MXFP4 if "_exps" in name else Type.Q8_0
    if recipe.architecture == "qwen4exp":  # As in Unsloth's UD-Q4_K_XL.
        if "token_embd" in name:
            return Type.IQ4_NL
        if "_exps" in name and shape[-1] % 256 == 0:
            return Type.Q6_K if "down" in name else Type.Q4_K
        return Type.Q5_1 if "_exps" in name else Type.Q8_0
    is_head = name == ("token_embd.weight" if recipe.is_tied else "output.weight")
    is_wider = is_head or ("ffn_down" in name and int(name.split(".")[1]) % 2 == 0)
    if shape[-1] % 256:
        return Type.Q8_0 if is_wider else Type.Q5_0
    return Type.Q6_K if is_wider else Type.Q4_K


def reduce_recipe(recipe, vocab_size, n_experts):
    keys = dict(recipe.keys)
    if "expert_count" in keys:
        keys["expert_count"] = n_experts or keys["expert_count"]

    def layer(index):
        shapes = dict(recipe.layer(index))
        for name, shape in shapes.items():
            if "_exps" in name or name.startswith(("exp_probs_b", "ffn_gate_inp.weight", "ffn_gate_inp.bias")):
                shapes[name] = keys["expert_count"], *shape[1:]
        return shapes

    return recipe._replace(vocab_size=vocab_size or recipe.vocab_size, keys=keys, layer=layer)


def write_sparse_gguf(folder, name, *, vocab_size=None, n_experts=None):
    """Write the model `name`, optionally with smaller counts, and return its path. Its weights read as zeros."""
    import gguf
    import numpy as np

    recipe, path = reduce_recipe(ALL_RECIPES[name], vocab_size, n_experts), folder / f"{name}.gguf"
    shapes = recipe.list_shapes()
    if recipe.architecture == "gemma4":
        shapes["rope_freqs.weight"] = (256,)
    if recipe.architecture == "inkling2_loop":
        shapes |= _norms(recipe.width, "token_embd_norm", "output_res_query")
        recipe.keys["vocab_size_unpadded"] = recipe.vocab_size
    writer = gguf.GGUFWriter(path, recipe.architecture)
    keys = {"block_count": recipe.n_layers, "embedding_length": recipe.width, "vocab_size": recipe.vocab_size}
    keys |= {"context_length": 131072, "attention.layer_norm_rms_epsilon": 1e-6, "rope.freq_base": 1e6}
    for key, value in (keys | recipe.keys).items():
        add_metadata(writer, f"{recipe.architecture}.{key}", value)
    writer.add_tokenizer_model("no_vocab")
    data_bytes = 0
    for tensor, shape in shapes.items():
        kind = _select_type(recipe, tensor, shape)
        block_size, block_bytes = gguf.GGML_QUANT_SIZES[kind]
        size = math.prod(shape) // block_size * block_bytes
        writer.add_tensor_info(tensor, shape, np.dtype(np.float32), size, raw_dtype=kind)
        data_bytes += writer.ggml_pad(size, writer.data_alignment)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    writer.close()
    with path.open("r+b") as file:
        file.truncate(writer.ggml_pad(path.stat().st_size, writer.data_alignment) + data_bytes)
    return path


@functools.cache
def read_real_width_model(name):
    """Return the card and the headers of the model `name`, as if it had a tokenizer that both engines know."""
    with tempfile.TemporaryDirectory() as folder:
        card, [header] = read_gguf(write_sparse_gguf(Path(folder), name), name)
    tokenizer = {"model": "gpt2", "pre": "qwen2", "tokens": (card.vocab_size, None), "merges": (1, None)}
    tokenizer |= {"token_type": (card.vocab_size, 3), "eos_token_id": 1}
    metadata = header.metadata | {f"tokenizer.ggml.{key}": value for key, value in tokenizer.items()}
    return card, [replace(header, metadata=metadata)]
