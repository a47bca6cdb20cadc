"""One rank's part of a model of a known family: its layers, with what comes before and after where that is its own.

It knows how a whole model is narrowed to a range of layers without the model noticing, and nothing of how the parts
are joined. Law: the parts, one after another, compute bit for bit what the whole computes. That is why the list of
layers keeps its length (some families choose masks by position) and why the caches of layers that are elsewhere still
count positions (masks and rotations are read off them).

Shapes: B = rows, L = positions of this call, D = hidden size.

A model as the requests at work see it: positions in, logits out, wherever its layers are.

`Forward` is what a way to split a model implements on rank 0. Here are the models that are not split.
"""

import copy
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import mlx.core as mx

from exo_cli.engine.inference.mlx.kv_cache import Cache, Rows
from exo_cli.engine.inference.mlx_lm_imports import model_module, parts_of

Answer = Callable[[], mx.array]
"""Waits for the logits of a step, [B, vocabulary]."""


class Forward(Protocol):
    """A model with the caches of its requests; `rows` are those of this rank, and only `Forward` changes them."""

    rows: Rows
    batches: int
    """So many have steps under way at once, if there are as many who write."""

    @property
    def lazy(self) -> bool:
        """Whether the next `step` only says what is to be computed, so that it can be queued behind the one before."""

    def fork(self, number: int, source: int, length: int) -> None:
        """As `Rows.fork`."""

    def read(self, number: int, tokens: mx.array, wanted: bool) -> mx.array | None:
        """Parts of prompts [B, L] into what rests under `number`; the logits after them, [B, vocabulary], if wanted."""

    def join(self, number: int, count: int, batch: int) -> None:
        """As `Rows.join`, to a batch that has no step under way."""

    def step(self, tokens: mx.array, batch: int) -> Answer:
        """One token for each row of a batch, [B, 1]."""

    def leave(self, row: int, number: int, batch: int) -> None:
        """As `Rows.leave`, from a batch that has no step under way."""

    def drop(self, number: int) -> None:
        """As `Rows.drop`."""

    def clear(self) -> None:
        """As `Rows.clear`. It is what mends a rank that could not compute."""

    def end(self, tasks: int) -> None:
        """Nothing is at work: of the tasks that the ranks were given, the first `tasks` are over."""


class Part(Protocol):
    """What computes: a `Stage`, or a whole model of a family whose parts are not known."""

    def new_cache(self) -> Cache:
        """For one request."""

    def cached(self, cache: Cache) -> list[mx.array]:
        """What of a cache holds numbers here."""

    def from_tokens(self, tokens: mx.array, cache: Cache) -> mx.array:
        """Tokens [B, L] to something for `logits`."""

    def logits(self, hidden: mx.array) -> mx.array:
        """The logits at the last of the positions, [B, vocabulary]."""


class Whole:
    """A model of any family that mlx_lm has; nothing is known of its parts."""

    def __init__(self, model: Any, new_cache: Any) -> None:
        """`new_cache` makes the cache of a request for `model`."""
        self._model, self._new_cache = model, new_cache

    def new_cache(self) -> Cache:
        """As `Part` says."""
        return list(self._new_cache(self._model))

    def cached(self, cache: Cache) -> list[mx.array]:
        """As `Part` says."""
        return [entry.state for entry in cache]

    def from_tokens(self, tokens: mx.array, cache: Cache) -> mx.array:
        """The logits of all positions."""
        every: mx.array = self._model(tokens, cache=cache)
        return every

    def logits(self, hidden: mx.array) -> mx.array:
        """As `Part` says."""
        return hidden[:, -1, :]


class Alone:
    """A model with all its layers here. Implements `Forward`."""

    batches = 1

    def __init__(self, part: Part, *, at_once: bool = False) -> None:
        """Use a part that is everything. `at_once`: it computes a single position as soon as it is asked to."""
        self._part, self._at_once = part, at_once
        self.rows = Rows(part.new_cache)
        self.fork, self.join, self.leave = self.rows.fork, self.rows.join, self.rows.leave
        self.drop, self.clear = self.rows.drop, self.rows.clear

    @property
    def lazy(self) -> bool:
        """As `Forward` says."""
        return not self._at_once or self.rows.count(0) > 1

    def read(self, number: int, tokens: mx.array, wanted: bool) -> mx.array | None:
        """As `Forward` says."""
        cache = self.rows.at_rest(number)
        hidden = self._part.from_tokens(tokens, cache)
        if wanted:
            return self._part.logits(hidden)
        mx.eval(self._part.cached(cache))
        return None

    def step(self, tokens: mx.array, batch: int) -> Answer:
        """As `Forward` says."""
        logits = self._part.logits(self._part.from_tokens(tokens, self.rows.batch(batch)))
        return lambda: logits

    def end(self, tasks: int) -> None:
        """Nobody waits; buffers that nobody uses go back to the system."""
        mx.clear_cache()


@dataclass(frozen=True, slots=True)
class Share:
    """What a rank has of a model: these layers; the embedding and the head too, where it `leads`."""

    layers: range
    leads: bool = True


class Stage:
    """A narrowed model after its weights are in place."""

    def __init__(self, model: Any, share: Share) -> None:
        """Take over a model that `narrow` has narrowed to `share`."""
        self._model, self._layers = model, share.layers
        parts = parts_of(model)
        self._inner = parts.inner
        self.hidden_size = int(parts.text.args.hidden_size)
        """D."""
        # The final norm belongs to the head, which is rank 0's wherever the last layer is.
        self._norm = self._inner.norm if share.leads else None
        self._inner.norm = _passing
        self._head = _head_of(parts.text, self._inner) if share.leads else None
        self._entry = _Entry(self._inner.layers[share.layers.start])
        self._inner.layers[share.layers.start] = self._entry

    def new_cache(self) -> list[Any]:
        """The cache of one task."""
        return list(model_module("cache").make_prompt_cache(self._model))

    def cached(self, cache: list[Any]) -> list[mx.array]:
        """What of a cache holds numbers here."""
        return [part for entry in cache for part in (entry.keys, entry.values) if part is not None]

    def counted(self, cache: list[Any]) -> list[mx.array]:
        """What of a cache only counts positions, for layers that are elsewhere: no result depends on it by itself."""
        elsewhere = [entry for at, entry in enumerate(cache) if at not in self._layers]
        return self.cached(elsewhere)

    def from_tokens(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        """Tokens [B, L] through the embedding and the layers of the first rank: [B, L, D], not normed."""
        hidden: mx.array = self._inner(tokens, cache=cache)
        return hidden

    def embedded(self, tokens: mx.array) -> mx.array:
        """Tokens [B, L] as what comes into the first layer, [B, L, D]. First rank only."""
        hidden: mx.array = self._inner.embed_tokens(tokens)
        return hidden

    def from_hidden(self, hidden: mx.array, cache: list[Any]) -> mx.array:
        """What was computed elsewhere, [B, L, D], through the layers of this rank."""
        self._entry.incoming = hidden
        try:
            return self.from_tokens(mx.zeros(hidden.shape[:2], mx.int32), cache)
        finally:
            self._entry.incoming = None

    def logits(self, hidden: mx.array) -> mx.array:
        """The last of the positions [B, L, D] through norm and head: [B, vocabulary]. First rank only."""
        assert self._norm is not None, "norm and head are on the first rank"
        assert self._head is not None, "norm and head are on the first rank"
        logits: mx.array = self._head(self._norm(hidden[:, -1:, :]))
        return logits[:, -1, :]


def narrow(model: Any, share: Share) -> None:
    """Take away what is not this rank's, before or after weights are put in place, but before they are read."""
    parts = parts_of(model)
    inner, everything = parts.inner, parts.inner.layers
    inner.layers = [layer if at in share.layers else _Elsewhere(layer) for at, layer in enumerate(everything)]
    if not share.leads:
        inner.embed_tokens = _Blank(int(parts.text.args.hidden_size))
        inner.norm = _passing
        parts.text.pop("lm_head", None)


def _passing(hidden: mx.array) -> mx.array:
    return hidden


def _head_of(text: Any, inner: Any) -> Any:
    """What a family does after its last norm, whatever that is: the model around an inner part that does nothing."""
    head = copy.copy(text)
    head.model = _Through(inner)
    return head


class _Through:
    """Stands for the inner part of a model and gives back what it gets."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __call__(self, hidden: mx.array, *_args: Any, **_options: Any) -> mx.array:
        return hidden

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class _Blank:
    """Stands for the embedding on a rank that gets hidden states: the right shape, no weights."""

    def __init__(self, hidden_size: int) -> None:
        self._hidden_size = hidden_size

    def __call__(self, tokens: mx.array) -> mx.array:
        return mx.zeros((*tokens.shape, self._hidden_size))


class _Elsewhere:
    """Stands for a layer that another rank has. Its cache counts positions, as that of the layer does there."""

    def __init__(self, layer: Any) -> None:
        # Families ask their layers what kind they are (sliding or not), on every rank.
        kinds = {name: fact for name, fact in vars(layer).items() if isinstance(fact, bool | int | float | str)}
        self.__dict__.update(kinds)

    def __call__(self, hidden: mx.array, *others: Any, **named: Any) -> mx.array:
        # The cache comes last, whatever else a family gives its layers.
        cache = named["cache"] if "cache" in named else others[-1]
        if cache is not None:
            # One number a position: the least with which a cache of any kind counts as it does there.
            nothing = mx.zeros((hidden.shape[0], 1, hidden.shape[1], 1))
            cache.update_and_fetch(nothing, nothing)
        return hidden


class _Entry:
    """The first layer of a rank: it goes on from what was computed elsewhere, if anything was."""

    def __init__(self, layer: Any) -> None:
        self._layer = layer
        self.incoming: mx.array | None = None

    def __call__(self, hidden: mx.array, *others: Any, **named: Any) -> mx.array:
        out: mx.array = self._layer(hidden if self.incoming is None else self.incoming, *others, **named)
        return out

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)
