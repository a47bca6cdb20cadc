"""The speed model applied to a placed instance: its predicted rates, and what a finished request says about them."""

from typing import NamedTuple

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.observed_speeds import SpeedSample
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.speed import SpeedModel, SpeedSource
from exo_cli.engine.core.placement_options import InstanceOptions, option_values
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import RequestTiming

# Fixed costs and the rounding of times dominate a shorter phase.
_MIN_PREFILL_TOKENS, _MIN_DECODE_STEPS, _MIN_SECONDS = 128, 8, 0.02
_MAX_DRAFTS_PER_STEP = 0.5
"""The cost of a draft token is a guess, so a request with more would say little about the processors."""


class InstanceRates(NamedTuple):
    """The tokens per second of one request that runs alone with a short context, and what each figure rests on."""

    prefill_tokens_per_second: float
    decode_tokens_per_second: float
    prefill_source: SpeedSource
    decode_source: SpeedSource


def create_speed_model(state: State, instance: Instance) -> SpeedModel:
    """Return the speed model of an instance's model and options."""
    card = instance.model_card
    if instance.is_adopted:  # Its size is unknown. Observed requests scale the prediction, so any size will do.
        card = copy_with(card, {"storage_bytes": 1 << 30})
    command = PlaceInstance(model_card=card, engine=instance.engine)
    return SpeedModel(state, copy_with(command, option_values(instance, InstanceOptions)), Ledger(state))


def predict_rates(state: State, instance: Instance) -> InstanceRates | None:
    """Return the prefill and decode rates of an instance on any engine, or None if it has lost a node."""
    if not state.nodes.keys() >= {*instance.node_ids}:
        return None
    model = create_speed_model(state, instance)
    ranks = instance.shards
    return InstanceRates(
        prefill_tokens_per_second=1 / model.prefill_seconds(ranks),
        decode_tokens_per_second=1 / model.step_seconds(ranks),
        prefill_source=model.find_prefill_source(ranks),
        decode_source=model.find_source(ranks),
    )


def sample_speed(state: State, instance: Instance, timing: RequestTiming, usage: Usage) -> SpeedSample | None:
    """Return how much slower than predicted the prefill and decode of a request were, given that it ran alone.

    Return None if the instance has lost a node or pages weights from disk, or if neither phase can be timed reliably.
    """
    ranks = instance.shards
    has_lost_node = any(node_id not in state.nodes for node_id in instance.node_ids)
    reads_disk = any(rank.offload and rank.offload.mapped_bytes for rank in ranks)
    if has_lost_node or reads_disk:
        return None
    n_prefilled = timing.prompt_tokens - timing.cached_tokens
    n_steps = usage.tokens - usage.accepted_draft_tokens - 1  # Accepted drafts and the first token take no decode step.
    can_time_prefill = n_prefilled >= _MIN_PREFILL_TOKENS and timing.prefill_seconds >= _MIN_SECONDS
    has_few_drafts = usage.draft_tokens <= _MAX_DRAFTS_PER_STEP * n_steps
    can_time_decode = n_steps >= _MIN_DECODE_STEPS and timing.decode_seconds >= _MIN_SECONDS and has_few_drafts
    if not can_time_prefill and not can_time_decode:
        return None

    # Predict from the same processor rates (the basis) as earlier samples, so that the slowdowns are comparable.
    model = create_speed_model(state, instance)
    basis = model.find_basis(ranks)
    model = model.with_basis(basis)
    prefill_slowdown = None
    decode_slowdown = None
    if can_time_prefill:
        mean_context = timing.cached_tokens + n_prefilled // 2
        token_seconds = model.prefill_seconds(ranks, context_tokens=mean_context)
        prefill_slowdown = _compute_slowdown(timing.prefill_seconds, n_prefilled * token_seconds)
    if can_time_decode:
        drafts_per_step = usage.draft_tokens / n_steps  # A step verifies these along with its own token.
        step_seconds = model.step_seconds(ranks, n_positions=1 + drafts_per_step)
        mean_context = timing.prompt_tokens + usage.tokens // 2
        step_seconds += model.attention_seconds(ranks, context_tokens=mean_context)
        decode_slowdown = _compute_slowdown(timing.decode_seconds, n_steps * step_seconds)
    return SpeedSample(basis=basis, prefill=prefill_slowdown, decode=decode_slowdown)


def _compute_slowdown(seconds: float, predicted_seconds: float) -> float:
    return min(max(float(f"{seconds / predicted_seconds:.3g}"), 1e-6), 1e6)
