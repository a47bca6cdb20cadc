"""Tensor: a part of every layer on each rank, and sums over the ring in each layer.

Rank 0 embeds the tokens and gives what comes into the first layer to the others. From there on all compute the same
step at once: mlx_lm's own cut layers add up what the ranks have, so that all of them know what comes out of a layer.

Nobody can stop in the middle of a sum. A rank that cannot compute has lost its group, and they begin anew together.
"""

from typing import Any

import mlx.core as mx

from exo_cli.engine.inference import EngineError, GroupLostError
from exo_cli.engine.inference.mlx.kv_cache import Cache
from exo_cli.engine.inference.mlx.model_runner import Answer, Stage
from exo_cli.engine.inference.mlx.parallel.ring import Following, Header, Leading, Ring
from exo_cli.engine.inference.mlx_lm_imports import parts_of

_HEADS = ("n_heads", "n_kv_heads", "num_attention_heads", "num_key_value_heads")


def cut(model: Any, ring: Ring) -> None:
    """Leave this rank's part of each layer.

    Raises:
        EngineError: the layers have no such parts.
    """
    for layer in parts_of(model).inner.layers:
        # mlx_lm would round these down, and compute nonsense.
        if any(getattr(layer.self_attn, name, 0) % ring.size for name in _HEADS):
            raise EngineError(f"{ring.size} ranks cannot share the heads of the model equally", "unsupported_model")
    try:
        model.shard(ring.group)
    except ValueError as error:
        raise EngineError(f"{ring.size} ranks cannot share the layers: {error}", "unsupported_model") from error


class Lead(Leading):
    """Rank 0."""

    def _compute(self, tokens: mx.array, cache: Cache, header: Header) -> Answer:
        hidden = self._stage.embedded(tokens)
        self._ring.send(header, hidden)
        hidden = _through(self._stage, self._ring, hidden, cache)
        return lambda: self._stage.logits(hidden)


class Follower(Following):
    """Any other rank."""

    def _pass_on(self, header: Header) -> None:
        """Give the next rank what it needs before all begin."""
        hidden = self._ring.receive_hidden(header, self._stage.hidden_size)
        if not self._to_lead:
            self._ring.send(header, hidden)
        _through(self._stage, self._ring, hidden, self._cache(header))


def _through(stage: Stage, ring: Ring, hidden: mx.array, cache: Cache) -> mx.array:
    """All layers. Every rank evaluates the same, so that there are as many sums everywhere."""
    try:
        with ring.together():
            hidden = stage.from_hidden(hidden, cache)
            mx.eval(hidden, stage.cached(cache))
    except GroupLostError:
        raise
    except Exception as error:  # Whatever it is, the others are in a sum.
        raise GroupLostError(f"rank {ring.rank} cannot compute its part of the layers: {error}") from error
    return hidden
