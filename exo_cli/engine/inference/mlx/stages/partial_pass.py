"""Run some of a model's layers inside its own forward pass, which supplies their masks, caches and positions.

An `Activation` is a key that identifies an array which passes between layers, and `Arrays` maps such keys to arrays.
A layer's *call* is the list [args, kwargs, result]. A *path* addresses a value in a call, for `get_node` and
`set_node`: (0, 1) is `args[1]`, (1, "mask") is `kwargs["mask"]`, and (2,) is the result. The model's *dataflow* records
the paths at which each layer reads and writes activations.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, iter_leaf_caches
from exo_cli.engine.inference.mlx.caches.rank_cache import advance_placeholders, can_advance
from exo_cli.engine.inference.mlx.stages.dataflow import OUTSIDE_LAYERS, RESULT, get_dataflow
from exo_cli.engine.inference.mlx.stages.frames import Activation
from exo_cli.engine.inference.mlx.stages.layer_hooks import hook_layers
from exo_cli.engine.inference.mlx.stages.trees import Path, get_node, is_cache, set_node

Arrays = dict[Activation, mx.array]


class _LayersDone(Exception):  # noqa: N818  # Not an error.
    """Ends a forward pass before its LM head."""


def _select_activations(by_path: dict[Path, Activation], wanted: set[Activation]) -> list[tuple[Path, Activation]]:
    return [(path, activation) for path, activation in by_path.items() if activation in wanted]


@dataclass(slots=True)
class _PassState:
    """The state of one forward pass over tokens [B, L]. The pass adds its outgoing arrays to `arrays`."""

    tokens_shape: tuple[int, ...]
    arrays: Arrays
    stops_before_head: bool
    zeros_by_layout: dict[object, mx.array] = field(default_factory=dict)

    def get_zeros(self, activation: Activation) -> mx.array:
        """Return zeros in the shape that `activation` has in this pass. Activations of one layout share one array."""
        layout = (activation.axes, activation.token_shape)
        if layout not in self.zeros_by_layout:
            flat_zeros = mx.zeros((*self.tokens_shape, activation.width))  # [B, L, elements per token]
            self.zeros_by_layout[layout] = activation.from_rows(flat_zeros)  # This reshapes and transposes.
        return self.zeros_by_layout[layout]


class PartialPass:
    """A forward pass that runs only `layers`, as one stage of a pipeline does.

    The `incoming` activations come from earlier stages, and are injected into the arguments of the layers. The
    `outgoing` activations are collected for later stages.

    A skipped layer returns zeros. Its caches are *advanced*: their offsets grow as if the layer had run, because the
    model may derive masks and positions from them. Some models have cache classes that cannot be advanced.
    """

    def __init__(
        self, model: Any, layers: range, incoming: Sequence[Activation], outgoing: Sequence[Activation]
    ) -> None:
        self._model = model
        self._layers = layers
        self._dataflow = get_dataflow(model)
        self.incoming = incoming
        self.outgoing = outgoing
        to_inject = set(incoming)
        to_collect = set(outgoing) - to_inject  # An incoming array that is also outgoing is passed on unchanged.
        # No layer outputs arrays such as the embeddings, so those arrays have to be collected from a layer's inputs.
        made_outside_layers = {activation for activation in to_collect if activation.producer == OUTSIDE_LAYERS}
        # For each layer, list the activations to inject or collect, and where they are in the layer's call.
        all_layers = self._dataflow.layers
        self._inputs_to_inject = [_select_activations(layer.inputs, to_inject) for layer in all_layers]
        self._inputs_to_collect = [_select_activations(layer.inputs, made_outside_layers) for layer in all_layers]
        self._outputs_to_collect = [_select_activations(layer.outputs, to_collect) for layer in all_layers]
        self._last_layer = len(all_layers) - 1
        self._intercepted_layers = [index for index in range(len(all_layers)) if self._must_intercept(index)]
        self._cache_sources: list[int] | None = None  # The index of the cache that each layer gets. It is set lazily.

    def _must_intercept(self, index: int) -> bool:
        """Whether the model's call to the layer at `index` must be intercepted."""
        is_skipped = index not in self._layers
        is_last = index == self._last_layer  # Intercepting the last layer can stop the pass before the LM head.
        exchanged = self._inputs_to_inject[index] or self._inputs_to_collect[index] or self._outputs_to_collect[index]
        return is_skipped or is_last or bool(exchanged)

    def run_layers(self, tokens: mx.array, cache: PromptCache | None, arrays: Arrays, **options: Any) -> Arrays:
        """Run the layers on the incoming `arrays`, without the LM head. Return both incoming and outgoing arrays."""
        # The model may read its position from a skipped layer's cache, so replace any cache whose offset lags behind.
        model_cache = self._replace_stale_caches(cache) if cache else cache
        state = _PassState(tokens.shape, dict(arrays), stops_before_head=True)
        with suppress(_LayersDone):  # `stops_before_head` interrupts the model's forward pass with this exception.
            self._run(tokens, model_cache, state, options)  # This adds the outgoing arrays to `state.arrays`.
        return state.arrays

    def run_head(self, tokens: mx.array, arrays: Arrays) -> mx.array:
        """Return the logits [B, L, V], given the outputs of the last layer."""
        state = _PassState(tokens.shape, arrays, stops_before_head=False)
        return self._run(tokens, cache=None, state=state, options={})

    def _run(self, tokens: mx.array, cache: PromptCache | None, state: _PassState, options: dict[str, Any]) -> mx.array:
        """Run the model's own forward pass, with its calls to the intercepted layers redirected to `_call_layer`.

        Return the logits. If `state.stops_before_head` is set, `_LayersDone` is raised instead.
        """
        layer_locations = self._dataflow.slots
        with hook_layers(layer_locations, self._intercepted_layers, hook=partial(self._call_layer, state)):
            logits: mx.array = self._model(tokens, cache=cache, **options)
        return logits

    def _call_layer(self, state: _PassState, index: int, layer: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        """Run or skip the layer at `index`, and return its result. Add any outgoing arrays to `state.arrays`.

        If the pass must stop before the LM head, raise `_LayersDone` once no work remains.
        """
        arrays = state.arrays
        call: list[Any] = [args, kwargs, None]  # A path addresses a value in this list. `call[RESULT]` is the result.
        # An outgoing array such as the embeddings is taken from the first layer that receives it, even a skipped layer.
        for path, activation in self._inputs_to_collect[index]:
            arrays.setdefault(activation, get_node(call, path))
        if index in self._layers:
            for path, activation in self._inputs_to_inject[index]:
                set_node(call, path, arrays[activation])  # This modifies `args` or `kwargs` in place.
            call[RESULT] = layer(*args, **kwargs)
            for path, activation in self._outputs_to_collect[index]:
                arrays[activation] = get_node(call, path)
        else:
            self._skip_layer(state, index, call)
        if state.stops_before_head:
            # A pass without layers, such as one that only embeds tokens, is done once it has all outgoing arrays.
            is_done_early = not self._layers and all(activation in arrays for activation in self.outgoing)
            if index == self._last_layer or is_done_early:
                raise _LayersDone
        return call[RESULT]

    def _skip_layer(self, state: _PassState, index: int, call: list[Any]) -> None:
        """Advance a skipped layer's caches, and imitate its result in `call`, which is [args, kwargs, result].

        Each output activation gets its array from `state.arrays` if it is there, and zeros otherwise.
        """
        flow = self._dataflow.layers[index]
        batch_size, length = state.tokens_shape
        if flow.owns_cache:  # If several layers share a cache, only the first layer advances it.
            args, kwargs, _result = call
            layer_caches = filter(is_cache, (*args, *kwargs.values()))
            advance_placeholders(iter_leaf_caches(layer_caches), rows=batch_size, positions=length)
        # Fill in the parts of the result that are not activations. Where the real layer returns one of its arguments,
        # such as its cache, `argument_path` locates that argument. All other parts become None.
        for result_path, argument_path in flow.result_nodes.items():
            returned_argument = get_node(call, argument_path) if argument_path else None
            set_node(call, result_path, returned_argument)
        for path, activation in flow.outputs.items():
            set_node(call, path, state.arrays.get(activation, state.get_zeros(activation)))

    def _replace_stale_caches(self, cache: PromptCache) -> PromptCache:
        """Return the caches to pass to the model, with an up-to-date cache in place of any that cannot be advanced."""
        if self._cache_sources is None:
            self._cache_sources = self._choose_cache_sources(cache)
        return [cache[index] for index in self._cache_sources]

    def _choose_cache_sources(self, cache: PromptCache) -> list[int]:
        """Return a list `sources`, such that the model gets `cache[sources[i]]` in place of `cache[i]`.

        Normally `sources[i]` is `i`. But if a skipped layer's cache cannot be advanced, its offset would be stale. The
        model then gets a cache of the same class from a layer that runs, if there is such a cache.
        """
        skipped = self._find_skipped_caches(cache)
        active_by_class = {type(layer_cache): index for index, layer_cache in enumerate(cache) if index not in skipped}
        sources = list(range(len(cache)))
        for index in skipped:
            skipped_cache = cache[index]
            is_compound = hasattr(skipped_cache, "caches")  # The members of a compound cache are advanced one by one.
            if not is_compound and not can_advance(skipped_cache):
                sources[index] = active_by_class.get(type(skipped_cache), index)
        return sources

    def _find_skipped_caches(self, cache: PromptCache) -> set[int]:
        """Return the indexes of the entries of `cache` that belong to skipped layers."""
        # An entry may be a compound of several leaf caches, and the dataflow records the owning layer of each leaf.
        entry_of_each_leaf = [index for index, entry in enumerate(cache) for _ in iter_leaf_caches([entry])]
        skipped = set[int]()
        for leaf_index, entry_index in enumerate(entry_of_each_leaf):
            owning_layer = self._dataflow.cache_owners[leaf_index]  # This is None if no layer uses the leaf.
            if owning_layer is not None and owning_layer not in self._layers:
                skipped.add(entry_index)
        return skipped
