"""The kinds of layer that the mlx engine's CPU kernels are measured to run at least as fast as llama.cpp."""

import re
from collections.abc import Sequence

from exo_cli.engine.core.models.gguf_header import Header

FAST_LAYER_KINDS = {
    # Measured by `bench.gguf_families`.
    "token embeddings": "token_embd output",
    "per-layer embeddings": "per_layer_token_embd per_layer_model_proj inp_gate proj",
    "attention": "attn_q attn_k attn_v attn_qkv attn_output",
    "MLPs": "ffn_gate ffn_up ffn_down",
    "routed experts": "ffn_gate_inp ffn_gate_exps ffn_up_exps ffn_gate_up_exps ffn_down_exps",
    "shared experts": "ffn_gate_inp_shexp ffn_gate_shexp ffn_up_shexp ffn_down_shexp",
    "short convolutions": "shortconv.in_proj shortconv.conv shortconv.out_proj",
    "Mamba-1": "ssm_in ssm_conv1d ssm_x ssm_dt ssm_out",
    "Mamba-2": "ssm_in ssm_conv1d ssm_norm ssm_out",
    # Measured by `bench.architectures`.
    "gated attention": "attn_gate",
    "the gated delta rule": "attn_qkv_gate ssm_alpha ssm_beta ssm_ba ssm_beta_alpha ssm_conv1d ssm_out",
    "latent attention": "attn_q_a attn_q_b attn_kv_a_mqa attn_kv_b attn_k_b attn_v_b",
    "sparse attention": "indexer.attn_k indexer.attn_q_b indexer.proj",
}
"""By kind: its weight matrices in a GGUF file. A kind that is slower or has not been measured has no row."""
_FAST_MATRICES = frozenset(" ".join(FAST_LAYER_KINDS.values()).split())
_WEIGHT_NAME = re.compile(r"(?:blk\.\d+\.)?(.+)\.weight")


def find_unproven_matrix(headers: Sequence[Header]) -> str | None:
    """Name the first weight matrix of a model that belongs to none of `FAST_LAYER_KINDS`."""
    for header in headers:
        for tensor in header.tensors:
            match = _WEIGHT_NAME.fullmatch(tensor.name)
            # Only a draft reads a multi-token prediction head.
            if match and len(tensor.shape) > 1 and match[1] not in _FAST_MATRICES and ".nextn." not in tensor.name:
                return match[1]
    return None
