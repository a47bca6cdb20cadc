"""Ranks without a network, or without a model: what they tell each other, and when, is what counts."""

from contextlib import nullcontext

from exo_cli.engine.inference.mlx.model_runner import Alone
from exo_cli.engine.inference.mlx.parallel.ring import Op


class Link:
    """What a rank says to the next one, without a network; mlx's ring has the same methods."""

    def __init__(self, rank, size, incoming, outgoing):
        self.rank, self.size = rank, size
        self._incoming, self._outgoing = incoming, outgoing
        self.said = []

    def send(self, header, hidden=None, *, waits=True):
        assert (hidden is not None) == (header.op is Op.COMPUTE)
        assert waits == (self.rank < self.size - 1)
        self.said.append(header)
        self._outgoing.put((header, hidden))

    def receive(self):
        header, self._hidden = self._incoming.get(timeout=10)
        return header

    def together(self):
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

    def cached(self, _cache):
        return []

    counted = cached

    def from_tokens(self, tokens, _cache):
        return tokens[..., None]

    def from_hidden(self, hidden, _cache):
        self._calls += 1
        if self._calls in self._fails_at:
            raise MemoryError("no room")
        return hidden + 1

    def logits(self, hidden):
        return hidden


class Several(Alone):
    """With two batches that have steps under way, as ranks of a pipeline have. None may be changed meanwhile."""

    lazy = False
    batches = 2

    def __init__(self, stage):
        super().__init__(stage)
        self.under_way = set()
        self.clear = lambda: self.under_way.clear() or self.rows.clear()
        self.join, self.leave = self._changed(self.rows.join), self._changed(self.rows.leave)

    def _changed(self, change):
        def changed(row, number, batch):
            assert batch not in self.under_way
            change(row, number, batch)

        return changed

    def step(self, tokens, batch):
        assert batch not in self.under_way
        self.under_way.add(batch)
        answer = super().step(tokens, batch)
        return lambda: self.under_way.remove(batch) or answer()
