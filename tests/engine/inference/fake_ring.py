"""Ranks without a network, or without a model: what they tell each other, and when, is what counts."""

from contextlib import nullcontext

from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from exo_cli.engine.inference.mlx.parallel.ring import Op


class Link:
    """What a rank says to the next one, without a network; mlx's ring has the same methods."""

    def __init__(self, rank, size, incoming, outgoing):
        self.rank, self.size = rank, size
        self._incoming, self._outgoing = incoming, outgoing
        self.said = []

    def send(self, header, hidden=None, *, blocking=True):
        assert (hidden is not None) == (header.op is Op.COMPUTE)
        assert blocking == (self.rank < self.size - 1)
        self.said.append(header)
        self._outgoing.put((header, hidden))

    def receive(self):
        header, self._hidden = self._incoming.get(timeout=10)
        return header

    def guard_communication(self):
        return nullcontext()

    def receive_hidden(self, _header, _hidden_size):
        return self._hidden


class Layers:
    """A stage that adds one, and fails at the calls told."""

    hidden_size = 1

    def __init__(self, fails_at=()):
        self._fails_at, self._calls = fails_at, 0

    def new_cache(self):
        return []

    def cache_arrays(self, _cache):
        return []

    counted = cache_arrays

    def forward_tokens(self, tokens, _cache):
        return tokens[..., None]

    def from_hidden(self, hidden, _cache):
        self._calls += 1
        if self._calls in self._fails_at:
            raise MemoryError("no room")
        return hidden + 1

    def compute_logits(self, hidden):
        return hidden


class Several(LocalModelRunner):
    """With two batches that have steps under way, as ranks of a pipeline have. None may be changed meanwhile."""

    is_lazy = False
    num_microbatches = 2

    def __init__(self, stage):
        super().__init__(stage)
        self.under_way = set()
        self.clear = lambda: self.under_way.clear() or self.kv_caches.clear()
        self.add_to_batch, self.remove_from_batch = (
            self._changed(self.kv_caches.add_to_batch),
            self._changed(self.kv_caches.remove_from_batch),
        )

    def _changed(self, change):
        def changed(row, number, batch):
            assert batch not in self.under_way
            change(row, number, batch)

        return changed

    def decode(self, tokens, batch):
        assert batch not in self.under_way
        self.under_way.add(batch)
        answer = super().decode(tokens, batch)
        return lambda: self.under_way.remove(batch) or answer()
