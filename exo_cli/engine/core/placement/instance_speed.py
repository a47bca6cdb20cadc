"""The speed model applied to a placed instance, and what a finished request says about its speed."""

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.observed_speeds import MIN_DEEP_TOKENS, SpeedSample
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.speed import SpeedModel
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.placement_options import InstanceOptions, option_values
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import RequestTiming

# Fixed costs and the rounding of times dominate a shorter phase.
_MIN_PREFILL_TOKENS, _MIN_DECODE_STEPS, _MIN_SECONDS = 128, 8, 0.02
_MAX_DRAFTS_PER_STEP = 0.5
"""The cost of a looked-up draft token is a guess, so a request with more would say little about the processors."""
_MIN_LONG_ANSWER_TOKENS = 128
"""In a long context, two rejected drafts can double the time of a short answer. Over this many tokens they even out."""


def create_speed_model(state: State, instance: Instance) -> SpeedModel:
    """Return the speed model of an instance's model and options."""
    card = instance.model_card
    if instance.is_foreign:  # Its size is unknown. Observed requests scale the prediction, so any size will do.
        card = copy_with(card, {"storage_bytes": 1 << 30})
    command = PlaceInstance(model_card=card, engine=instance.engine)
    options = option_values(instance, InstanceOptions) | {"draft": instance.effective_draft}
    return SpeedModel(state, copy_with(command, options), Ledger(state))


def sample_speed(state: State, instance: Instance, timing: RequestTiming, usage: Usage) -> SpeedSample | None:
    """Return how much slower than predicted the prefill and decode of a request were, given that it ran alone.

    Return None if the instance has lost a node, pages weights from disk or has left the fast kernels, or if neither
    phase can be timed reliably.
    """
    ranks = instance.shards
    has_lost_node = any(node_id not in state.nodes for node_id in instance.node_ids)
    reads_disk = any(rank.offload and rank.offload.mapped_bytes for rank in ranks)
    if has_lost_node or reads_disk or instance.has_float32_cache:
        return None
    model = create_speed_model(state, instance)
    basis = model.find_basis(ranks)
    n_prefilled = timing.prompt_tokens - timing.cached_tokens
    n_steps = usage.tokens - usage.accepted_draft_tokens - 1  # Accepted drafts and the first token take no decode step.
    n_drafts = usage.draft_tokens
    has_few_rejections = n_drafts - usage.accepted_draft_tokens <= _MAX_DRAFTS_PER_STEP * usage.tokens
    has_typical_drafts = has_few_rejections or usage.tokens >= _MIN_LONG_ANSWER_TOKENS
    # A head drafts in every step, and an agent copies in most requests. Their speed is that of their output.
    if basis.model_class.drafts_new_text or (timing.prompt_tokens >= MIN_DEEP_TOKENS and has_typical_drafts):
        n_steps, n_drafts = usage.tokens - 1, 0
    can_time_prefill = n_prefilled >= _MIN_PREFILL_TOKENS and timing.prefill_seconds >= _MIN_SECONDS
    has_few_drafts = n_drafts <= _MAX_DRAFTS_PER_STEP * n_steps
    can_time_decode = n_steps >= _MIN_DECODE_STEPS and timing.decode_seconds >= _MIN_SECONDS and has_few_drafts
    if not can_time_prefill and not can_time_decode:
        return None

    # Predict from the same processor rates (the basis) as earlier samples, so that the slowdowns are comparable.
    model = model.with_basis(basis)
    request = RequestSize(new_tokens=n_prefilled, output_tokens=n_steps, cached_tokens=timing.cached_tokens)
    drafts_per_step = n_drafts / max(1, n_steps)  # A step verifies these along with its own token.
    predicted = model.estimate(ranks, request, n_positions=1 + drafts_per_step)
    return SpeedSample(
        basis=basis,
        prefill=_compute_slowdown(timing.prefill_seconds, predicted.prefill_seconds) if can_time_prefill else None,
        decode=_compute_slowdown(timing.decode_seconds, predicted.decode_seconds) if can_time_decode else None,
        prefill_depth=request.prefill_depth if can_time_prefill else 0,
        decode_depth=request.decode_depth if can_time_decode else 0,
    )


def _compute_slowdown(seconds: float, predicted_seconds: float) -> float:
    return min(max(float(f"{seconds / predicted_seconds:.3g}"), 1e-6), 1e6)
