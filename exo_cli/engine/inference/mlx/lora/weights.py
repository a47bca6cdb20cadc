"""Read an adapter's tensors and convert them to the modules of an mlx-lm decoder layer."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.adapter_config import AdapterConfig
from exo_cli.engine.inference.mlx.lora.layers import LowRankUpdate

_FACTOR = re.compile(r"(.+)\.lora_(?:([AB])\.weight|embedding_([AB])|([ab]))")
_EXPERT = re.compile(r".+\.experts\.(\d+)\.(\w+)")
_FUSED_EXPERTS = re.compile(r"(.+\.experts)(?:\.base_layer)?")
_MODULE_ALIASES = {
    "w1": "gate_proj", "w2": "down_proj", "w3": "up_proj", "up_proj": "fc1", "down_proj": "fc2",
    "mlp": "block_sparse_moe",
}  # fmt: skip
"""mlx-lm's name for a module that an architecture does not have under transformers' name."""


@dataclass(frozen=True, slots=True)
class StoredUpdate:
    """The unscaled factors of the adapter's module `name`, with the axes of a `LowRankUpdate`."""

    name: str
    a: mx.array
    b: mx.array
    config: AdapterConfig

    def scaled(self) -> LowRankUpdate:
        """Return the update in float32, with the scale of this module."""
        scale = self.config.scale(self.name, self.a.shape[-2])
        return LowRankUpdate(self.a.astype(mx.float32), scale * self.b.astype(mx.float32))


def pair_factors(
    tensors: Mapping[str, mx.array], config: AdapterConfig, embedding_name: str
) -> tuple[list[StoredUpdate], dict[str, mx.array]]:
    """Pair each module's A and B factors, from PEFT's or mlx-lm's format. Return the pairs and all other tensors.

    Raises ValueError for a factor without a matching partner.
    """
    factors = defaultdict[str, dict[str, mx.array]](dict)
    others = dict[str, mx.array]()
    for name, tensor in tensors.items():
        match = _FACTOR.fullmatch(name)
        if match is None:
            others[name] = tensor
            continue
        module_name, peft_factor, peft_embedding_factor, mlx_factor = match.groups()
        letter = (peft_factor or peft_embedding_factor) if config.is_peft else mlx_factor
        if letter:
            factors[module_name][letter.lower()] = tensor
        else:  # The name is in the other library's format.
            others[name] = tensor
    return [_build_update(name, pair, config, embedding_name) for name, pair in factors.items()], others


def _build_update(name: str, pair: Mapping[str, mx.array], config: AdapterConfig, embedding_name: str) -> StoredUpdate:
    """Validate a module's LoRA factors, and orient them so that `b @ a` has the shape of the module's weight."""
    valid_ndims = {(2, 2)} if config.is_peft else {(2, 2), (3, 3)}  # mlx-lm stacks the factors of experts.
    if len(pair) < 2 or (pair["a"].ndim, pair["b"].ndim) not in valid_ndims:
        raise ValueError(f"{name} needs two matrices, A and B")
    a, b = pair["a"], pair["b"]
    # PEFT's factors and mlx-lm's stacked experts are stored as A [..., rank, inputs] and B [..., outputs, rank].
    if not config.is_peft and a.ndim == 2:  # mlx-lm's other factors are stored transposed.
        a, b = a.T, b.T
    # Now `b @ a` is [outputs, inputs], like a linear layer's weight. An embedding's weight is [inputs, outputs].
    is_embedding = name.rpartition(".")[2] == embedding_name
    if is_embedding:
        a, b = b.T, a.T  # The transpose of `b @ a` is `a.T @ b.T`.
    ranks_differ = a.shape[-2] != b.shape[-1]
    if ranks_differ or a.size == 0 or b.size == 0:  # An empty factor is rejected with the same message.
        raise ValueError(f"the ranks of A and B differ in {name}")
    return StoredUpdate(name, a, b, config)


def weight_shape(module: Any) -> tuple[int, ...]:
    """Return the shape of a module's weight before any quantization."""
    *outer, columns = module.weight.shape
    if "scales" in module:
        columns = columns * 32 // module.bits  # Quantized values are packed into uint32.
    return *outer, columns


def convert_layer(
    layer: Any, updates: Mapping[str, StoredUpdate], *, interleaved: bool
) -> Iterator[tuple[str, Any, LowRankUpdate]]:
    """Match a layer's updates, keyed by their path within it, to mlx-lm's modules. Yield (name, module, update).

    `module` is None if nothing matches. mlx-lm keeps all experts in one stack per projection. An adapter has either an
    update for each expert, or fused updates that cover all experts. `interleaved` is whether the gate and up rows of
    a fused `gate_up_proj` alternate. Every yielded update has been multiplied by its LoRA scale.
    """
    experts = next((module for module in layer.modules() if type(module).__name__ in {"SwitchGLU", "SwitchMLP"}), None)
    has_glu_experts = experts is not None and "down_proj" in experts  # A SwitchMLP has `fc1` and `fc2` instead.
    # The updates to experts depend on each other, so collect them here and convert them after the loop.
    per_expert_updates = defaultdict[str, dict[int, StoredUpdate]](dict)
    fused_updates = list[StoredUpdate]()
    for path, stored in updates.items():
        parent_path, _, leaf = path.rpartition(".")
        parent = _find_module(layer, parent_path)
        if experts is not None and (match := _EXPERT.fullmatch(path)):  # For example, "mlp.experts.3.up_proj".
            expert_index, projection = match.groups()
            per_expert_updates[projection][int(expert_index)] = stored
        elif has_glu_experts and _FUSED_EXPERTS.fullmatch(path):  # For example, "mlp.experts".
            fused_updates.append(stored)
        elif leaf == "kv_b_proj" and parent is not None and "embed_q" in parent:
            # In latent attention (MLA), mlx-lm has replaced `kv_b_proj` with two modules: `embed_q` and `unembed_out`.
            yield from _split_latent_projection(parent, stored)
        else:
            yield stored.name, _find_module(layer, path), stored.scaled()
    for projection, by_expert in per_expert_updates.items():
        module = _find_module(experts, projection)
        first_name = next(iter(by_expert.values())).name
        yield first_name, module, _stack_experts(module, by_expert)
    for stored in fused_updates:
        yield from _split_fused_experts(experts, stored, n_fused_updates=len(fused_updates), interleaved=interleaved)


def _find_module(module: Any, path: str) -> Any:
    """Return the submodule at a dotted `path`, also trying `_MODULE_ALIASES`, or None. MLX modules are dicts."""
    for name in path.split("."):
        module = module.get(name, module.get(_MODULE_ALIASES.get(name))) if isinstance(module, dict) else None
    return module if isinstance(module, dict) else None


def _stack_experts(module: Any, by_expert: Mapping[int, StoredUpdate]) -> LowRankUpdate:
    """Stack the updates of separate experts, padding ranks and absent experts with zeros."""
    # A missing module counts as having no experts, so that the loop rejects the first update.
    n_experts, rows, columns = (0, 0, 0) if module is None else weight_shape(module)
    rank = max(stored.a.shape[0] for stored in by_expert.values())
    a = [mx.zeros((rank, columns))] * n_experts
    b = [mx.zeros((rows, rank))] * n_experts
    for index, stored in by_expert.items():
        update_shape = (stored.b.shape[0], stored.a.shape[1])
        if index >= n_experts or update_shape != (rows, columns):
            raise ValueError(f"{stored.name} matches no expert of the model")
        update = pad_rank(stored.scaled(), rank)
        a[index], b[index] = update.a, update.b
    return LowRankUpdate(mx.stack(a), mx.stack(b))


def pad_rank(update: LowRankUpdate, rank: int) -> LowRankUpdate:
    """Pad the factors with zeros, up to `rank`. They must have the same number of axes."""
    padding = (0, rank - update.a.shape[-2])
    others = [(0, 0)] * (update.a.ndim - 2)
    return LowRankUpdate(mx.pad(update.a, [*others, padding, (0, 0)]), mx.pad(update.b, [*others, (0, 0), padding]))


def _split_fused_experts(
    experts: Any, stored: StoredUpdate, *, n_fused_updates: int, interleaved: bool
) -> Iterator[tuple[str, Any, LowRankUpdate]]:
    """Convert a fused update, which covers all experts, into one update per mlx-lm projection.

    transformers 5 keeps all experts in two parameters: `gate_up_proj` and `down_proj`. For either one, PEFT stores A as
    [experts * rank, columns] and B as [rows, rank * experts]. `n_fused_updates` counts the layer's fused updates.
    """
    n_experts, hidden_size, inner_size = weight_shape(experts.down_proj)
    rows = stored.b.shape[0]
    columns = stored.a.shape[1]
    # Only the shape tells which parameter the update is for.
    parameters_by_shape = {(2 * inner_size, hidden_size): "gate_up_proj", (hidden_size, inner_size): "down_proj"}
    parameter = parameters_by_shape.get((rows, columns))
    # Some versions of PEFT swap rows and columns. The lookup above then fails, unless the update is square. At most one
    # of the two parameters is square, so a second fused update would reveal the swap. A lone square update cannot.
    may_be_swapped = n_fused_updates == 1 and rows == columns
    divides_among_experts = stored.a.shape[0] % n_experts == 0
    if parameter is None or may_be_swapped or not divides_among_experts:
        raise ValueError(f"{stored.name} has an unknown layout of experts; save it with a current version of PEFT")

    a = stored.a.reshape(n_experts, -1, columns)  # [experts, rank, columns]
    b = stored.b.reshape(rows, -1, n_experts).transpose(2, 0, 1)  # [experts, rows, rank]
    experts_path = stored.name.removesuffix(".base_layer")  # PEFT nests one of two updates under this suffix.
    parameter_name = f"{experts_path}.{parameter}"  # The LoRA scale is looked up by this name.
    update = StoredUpdate(parameter_name, a, b, stored.config).scaled()
    if parameter == "down_proj":
        yield stored.name, experts.down_proj, update
        return
    if interleaved:  # The rows alternate: gate, up, gate, up, ...
        gate, up = update.b[:, ::2], update.b[:, 1::2]
    else:
        gate, up = mx.split(update.b, 2, axis=1)
    yield stored.name, experts.gate_proj, LowRankUpdate(update.a, gate)
    yield stored.name, experts.up_proj, LowRankUpdate(update.a, up)


def _split_latent_projection(attention: Any, stored: StoredUpdate) -> Iterator[tuple[str, Any, LowRankUpdate]]:
    """Split an update to MLA's `kv_b_proj` into per-head updates to mlx-lm's `embed_q` and `unembed_out`."""
    n_heads, _, key_size = weight_shape(attention.embed_q)
    value_size = weight_shape(attention.unembed_out)[1]
    if stored.b.shape[0] != n_heads * (key_size + value_size):
        raise ValueError(f"{stored.name} has another shape than the model's")
    update = stored.scaled()
    b_by_head = update.b.reshape(n_heads, -1, update.b.shape[1])  # [heads, key_size + value_size, rank]
    b_keys, b_values = mx.split(b_by_head, [key_size], axis=1)
    # `embed_q` is the key half, transposed because it is absorbed into the queries. Transposing `b @ a` swaps a and b.
    yield stored.name, attention.embed_q, LowRankUpdate(a=b_keys.swapaxes(1, 2), b=update.a.T)
    yield stored.name, attention.unembed_out, LowRankUpdate(a=update.a, b=b_values)
