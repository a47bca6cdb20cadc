"""Run some of a model's layers inside its own forward pass, which supplies their masks, caches and positions."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import mlx.core as mx

from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, iter_leaf_caches
from exo_cli.engine.inference.mlx.caches.rank_cache import advance_placeholders, can_advance
from exo_cli.engine.inference.mlx.stages.dataflow import RESULT, get_dataflow
from exo_cli.engine.inference.mlx.stages.frames import Activation
from exo_cli.engine.inference.mlx.stages.layer_hooks import hook_layers
from exo_cli.engine.inference.mlx.stages.trees import Path, get_node, is_cache, set_node

Arrays = dict[Activation, mx.array]


class _LayersDone(Exception):  # noqa: N818  # Not an error.
    """Ends a forward pass before its LM head."""


def _select_activations(by_path: dict[Path, Activation], wanted: set[Activation]) -> list[tuple[Path, Activation]]:
    return [(path, activation) for path, activation in by_path.items() if activation in wanted]


class PartialPass:
    """A forward pass that skips all but `layers`, replacing the activations `incoming` and collecting `outgoing`.

    A skipped layer returns zeros and only advances its caches, from which the model may derive masks and offsets.
    """

    def __init__(
        self, model: Any, layers: range, incoming: Sequence[Activation], outgoing: Sequence[Activation]
    ) -> None:
        self._model = model
        self._layers = layers
        self._dataflow = get_dataflow(model)
        self.incoming = incoming
        self.outgoing = outgoing
        flows = self._dataflow.layers
        received = set(incoming)
        sent = set(outgoing) - received
        # Producer -1 is the code outside the layers, such as the embedding. Its arrays appear only as layers' inputs.
        sent_from_outside = {activation for activation in sent if activation.producer < 0}
        # For each layer: the inputs into which received arrays are injected, and the inputs and outputs to send on.
        self._injected = [_select_activations(flow.inputs, received) for flow in flows]
        self._collected_inputs = [_select_activations(flow.inputs, sent_from_outside) for flow in flows]
        self._collected_outputs = [_select_activations(flow.outputs, sent) for flow in flows]
        self._last_layer = len(flows) - 1
        self._hooked_layers = []  # All other layers run without interception.
        for index in range(len(flows)):
            is_boundary = self._injected[index] or self._collected_inputs[index] or self._collected_outputs[index]
            if index not in layers or index == self._last_layer or is_boundary:
                self._hooked_layers.append(index)
        self._cache_sources: list[int] | None = None

    def run_layers(self, tokens: mx.array, cache: PromptCache | None, arrays: Arrays, **options: Any) -> Arrays:
        """Return the incoming `arrays` and the outgoing ones. The pass stops after the layers."""
        arrays = dict(arrays)
        with suppress(_LayersDone):
            self._run(tokens, self._substitute_caches(cache) if cache else cache, arrays, options, stops=True)
        return arrays

    def run_head(self, tokens: mx.array, arrays: Arrays) -> mx.array:
        """Return the logits [B, L, V], given the outputs of the last layer."""
        return self._run(tokens, None, arrays, {}, stops=False)

    def _run(
        self, tokens: mx.array, cache: PromptCache | None, arrays: Arrays, options: dict[str, Any], *, stops: bool
    ) -> mx.array:
        zeros: dict[object, mx.array] = {}  # The skipped layers of this pass share their outputs.
        hook = partial(self._call_layer, tokens.shape, arrays, zeros, stops)
        with hook_layers(self._dataflow.slots, self._hooked_layers, hook):
            logits: mx.array = self._model(tokens, cache=cache, **options)
        return logits

    def _call_layer(
        self,
        shape: tuple[int, ...],
        arrays: Arrays,
        zeros: dict[object, mx.array],
        stops: bool,
        index: int,
        layer: Any,
        args: list[Any],
        kwargs: dict[str, Any],
    ) -> Any:
        """Run a layer of this pass or skip any other, reading incoming activations from `arrays` and adding outgoing.

        `shape` is the tokens' (B, L), and `zeros` memoizes the outputs of skipped layers. With `stops`, raise
        `_LayersDone` after the last layer, so that the LM head does not run.
        """
        call: list[Any] = [args, kwargs, None]  # A path addresses a node in this tree. The last slot is `RESULT`.
        for path, activation in self._collected_inputs[index]:
            arrays.setdefault(activation, get_node(call, path))
        if index in self._layers:
            for path, activation in self._injected[index]:
                set_node(call, path, arrays[activation])
            call[RESULT] = layer(*args, **kwargs)
            for path, activation in self._collected_outputs[index]:
                arrays[activation] = get_node(call, path)
        else:
            self._skip_layer(index, call, shape, arrays, zeros)
        if stops:
            # A pass without layers is done as soon as it has collected all that it must send.
            is_done_early = not self._layers and all(activation in arrays for activation in self.outgoing)
            if index == self._last_layer or is_done_early:
                raise _LayersDone
        return call[RESULT]

    def _skip_layer(
        self, index: int, call: list[Any], shape: tuple[int, ...], arrays: Arrays, zeros: dict[object, mx.array]
    ) -> None:
        """Advance a skipped layer's caches, and put its outputs in `call`: from `arrays` if present, else zeros."""
        flow = self._dataflow.layers[index]
        if flow.owns_cache:
            args, kwargs, _ = call
            layer_caches = filter(is_cache, (*args, *kwargs.values()))
            advance_placeholders(iter_leaf_caches(layer_caches), *shape)
        # Imitate the parts of the result that are not activations: each is an argument that is passed through, or None.
        for path, argument_path in flow.result_nodes.items():
            passed_through = get_node(call, argument_path) if argument_path else None
            set_node(call, path, passed_through)
        for path, activation in flow.outputs.items():
            layout = (activation.axes, activation.token_shape)
            if layout not in zeros:
                zeros[layout] = activation.from_rows(mx.zeros((*shape, activation.width)))
            set_node(call, path, arrays.get(activation, zeros[layout]))

    def _substitute_caches(self, cache: PromptCache) -> PromptCache:
        """Return the caches to pass to the model, with local ones in place of remote ones that cannot be advanced."""
        if self._cache_sources is None:
            self._cache_sources = self._choose_cache_sources(cache)
        return [cache[index] for index in self._cache_sources]

    def _choose_cache_sources(self, cache: PromptCache) -> list[int]:
        """Return, for each layer cache, the index of the cache that the model is given in its place.

        That is its own index, except for another rank's cache of a class that cannot be advanced. A local cache of the
        same class then replaces it, so that the model reads correct offsets.
        """
        owners = iter(self._dataflow.cache_owners)  # The owning layer of each leaf cache, in order.
        remote = set[int]()
        for index, layer_cache in enumerate(cache):
            leaf_owners = [next(owners) for _ in iter_leaf_caches([layer_cache])]
            if any(owner is not None and owner not in self._layers for owner in leaf_owners):
                remote.add(index)
        local_by_class = {type(layer_cache): index for index, layer_cache in enumerate(cache) if index not in remote}
        sources = list(range(len(cache)))
        for index in remote:
            remote_cache = cache[index]
            is_compound = hasattr(remote_cache, "caches")  # Its members are advanced one by one.
            if not is_compound and not can_advance(remote_cache):
                sources[index] = local_by_class.get(type(remote_cache), index)
        return sources
