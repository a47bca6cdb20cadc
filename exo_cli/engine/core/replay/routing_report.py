"""Put the router's logged choice of a replica into words."""

from collections.abc import Mapping

from exo_cli.engine.core.lib.units import format_bytes, format_count, format_latency
from exo_cli.engine.core.replay.reports import ReplicaReport, RoutingReport
from exo_cli.engine.core.tasks import PrefixTransfer, ReplicaPrediction, Routing, TransferResult


def explain_routing(routing: Routing | None, hosts: Mapping[str, list[str]]) -> RoutingReport | None:
    """Explain the router's choice of a replica, if it had a choice. `hosts` maps instance IDs to host names."""
    if routing is None:
        return None
    reasons: list[str] = []
    if len(routing.predictions) > 1 and routing.follows_throughput:
        reasons.append("it had the fewest rows waiting, for the rate at which it had finished them")
    elif len(routing.predictions) > 1:
        chosen, next_best = routing.predictions[:2]
        reasons.append(_explain_choice(chosen, next_best))
    if routing.n_excluded:
        excluded = format_count(routing.n_excluded, "other replica")
        reasons.append(f"{excluded} could not take it: silent, impaired, draining or without image input")
    if not reasons:
        return None  # There was no other replica.
    replicas = [_describe_replica(prediction, hosts[prediction.instance_id]) for prediction in routing.predictions]
    return {"why": "; ".join(reasons), "replicas": replicas}


def describe_transfer(transfer: PrefixTransfer) -> str:
    """Say what a request's transfer copied, or why it did not."""
    result = transfer.result or TransferResult()
    source = transfer.source_id
    if transfer.remote_prefill_seconds:
        source += f", which prefilled for {format_latency(transfer.remote_prefill_seconds)}"
    if result.tokens:
        return f"copied {format_count(result.tokens, 'cached token')} ({format_bytes(result.size_bytes)}) from {source}"
    return f"copied nothing from {source}: {result.error_message or 'it had no prefix to add'}"


def _explain_choice(chosen: ReplicaPrediction, next_best: ReplicaPrediction) -> str:
    """Explain a choice between two replicas by the phase in which the chosen one was predicted to gain the most."""
    if chosen.cost_seconds > next_best.cost_seconds:  # The router passes over the lowest cost only for this reason.
        return f"the queue of {next_best.instance_id} was full"
    if chosen.seconds == next_best.seconds:
        return f"it was predicted to be as quick as {next_best.instance_id}"
    if chosen.seconds > next_best.seconds:
        return f"it would have slowed the other requests on {next_best.instance_id}"
    is_only_chosen_untimed = next_best.is_observed and not chosen.is_observed
    speed_reason = "it had not been timed yet" if is_only_chosen_untimed else "it is faster"
    prefill_reason = "it held more of the prompt" if chosen.cached_tokens > next_best.cached_tokens else speed_reason
    if chosen.transfer and chosen.transfer.remote_prefill_seconds:
        prefill_reason = f"{chosen.transfer.source_id} could prefill for it"
    decode_reason = "it was less busy" if chosen.n_requests < next_best.n_requests else speed_reason
    savings_by_phase = (
        (next_best.transfer_seconds - chosen.transfer_seconds, "it had less of the prompt to copy"),
        (next_best.queue_seconds - chosen.queue_seconds, "its queue was shorter"),
        (next_best.prefill_seconds - chosen.prefill_seconds, prefill_reason),
        (next_best.decode_seconds - chosen.decode_seconds, decode_reason),
    )
    _seconds_saved, reason = max(savings_by_phase)
    times = f"{format_latency(chosen.seconds)} against {format_latency(next_best.seconds)} on {next_best.instance_id}"
    return f"{reason} (predicted {times})"


def _describe_replica(prediction: ReplicaPrediction, hosts: list[str]) -> ReplicaReport:
    report: ReplicaReport = {
        "instance_id": prediction.instance_id,
        "hosts": hosts,
        "n_requests": prediction.n_requests,
        "cached_tokens": prediction.cached_tokens,
        "queue_seconds": prediction.queue_seconds,
        "prefill_seconds": prediction.prefill_seconds,
        "decode_seconds": prediction.decode_seconds,
        "is_observed": prediction.is_observed,
    }
    if prediction.transfer:
        report["transfer_seconds"] = round(prediction.transfer_seconds, 3)
    return report
