"""The division of a request's time into phases, on the node that admitted it."""

from exo_cli.engine.core.cache_misses import CacheMiss, classify_miss
from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.instance_speed import sample_speed
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import RequestTiming
from exo_cli.engine.dataplane.streams import Stream
from exo_cli.engine.runner.protocol import Done


def measure_request(stream: Stream, done: Done, now: float) -> RequestTiming:
    """Divide the time since admission among prefill, decode and queue, which gets whatever the other two leave."""
    usage = done.usage
    elapsed = now - stream.started_at
    # If the engine reported no prompt counts, its last progress report has them.
    prompt_counts = stream.prefill if stream.prefill and not usage.prompt_tokens else usage
    if usage.seconds:  # The engine has timed its part, which includes the wait in its own queue.
        decode = 0.0 if usage.first_token_seconds is None else usage.seconds - usage.first_token_seconds
        prefill = usage.seconds - decode - done.queue_seconds
    elif stream.first_token_at is not None:
        # The engine reported nothing, as after a crash, so all time before the first token counts as prefill.
        decode = now - stream.first_token_at
        prefill = elapsed - decode
    else:
        decode = 0.0
        was_cancelled_in_queue = done.reason == "cancelled" and stream.prefill is None
        prefill = 0.0 if was_cancelled_in_queue else elapsed
    return RequestTiming(
        load_seconds=_round_duration(stream.load_seconds),
        queue_seconds=_round_duration(elapsed - prefill - decode),
        prefill_seconds=_round_duration(prefill),
        decode_seconds=_round_duration(decode),
        prompt_tokens=prompt_counts.prompt_tokens,
        cached_tokens=prompt_counts.cached_tokens,
        cache_miss=_find_cache_miss(stream, done),
        measures_misses=done.prompt_checksums is not None,
        loop=usage.loop,
    )


def add_speed_sample(state: State, instance_id: str, timing: RequestTiming, usage: Usage) -> RequestTiming:
    """Return the timing with a sample of the instance's measured speed, or unchanged if the instance is gone."""
    instance = state.instances.get(instance_id)
    return copy_with(timing, {"speed": sample_speed(state, instance, timing, usage)}) if instance else timing


def _find_cache_miss(stream: Stream, done: Done) -> CacheMiss | None:
    """Classify why the prefix cache missed the conversation's previous turn. None means no miss, or no evidence."""
    usage = done.usage
    if stream.previous_turn is None or done.prompt_checksums is None:
        return None
    if usage.first_token_seconds is None and stream.prefill is None:  # It ended before the engine searched its cache.
        return None
    return classify_miss(stream.previous_turn, done.prompt_checksums, usage.prompt_tokens, usage.cached_tokens)


def _round_duration(seconds: float) -> float:
    return max(0.0, round(seconds, 3))
