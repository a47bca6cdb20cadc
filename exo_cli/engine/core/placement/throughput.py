"""Predict the decode rate of one request from measured node speeds and links.

A token reads every active weight once (Pope et al., "Efficiently Scaling Transformer Inference", 2022), and a message
costs latency plus size over bandwidth. Pipeline stages and hops add up. Tensor-parallel ranks wait for the slowest rank
and link. Attention over a long context and other load are ignored.
"""

import copy
from collections.abc import Sequence
from itertools import accumulate
from operator import truediv

from exo_cli.engine.core.links import best_links
from exo_cli.engine.core.placement.engines import has_gpu
from exo_cli.engine.core.placement.memory import bits_per_weight, weights_per_second
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State

# Fixed costs. The CPU figures are checked by `python -m bench speed`; the GPU figures are assumptions.
_CPU_TOKEN_SECONDS, _GPU_TOKEN_SECONDS = 2e-3, 1e-3
_CPU_LAYER_SECONDS, _GPU_LAYER_SECONDS = 1e-4, 5e-5
_STAGE_SECONDS = 1e-3
_DIRECT_STEP_SECONDS, _MLX_RING_STEP_SECONDS = 5e-5, 3e-4

# Assumptions about speculation. A coding agent copies about a third of its output, in runs of a few full windows.
_COPIED_FRACTION, _WINDOW_POSITIONS, _WINDOWS_PER_COPY = 1 / 3, 8, 4
_MODEL_ACCEPTANCE = 0.75
_DENSE_POSITION_COST, _MOE_POSITION_COST = 0.15, 0.55
"""What each further position adds to the compute time of a step. Each one reads its own experts."""

_SAME_HOST_LINK, _UNMEASURED_LINK = (4e-5, 2e9), (4e-3, 12.5e6)
"""Round-trip seconds and bytes per second. A link counts as Wi-Fi until it is measured."""


def ring_hops(node_ids: Sequence[str]) -> list[tuple[str, str]]:
    """Return the (source, sink) pairs that carry activations, in rank order."""
    return list(zip(node_ids, (*node_ids[1:], node_ids[0]), strict=True)) if len(node_ids) > 1 else []


class DecodeModel:
    """The cost of one token of a model on a cluster. `rates` has the weights per second of each measured node."""

    def __init__(self, state: State, command: PlaceInstance) -> None:
        self.links, self._command = best_links(state), command
        self._card = card = command.model_card
        self._n_positions = 1
        facts = {node_id: node.facts for node_id, node in state.nodes.items()}
        self.rates = {node_id: rate for node_id, each in facts.items() if (rate := weights_per_second(each, card))}
        self._gpus = {node_id for node_id, each in facts.items() if has_gpu(each)}
        self._hosts = {node_id: "".join(each.addresses[:1]).rpartition(":")[0] for node_id, each in facts.items()}
        specs, weights_per_byte = card.layout.layers if card.layout else [], 8 / bits_per_weight(card)
        sizes = [spec.active_bytes for spec in specs] or [card.layer_bytes] * card.n_layers
        self._cumulative_weights = [size * weights_per_byte for size in accumulate(sizes, initial=0)]
        self._replicated_weights = sum(spec.replicated_bytes for spec in specs) * weights_per_byte
        attention = sum(spec.mixer_bytes for spec in specs if spec.attention) * weights_per_byte
        recurrent = sum(spec.mixer_bytes for spec in specs if not spec.attention) * weights_per_byte
        mlp = self._cumulative_weights[-1] - self._replicated_weights - attention - recurrent
        self._block_weights = attention, recurrent, mlp  # as in a `TensorSlice`

    def tokens_per_second(
        self, node_ids: Sequence[str], layers: Sequence[range], shares: Sequence[int]
    ) -> float | None:
        """Return the rate to show to users, or None for a node, engine or transport that was not measured."""
        is_modeled = self._command.engine == "mlx" and self._command.transport != "rdma"
        if not is_modeled or not all(node_id in self.rates for node_id in node_ids):
            return None
        return float(f"{1 / self.token_seconds(node_ids, layers, shares):.3g}")

    def token_seconds(self, node_ids: Sequence[str], layers: Sequence[range], shares: Sequence[int]) -> float:
        """Return the time per token if `node_ids[rank]` holds `layers[rank]`, or with `shares` a slice of them.

        All nodes must be measured.
        """
        card, first = self._card, node_ids[0]
        seconds = card.vocab_size * card.hidden_size / self.rates[first]
        seconds += _GPU_TOKEN_SECONDS if first in self._gpus else _CPU_TOKEN_SECONDS
        hops = [_STAGE_SECONDS + self.transfer_seconds(*hop) for hop in ring_hops(node_ids)]
        if not shares:
            return seconds + sum(map(self.compute_seconds, node_ids, layers)) + sum(hops)
        seconds += self._sliced_seconds(node_ids, shares)
        return seconds + sum(hops[:-1]) + 2 * card.n_layers * self._all_reduce_seconds(node_ids)

    def speculative_seconds(self, node_ids: Sequence[str], layers: Sequence[range], shares: Sequence[int]) -> float:
        """Return the mean time per token with the placement's speculation, which pays each latency less often."""
        plain, draft = self.token_seconds(node_ids, layers, shares), self._command.draft or "lookup"
        if draft == "none" or self._command.engine != "mlx":
            return plain
        window = self._for_window(_WINDOW_POSITIONS)
        latency = interval = window.token_seconds(node_ids, layers, shares)
        if not shares:  # Windows follow one another through a pipeline. Rank 0 also runs the LM head.
            first = window.token_seconds(node_ids[:1], layers[:1], ())
            interval = max(first, *map(window.compute_seconds, node_ids, layers), latency / _WINDOWS_PER_COPY)
        copied = (latency + (_WINDOWS_PER_COPY - 1) * interval) / ((_WINDOWS_PER_COPY - 0.5) * _WINDOW_POSITIONS)
        if draft != "lookup":  # A model drafts new text too.
            plain = min(plain, self._for_window(2).token_seconds(node_ids, layers, shares) / (1 + _MODEL_ACCEPTANCE))
        return (1 - _COPIED_FRACTION) * plain + _COPIED_FRACTION * min(plain, copied)

    def _for_window(self, n_positions: int) -> "DecodeModel":
        """Return a model whose steps verify `n_positions` at once."""
        has_experts = self._card.layout is not None and any(spec.inactive_bytes for spec in self._card.layout.specs)
        slowdown = 1 + (n_positions - 1) * (_MOE_POSITION_COST if has_experts else _DENSE_POSITION_COST)
        model = copy.copy(self)
        model._n_positions, model.rates = (
            n_positions,
            {node_id: rate / slowdown for node_id, rate in self.rates.items()},
        )
        return model

    def compute_seconds(self, node_id: str, layers: range) -> float:
        """Return the time that a node takes for the whole of `layers`."""
        n_weights = self._cumulative_weights[layers.stop] - self._cumulative_weights[layers.start]
        return n_weights / self.rates[node_id] + len(layers) * self._layer_overhead_seconds(node_id)

    def _sliced_seconds(self, node_ids: Sequence[str], shares: Sequence[int]) -> float:
        """Each block ends in an all-reduce, so it takes as long as on the rank that is slowest at its part."""
        rates, by_block = (
            [self.rates[node_id] for node_id in node_ids],
            zip(*self._card.tensor_slices(shares), strict=True),
        )
        seconds = sum(
            n_weights * float(max(map(truediv, fractions, rates)))
            for n_weights, fractions in zip(self._block_weights, by_block, strict=True)
        )
        overhead = self._card.n_layers * max(map(self._layer_overhead_seconds, node_ids))
        return seconds + self._replicated_weights / min(rates) + overhead

    def _layer_overhead_seconds(self, node_id: str) -> float:
        return _GPU_LAYER_SECONDS if node_id in self._gpus else _CPU_LAYER_SECONDS

    def transfer_seconds(self, source: str, sink: str, n_parts: int = 1) -> float:
        """Return the time to send one of `n_parts` of a token's hidden state, which is float32 from a CPU."""
        edge = self.links.get((source, sink))
        if edge is not None and edge.rtt_seconds is not None:
            rtt_seconds, bandwidth = edge.rtt_seconds, edge.bytes_per_second or _UNMEASURED_LINK[1]
        else:
            rtt_seconds, bandwidth = _SAME_HOST_LINK if self._hosts[source] == self._hosts[sink] else _UNMEASURED_LINK
        size_bytes = self._n_positions * self._card.hidden_size * (2 if source in self._gpus else 4)
        return rtt_seconds / 2 + size_bytes / n_parts / bandwidth

    def _all_reduce_seconds(self, node_ids: Sequence[str]) -> float:
        """CPU ranks pass whole vectors in N - 1 steps. MLX's ring passes 1/N of one in twice as many."""
        n, hops = len(node_ids), ring_hops(node_ids)
        if self._gpus.isdisjoint(node_ids):
            return (n - 1) * (_DIRECT_STEP_SECONDS + max(self.transfer_seconds(*hop) for hop in hops))
        return 2 * (n - 1) * (_MLX_RING_STEP_SECONDS + max(self.transfer_seconds(*hop, n) for hop in hops))
