"""Plan the conversion of a GGUF model for the mlx engine, from its headers alone.

Placement and the converter use the same plan, so the memory reserved for weights is the memory they take.
A tensor is an array in the GGUF file. Each of its targets is a module of the MLX model, and gets a weight from it.
llama.cpp orders the rows or columns of some matrices differently from MLX. To restore MLX's order, the conversion cuts
them into a grid of equal chunks and transposes the grid. With a (2, 3) grid, chunks 0 1 2 3 4 5 become 0 3 1 4 2 5.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.families import FAMILIES, find_family
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture, Rows, Shapes, Target
from exo_cli.engine.core.models.gguf_config import build_config
from exo_cli.engine.core.models.gguf_formats import (
    EXACT_FORMATS,
    NATIVE_TYPES,
    UNDECODABLE_TYPES,
    Format,
    Source,
    select_formats,
)
from exo_cli.engine.core.models.gguf_header import EMBEDDING_PREFIXES, GROUP_SIZE, Header, Tensor
from exo_cli.engine.core.models.gguf_metadata import UnsupportedGgufError
from exo_cli.engine.core.models.gguf_names import DERIVED_ARCHITECTURES
from exo_cli.engine.core.models.gguf_tensors import LONGROPE_FACTORS, ROPE_FREQS, complete_tensors
from exo_cli.engine.core.models.gguf_vocabulary import check_vocabulary
from exo_cli.engine.core.models.layout import LayerSpec, ModelLayout
from exo_cli.engine.core.models.model_config import Config, normalize_config
from exo_cli.engine.core.models.settings_support import find_unsupported_setting

_TENSOR_NAME = re.compile(r"(?:blk\.(\d{1,6})\.)?(.*?)(\.weight|\.bias|)", re.DOTALL)
_ROPE_TENSORS = (ROPE_FREQS, *LONGROPE_FACTORS.values())
_DTYPE_BYTES = {"F32": 4, "F16": 2, "BF16": 2, "U32": 4, "U8": 1}
_DEFAULT_QUANTIZATION = {"group_size": GROUP_SIZE, "bits": 4, "mode": "affine"}
_NOTICEABLE_SHARE = 0.1
_PANEL_ROWS, _MAX_NATIVE_COLUMNS = 32, 53_248
"""The native kernels take the rows of experts in panels, and a thread's scratch buffer limits their length."""
_FIELDS_KEPT_FROM_GGUF_CARD = (
    "source",
    "path",
    "commit",
    "digest",
    "origin",
    "stamp",
    "preset",
    "bits",
    "group_size",
    "context_length",
    "projector_bytes",
)


def _amend_mapping(derived: GgufArchitecture) -> GgufArchitecture:
    """Return a derived mapping with what its family's record says about the same architecture."""
    for record in find_family(derived.model_type).gguf:
        if record.name == derived.name:
            return replace(
                derived,
                tensors={name: record.tensors[name] for name in derived.tensors},
                constants={**derived.constants, **record.constants},
                read_settings=record.read_settings,
                is_unused=record.is_unused,
            )
    return derived


def _group_architectures() -> dict[str, list[GgufArchitecture]]:
    entries = [_amend_mapping(entry) for entry in DERIVED_ARCHITECTURES]
    derived_names = {entry.name for entry in entries}
    entries += [entry for family in FAMILIES for entry in family.gguf if entry.name not in derived_names]
    groups: dict[str, list[GgufArchitecture]] = {}
    for entry in sorted(entries, key=lambda entry: (entry.name, entry.marker is None)):
        groups.setdefault(entry.name, []).append(replace(entry, tensors=complete_tensors(entry)))
    return groups


GGUF_ARCHITECTURES = _group_architectures()
"""By `general.architecture`: the model types that it can hold, those with a marker first."""


@dataclass(frozen=True, slots=True)
class Parameter:
    """An array of the converted model. `dtype` is a safetensors type name."""

    name: str
    dtype: str
    shape: tuple[int, ...]

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * _DTYPE_BYTES[self.dtype]


@dataclass(frozen=True, slots=True)
class Weight:
    """One weight or bias of the converted model, and the part of a tensor that it is made from.

    `layer` is None outside the layers, and `format` for floats and native weights. `Target` describes the other
    attributes. A native weight is not converted: the CPU kernels read it from the file.
    """

    name: str
    layer: int | None
    shape: tuple[int, ...]
    tensor: Tensor
    row_axis: int
    rows: Sequence[Rows]
    swapped_columns: tuple[int, int]
    function: str | None
    format: Format | None = None
    is_native: bool = False

    @property
    def n_column_chunks(self) -> int:
        """The number of equal chunks into which the conversion cuts each row, in order to reorder the columns."""
        return math.prod(self.swapped_columns)

    @property
    def is_requantized(self) -> bool:
        """Whether the weight is rounded to another grid than the tensor's."""
        return self.format is not None and not self.format.is_exact

    @property
    def parameters(self) -> tuple[Parameter, ...]:
        """The arrays that store this weight: one of floats, or packed integers, scales and (if affine) biases."""
        if self.format is None:
            is_stored_as_float = self.tensor.type.block_size == 1
            dtype = self.tensor.type.name if is_stored_as_float else "F16"
            if self.function:  # Values that the conversion recomputes are kept in full precision.
                dtype = "F32"
            return (Parameter(self.name, dtype, self.shape),)
        module = self.name.removesuffix(".weight")
        *rows, columns = self.shape
        packed = Parameter(self.name, "U32", (*rows, columns * self.format.bits // 32))
        groups_shape = (*rows, columns // self.format.group_size)
        if self.format.mode != "affine":
            return packed, Parameter(f"{module}.scales", "U8", groups_shape)
        scales = Parameter(f"{module}.scales", "F16", groups_shape)
        biases = Parameter(f"{module}.biases", "F16", groups_shape)
        return packed, scales, biases

    @property
    def size_bytes(self) -> int:
        if self.is_native:
            return math.prod(self.shape) // self.tensor.type.block_size * self.tensor.type.block_bytes
        return sum(parameter.size_bytes for parameter in self.parameters)


@dataclass(frozen=True, slots=True)
class ConversionPlan:
    """A model's config and weights. The config lacks the stop tokens, and the settings in `rope_tensors`."""

    config: Config
    weights: tuple[Weight, ...]
    rope_tensors: tuple[Tensor, ...] = ()
    cuts: tuple[int, ...] | None = None  # As in `ModelCard`.


def plan_conversion(headers: Sequence[Header], *, native: bool = False) -> ConversionPlan:
    """Plan the conversion of a model, given the headers of all its parts. Raises UnsupportedGgufError.

    Set `native` for a CPU that has kernels for GGUF's own quantization types. Most matrices then stay unconverted.
    """
    metadata = headers[0].metadata
    tensors = [tensor for header in headers for tensor in header.tensors]
    # Allow lookups of a shape with or without the layer: by `blk.0.attn_q.weight` or by `attn_q.weight`.
    shapes_by_short_name = {re.sub(r"^blk\.\d+\.", "", tensor.name): tensor.shape for tensor in tensors}
    shapes_by_full_name = {tensor.name: tensor.shape for tensor in tensors}
    shapes = shapes_by_short_name | shapes_by_full_name
    architecture, config = _select_architecture(metadata, shapes)
    config["vocab_size"] = check_vocabulary(metadata)  # The check returns the number of tokens.
    if reason := find_unsupported_setting(normalize_config(config)):
        raise UnsupportedGgufError(f"model ({reason})")
    rope_tensors = _find_rope_tensors(architecture, config, tensors)
    skipped_suffixes: tuple[str, ...] = _ROPE_TENSORS
    if "attn_k_b.weight" in shapes:  # Latent attention's split projections make a combined copy redundant.
        skipped_suffixes += (".attn_kv_b.weight",)
    weight_tensors = [tensor for tensor in tensors if not tensor.name.endswith(skipped_suffixes)]
    weights = _plan_weights(architecture, config, weight_tensors, native=native)
    # A cut is a layer at which a pipeline stage may start. Only models whose layers share state restrict their cuts.
    cuts = tuple(architecture.list_cuts(config)) if architecture.list_cuts else None
    if architecture.model_type not in ARCHITECTURES:  # It would need a split check, which GGUF files do not get.
        cuts = ()
    return ConversionPlan(config | _describe_quantization(weights), weights, rope_tensors, cuts)


def _select_architecture(metadata: Mapping[str, object], shapes: Shapes) -> tuple[GgufArchitecture, Config]:
    """Return the first mapping that suits a file, and the config that it gives. Raises UnsupportedGgufError."""
    name = str(metadata.get("general.architecture"))
    errors = [UnsupportedGgufError(f"architecture {name!a:.80}")]
    stems = {tensor_name.removesuffix(".weight").removesuffix(".bias") for tensor_name in shapes}
    for entry in GGUF_ARCHITECTURES.get(name, ()):
        if entry.case:
            if difference := _compare_tensors_with_case(entry, stems, shapes):
                errors.insert(1, UnsupportedGgufError(difference))  # A case with the same tensors explains more.
                continue
            try:
                return entry, build_config(entry, metadata, shapes)
            except UnsupportedGgufError as error:
                errors.append(error)
        elif entry.marker is None or entry.marker in stems:  # `llama` with `ffn_gate_inp` is Mixtral.
            return entry, build_config(entry, metadata, shapes)
    raise errors[-1]


def _compare_tensors_with_case(architecture: GgufArchitecture, stems: set[str], shapes: Shapes) -> str | None:
    """Name a tensor of a derived mapping's case that a file lacks, or a bias in which they differ."""
    is_fused = "attn_qkv" in stems and "attn_qkv" in architecture.tensors
    for stem, entry in architecture.tensors.items():
        is_optional = isinstance(entry, tuple) or (stem == "output" and stem not in architecture.biases)
        stored = "attn_qkv" if is_fused and stem in ("attn_q", "attn_k", "attn_v") else stem
        if stored not in stems and not is_optional:
            return f"model without the tensor {stem}"
        has_bias = f"{stored}.bias" in shapes
        if has_bias != (stem in architecture.biases) and not isinstance(entry, tuple):
            return f"model {'with' if has_bias else 'without'} the tensor {stored}.bias"
    return None


def _plan_weights(
    architecture: GgufArchitecture, config: Config, tensors: Sequence[Tensor], *, native: bool
) -> tuple[Weight, ...]:
    """Return the MLX weights that the GGUF tensors become, each with its quantization format.

    With `native`, a weight stays unconverted if the CPU kernels can read its GGUF type.
    Raises UnsupportedGgufError if a tensor cannot be mapped, or if two tensors become the same weight.
    """
    weights_and_targets = [pair for tensor in tensors for pair in _map_tensor(architecture, config, tensor)]
    targets = [target for _, target in weights_and_targets]
    weights = _assign_formats(weights_and_targets)
    if native:
        weights = tuple(
            replace(weight, format=None, is_native=True) if _can_stay_native(weight, target) else weight
            for weight, target in zip(weights, targets, strict=True)
        )
    distinct_names = {weight.name for weight in weights}
    if len(distinct_names) < len(weights):
        raise UnsupportedGgufError("model that stores a weight twice")
    return weights


def _find_rope_tensors(architecture: GgufArchitecture, config: Config, tensors: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Return the tensors that hold RoPE's scaling factors, after checking that they suit the config."""
    found = tuple(tensor for tensor in tensors if tensor.name in _ROPE_TENSORS)
    head_dim = config.get("global_head_dim") or config.get("head_dim", 0)
    n_frequencies = round(head_dim * config.get("partial_rotary_factor", 1)) // 2
    for tensor in found:
        is_scaled_twice = tensor.name == ROPE_FREQS and config.get("rope_scaling")
        if tensor.name not in architecture.rope_tensors or is_scaled_twice:
            raise UnsupportedGgufError(f"tensor {tensor.name} with this architecture or RoPE scaling")
        if tensor.shape != (n_frequencies,) or tensor.type.name != "F32":
            raise UnsupportedGgufError(f"{tensor.type.name} tensor {tensor.name} of shape {tensor.shape}")
    return found


def _map_tensor(architecture: GgufArchitecture, config: Config, tensor: Tensor) -> Iterator[tuple[Weight, Target]]:
    """Yield each weight that a tensor holds, with its target. Raises UnsupportedGgufError if it cannot be mapped."""
    match = _TENSOR_NAME.fullmatch(tensor.name)
    assert match is not None
    layer_digits, stem, suffix = match.groups()
    layer = None if layer_digits is None else int(layer_digits)
    if _is_unused(architecture, config, layer, stem):
        return
    targets = _find_targets(architecture, config, stem, layer)
    # Only the targets outside the layers have full paths, such as `model.norm`.
    roots = (architecture.layers_path.partition(".")[0] + ".", "lm_head")
    if not targets or any(target.path.startswith(roots) != (layer is None) for target in targets):
        raise UnsupportedGgufError(f"tensor {tensor.name!a:.80}")
    if tensor.type.name in UNDECODABLE_TYPES:
        raise UnsupportedGgufError(f"tensor type {tensor.type.name}")

    # A matrix has the shape (..., rows, columns). A vector or a bias has the shape (..., rows).
    is_vector = len(tensor.shape) == 1 or suffix == ".bias"
    row_axis = len(tensor.shape) - (1 if is_vector else 2)
    weights = []
    for target in targets:
        path = target.path if layer is None else f"{architecture.layers_path}.{layer}.{target.path}"
        mlx_suffix = "" if target.is_parameter else suffix or ".weight"
        name = architecture.prefix + path + mlx_suffix
        weights.append(_plan_weight(tensor, target, config, name=name, layer=layer, row_axis=row_axis))
    is_quantized_vector = is_vector and tensor.type.block_size > 1
    if is_quantized_vector or not _has_convertible_shape(tensor, weights, row_axis):
        raise UnsupportedGgufError(f"{tensor.type.name} tensor {tensor.name!a:.80} of shape {tensor.shape}")
    yield from zip(weights, targets, strict=True)


def _is_unused(architecture: GgufArchitecture, config: Config, layer: int | None, stem: str) -> bool:
    """Return whether the MLX model has no use for the tensor `stem` of a layer."""
    if layer is None:
        return False
    if layer >= config["num_hidden_layers"]:  # Multi-token prediction.
        return True
    return architecture.is_unused is not None and architecture.is_unused(config, layer, stem)


def _find_targets(architecture: GgufArchitecture, config: Config, stem: str, layer: int | None) -> tuple[Target, ...]:
    """Return the modules that the tensor `stem` maps to, or nothing if the name is unknown."""
    entry = architecture.tensors.get(stem, ())
    # In a hybrid model, some names mean another module in the full attention layers.
    is_ambiguous = stem in architecture.attention_tensors and layer is not None
    if is_ambiguous and config["layer_types"][layer] == "full_attention":
        entry = architecture.attention_tensors[stem]
    if isinstance(entry, str):  # An entry is a module's path, a target, or several targets.
        return (Target(entry),)
    return entry if isinstance(entry, tuple) else (entry,)


def _plan_weight(
    tensor: Tensor, target: Target, config: Config, *, name: str, layer: int | None, row_axis: int
) -> Weight:
    """Describe the weight that the MLX module `target` gets from a GGUF tensor, with its shape after conversion."""
    # A target may have functions that select its rows and reorder its columns. By default, it takes the tensor as is.
    rows = target.rows(config) if target.rows else [Rows(start=0, size=tensor.shape[row_axis])]
    swapped_columns = target.swapped_columns(config) if target.swapped_columns else (1, 1)  # The grid of column chunks.
    shape = list(tensor.shape)
    shape[row_axis] = sum(row_range.size for row_range in rows)
    # llama.cpp's converter may have removed an axis of size one, which MLX needs. A bias never had that axis.
    if target.new_axis is not None and not name.endswith(".bias"):
        still_has_axis = target.new_axis < len(shape) and shape[target.new_axis] == 1
        if not still_has_axis:
            shape.insert(target.new_axis, 1)
    if target.is_flat:
        shape = [math.prod(shape)]
    function = None if name.endswith(".bias") else target.function
    return Weight(name, layer, tuple(shape), tensor, row_axis, rows, swapped_columns, function)


def _has_convertible_shape(tensor: Tensor, weights: Sequence[Weight], row_axis: int) -> bool:
    """Return whether the `weights` use all rows of a tensor, and its rows and columns can be put into MLX's order."""
    row_ranges = [row_range for weight in weights for row_range in weight.rows]
    is_empty = 0 in tensor.shape
    if is_empty or sum(row_range.size for row_range in row_ranges) != tensor.shape[row_axis]:
        return False
    # Reordering moves chunks of equal size, so the rows and the columns must divide evenly into their chunks.
    if not all(_divides_evenly(row_range.size, n_chunks=math.prod(row_range.grid)) for row_range in row_ranges):
        return False
    n_columns = tensor.shape[-1]
    return all(_divides_evenly(n_columns, weight.n_column_chunks) for weight in weights)


def _find_format_key(weight: Weight, target: Target) -> Source | None:
    """Return what decides a weight's MLX format: its GGUF type, and the largest quantization group size it allows.

    Return None if the converted weight must be plain floats. `target` describes the weight's MLX module.
    """
    is_stored_as_float = weight.tensor.type.block_size == 1
    if is_stored_as_float or _needs_floats(target):
        return None
    # The conversion may reorder chunks of columns, so a quantization group must not span two chunks.
    columns_per_chunk = weight.tensor.shape[-1] // weight.n_column_chunks
    if columns_per_chunk % GROUP_SIZE != 0:  # Even the smallest group size does not divide a chunk.
        return None
    max_group_size = math.gcd(columns_per_chunk, 128)  # No format has groups larger than 128.
    return Source(weight.tensor.type, max_group_size)


def _needs_floats(target: Target) -> bool:
    """Return whether a target cannot be quantized: it is marked so, is a bare array, or has recomputed values."""
    return target.is_float or target.is_parameter or target.function is not None


def _can_stay_native(weight: Weight, target: Target) -> bool:
    """Return whether the CPU kernels can read a weight as the GGUF file stores it. `target` is its MLX module."""
    is_vector = weight.row_axis == len(weight.shape) - 1  # In a matrix, a column axis follows the row axis.
    if is_vector or _needs_floats(target):
        return False
    if weight.tensor.type.block_size == 1:  # Plain floats.
        return True
    *expert_axes, n_rows, n_columns = weight.shape
    has_kernel = weight.tensor.type.name in NATIVE_TYPES and n_columns <= _MAX_NATIVE_COLUMNS
    # The kernels process rows in panels of `_PANEL_ROWS`. They can pad a single matrix, but not a stack of experts.
    needs_padding = n_rows % _PANEL_ROWS != 0
    if expert_axes and needs_padding:
        return False
    return has_kernel


def _divides_evenly(size: int, n_chunks: int) -> bool:
    """Return whether `size` items can be cut into `n_chunks` equal, non-empty chunks."""
    return n_chunks != 0 and size > 0 and size % n_chunks == 0


def _assign_formats(weights_and_targets: Sequence[tuple[Weight, Target]]) -> tuple[Weight, ...]:
    """Give each quantized weight the most precise MLX format that keeps the whole model near its GGUF size."""
    # A key is a GGUF type and a maximum group size. Weights with equal keys get the same format. Floats have no key.
    weights_and_keys = [(weight, _find_format_key(weight, target)) for weight, target in weights_and_targets]
    n_elements_by_key = Counter[Source]()
    for weight, key in weights_and_keys:
        if key is not None:
            n_elements_by_key[key] += math.prod(weight.shape)
    floats = [weight for weight, key in weights_and_keys if key is None]
    float_bytes_in_gguf = int(sum(math.prod(w.shape) * w.tensor.type.bits_per_weight for w in floats)) // 8
    float_bytes_in_mlx = sum(weight.size_bytes for weight in floats)
    formats = select_formats(n_elements_by_key, float_bytes_in_gguf, float_bytes_in_mlx)
    return tuple(weight if key is None else replace(weight, format=formats[key]) for weight, key in weights_and_keys)


def _describe_quantization(weights: Sequence[Weight]) -> Config:
    """Return the config's `quantization`: the default format, and that of each module which differs from it."""
    modules = dict[str, Config]()
    for weight in weights:
        if weight.format:
            path = weight.name.removesuffix(".weight")
            modules[path] = {key: getattr(weight.format, key) for key in _DEFAULT_QUANTIZATION}
    if not modules:
        return {}
    overrides = {path: options for path, options in modules.items() if options != _DEFAULT_QUANTIZATION}
    return {"quantization": _DEFAULT_QUANTIZATION | overrides}


def unsupported_feature(headers: Sequence[Header]) -> str | None:
    """Name the first feature of a model that the mlx engine does not support, or return None."""
    try:
        plan_conversion(headers)
    except UnsupportedGgufError as error:
        return str(error)
    return None


def list_requantized_types(headers: Sequence[Header], *, native: bool = False) -> list[str]:
    """Return the tensor types whose values the conversion changes. Raises UnsupportedGgufError."""
    return _list_types(weight for weight in plan_conversion(headers, native=native).weights if weight.is_requantized)


def describe_conversion_loss(name: str, headers: Sequence[Header], *, native: bool = False) -> str | None:
    """Return a warning if much of a model is requantized to under eight bits. Raises UnsupportedGgufError."""
    weights = plan_conversion(headers, native=native).weights
    if not (lossy := _list_noticeable_losses(weights)):
        return None
    share = _count_values(lossy) / _count_values(weights)
    types = ", ".join(_list_types(lossy))
    return (
        f"the mlx engine requantizes {share:.0%} of the weights of {name} ({types}), "
        "which lowers its quality; to avoid this, use a Q4_K_M or Q8_0 file, or --engine llamacpp"
    )


def _list_noticeable_losses(weights: Sequence[Weight]) -> list[Weight]:
    """Return the weights that are requantized to under eight bits, unless they are too few to matter."""
    lossy = [weight for weight in weights if weight.format and weight.is_requantized and weight.format.bits < 8]
    return lossy if _count_values(lossy) > _NOTICEABLE_SHARE * _count_values(weights) else []


def _count_values(weights: Iterable[Weight]) -> int:
    return sum(math.prod(weight.shape) for weight in weights)


def _list_types(weights: Iterable[Weight]) -> list[str]:
    return sorted({weight.tensor.type.name for weight in weights})


def converted_card(card: ModelCard, headers: Sequence[Header]) -> ModelCard:
    """Return `card` with the model type and sizes that it has after conversion. Raises UnsupportedGgufError."""
    plan = plan_conversion(headers)
    bytes_by_layer = _count_layer_bytes(plan)
    native_plan = plan_conversion(headers, native=True)  # For CPUs that can run most GGUF tensors unconverted.
    embedding_bytes = sum(w.size_bytes for w in plan.weights if w.tensor.name.startswith(EMBEDDING_PREFIXES))
    # Build a card from the config with a made-up total size, and then scale each layer to its real size.
    # The made-up size is huge so that no component of a layer is rounded to zero bytes.
    unscaled_card = card_from_config(card.model_id, plan.config, storage_bytes=1 << 50)
    assert unscaled_card.layout is not None
    layers = [_resize_layer(layer, bytes_by_layer[index]) for index, layer in enumerate(unscaled_card.layout.layers)]

    update = {name: getattr(card, name) for name in _FIELDS_KEPT_FROM_GGUF_CARD}
    update |= _describe_pipeline_limits(plan.cuts, n_layers=len(layers))
    update |= {
        "storage_bytes": bytes_by_layer.total(),
        "embedding_bytes": embedding_bytes,
        "layout": ModelLayout.from_layers(layers),
        "native_bytes": _list_weight_bytes(native_plan, n_layers=len(layers)),
        "has_lossy_conversion": bool(_list_noticeable_losses(plan.weights)) or None,
    }
    return unscaled_card.model_copy(update=update)


def _describe_pipeline_limits(cuts: tuple[int, ...] | None, n_layers: int) -> dict[str, object]:
    """Return the card fields that restrict pipeline parallelism. `cuts` are the layers at which a stage may start."""
    can_cut_anywhere = cuts is None or len(cuts) >= n_layers - 1
    if can_cut_anywhere:
        return {}
    return {"cuts": cuts} if cuts else {"splittable": False}


def _list_weight_bytes(plan: ConversionPlan, n_layers: int) -> tuple[int, ...]:
    """Return the size of each layer's weights, followed by the size of all weights outside the layers."""
    bytes_by_layer = _count_layer_bytes(plan)
    outer_bytes = bytes_by_layer[None]  # Weights such as the embeddings have None as their layer.
    return (*(bytes_by_layer[index] for index in range(n_layers)), outer_bytes)


def _count_layer_bytes(plan: ConversionPlan) -> Counter[int | None]:
    sizes = Counter[int | None]()
    for weight in plan.weights:
        sizes[weight.layer] += weight.size_bytes
    return sizes


def _resize_layer(layer: LayerSpec, weight_bytes: int) -> LayerSpec:
    sizes = {name: size for name, size in layer if name.endswith("_bytes")}
    return layer.model_copy(update={name: sizes[name] * weight_bytes // max(1, layer.weight_bytes) for name in sizes})


def expanded_card(card: ModelCard, headers: Sequence[Header]) -> ModelCard:
    """Return `card` with the sizes that older releases computed, in order to recognize the cards in their logs.

    Those releases kept a tensor quantized only if MLX's affine format (scale * integer + bias) could hold it without
    loss. They expanded all other quantized tensors to 16 bits.
    """

    def count_bytes(tensor: Tensor) -> int:
        lossless = EXACT_FORMATS.get(tensor.type.name)
        bits = lossless.bits_per_weight if lossless and lossless.mode == "affine" else max(16, tensor.type.bits)
        return int(math.prod(tensor.shape) * bits) // 8

    tensors = [tensor for header in headers for tensor in header.tensors]
    # The RoPE frequencies become settings in the config, so they do not count as weights.
    sizes = {tensor.name: count_bytes(tensor) for tensor in tensors if tensor.name != ROPE_FREQS}
    embedding_bytes = sum(size for name, size in sizes.items() if name.startswith(EMBEDDING_PREFIXES))
    return card.model_copy(update={"storage_bytes": sum(sizes.values()), "embedding_bytes": embedding_bytes})
