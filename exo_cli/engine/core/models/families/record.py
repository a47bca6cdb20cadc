"""The record of a model family: all that exo knows about it without building a model.

Every field has a default that suits a plain decoder, so a record states only how its family differs.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from exo_cli.engine.core.models.config_fields import Config
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture
from exo_cli.engine.core.models.tool_syntax import ToolSyntax

if TYPE_CHECKING:  # It imports pydantic, which would slow down the CLI.
    from exo_cli.engine.core.models.layout import AttentionSpec

Fields = Mapping[str, object]
"""A language model's settings, not yet validated."""


class VisionFamily(NamedTuple):
    """How a language model receives images. Each needs a tiny model in tests/support/tiny_vlms.py.

    Attributes:
        placeholder: The token that the chat template writes for an image, and that the processor expands.
        workspace_bytes: The estimated peak of decoding and encoding one image in float32.
        delimiters: What the chat template writes around the placeholder.
        is_tiled: Whether the image is cut into tiles that can be encoded separately.
        has_variable_resolution: Whether the number of patches grows with the image.
        mrope: How multimodal RoPE assigns frequencies to the time, height and width axes.
        is_bidirectional: Whether the tokens of an image attend to each other in both directions, whatever the config.
        has_scaled_embeddings: Whether mlx-lm scales all embeddings, and mlx-vlm only those of text.
        needs_flat_config: Whether mlx-vlm reads the text settings only from the top level of the config.
    """

    placeholder: str
    workspace_bytes: int
    delimiters: tuple[str, str] = ("", "")
    is_tiled: bool = False
    has_variable_resolution: bool = False
    mrope: Literal["chunked", "interleaved"] | None = None
    is_bidirectional: bool = False
    has_scaled_embeddings: bool = False
    needs_flat_config: bool = False


@dataclass(frozen=True, slots=True)
class Architecture:
    """How a listed `model_type` is loaded and split.

    A listed type needs no split check, downloads only its own layers, and can take adapters and serve as a draft.

    Attributes:
        module: Its implementation in `mlx_lm.models`.
        may_share_state: Whether a config can make layers share caches or indexers, so that splits are still checked.
        is_baseline: Whether 0.1.0 could split it. Old logs replay against that set, so a new entry never sets this.
        mtp: How a multi-token prediction head is stored: as one more decoder layer, or as a module that mlx-vlm runs.
        text_prefixes: For a multimodal model that mlx-lm knows only as its language model: the prefixes of stored
            weight names, and mlx-lm's.
        text_defaults: Values that transformers leaves out of `text_config`.
    """

    module: str
    supports_tensor_parallel: bool = False
    supports_batching: bool = True
    may_share_state: bool = False
    is_baseline: bool = False
    vision: VisionFamily | None = None
    mtp: Literal["layer", "module"] | None = None
    text_prefixes: tuple[tuple[str, str], ...] = ()
    text_defaults: Fields = field(default_factory=dict, compare=False)
    backbone_name: str = "model"
    embedding_name: str = "embed_tokens"


class ConfigRules(NamedTuple):
    """How `normalize_config` gives mlx-lm the settings that transformers would use.

    Attributes:
        implied: What mlx-lm requires as a setting, but transformers has built in.
        renamed: By the key that mlx-lm or mlx-vlm reads, the key under which transformers saves that value.
        layer_interval_key: If mlx-lm gives every n-th layer full attention, whatever `layer_types` says: the key of n.
        needs_head_dim, needs_rope_parameters: Whether mlx-lm requires a setting that transformers derives.
        merge_outer: Copies settings from a multimodal config, its first argument, into the text config.
        derive: Adds the remaining settings to the text config. It runs last, and must be idempotent.
    """

    implied: Mapping[str, object] = {}
    renamed: Mapping[str, str] = {}
    layer_interval_key: str | None = None
    needs_head_dim: bool = False
    needs_rope_parameters: bool = False
    merge_outer: Callable[[Config, Config], None] | None = None
    derive: Callable[[Config], None] | None = None


class Rule(NamedTuple):
    """A requirement on a setting that depends on others. `holds` is not asked if it is absent or null."""

    key: str
    requirement: str
    holds: Callable[[Any, Config], bool]


class MaskedWindow(NamedTuple):
    """A sliding window that mlx-lm ignores, and that exo applies as a mask over a full cache.

    Attributes:
        is_sliding: Whether the layer with an index has the window, in a config without `layer_types`.
        switch_key: A setting that must be true for the window to apply.
        is_native_with_layer_types: Whether mlx-lm itself applies the window if the config has `layer_types`.
    """

    is_sliding: Callable[[Config, int], bool] = lambda _fields, _index: True
    switch_key: str | None = None
    is_native_with_layer_types: bool = False


class SettingLimits(NamedTuple):
    """The settings that the MLX engine refuses, because mlx-lm would silently compute something else.

    Attributes:
        hidden_act: The values of that setting that a verified family implements, or None if it has no such setting.
        fixed: By a key that mlx-lm does not read, the values that it implements besides null.
        rules_by_type: Replaces `rules` for a text half that mlx-lm implements separately. A config that breaks one of
            them runs as the multimodal type instead.
        is_refused: Whether no model of the family can run.
    """

    hidden_act: tuple[str, ...] | None = ("silu", "swish")
    fixed: Mapping[str, tuple[object, ...]] = {}
    rules: tuple[Rule, ...] = ()
    rules_by_type: Mapping[str, tuple[Rule, ...]] = {}
    is_refused: bool = False


class HeadShape(NamedTuple):
    """The query heads, KV heads and head size of an attention layer."""

    n_heads: int
    n_kv_heads: int
    head_dim: int


@dataclass(frozen=True, slots=True)
class Block:
    """Half of a layer: its token mixer (attention or a recurrent module) or its MLP. Sizes count elements.

    `n_replicated` weights are on every tensor-parallel rank, and `n_inactive` are in experts that a token skips.
    """

    n_weights: int = 0
    activation_size: int = 0
    n_replicated: int = 0
    attention: AttentionSpec | None = None
    conv_size: int = 0
    state_size: int = 0
    n_inactive: int = 0


class CacheLayout(NamedTuple):
    """The caches and modules that mlx-lm builds, from which placement estimates memory.

    It applies to the listed types of a family, or to all if the family lists none.

    Attributes:
        mixer: The token mixer. `expanded_latent` is latent attention that caches the expanded keys and values,
            `sparse_latent` has an indexer, and `gated_delta` alternates with gated full attention.
        window_period: If layers have sliding-window caches: every n-th has full attention unless the config says
            otherwise.
        can_quantize: Whether attention goes through mlx-lm's shared function, which alone reads a quantized cache.
        is_fused: Whether attention goes through MLX's fused kernel, and not through a matrix of scores.
        kv_shared_layers_key: The setting that counts the last layers, which attend to the caches of earlier ones.
        has_mlp_beside_experts: Whether a layer with experts also has the dense MLP.
        read_head_shape: Corrects the usual shape, given the settings and whether the layer has a sliding window.
        read_window: The sliding window of the layer with an index, or 0.
        has_experts: Whether the layer with an index has experts, if the usual settings do not tell.
        list_blocks: If each layer is one block: their kinds, from Mamba-2 `M`, attention `*`, MLP `-` and experts `E`.
        amend_blocks: Corrects the usual token mixer and MLP of the layer with an index.
    """

    mixer: Literal["attention", "latent", "expanded_latent", "sparse_latent", "gated_delta"] = "attention"
    window_period: int | None = None
    can_quantize: bool = True
    is_fused: bool = True
    kv_shared_layers_key: str | None = None
    has_mlp_beside_experts: bool = False
    read_head_shape: Callable[[Fields, HeadShape, bool], HeadShape] | None = None
    read_window: Callable[[Fields, int], int] | None = None
    has_experts: Callable[[Fields, int], bool] | None = None
    list_blocks: Callable[[Fields], list[str]] | None = None
    amend_blocks: Callable[[Fields, int, Block, Block], tuple[Block, Block]] | None = None


class EmbeddingModel(NamedTuple):
    """How a `model_type` embeds text. An encoder can also rerank.

    Attributes:
        module: Its implementation in `mlx_vlm.models`.
        pooling_mode: The pooling of a model that has no sentence-transformers modules.
        reserved_positions: The position embeddings that precede that of the first token.
        has_sliding_windows: Whether some layers attend within a window, which mlx-vlm ignores.
    """

    module: str
    is_encoder: bool = False
    pooling_mode: Literal["mean", "lasttoken"] = "mean"
    reserved_positions: int = 0
    has_sliding_windows: bool = False


class OllamaVariant(NamedTuple):
    """How to recognize the family's files that only Ollama can run, besides by an embedded encoder. One sign suffices.

    Attributes:
        architectures: The values of `general.architecture` in those files.
        example: A hub repository with a model of the family in llama.cpp's format.
        is_private: Whether llama.cpp does not know these architectures.
        tensors: Names, without `blk.N.`, that llama.cpp does not expect.
        keys, missing_keys, values: Metadata, without the architecture, that llama.cpp ignores, needs or misreads.
    """

    architectures: tuple[str, ...]
    example: str
    is_private: bool = False
    tensors: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    missing_keys: tuple[str, ...] = ()
    values: Mapping[str, object] = {}


@dataclass(frozen=True, slots=True)
class Family:
    """The model types whose language models have the same layers.

    Attributes:
        name: The main `model_type`, and the name of the family's file in `inference/mlx_lm_fixes/families/`, if any.
        architectures: The listed model types. Each needs a tiny model in tests/support/tiny_architectures.py.
        aliases: Other model types of the family. Like types without a record, they run after a split check.
        wrappers: Multimodal types that can hold the language model of any family, and by default hold this one.
        is_verified: Whether tests/oracle compares the family with transformers. Only then is mlx-lm corrected.
        vlm_reference: If only mlx-vlm implements the family: the library with which tests/oracle compares it.
        vlm_keys: Settings that mlx-lm lacks. A model that uses one runs on mlx-vlm.
        overflows_float16: Whether activations exceed the range of float16.
        unshrunken_keys: Sizes that select the kind of a layer, and that the split check must therefore keep.
        gguf: The GGUF files that hold this family.
        count_image_batch_tokens: By the hidden size: the batch that llama.cpp needs for an image at full resolution.
        tool_formats: By name, the formats that the family introduced. A model's chat template selects the format,
            because a fine-tune may use any.
        embeddings: By `model_type`.
        notes: By `model_type`: why a type that transformers has is not verified, or how it differs.
    """

    name: str
    architectures: Mapping[str, Architecture] = field(default_factory=dict)
    aliases: tuple[str, ...] = ()
    wrappers: tuple[str, ...] = ()
    is_verified: bool = False
    vlm_reference: Literal["transformers", "mlx-vlm"] | None = None
    vlm_keys: tuple[str, ...] = ()
    config: ConfigRules = field(default_factory=ConfigRules)
    limits: SettingLimits = field(default_factory=SettingLimits)
    masked_window: MaskedWindow | None = None
    overflows_float16: bool = False
    layout: CacheLayout = field(default_factory=CacheLayout)
    unshrunken_keys: tuple[str, ...] = ()
    gguf: tuple[GgufArchitecture, ...] = ()
    count_image_batch_tokens: Callable[[int], int] | None = None
    ollama: OllamaVariant | None = None
    tool_formats: Mapping[str, ToolSyntax] = field(default_factory=dict)
    embeddings: Mapping[str, EmbeddingModel] = field(default_factory=dict)
    notes: Mapping[str, str] = field(default_factory=dict)

    @property
    def model_types(self) -> set[str]:
        """Every `model_type` of the family."""
        return {self.name, *self.architectures, *self.aliases, *self.wrappers, *self.embeddings}
