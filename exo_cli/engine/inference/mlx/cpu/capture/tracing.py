"""Record the MLX primitives and native operations of one forward pass, with `mx.export_function`.

A native operation appears in the graph as a `Depends` primitive whose outputs are placeholders. Its inputs are those
placeholders, the operation's number, the operation's inputs, and arrays that must be computed before it.

The model runs on *stand-ins* for its caches. A stand-in KV cache stores nothing in `update_and_fetch`. It returns two
`CachedArray`s, whose `new` arrays are this pass's keys and values, and remembers that pair as `fetched`. The real
append is left to a native operation such as attention. A cache `is_bound` once such an operation has been recorded.
"""

import gc
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from typing import Any, NamedTuple

import mlx.core as mx
import numpy as np
from mlx.nn.layers import distributed

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, is_recurrent, iter_leaf_caches
from exo_cli.engine.inference.mlx.cpu.capture.stand_ins import (
    CachedArray,
    CausalMask,
    TracedKVCache,
    create_recurrent_stand_in,
    replace_leaves,
)
from exo_cli.engine.inference.mlx.cpu.kv_buffers import reserve_positions
from exo_cli.engine.inference.mlx.cpu.ops import inverse_frequencies
from exo_cli.engine.inference.mlx.kernels import (
    ArraySpec,
    CacheBinding,
    CaptureError,
    Graph,
    ModuleMatmul,
    Node,
    Operation,
    RowOperation,
    StateSpec,
    apply,
    cached_attention,
    capture,
    compile_rms_norm,
    compile_rope,
    describe,
    get_states,
    record_lookup,
    record_matmul,
)
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

Forward = Callable[[Sequence[Any], PromptCache], mx.array]
"""A function of some arrays, which may be None, and of the caches that it advances."""


def trace(forward: Forward, arrays: Sequence[mx.array | None], caches: PromptCache) -> Graph:
    """Trace `forward` on stand-in caches and return its graph. The real caches do not change.

    The traced inputs are the arrays, the KV offset and the recurrent states, without those that are None. Raises
    whatever the model raises on arrays without values.
    """
    leaves = list(iter_leaf_caches(caches))
    states = [state for leaf in leaves if is_recurrent(leaf) for state in get_states(leaf)]
    offset = next((leaf.offset for leaf in leaves if not is_recurrent(leaf)), 0)
    offset_spec = getattr(offset, "shape", ()), mx.int32  # The offset is an int, or in a batch an array.
    state_specs = describe(states)
    specs = (*describe(arrays), offset_spec, *state_specs)
    recorder = _Recorder()

    def run(*inputs: mx.array) -> list[mx.array]:
        traced = _restore_nones(specs, inputs)
        traced_arrays = traced[: len(arrays)]
        traced_offset, *traced_states = traced[len(arrays) :]
        return recorder.run(forward, traced_arrays, caches, traced_offset, traced_states)

    events = _export(run, specs, recorder)
    return _build_graph(events, recorder, state_specs)


@contextmanager
def pause_gc() -> Iterator[None]:
    """Disable garbage collection. A trace creates enough objects for several collections, and almost no cycles."""
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_collecting:
            gc.enable()


def _export(run: Callable[..., Any], specs: Sequence[StateSpec], recorder: _Recorder) -> list[dict[str, Any]]:
    """Trace `run` on inputs that match `specs`, with native operations sent to `recorder`, and return MLX's events."""
    events = list[dict[str, Any]]()
    with ExitStack() as stack:
        for owner, name, replacement in _list_hooks():
            stack.enter_context(patches.replace_temporarily(owner, name, replacement))
        stack.callback(setattr, capture, "record", None)
        capture.record = recorder.record
        mx.export_function(events.append, run, *(mx.zeros(*spec) for spec in specs if spec))
    return events


def _build_graph(events: list[dict[str, Any]], recorder: _Recorder, old_state_specs: Sequence[StateSpec]) -> Graph:
    """Build a `Graph` from MLX's export events. Raises CaptureError if a recurrent state changes its shape or type.

    `old_state_specs` has the shape and type of each recurrent state before the pass, or None for an absent state.
    """
    # Besides an event per primitive, there are single events such as {"type": "inputs", "inputs": [...]}.
    events_by_type = {event["type"]: event for event in events if event["type"] != "primitive"}
    constants = dict(events_by_type["constants"]["constants"])
    inputs = events_by_type["inputs"]["inputs"]
    output, *state_outputs = events_by_type["outputs"]["outputs"]
    nodes = [recorder.parse(event, constants) for event in events if event["type"] == "primitive"]

    for old_spec, new_spec in zip(old_state_specs, recorder.state_specs, strict=True):
        if old_spec is not None and old_spec != new_spec:
            raise CaptureError("a recurrent state changes its shape or type")
    n_state_inputs = sum(spec is not None for spec in old_state_specs)
    states_start = len(inputs) - n_state_inputs  # The recurrent states are the last inputs.
    return Graph(
        nodes=nodes,
        constants=constants,
        inputs=inputs[:states_start],
        output=output,
        # The export leaves out the absent states, so put None back in their places.
        old_states=_restore_nones(old_state_specs, inputs[states_start:]),
        new_states=_restore_nones(recorder.state_specs, state_outputs),
        deferred=recorder.deferred,  # Functions to call on the real caches before each replay.
    )


def _restore_nones(specs: Sequence[StateSpec], items: Sequence[Any]) -> list[Any]:
    """Align `items`, one for each spec that is not None, with `specs`, by putting None in the other places."""
    remaining = iter(items)
    return [None if spec is None else next(remaining) for spec in specs]


class _RecordedOperation(NamedTuple):
    operation: Operation
    n_inputs: int
    cache_index: int | None


class _Recorder:
    """Runs the model on stand-in caches, and numbers the native operations that it applies."""

    def __init__(self) -> None:
        self._operations: list[_RecordedOperation] = []
        self._last_side_effect_outputs: list[mx.array] = []
        """A list with one output of the latest cache update or all-reduce. It is empty until the first of those."""
        self._just_stored_states: list[mx.array] = []
        """The recurrent states that the model has stored in its caches since the last native operation."""
        self.state_specs: tuple[StateSpec, ...] = ()  # The shape and type of each recurrent state after the pass.
        self.deferred: list[CacheBinding] = []  # Functions to call on the real caches before each replay.

    def run(
        self, forward: Forward, arrays: Sequence[Any], caches: PromptCache, offset: mx.array, states: Sequence[Any]
    ) -> list[mx.array]:
        """Run `forward` on `arrays` and on stand-ins for the caches. Fill in `self.state_specs` and `self.deferred`.

        Return the arrays to export: the output, the new recurrent states, and an output of the last cache update or
        all-reduce. Without that last array, MLX would drop cache updates whose results are unused.
        Raises CaptureError if the model updates a KV cache without attending to it.
        """
        stand_ins = self._create_stand_ins(caches, kv_offset=offset, recurrent_states=states)
        output = forward(arrays, replace_leaves(caches, iter(stand_ins)))
        for kv_cache in itertools.filterfalse(is_recurrent, stand_ins):
            called_update_and_fetch = kv_cache.fetched is not None
            if called_update_and_fetch and not kv_cache.is_bound:  # No operation would append the new keys.
                raise CaptureError("a cache is updated outside attention")
            self.deferred += kv_cache.deferred  # Functions to call on the real cache before each replay.
        new_states = [state for cache in stand_ins if is_recurrent(cache) for state in get_states(cache)]
        self.state_specs = describe(new_states)
        return [output, *(state for state in new_states if state is not None), *self._last_side_effect_outputs]

    def _create_stand_ins(self, caches: PromptCache, kv_offset: mx.array, recurrent_states: Sequence[Any]) -> list[Any]:
        """Return a stand-in for each layer's cache. The recurrent caches take their `recurrent_states` in order."""
        remaining_states = iter(recurrent_states)
        stand_ins: list[Any] = []
        for index, cache in enumerate(iter_leaf_caches(caches)):
            if is_recurrent(cache):
                states = [next(remaining_states) for _ in get_states(cache)]
                stand_ins.append(create_recurrent_stand_in(cache, states, on_store=self._just_stored_states.append))
            else:
                stand_ins.append(TracedKVCache(cache, index, kv_offset))
        return stand_ins

    def record(
        self, operation: Operation, inputs: Sequence[mx.array], outputs: Sequence[ArraySpec], cache: Any
    ) -> list[mx.array]:
        """Add a native operation to the graph as a `Depends` primitive, and return placeholders for its outputs.

        `cache` is the KV cache that the operation appends to, or None.
        """
        has_side_effect = cache is not None or operation.is_collective
        placeholders = [mx.broadcast_to(_zero(dtype), shape) for shape, dtype in outputs]
        operation_number = _encode_index(len(self._operations))  # This constant identifies the operation in the export.
        dependencies = [operation_number, *inputs]
        if has_side_effect:  # Run after the previous side effect, so that side effects keep their order.
            dependencies += self._last_side_effect_outputs
        # A recurrent state may be a slice of a large array. Have such states copied out before this operation runs, so
        # that the large array's memory can be reused.
        dependencies += self._just_stored_states
        results: list[mx.array] = mx.depends(placeholders, dependencies)

        cache_index = None if cache is None else cache.index
        self._operations.append(_RecordedOperation(operation, len(inputs), cache_index))
        self._just_stored_states.clear()
        if has_side_effect:
            self._last_side_effect_outputs = results[:1]  # One output is enough to depend on.
        if cache is not None:
            cache.is_bound = True
        return results

    def parse(self, event: dict[str, Any], constants: dict[str, mx.array]) -> Node:
        """Convert an exported primitive to a node. A `Depends` that `record` added becomes its native operation.

        The inputs of such a `Depends` are, in order: a placeholder for each output, a uint64 constant with an index
        into `self._operations`, the operation's real inputs, and arrays that only have to be computed first.
        """
        inputs = event["inputs"]
        outputs = event["outputs"]
        if event["name"] == "Depends":
            n_placeholders = len(outputs)
            index_name, _shape, index_dtype = inputs[n_placeholders]
            if index_dtype == mx.uint64:  # Otherwise the model itself has called `mx.depends`.
                operation, n_inputs, cache_index = self._operations[int(constants[index_name])]
                first_input = n_placeholders + 1
                real_inputs = inputs[first_input : first_input + n_inputs]
                no_arguments = ()  # Only MLX's primitives have arguments, such as an axis.
                return Node("Operation", no_arguments, real_inputs, outputs, operation, cache_index)
        return Node(event["name"], event["arguments"], inputs, outputs)


@lru_cache
def _zero(dtype: mx.Dtype) -> mx.array:
    return mx.array(0, dtype)


def _encode_index(index: int) -> mx.array:
    return mx.array(index, mx.uint64)


def _list_hooks() -> list[tuple[object, str, Callable[..., Any]]]:
    """Return the owner, name and replacement of each function that is patched during a trace."""
    switch_layers = import_model_module("switch_layers")
    rope_cache: dict[object, Any] = {}  # The cosines and sines that all layers of this trace share.
    return [
        (mx, "contiguous", lambda x, **_options: x),  # The export rejects it, and programs choose their own layouts.
        # `sum_gradients(group)` returns a function that affects only gradients, so return the identity instead.
        (distributed, "sum_gradients", lambda _group: lambda x: x),
        # exo's CPU versions of sigmoid and SwiGLU read array values, which a trace lacks. Use MLX's primitives instead.
        (mx, "sigmoid", patches.get_original(mx, "sigmoid")),
        (import_model_module("activations"), "swiglu", lambda gate, x: gate * mx.sigmoid(gate) * x),
        (mx.fast, "rms_norm", _rms_norm),
        (mx.fast, "rope", partial(_rope, rope_cache)),
        (mx.fast, "scaled_dot_product_attention", _attention),
        (ModuleMatmul, "__call__", record_matmul),
        (ModuleMatmul, "gather_matmul", record_matmul),
        (ModuleMatmul, "gather_rows", record_lookup),
        # The expert kernels group the positions themselves.
        (switch_layers, "_gather_sort", lambda x, indices: (x, indices, None)),
        (switch_layers, "_scatter_unsort", lambda x, *_args: x),
    ]


def _rms_norm(x: mx.array, weight: mx.array | None, eps: float) -> Any:
    """Record `mx.fast.rms_norm` as one native operation for float32 input. Leave other types to MLX."""
    if x.dtype != mx.float32:
        return patches.get_original(mx.fast, "rms_norm")(x, weight, eps)
    inputs = [x] if weight is None else [x, weight.astype(mx.float32)]
    operation = RowOperation(f"RMSNorm eps={eps:g}", compile_rms_norm(eps, has_weight=weight is not None))
    return apply(operation, inputs, [(x.shape, x.dtype)])[0]


def _rope(
    rotations: dict[object, Any],
    x: mx.array,
    dims: int,
    *,
    traditional: bool,
    base: float | None,
    scale: float,
    offset: Any,
    freqs: Any = None,
) -> mx.array:
    """Record `mx.fast.rope` on x [B, ..., L, D]. `rotations` caches the cosines and sines, which the layers share."""
    mx.eval(freqs)  # Evaluate first, because an error during NumPy's implicit evaluation would abort the process.
    # The frequencies are given either by `base` or by `freqs`. The cache key must be hashable, so `freqs` become bytes.
    base_or_freqs = base if freqs is None else np.asarray(freqs.astype(mx.float32)).tobytes()
    length = x.shape[-2]
    key = id(offset), x.ndim, length, dims, scale, base_or_freqs
    if key not in rotations:
        cos_and_sin = _compute_rotations(offset, x.ndim, length, dims, scale, base_or_freqs)
        rotations[key] = offset, cos_and_sin  # Keep `offset` alive, so that no other object gets its `id`.
    _, (cosines, sines) = rotations[key]
    inputs = [x.astype(mx.float32), cosines, sines]
    interleaved = traditional  # MLX's "traditional" RoPE rotates pairs of adjacent features.
    operation = RowOperation(f"RoPE dims={dims} interleaved={interleaved}", compile_rope(dims, interleaved=interleaved))
    [out] = apply(operation, inputs, [(x.shape, mx.float32)])
    return out.astype(x.dtype)


def _compute_rotations(
    offset: Any, n_axes: int, length: int, n_features: int, scale: float, base_or_freqs: Any
) -> tuple[mx.array, mx.array]:
    """Return RoPE's cosines and sines for `length` positions from `offset`, which is a scalar or one per batch row.

    The results have `n_axes` axes. The shapes in the comments are for 4 axes, and B is 1 for a scalar offset.
    """
    unit_axes = [1] * (n_axes - 1)
    starts = mx.array(offset).astype(mx.float32).reshape(-1, *unit_axes)  # [B, 1, 1, 1]
    positions = starts + mx.arange(length, dtype=mx.float32)[:, None]  # [B, 1, length, 1]
    angles = positions * scale * mx.array(inverse_frequencies(n_features, base_or_freqs))  # [..., n_features / 2]
    return mx.cos(angles), mx.sin(angles)


def _attention(
    queries: mx.array, keys: Any, values: Any, *, scale: float, mask: Any = None, sinks: mx.array | None = None
) -> mx.array:
    """Record attention to a KV cache. Only the first layer that attends to a cache reserves the new positions.

    Every layer writes the new keys and values, so one that shares a cache rewrites the same positions.

    Raises CaptureError unless `keys` and `values` come straight from `update_and_fetch` and the mask is causal.
    """
    is_from_cache = isinstance(keys, CachedArray) and keys.cache.fetched == (keys, values)
    if not is_from_cache or not isinstance(mask, CausalMask):
        raise CaptureError("attention does not take its keys, values and mask straight from a cache")
    return cached_attention(
        queries,
        keys.new,
        values.new,
        keys.cache,
        reserve=reserve_positions,
        scale=scale,
        window=mask.window,
        sinks=sinks,
        is_shared=keys.cache.is_bound,  # True if an earlier layer has already appended to this cache.
        is_chunked=mask.is_chunked,
    )
