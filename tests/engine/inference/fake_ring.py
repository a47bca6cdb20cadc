"""Fake rings, stages, costs and model runners for testing the protocol between ranks."""

import math
from contextlib import nullcontext

from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from exo_cli.engine.inference.mlx.parallel.ring import Op
from exo_cli.engine.inference.mlx.spec_decode.draft_budget import DraftBudget
from exo_cli.engine.inference.mlx.spec_decode.draft_costs import DraftCosts, WindowCost


class FakeRing:
    """An implementation of the `Ring` interface over in-memory queues."""

    def __init__(self, rank, size, incoming, outgoing):
        self.rank, self.size = rank, size
        self._incoming, self._outgoing = incoming, outgoing
        self.sent = []

    def send(self, header, hidden=None, *, blocking=True):
        assert (hidden is not None) == (header.op is Op.COMPUTE)
        assert blocking == (self.rank < self.size - 1)
        self.sent.append(header)
        self._outgoing.put((header, hidden))

    def receive(self):
        header, self._hidden = self._incoming.get(timeout=60)
        return header

    def barrier(self):
        self.sent.append("barrier")

    def guard_communication(self):
        return nullcontext()

    def receive_hidden(self, _header, _hidden_size):
        return self._hidden


class FakeStage:
    """A stage that adds 1 to its input and raises on the call numbers in `fails_at`."""

    hidden_size = 1
    allows_padded_prefill = True

    def __init__(self, fails_at=()):
        self._fails_at, self._calls = fails_at, 0

    def new_cache(self):
        return []

    def forward_tokens(self, tokens, _cache):
        return tokens[..., None]

    def embed(self, tokens):
        return tokens[..., None]

    def forward_hidden(self, hidden, _cache):
        self._calls += 1
        if self._calls in self._fails_at:
            raise MemoryError("out of memory")
        return hidden + 1

    def compute_logits(self, hidden):
        return hidden


class FixedCosts(DraftCosts):
    """Verification costs by draft length, which no timing changes."""

    def __init__(self, latencies):
        super().__init__()
        self._latencies = latencies

    def estimate_windows(self, *, explore):
        return {length: WindowCost(latency, latency) for length, latency in self._latencies.items()}

    def record_window(self, length, *_):
        return self._latencies[length]

    def record_draft_token(self, _seconds):
        pass


class UnlimitedBudget(DraftBudget):
    def __init__(self):
        super().__init__(math.inf)

    def start_request(self):
        pass


class MicrobatchRunner(LocalModelRunner):
    """A model runner with two microbatches, like a pipeline. Asserts that no in-flight batch is modified."""

    is_lazy = False
    num_microbatches = 2

    def __init__(self, stage):
        super().__init__(stage)
        self.in_flight = set()
        self.clear = lambda: self.in_flight.clear() or self.kv_caches.clear()
        self.add_to_batch, self.remove_from_batch = (
            self._require_idle_batch(self.kv_caches.add_to_batch),
            self._require_idle_batch(self.kv_caches.remove_from_batch),
        )

    def _require_idle_batch(self, operation):
        def checked_operation(row, cache_id, batch):
            assert batch not in self.in_flight
            operation(row, cache_id, batch)

        return checked_operation

    def decode(self, tokens, batch, n_tentative=0, n_recomputed=0):
        assert batch not in self.in_flight
        if n_recomputed < tokens.shape[1]:
            self.in_flight.add(batch)
        future = super().decode(tokens, batch, n_tentative, n_recomputed)
        return lambda: self.in_flight.remove(batch) or future()
