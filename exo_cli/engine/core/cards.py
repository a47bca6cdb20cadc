"""Model cards: facts about a model that placement needs, derived from its own files and never from a machine.

A card is made from `config.json` with the sizes of the weight files, or from a GGUF header. Sizes are bytes.
"""

import math
from collections.abc import Mapping

from pydantic import Field

from exo_cli.engine.core.ids import AModelName, AnId
from exo_cli.engine.core.models.weight_files import text_facts
from exo_cli.engine.core.runners import Value


class ModelCard(Value):
    """What a model is. `source` says where its bytes come from: `hub`, or `folder` / `gguf` with a path.

    `commit` is that of the hub's repository, so that every node has the same files; None where nobody knows it.
    `bits`: of a weight, None for 16; so many packed ones as `group_size` have a scale in common. `inner_size`: numbers
    between the matrices after attention, or their common divisor where layers differ. Older cards lack both.
    `own_code`: the model wants code run that comes with it; None: it does not.
    The card of a GGUF model placed on the mlx engine has the sizes of the converted weights, not those of the file.
    Figures are bounded: cards come from files and from peers, and placement counts with them.
    """

    model_id: AModelName
    n_layers: int = Field(ge=1, le=10_000)
    hidden_size: int = Field(ge=1, le=1_000_000)
    n_heads: int = Field(ge=1, le=1_000_000)
    n_kv_heads: int = Field(ge=1, le=1_000_000)
    head_dim: int = Field(ge=1, le=1_000_000)
    vocab_size: int = Field(ge=1, le=100_000_000)
    storage_bytes: int = Field(ge=0, lt=1 << 60)
    embedding_bytes: int = Field(ge=0, lt=1 << 60)
    context_length: int = Field(ge=1, le=1_000_000_000)
    family: str
    bits: int | None = None
    group_size: int | None = Field(default=None, ge=1, le=1_000_000)
    inner_size: int | None = Field(default=None, ge=1, le=1_000_000)
    source: str = "hub"
    path: str | None = None
    commit: AnId | None = None
    own_code: bool | None = None

    @property
    def layer_bytes(self) -> int:
        """Weights of one layer: what is left of the model without its embedding, spread evenly."""
        return -(-(self.storage_bytes - self.embedding_bytes) // self.n_layers)

    def kv_bytes(self, tokens: int, n_layers: int, bytes_per_number: int = 4) -> int:
        """The KV cache of `tokens` positions in `n_layers` layers: keys and values of every kv head."""
        return 2 * tokens * n_layers * self.n_kv_heads * self.head_dim * bytes_per_number


def card_from_config(
    model_id: str,
    config: Mapping[str, object],
    storage_bytes: int,
    *,
    source: str = "hub",
    path: str | None = None,
    commit: str | None = None,
    own_code: bool = False,
) -> ModelCard:
    """The card of an mlx-lm / Hugging Face folder.

    `config` is its `config.json`, `storage_bytes` the sum of its weight files.

    Raises:
        ValueError: a needed key is missing or is no positive whole number.
    """
    facts = text_facts(config)
    facts = {**{usual: facts[other] for other, usual in _ELSEWHERE.items() if other in facts}, **facts}
    # Some have no attention, and remember something else. Counted so, there is room for it.
    hidden, heads = _whole(facts, "hidden_size"), _whole(facts, "num_attention_heads", 1)
    quantization = facts.get("quantization") or facts.get("quantization_config")
    plain = 32 if facts.get("dtype", facts.get("torch_dtype")) == "float32" else None
    bits = quantization.get("bits") if isinstance(quantization, dict) else plain
    vocab = _whole(facts, "vocab_size")
    bits = bits if isinstance(bits, int) else None
    tied = 1 if facts.get("tie_word_embeddings", True) else 2
    return ModelCard(
        model_id=model_id,
        n_layers=_whole(facts, "num_hidden_layers"),
        hidden_size=hidden,
        n_heads=heads,
        n_kv_heads=_whole(facts, "num_key_value_heads", heads),
        head_dim=_whole(facts, "head_dim", max(1, hidden // heads)),
        vocab_size=vocab,
        storage_bytes=storage_bytes,
        embedding_bytes=min(storage_bytes, tied * vocab * hidden * (bits or 16) // 8),
        context_length=_whole(facts, "max_position_embeddings", 2048),
        family=str(config.get("model_type") or facts.get("model_type", "unknown"))[:64],
        bits=bits,
        group_size=_group_size(quantization),
        inner_size=math.gcd(*(size_of(facts.get(key)) or 0 for key in _INNER)) or None,
        source=source,
        path=path,
        commit=commit,
        own_code=own_code or None,
    )


_ELSEWHERE = {
    **dict.fromkeys(("n_embd", "d_model", "hidden_dim"), "hidden_size"),
    **dict.fromkeys(("n_layer", "n_layers", "num_layers"), "num_hidden_layers"),
    **dict.fromkeys(("n_head", "n_heads", "num_heads"), "num_attention_heads"),
    **dict.fromkeys(("n_ctx", "n_positions", "max_seq_len"), "max_position_embeddings"),
}
"""What some families call it: GPT-2, DBRX, EXAONE and the like."""
_INNER = ("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size")


def _group_size(quantization: object) -> int | None:
    """None where nothing is packed; mlx's own where nothing is said."""
    return (size_of(quantization.get("group_size")) or 64) if isinstance(quantization, dict) else None


def size_of(value: object) -> int | None:
    """A size that a file need not have: None where there is none that makes sense."""
    return value if type(value) is int and 0 < value <= 1_000_000 else None


def _whole(facts: Mapping[str, object], key: str, default: int | None = None) -> int:
    value = facts.get(key)
    if value is None and default is not None:
        return default
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise ValueError(f"config.json: {key} is {value!a}, a positive whole number is needed")
    return value
