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
    """The nodes of a layer's call by path: the arguments `before` the call, and the arguments and result `after` it."""

    before: dict[Path, Any]
    after: dict[Path, Any]


def _trace_dataflow(model: Any) -> Dataflow:
    """Find each layer's input and output activations, and which layer owns each cache.

    The layers' calls are recorded in a short and a long pass. Comparing the two shows which arrays grow with the number
    of tokens, and object identity shows which layer's output is another's input.
    """
    slots = find_layer_slots(model)
    with probing(model) as cache:
        short_calls, long_calls = (_record_calls(model, slots, cache, length) for length in _PROBE_LENGTHS)
    # Both maps are keyed by `id(object)`, and grow as the helpers below visit the layers in order.
    activations_by_id: dict[int, Activation] = {}
    owners_by_cache_id: dict[int, int] = {}
    layers = []
    for index, (short_call, long_call) in enumerate(zip(short_calls, long_calls, strict=True)):
        inputs = _register_inputs(short_call, long_call, activations_by_id)
        owns_cache = _claim_caches(index, long_call, owners_by_cache_id)
        outputs = _register_outputs(index, short_call, long_call, activations_by_id)
        result_nodes = _find_other_result_nodes(long_call, outputs)
        layers.append(LayerFlow(inputs, outputs, result_nodes, owns_cache))
    cache_owners = [owners_by_cache_id.get(id(leaf)) for leaf in iter_leaf_caches(cache)]
    return Dataflow(slots, layers, cache_owners)


def _register_inputs(
    short_call: _Call, long_call: _Call, activations_by_id: dict[int, Activation]
) -> dict[Path, Activation]:
    """Return the activations among a layer's arguments, and add the new ones to `activations_by_id`."""
    inputs = {}
    for path, node in long_call.before.items():
        # Producer -1 stands for the code outside the layers, such as the embedding.
        if activation := _to_activation(short_call.before.get(path), node, producer=-1):
            # If an earlier layer has produced this array, keep the activation that names that layer.
            inputs[path] = activations_by_id.setdefault(id(node), activation)
    return inputs


def _claim_caches(index: int, call: _Call, owners_by_cache_id: dict[int, int]) -> bool:
    """Make layer `index` the owner of each cache in its arguments that has no owner yet. Return whether it owns any."""
    caches = [node for node in call.before.values() if is_cache(node)]
    owners = [owners_by_cache_id.setdefault(id(leaf), index) for leaf in iter_leaf_caches(caches)]
    return index in owners


def _register_outputs(
    index: int, short_call: _Call, long_call: _Call, activations_by_id: dict[int, Activation]
) -> dict[Path, Activation]:
    """Return the activations that layer `index` returns or stores in an argument. Add them to `activations_by_id`."""
    outputs = {}
    for path, node in long_call.after.items():
        is_unchanged_argument = path[0] != RESULT and node is long_call.before.get(path)
        if is_unchanged_argument:
            continue
        if activation := _to_activation(short_call.after.get(path), node, producer=index):
            # A layer may output one array at several paths, which must all share one activation.
            known = activations_by_id.get(id(node))
            is_repeated_output = known is not None and known.producer == index
            if not is_repeated_output:
                activations_by_id[id(node)] = activation
            outputs[path] = activations_by_id[id(node)]
    return outputs


def _find_other_result_nodes(call: _Call, outputs: dict[Path, Activation]) -> dict[Path, Path | None]:
    """Map each node of a layer's result that is not in `outputs` to the path of the argument that it is, or to None.

    For example, a layer may return the cache that it was given. A rank that skips the layer must return that cache too.
    """
    argument_paths = {id(node): path for path, node in call.before.items() if _is_mutable(node)}
    result_nodes: dict[Path, Path | None] = {}
    for path, node in call.after.items():
        if path[0] != RESULT or path in outputs:
            continue
        ancestor_paths = (path[:length] for length in range(len(path)))
        is_inside_returned_argument = any(result_nodes.get(ancestor) for ancestor in ancestor_paths)
        if not is_inside_returned_argument:  # A returned argument brings its contents along.
            result_nodes[path] = argument_paths.get(id(node))
    return result_nodes


def _record_calls(model: Any, slots: list[Slot], cache: PromptCache, length: int) -> list[_Call]:
    """Run a forward pass of `length` positions, and return the arguments and the result of each layer's call.

    Raises EngineError unless the model calls each layer once, in order.
    """
    calls: list[_Call] = []
    order = []

    def record(index: int, layer: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        # An argument's path has at least two parts, such as (0, 1) for `args[1]`. Shorter paths are the containers.
        before = {path: node for path, node in iter_nodes([args, kwargs]) if len(path) > 1}
        result = layer(*args, **kwargs)
        # The result's path has only one part, `(RESULT,)`. So this time skip only the root, whose path is empty.
        after = {path: node for path, node in iter_nodes([args, kwargs, result]) if path}
        calls.append(_Call(before, after))
        order.append(index)
        return result

    with hook_layers(slots, range(len(slots)), record):
        model(mx.zeros((_PROBE_BATCH_SIZE, length), mx.int32), cache=cache)
    if order != list(range(len(slots))):
        raise EngineError("it does not run each of its layers once, in order", "unsupported_model")
    return calls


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
