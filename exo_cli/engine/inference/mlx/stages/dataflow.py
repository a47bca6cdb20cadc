"""Find what passes between a model's layers, by watching two lazy forward passes that are never evaluated.

Only arrays with a fixed size per token can cross a stage boundary. Each rank builds its own masks and positions.
Whatever else layers share, such as a cache, goes unnoticed here: `split_check` finds the cuts that it rules out.

The two passes, called short and long, differ only in their number of positions. Activations are the arrays whose size
is proportional to that number. A layer's call is viewed as the tree [args, kwargs, result]. A node is any value in that
tree, and its path is the keys that lead to it: (0, 1) is `args[1]`, and (1, "mask") is `kwargs["mask"]`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import mlx.core as mx

from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, iter_leaf_caches
from exo_cli.engine.inference.mlx.stages.frames import Activation
from exo_cli.engine.inference.mlx.stages.layer_hooks import Slot, find_layer_slots, hook_layers
from exo_cli.engine.inference.mlx.stages.trees import Path, is_cache, iter_nodes
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

RESULT = 2
"""A call is the tree [args, kwargs, result]."""
OUTSIDE_LAYERS = -1
"""The `producer` of an activation that no layer outputs, such as the embeddings."""
PROBE_DTYPE = mx.bfloat16
_PROBE_BATCH_SIZE, _PROBE_LENGTHS = 11, (2, 5)
"""No model has 11 heads or residual streams, so the batch axis is known by its size."""


@dataclass(slots=True)
class LayerFlow:
    """Where the activations are in one layer's call.

    Attributes:
        result_nodes: The paths in the result that hold no activation, each with the argument that it returns, if any.
        owns_cache: Whether it is the first layer to be given one of its caches.
    """

    inputs: dict[Path, Activation] = field(default_factory=dict)
    outputs: dict[Path, Activation] = field(default_factory=dict)
    result_nodes: dict[Path, Path | None] = field(default_factory=dict)
    owns_cache: bool = False


@dataclass(frozen=True, slots=True)
class Dataflow:
    """A model's layers, and for each of its leaf caches the layer that owns it, if any."""

    slots: list[Slot]
    layers: list[LayerFlow]
    cache_owners: list[int | None]

    def list_live(self, cut: int) -> list[Activation]:
        """Return the activations that exist before layer `cut`, and that a later layer or the LM head reads."""
        needed = [activation for layer in self.layers[cut:] for activation in layer.inputs.values()]
        needed += self.layers[-1].outputs.values()
        return [activation for activation in dict.fromkeys(needed) if activation.producer < cut]


def get_dataflow(model: Any) -> Dataflow:
    """Return a model's dataflow. The first call must come before the model is pruned or sharded.

    Raises:
        EngineError: The model is not a sequence of layers.
    """
    if "dataflow" not in vars(model):
        try:
            vars(model)["dataflow"] = _trace_dataflow(model)
        except EngineError:
            raise
        except Exception as error:  # A model fails in any way on an invalid config.
            raise EngineError(f"its forward pass fails: {type(error).__name__}: {error}", "bad_model") from error
    dataflow: Dataflow = vars(model)["dataflow"]
    return dataflow


def create_zeros_like(array: mx.array, float_dtype: mx.Dtype | None = None) -> mx.array:
    """Return zeros that take no memory even when evaluated."""
    dtype = float_dtype if float_dtype and mx.issubdtype(array.dtype, mx.floating) else array.dtype
    return mx.broadcast_to(mx.array(0, dtype), array.shape)


@contextmanager
def probing(model: Any) -> Iterator[PromptCache]:
    """Keep forward passes lazy and zero the weights within a block, then restore the model. Yield an empty cache."""
    model.eval()
    # An MLX module is a dict of its weights and submodules (its children), and keeps other attributes in `vars`.
    saved = [(module, dict(module), dict(vars(module))) for module in model.modules()]
    for module, children, _ in saved:
        for name, value in children.items():
            if isinstance(value, mx.array) and not name.startswith("_"):
                module[name] = create_zeros_like(value, PROBE_DTYPE)
    try:
        with patches.using_originals(), patches.replace_temporarily(mx, "async_eval", lambda *_arrays: None):
            yield list(import_model_module("cache").make_prompt_cache(model))
    finally:
        for module, children, attributes in saved:  # Clearing also undoes what the modules have memoized.
            dict.clear(module)
            dict.update(module, children)
            vars(module).clear()
            vars(module).update(attributes)


class _Call(NamedTuple):
    """The values in a layer's call, by path. `values_at_exit` holds both the arguments and the result."""

    arguments_at_entry: dict[Path, Any]
    values_at_exit: dict[Path, Any]


def _trace_dataflow(model: Any) -> Dataflow:
    """Find each layer's input and output activations, and which layer owns each cache.

    The layers' calls are recorded in a short and a long pass. Comparing the two shows which arrays grow with the number
    of tokens, and object identity shows which layer's output is another's input.
    """
    layer_locations = find_layer_slots(model)
    with probing(model) as cache:  # This keeps the passes lazy, and creates an empty cache for them.
        short_calls, long_calls = (_record_calls(model, layer_locations, cache, length) for length in _PROBE_LENGTHS)
    owners_by_cache_id = _find_cache_owners(long_calls)
    activations_by_id: dict[int, Activation] = {}  # The `_register` functions add each array under its `id`.
    layers = []
    for index, (short_call, long_call) in enumerate(zip(short_calls, long_calls, strict=True)):
        inputs = _register_inputs(short_call, long_call, activations_by_id)
        outputs = _register_outputs(index, short_call, long_call, activations_by_id)
        non_activations = _find_non_activations_in_result(long_call, outputs)
        layers.append(LayerFlow(inputs, outputs, non_activations, owns_cache=index in owners_by_cache_id.values()))
    cache_owners = [owners_by_cache_id.get(id(leaf)) for leaf in iter_leaf_caches(cache)]
    return Dataflow(layer_locations, layers, cache_owners)


def _find_cache_owners(layer_calls: list[_Call]) -> dict[int, int]:
    """Map the `id` of each cache to the index of the first layer that receives the cache as an argument."""
    owners: dict[int, int] = {}
    for index, call in enumerate(layer_calls):
        caches = filter(is_cache, call.arguments_at_entry.values())
        for leaf in iter_leaf_caches(caches):  # A compound cache is split into its members.
            owners.setdefault(id(leaf), index)
    return owners


def _register_inputs(
    short_call: _Call, long_call: _Call, activations_by_id: dict[int, Activation]
) -> dict[Path, Activation]:
    """Return the activations among a layer's arguments, and add the new ones to `activations_by_id`."""
    inputs = {}
    for path, long_value in long_call.arguments_at_entry.items():
        short_value = short_call.arguments_at_entry.get(path)  # An activation grows from the short to the long call.
        if activation := _to_activation(short_value, long_value, producer=OUTSIDE_LAYERS):
            # If an earlier layer has produced this array, keep the activation that names that layer.
            inputs[path] = activations_by_id.setdefault(id(long_value), activation)
    return inputs


def _register_outputs(
    index: int, short_call: _Call, long_call: _Call, activations_by_id: dict[int, Activation]
) -> dict[Path, Activation]:
    """Return an `Activation` record for each array that layer `index` returns, or stores in an argument.

    Only arrays that grow from the short call to the long call count. The records are also added to `activations_by_id`.
    """
    outputs = {}
    outputs_by_id: dict[int, Activation] = {}  # An array that is output in several places gets only one record.
    for path, long_value in long_call.values_at_exit.items():
        is_unchanged_argument = path[0] != RESULT and long_value is long_call.arguments_at_entry.get(path)
        if is_unchanged_argument:
            continue
        if activation := _to_activation(short_call.values_at_exit.get(path), long_value, producer=index):
            outputs[path] = outputs_by_id.setdefault(id(long_value), activation)
    activations_by_id.update(outputs_by_id)  # A layer that returns an earlier layer's array becomes its new producer.
    return outputs


def _find_non_activations_in_result(call: _Call, activations: dict[Path, Activation]) -> dict[Path, Path | None]:
    """Return the paths in a layer's result that hold no activation, so that a skipped layer can imitate the result.

    Where the layer returned one of its arguments, the path maps to that argument's path. Other paths map to None. For
    example, `return hidden, args[2]` gives {(RESULT,): None, (RESULT, 1): (0, 2)}.
    """
    # Skip immutable arguments, because a value such as None or 1 can be identical to an argument by chance.
    argument_paths = {id(value): path for path, value in call.arguments_at_entry.items() if _is_mutable(value)}
    sources: dict[Path, Path | None] = {}
    for path, value in call.values_at_exit.items():  # A container comes before its contents.
        if path[0] != RESULT or path in activations:
            continue
        container_paths = (path[:length] for length in range(len(path)))
        is_inside_returned_argument = any(sources.get(container) is not None for container in container_paths)
        if not is_inside_returned_argument:  # A returned argument brings its contents along.
            sources[path] = argument_paths.get(id(value))
    return sources


def _record_calls(model: Any, layer_locations: list[Slot], cache: PromptCache, length: int) -> list[_Call]:
    """Run a forward pass of `length` positions, and return the arguments and the result of each layer's call.

    Raises EngineError unless the model calls each layer once, in order.
    """
    calls: list[_Call] = []
    order = []

    def record(index: int, layer: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        arguments_at_entry = _flatten_arguments(args, kwargs)
        result = layer(*args, **kwargs)  # The layer may also store values in its arguments.
        values_at_exit = _flatten_arguments(args, kwargs) | dict(iter_nodes(result, path=(RESULT,)))
        calls.append(_Call(arguments_at_entry, values_at_exit))
        order.append(index)
        return result

    with hook_layers(layer_locations, range(len(layer_locations)), record):
        model(mx.zeros((_PROBE_BATCH_SIZE, length), mx.int32), cache=cache)
    if order != list(range(len(layer_locations))):
        raise EngineError("it does not run each of its layers once, in order", "unsupported_model")
    return calls


def _flatten_arguments(args: list[Any], kwargs: dict[str, Any]) -> dict[Path, Any]:
    """Return each argument and each value nested in it, by path: (0, 1) is `args[1]`, and (1, "x") is `kwargs["x"]`."""
    return {path: value for path, value in iter_nodes([args, kwargs]) if len(path) >= 2}


def _is_mutable(node: object) -> bool:
    return isinstance(node, list | dict) or hasattr(node, "__dict__")


def _to_activation(short: object, long: object, producer: int) -> Activation | None:
    """Return a node's `Activation`, given its values in the short and the long pass, or None if it is not one.

    An activation is a non-empty array with a batch axis and exactly one axis of positions. Boolean masks do not count.
    """
    if not isinstance(short, mx.array) or not isinstance(long, mx.array) or short.ndim != long.ndim:
        return None
    varying_axes = [axis for axis in range(long.ndim) if short.shape[axis] != long.shape[axis]]
    if len(varying_axes) != 1:
        return None
    [position_axis] = varying_axes
    has_one_entry_per_position = (short.shape[position_axis], long.shape[position_axis]) == _PROBE_LENGTHS
    has_batch_axis = _PROBE_BATCH_SIZE in long.shape  # The batch size is chosen so that no other axis has that size.
    if not has_one_entry_per_position or not has_batch_axis or long.dtype == mx.bool_ or not long.size:
        return None
    batch_axis = long.shape.index(_PROBE_BATCH_SIZE)
    other_axes = [axis for axis in range(long.ndim) if axis not in (batch_axis, position_axis)]
    # Both passes compute in `PROBE_DTYPE`. An array of that type has no fixed dtype, but follows the model's precision.
    fixed_dtype = None if long.dtype == PROBE_DTYPE else long.dtype
    token_shape = tuple(long.shape[axis] for axis in other_axes)
    batch_first_order = (batch_axis, position_axis, *other_axes)
    return Activation(axes=batch_first_order, token_shape=token_shape, dtype=fixed_dtype, producer=producer)
