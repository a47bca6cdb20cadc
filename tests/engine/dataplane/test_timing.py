"""The division of a request's time into phases."""

import pytest

from exo_cli.engine.core.cache_misses import PreviousTurn
from exo_cli.engine.core.chunks import PrefillProgress, Usage
from exo_cli.engine.core.prompt_checksums import checksum_prompt
from exo_cli.engine.core.tasks import RequestTiming
from exo_cli.engine.dataplane.streams import Stream
from exo_cli.engine.dataplane.timing import measure_request
from exo_cli.engine.runner.protocol import Done

PROGRESS = PrefillProgress(prefilled_tokens=64, prompt_tokens=90, cached_tokens=30)
USAGE = Usage(prompt_tokens=90, cached_tokens=30, tokens=5, first_token_seconds=3, seconds=7)


@pytest.mark.parametrize(
    ("observed", "result", "phases"),
    [
        pytest.param({}, {"usage": USAGE}, (3, 3, 4), id="waited-for-the-engine"),
        pytest.param({}, {"usage": USAGE, "queue_seconds": 2}, (5, 1, 4), id="waited-in-the-engine-too"),
        pytest.param({}, {"usage": USAGE.model_copy(update={"first_token_seconds": None})}, (3, 7, 0), id="no-tokens"),
        pytest.param({"prefill": PROGRESS, "first_token_at": 108}, {"reason": "error"}, (0, 8, 2), id="crashed"),
        pytest.param({"prefill": PROGRESS}, {"reason": "cancelled"}, (0, 10, 0), id="cancelled-in-prefill"),
    ],
)
def test_phases_add_up_to_the_time_since_admission(observed, result, phases):
    stream = Stream("t", "i", started_at=100, load_seconds=20, **observed)
    timing = measure_request(stream, Done(**{"task_id": "t", "reason": "stop"} | result), now=110)
    assert (timing.queue_seconds, timing.prefill_seconds, timing.decode_seconds) == phases
    assert (timing.load_seconds, timing.prompt_tokens, timing.cached_tokens) == (20, 90, 30)


def test_loop_is_recorded():
    done = Done(task_id="t", reason="length", usage=Usage(loop="answer"))
    assert measure_request(Stream("t", "i", started_at=100), done, now=110).loop == "answer"


def test_request_that_is_cancelled_before_it_starts_was_only_queued():
    timing = measure_request(Stream("t", "i", started_at=100), Done(task_id="t", reason="cancelled"), now=110)
    assert timing == RequestTiming(queue_seconds=10)


@pytest.mark.parametrize(("prefill", "cause"), [(PROGRESS, "evicted"), (None, None)])
def test_cancelled_request_misses_only_if_its_prefill_began(prefill, cause):
    checksums = checksum_prompt("x" * 3600)
    previous = PreviousTurn(task_id="t-0", prompt_tokens=900, checksums=checksums)
    done = Done(task_id="t", reason="cancelled", usage=Usage(prompt_tokens=900), prompt_checksums=checksums)
    miss = measure_request(Stream("t", "i", previous_turn=previous, prefill=prefill), done, now=1).cache_miss
    assert (miss and miss.cause) == cause
