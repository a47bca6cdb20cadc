"""Shrink a config to a model that runs in moments, yet has every layer and every connection between layers.

Widths and head counts are divided by one factor, which keeps the ratios between them. Windows and sparse selections
become shorter than a test prompt, because state that layers share only at long contexts would otherwise stay hidden.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.families import resolve_family

N_TOKENS = 64
"""Test prompts may use this many tokens. The vocabulary stays whole, because some models index it by constants."""
_MIN_HIDDEN_SIZE, _HIDDEN_SIZE_STEP = 64, 16
_DIVIDED = re.compile(
    r"(hidden|intermediate|latent)_(size|dim)$|_(lora_rank|lowrank|expert_dim|ff_dim|embed_dim)$"
    r"|^(d_model|model_dim|block_dim|conv_dim|n_embd|n_inner|lru_width|mamba_d_ssm)$"
    r"|(^|_)(n|num)_(\w+_)?heads?(_in_group)?$|^(num_attention|mamba_n|n)_groups$"
)
_LIMITS = {
    r"vocab_size_(per_layer_input|base)$": N_TOKENS,
    r"^ngram_vocab_size_ratio$|^topk_group$": 1,
    r"experts_per_tok|^moe_(top_?)?k$|^top_k_experts$|^n_group$|^num_expert_group$": 2,
    r"(^|_)(n|num)_(routed_|local_)?experts$|^zero_expert_num$": 8,
    r"(candidate|sparse)_block_size$|_blocks$|^index_(kpool|block|keep)$": 2,
    r"window(_size)?$|^attention_chunk_size$|^index_topk$|^indexer_budget$|^compress_ratios$": 8,
}
"""Upper limits, by pattern of key. The first match applies."""


def iter_shrunken_configs(config: Config, hidden_size: int) -> Iterator[Config]:
    """Yield shrunken versions of a config whose original hidden size is `hidden_size`, the smallest first.

    Shrinking can break a relation between sizes that a model requires, so the caller must try each version in turn.
    """
    unshrunken = {key: config[key] for key in resolve_family(config).unshrunken_keys if key in config}
    for new_hidden_size in (*range(_MIN_HIDDEN_SIZE, hidden_size, _HIDDEN_SIZE_STEP), hidden_size):
        factor, remainder = divmod(hidden_size, new_hidden_size)
        if remainder == 0:  # Sizes can only be divided by a whole factor.
            shrunken = {key: _shrink(key, value, factor) for key, value in config.items()}
            yield shrunken | unshrunken


def _shrink(key: str, value: Any, factor: int) -> Any:
    """Return a copy of the setting `key`, with each size in it divided by `factor` or capped by `_LIMITS`."""
    if isinstance(value, Mapping):
        fields: Mapping[str, Any] = value
        return {name: _shrink(name, item, factor) for name, item in fields.items()}
    if isinstance(value, list):
        items: list[Any] = value
        return [_shrink(key, item, factor) for item in items]
    if type(value) is not int or value <= 0:
        return value
    if _DIVIDED.search(key):
        return max(1, value // factor)
    for pattern, limit in _LIMITS.items():
        if re.search(pattern, key):
            return min(value, limit)
    return value
