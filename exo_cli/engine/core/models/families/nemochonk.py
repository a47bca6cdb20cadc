"""Mistral 5, or NemoChonk: gated delta products (GDP), sparse attention, and experts in a latent space."""

import re
from dataclasses import replace

from exo_cli.engine.core.models.config_fields import Config, as_mapping, read_size
from exo_cli.engine.core.models.families.record import Block, CacheLayout, ConfigRules, Family, Fields

_ACTIVATION_COPIES = 3


def _list_layers(fields: Fields) -> list[str]:
    """Return each layer's mixer, GDP `M` or attention `*`, followed by any MLP `-` or experts `E`."""
    return re.findall(r"[M*][-E]?", str(fields.get("hybrid_layer_pattern")))


def _add_usual_keys(fields: Config) -> None:
    fields["num_hidden_layers"] = len(_list_layers(fields))
    fields["num_experts"] = fields["moe"]["num_experts"]
    fields["num_experts_per_tok"] = fields["moe"]["num_experts_per_tok"]


def _amend_blocks(fields: Fields, index: int, attention: Block, _mlp: Block) -> tuple[Block, Block]:
    kinds = "".join(_list_layers(fields)[index : index + 1])
    mixer = _describe_gdp(fields) if "M" in kinds else _add_indexer(fields, attention)
    if "E" in kinds:
        return mixer, _describe_experts(fields)
    hidden = read_size(fields, "hidden_size")
    width = read_size(fields, "intermediate_size") if "-" in kinds else 0
    return mixer, Block(n_weights=2 * hidden * width, activation_size=_ACTIVATION_COPIES * (width + hidden))


def _describe_gdp(fields: Fields) -> Block:
    """Describe a gated delta product, whose token has one query, and a key and a value for each of several updates."""
    gdp = as_mapping(fields.get("gdp"))
    key_dim = read_size(gdp, "qk_head_dim")
    key_size = read_size(gdp, "n_qk_heads") * key_dim
    value_size = read_size(gdp, "n_v_heads") * read_size(gdp, "v_head_dim")
    conv_dim = key_size + read_size(gdp, "num_householder") * (key_size + value_size)
    return Block(
        n_weights=read_size(fields, "hidden_size") * (conv_dim + 2 * value_size),
        activation_size=_ACTIVATION_COPIES * (conv_dim + value_size),
        conv_size=(read_size(gdp, "conv_kernel_size", default=1) - 1) * conv_dim,
        state_size=key_dim * max(key_size, value_size),  # llama.cpp pads the values to the size of the keys.
    )


def _add_indexer(fields: Fields, block: Block) -> Block:
    assert block.attention is not None, "the usual mixer is attention"
    kv_size = block.attention.kv_size + read_size(as_mapping(fields.get("dsa")), "head_dim")  # There is one KV head.
    return replace(block, attention=block.attention.model_copy(update={"kv_size": kv_size}))


def _describe_experts(fields: Fields) -> Block:
    """Describe the routed experts, which work on a latent vector, and the shared one, which does not."""
    moe = as_mapping(fields.get("moe"))
    hidden = read_size(fields, "hidden_size")
    width, latent = read_size(moe, "expert_hidden_dim"), read_size(moe, "expert_latent_dim")
    n_experts, n_active = read_size(moe, "num_experts"), read_size(moe, "num_experts_per_tok")
    weights_per_expert = 2 * latent * width
    return Block(
        n_weights=n_experts * weights_per_expert + hidden * (2 * width + 2 * latent + n_experts),
        activation_size=_ACTIVATION_COPIES * (hidden + (n_active + 1) * width),
        n_inactive=max(0, n_experts - n_active) * weights_per_expert,
    )


FAMILIES = (
    Family(
        "mistral5",
        vlm_reference="mlx-vlm",
        config=ConfigRules(derive=_add_usual_keys),
        layout=CacheLayout(amend_blocks=_amend_blocks),
    ),
)
