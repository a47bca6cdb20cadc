"""Model cards: the machine-independent model metadata that placement needs.

A card is built from `config.json` and the weight file sizes, or from a GGUF header.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Self

from pydantic import Field, model_validator

from exo_cli.engine.core.adoption import ForeignServer
from exo_cli.engine.core.ids import Identifier, ModelName
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.models.capabilities import (
    EMBEDDING_MODELS,
    MAX_EMBEDDING_CONTEXT,
    TEXT_ONLY,
    Capability,
    capabilities_from_config,
)
from exo_cli.engine.core.models.config_fields import as_mapping
from exo_cli.engine.core.models.config_layout import CardDimensions, layout_from_config, list_blocks
from exo_cli.engine.core.models.layout import GgufLayout, ModelLayout
from exo_cli.engine.core.models.model_config import normalize_config
from exo_cli.engine.core.models.quantization import read_foreign_quantization
from exo_cli.engine.core.models.sharding import (
    MAX_TENSOR_RANKS,
    count_tensor_units,
    is_splittable,
    tensor_parallel_sizes,
)
from exo_cli.engine.core.models.tensor_split import WHOLE, TensorSlice, TensorUnits
from exo_cli.engine.core.models.weight_files import get_text_config

MAX_PRESET_CHARS = 100_000


class LoraInfo(FrozenModel):
    """The model that an adapter was trained on, if it can be found, and the rank that runners pad the most."""

    base_model: str | None = Field(default=None, max_length=8192)
    rank: int = Field(ge=1, le=1 << 20)


class FileStamp(FrozenModel):
    """The version of a model's files when the node `node_id` resolved its name; see `store/stamps.py`."""

    node_id: Identifier
    value: str = Field(max_length=128)


class ModelCard(FrozenModel):
    """A model's dimensions, sizes and origin. `source` is `hub`, or `folder` or `gguf` with a `path`.

    `family` is the architecture. `commit` pins the hub revision for all nodes, if known. `bits` is the bits per weight
    (None for 16). `group_size` is the quantization group size and `inner_size` the MLP intermediate size (the GCD if
    layers differ); older cards lack both. `own_code` is true if the model requires remote code, else None.

    A local model has no commit. `digest` identifies its files by content, and `origin` is the node that supplied them.

    The card of a GGUF model placed on the mlx engine has the sizes of the converted weights. Values are bounded because
    cards come from untrusted files and peers.
    """

    model_id: ModelName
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
    commit: Identifier | None = None
    own_code: bool | None = None
    digest: str | None = Field(default=None, pattern=r"^[0-9a-f]{64}$")
    origin: Identifier | None = None
    stamp: FileStamp | None = None
    preset: str | None = Field(default=None, max_length=MAX_PRESET_CHARS)
    """The JSON of the settings that are part of an Ollama model. Any node applies them to the model's requests."""
    splittable: bool | None = None
    """Whether the MLX engine can split the model. GGUF cards and those of 0.1.0 lack this and `tensor_sizes`."""
    split_refusal: str | None = Field(default=None, max_length=1000)
    """Why the split check found that it cannot."""
    cuts: tuple[int, ...] | None = Field(default=None, max_length=10_000)
    """The layers with which a pipeline stage after the first can start, unless any layer can."""
    tensor_sizes: tuple[int, ...] | None = Field(default=None, max_length=MAX_TENSOR_RANKS)
    """The node counts that tensor parallelism can use, if the architecture supports it."""
    tensor_units: TensorUnits | None = None
    """How finely tensor parallelism can divide the layers. Without it, all ranks get equal shares."""
    layout: ModelLayout | None = None
    """Each layer's weights and cache in the MLX engine. Without it, all layers are equal and have full attention."""
    gguf_layout: GgufLayout | None = None
    """The same for the llamacpp engine. Only a card that is placed on that engine has it."""
    native_bytes: tuple[Annotated[int, Field(ge=0, lt=1 << 60)], ...] | None = None
    """The size of a GGUF model's weights on a node with `gguf_kernels`: each layer's, and then all others'."""
    has_lossy_conversion: bool | None = None
    """Whether converting a GGUF file requantizes much of it to under eight bits. Absent if not."""
    capabilities: tuple[Capability, ...] | None = Field(default=None, max_length=16)
    """The kinds of request that the model serves. Absent for a plain language model."""
    loaded_bytes: int | None = Field(default=None, ge=0, lt=1 << 62)
    """The size after the MLX engine has converted another library's quantization, or as the split check measured it."""
    is_tied: bool | None = None
    """Whether the embedding is also the output head. Absent before format 7, and for a GGUF file as it is stored."""
    lora: LoraInfo | None = None
    """Present if this is a LoRA adapter, whose card has only its size and origin."""
    has_unused_adapter: bool = False
    """Whether an adapter lies beside the weights, into which it may or may not have been merged."""
    projector_bytes: int | None = Field(default=None, ge=0, lt=1 << 60)
    """The size of a GGUF model's image encoder, its `mmproj` file, which `storage_bytes` does not include."""
    server: ForeignServer | None = None
    """Present if another program serves the model. Of the card's dimensions, only `context_length` is then real."""

    @model_validator(mode="after")
    def _check_layout(self) -> Self:
        for layout in (self.layout, self.gguf_layout):
            if layout is not None and len(layout.pattern) != self.n_layers:
                raise ValueError(f"the layout must have {self.n_layers} layers")
        # `native_bytes` has the size of each layer in its GGUF quantization, then one size for all other weights.
        if self.native_bytes is not None and len(self.native_bytes) != self.n_layers + 1:
            raise ValueError(f"native_bytes must have {self.n_layers + 1} sizes")
        # A cut is the index of a layer with which a pipeline stage can start.
        if not all(0 < cut < self.n_layers for cut in self.cuts or ()):
            raise ValueError("a cut must lie between two layers")
        return self

    @property
    def is_adopted(self) -> bool:
        """Whether a server that exo neither starts nor stops has the model."""
        return self.server is not None and self.server.node_id is not None

    @property
    def revision(self) -> str | None:
        """The digest or commit by which peers request the model's files."""
        return self.digest or self.commit

    @property
    def version(self) -> str | None:
        """What two cards of a model have in common if they stand for the same weights."""
        return self.revision or (self.stamp.value if self.stamp else None)

    def supports(self, capability: Capability) -> bool:
        """Return whether the model can serve this kind of request, given a suitable engine."""
        return capability in (self.capabilities or TEXT_ONLY)

    def unpinned(self) -> ModelCard:
        """Return the card without its digest, so that it matches files by path or name alone."""
        return self.model_copy(update={"digest": None})

    @property
    def weight_bytes(self) -> int:
        """The size of the weights in the MLX engine's memory."""
        return self.loaded_bytes or self.storage_bytes

    @property
    def layer_bytes(self) -> int:
        """The average weight size of one layer, excluding embeddings."""
        return -(-(self.storage_bytes - self.embedding_bytes) // self.n_layers)

    def tensor_slices(self, shares: Sequence[int]) -> list[TensorSlice]:
        """Return the fraction of a layer that each tensor-parallel rank holds.

        `shares` has a relative weight per rank, such as [2, 1]. `tensor_units` counts a layer's indivisible pieces,
        such as groups of attention heads, which are divided by those weights. If it is None, the slices are equal.
        """
        if len(shares) == 1:
            return [WHOLE]
        if self.tensor_units:
            return self.tensor_units.split(shares)
        return [TensorSlice.even(len(shares))] * len(shares)

    def kv_bytes(self, tokens: int, n_layers: int, bytes_per_number: int = 4) -> int:
        """Return the size of the KV cache for `tokens` positions in `n_layers` layers."""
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
    """Build a card from a Hugging Face `config.json` and the total size of the weight files.

    Raises:
        ValueError: a required key is missing or is not a positive integer.
    """
    with suppress(ValueError):  # The card needs few settings, so errors in the others are left to the loader.
        config = normalize_config(config)
    text_config = _resolve_aliases(get_text_config(config))  # A multimodal config nests the language model's part.
    hidden_size = _require_positive_int(text_config, "hidden_size")
    # A recurrent model has no attention heads. With one head, the KV cache estimate reserves memory for its state.
    n_heads = _require_positive_int(text_config, "num_attention_heads", default=1)
    vocab_size = _require_positive_int(text_config, "vocab_size")

    # Size the weights. A "foreign" quantization is another library's, such as AWQ, which MLX converts while loading.
    quantization = text_config.get("quantization") or text_config.get("quantization_config")
    bits = _read_bits(text_config, quantization)  # bits per weight; None means unquantized (16 bits)
    foreign = read_foreign_quantization(config)
    embedding_bits = None if foreign else bits  # Other libraries leave the embeddings unquantized.
    is_tied = bool(text_config.get("tie_word_embeddings", True))
    modules = ("embed_tokens",) if is_tied else ("embed_tokens", "lm_head")
    module_bits = [_read_module_bits(quantization, name) or embedding_bits or 16 for name in modules]
    embedding_bytes = vocab_size * hidden_size * sum(module_bits) // 8
    embedding_bytes = min(storage_bytes, embedding_bytes)  # The estimate must not exceed the real size of the files.
    converted_bytes = None
    if foreign:  # The conversion can change the bits, and multiplies the size of the layers by `growth`.
        bits = foreign.bits or bits
        converted_bytes = embedding_bytes + math.ceil((storage_bytes - embedding_bytes) * foreign.growth)

    card = ModelCard(
        model_id=model_id,
        n_layers=len(list_blocks(text_config)) or _require_positive_int(text_config, "num_hidden_layers"),
        hidden_size=hidden_size,
        n_heads=n_heads,
        n_kv_heads=_require_positive_int(text_config, "num_key_value_heads", n_heads),
        head_dim=_require_positive_int(text_config, "head_dim", max(1, hidden_size // n_heads)),
        vocab_size=vocab_size,
        storage_bytes=storage_bytes,
        embedding_bytes=embedding_bytes,
        loaded_bytes=converted_bytes,
        is_tied=is_tied,
        context_length=_require_positive_int(text_config, "max_position_embeddings", 2048),
        family=str(config.get("model_type") or text_config.get("model_type", "unknown"))[:64],
        bits=bits,
        group_size=_group_size(quantization),
        inner_size=_read_inner_size(text_config),
        source=source,
        path=path,
        commit=commit,
        own_code=own_code or None,  # whether the model needs remote code; the card stores False as None
        capabilities=capabilities_from_config(config, has_pooling=config.get("has_pooling") is True),
        splittable=is_splittable(config),
        tensor_sizes=tensor_parallel_sizes(config),
        tensor_units=count_tensor_units(config),
    )
    if card.supports("embedding") or card.supports("rerank"):
        return card.model_copy(update={"context_length": _limit_embedding_context(card, text_config)})
    dimensions_in_memory = _get_loaded_dimensions(card, embedding_bits)
    layout = layout_from_config(dimensions_in_memory, text_config)  # the size of each layer's weights and cache
    return card.model_copy(update={"layout": layout})


def _get_loaded_dimensions(card: ModelCard, embedding_bits: int | None) -> CardDimensions:
    """Copy a card's dimensions, but with the size of the loaded weights and with the bits of the embeddings."""
    dimensions = CardDimensions(*(getattr(card, name) for name in CardDimensions._fields))
    return dimensions._replace(storage_bytes=card.weight_bytes, bits=embedding_bits)


_CONFIG_ALIASES = {
    **dict.fromkeys(("n_embd", "d_model", "hidden_dim", "model_dim"), "hidden_size"),
    **dict.fromkeys(("n_layer", "n_layers", "num_layers", "num_transformer_layers"), "num_hidden_layers"),
    **dict.fromkeys(("n_head", "n_heads", "num_heads"), "num_attention_heads"),
    **dict.fromkeys(("model_max_length", "n_ctx", "n_positions", "max_seq_len"), "max_position_embeddings"),
}
"""Alternative config keys used by architectures such as GPT-2, DBRX and EXAONE."""
_INTERMEDIATE_SIZE_KEYS = ("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size")


def _resolve_aliases(fields: Mapping[str, object]) -> dict[str, object]:
    """Add the usual name of each key that the config has only under an alias."""
    aliased = {canonical: fields[alias] for alias, canonical in _CONFIG_ALIASES.items() if alias in fields}
    return {**aliased, **fields}


def _read_bits(fields: Mapping[str, object], quantization: object) -> int | None:
    """Return the bits per weight, or None for 16-bit floats and for a quantization config without `bits`."""
    if isinstance(quantization, dict):
        bits = quantization.get("bits")
        return bits if isinstance(bits, int) else None
    dtype = fields.get("dtype", fields.get("torch_dtype"))
    return 32 if dtype == "float32" else None


def _read_inner_size(fields: Mapping[str, object]) -> int | None:
    """Return the greatest common divisor of the MLP widths, or None if the config has none."""
    sizes = [parse_optional_size(fields.get(key)) or 0 for key in _INTERMEDIATE_SIZE_KEYS]
    return math.gcd(*sizes) or None


def _limit_embedding_context(card: ModelCard, fields: Mapping[str, object]) -> int:
    """Return the longest input of an embedding or reranking model, in tokens."""
    model = EMBEDDING_MODELS.get(card.family)
    n_reserved = model.reserved_positions if model else 0  # Position embeddings before the first token, as in RoBERTa.
    positions = max(1, card.context_length - n_reserved)
    limit = parse_optional_size(fields.get("max_seq_length")) or positions
    return min(positions, limit, MAX_EMBEDDING_CONTEXT)


def _read_module_bits(quantization: object, name: str) -> int | None:
    """Return the bits per weight that a mixed quantization sets for module `name`, or None if it sets none."""
    for path, override in as_mapping(quantization).items():
        if path.rpartition(".")[2] == name:
            return parse_optional_size(as_mapping(override).get("bits"))
    return None


def _group_size(quantization: object) -> int | None:
    """Return the quantization group size (default 64, as in MLX), or None for an unquantized model."""
    if not isinstance(quantization, dict):
        return None
    return parse_optional_size(quantization.get("group_size")) or 64


def parse_optional_size(value: object) -> int | None:
    """Return `value` if it is a plausible dimension, else None."""
    return value if type(value) is int and 0 < value <= 1_000_000 else None


def _require_positive_int(fields: Mapping[str, object], key: str, default: int | None = None) -> int:
    value = fields.get(key)
    if value is None and default is not None:
        return default
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise ValueError(f"config.json: {key} must be a positive integer, got {value!a}")
    return value
