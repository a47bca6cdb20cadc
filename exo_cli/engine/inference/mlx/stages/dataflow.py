"""Find what passes between a model's layers, by watching two lazy forward passes that are never evaluated.

Only arrays with a fixed size per token can cross a stage boundary. Each rank builds its own masks and positions.
Whatever else layers share, such as a cache, goes unnoticed here: `split_check` finds the cuts that it rules out.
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
_PROBE_ROWS, _PROBE_LENGTHS = 11, (2, 5)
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
    """The nodes of a layer's call, before and after it."""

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
    activations_by_id: dict[int, Activation] = {}
    owners_by_cache_id: dict[int, int] = {}
    layers = []
    for index, (short, long) in enumerate(zip(short_calls, long_calls, strict=True)):
        layer = LayerFlow()
        for path, node in long.before.items():
            # An input comes from outside the layers (producer -1), unless an earlier layer has produced it.
            if activation := _to_activation(short.before.get(path), node, producer=-1):
                layer.inputs[path] = activations_by_id.setdefault(id(node), activation)
            if is_cache(node):
                for leaf in iter_leaf_caches([node]):
                    owner = owners_by_cache_id.setdefault(id(leaf), index)  # The first layer to be given it.
                    layer.owns_cache |= owner == index
        _add_outputs(layer, index, short, long, activations_by_id)
        layers.append(layer)
    cache_owners = [owners_by_cache_id.get(id(leaf)) for leaf in iter_leaf_caches(cache)]
    return Dataflow(slots, layers, cache_owners)


def _add_outputs(
    layer: LayerFlow, index: int, short: _Call, long: _Call, activations_by_id: dict[int, Activation]
) -> None:
    """Add to `layer` the activations that it returns or stores in an argument, and the other nodes of its result."""
    argument_paths = {id(node): path for path, node in long.before.items() if _is_mutable(node)}
    for path, node in long.after.items():
        is_in_result = path[0] == RESULT
        if not is_in_result and node is long.before.get(path):
            continue  # An unchanged argument.
        if activation := _to_activation(short.after.get(path), node, producer=index):
            known = activations_by_id.get(id(node))
            if known is None or known.producer != index:  # One array may be an output at several paths.
                activations_by_id[id(node)] = activation
            layer.outputs[path] = activations_by_id[id(node)]
        elif is_in_result:  # Not an activation. Note which argument it is, if any, to imitate a skipped layer.
            is_inside_returned_argument = any(layer.result_nodes.get(path[:end]) for end in range(len(path)))
            if not is_inside_returned_argument:
                layer.result_nodes[path] = argument_paths.get(id(node))


def _record_calls(model: Any, slots: list[Slot], cache: PromptCache, length: int) -> list[_Call]:
    """Run a pass of `length` positions and return each layer's call. Raises EngineError unless they run in order."""
    calls: list[_Call] = []
    order = []

    def record(index: int, layer: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        # Skip the tree's root (an empty path), and before the call also `args` and `kwargs` themselves.
        before = {path: node for path, node in iter_nodes([args, kwargs]) if len(path) > 1}
        result = layer(*args, **kwargs)
        after = {path: node for path, node in iter_nodes([args, kwargs, result]) if path}
        calls.append(_Call(before, after))
        order.append(index)
        return result

    with hook_layers(slots, range(len(slots)), record):
        model(mx.zeros((_PROBE_ROWS, length), mx.int32), cache=cache)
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
    varying = [axis for axis in range(long.ndim) if short.shape[axis] != long.shape[axis]]
    has_one_position_axis = [(short.shape[axis], long.shape[axis]) for axis in varying] == [_PROBE_LENGTHS]
    if not has_one_position_axis:
        return None
    if _PROBE_ROWS not in long.shape or long.dtype == mx.bool_ or not long.size:
        return None
    batch_axis = long.shape.index(_PROBE_ROWS)
    [position_axis] = varying
    leading = (batch_axis, position_axis)
    others = [axis for axis in range(long.ndim) if axis not in leading]
    dtype = None if long.dtype == PROBE_DTYPE else long.dtype
    return Activation((*leading, *others), tuple(long.shape[axis] for axis in others), dtype, producer)
