"""Fair sharing in the scheduler, on a tiny model whose passes advance a fake clock."""

from dataclasses import replace

import pytest

from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler
from exo_cli.engine.inference.mlx.generation.time_slicer import TimeSlicer
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from tests.engine.inference.mlx.test_scheduler import SchedulerHarness, models  # noqa: F401
from tests.support.tiers import sample_first

A, B = ("a", "1"), ("b", "1")
CHUNK_TOKENS, DECODE_SECONDS = 16, 2
"""A prefilled token takes one second."""


class TimedRunner(LocalModelRunner):
    """Records its passes, as P and D."""

    def __init__(self, stage):
        super().__init__(stage, eager=True)
        self.now, self.passes = 0, ""

    def prefill(self, cache_id, tokens, return_logits):
        self.now, self.passes = self.now + tokens.size, self.passes + "P"
        return super().prefill(cache_id, tokens, return_logits)

    def decode(self, *args):
        self.now, self.passes = self.now + DECODE_SECONDS, self.passes + "D"
        return super().decode(*args)


class Harness(SchedulerHarness):
    def __init__(self, model, **options):
        super().__init__(model, runner_factory=TimedRunner, **options)
        config = replace(self.scheduler._config, clock=lambda: self.runner.now)
        self.scheduler = Scheduler(self.runner, self.scheduler._tokenizer, config)

    def submit(self, task_id, client, n_prompt, n_output=1):
        prompt = (len(self.requests) + 3,) * n_prompt
        self.add_request(task_id, "-", raw=True, prompt_token_ids=prompt, max_tokens=n_output, client_id=client)

    def run_until_output(self, task_id):
        """Return the passes up to a request's first token."""
        start = len(self.runner.passes)
        while not self.requests[task_id].output_tokens:
            self.step()
        return self.runner.passes[start:]


@pytest.fixture
def model(models):  # noqa: F811
    return models("llama")


@pytest.mark.parametrize(
    ("client", "expected"), sample_first([(B, "DPDDDDPDDDDPDDDDP"), (A, "DPDPDPDP")]), ids=["other", "same"]
)
def test_only_another_clients_stream_slows_a_prefill(model, client, expected):
    harness = Harness(model)
    harness.submit("stream", A, CHUNK_TOKENS, 100)
    harness.run_until_output("stream")
    harness.submit("long", client, 4 * CHUNK_TOKENS)
    assert harness.run_until_output("long") == expected


def test_short_prompt_overtakes_all_of_another_clients_prompts(model):
    harness = Harness(model)
    for number in range(4):
        harness.submit(f"long-{number}", A, 4 * CHUNK_TOKENS)
    harness.step()
    harness.submit("short", B, 8)
    assert harness.run_until_output("short") == "P"


def test_turn_covers_a_prompt_that_takes_several_small_passes(model):
    harness = Harness(model)
    harness.submit("long", A, 4 * CHUNK_TOKENS)
    harness.step()
    harness.submit("short", B, 12)
    next_chunk, short = harness.scheduler._next_chunk, harness.requests["short"]
    harness.scheduler._next_chunk = lambda request, size: next_chunk(request, 4 if request is short else size)
    assert harness.run_until_output("short") == "PPP"
    assert harness.requests["long"].num_computed_tokens == CHUNK_TOKENS


@pytest.mark.long
def test_small_requests_do_not_keep_memory_from_another_clients_large_one(model, monkeypatch):
    harness = Harness(model)
    monkeypatch.setattr(harness.scheduler._cache_manager, "ensure_capacity", lambda sizes: max(sizes) * len(sizes) < 40)
    for number in range(12):
        harness.submit(f"small-{number}", A, 8, 2 + number % 3)
    harness.step()
    harness.submit("large", B, 32)
    harness.run_until_output("large")
    assert not harness.requests["small-8"].output_tokens


def test_preemption_takes_from_the_client_with_most_requests(model, monkeypatch):
    harness = Harness(model)
    for task_id, client in (("a1", A), ("a2", A), ("b", B)):
        harness.submit(task_id, client, 4, 50)
        harness.run_until_output(task_id)
    monkeypatch.setattr(harness.scheduler._cache_manager, "ensure_capacity", lambda sizes: len(sizes) < 3)
    harness.scheduler._steps = 0
    harness.step()
    assert [request.task_id for request in harness.scheduler._prefill_queue] == ["a2"]


@pytest.mark.parametrize("n_stages", [1, 2, 3, 4])
@pytest.mark.parametrize("step_seconds", [0.01, 0.05, 0.2])
def test_stream_keeps_a_quarter_and_prefill_half_in_a_pipeline(n_stages, step_seconds):
    """Each chunk takes one second over all stages. Rank 0 goes on after its own stage, except to wait for logits."""
    slicer, n_chunks, free_at = TimeSlicer(n_stages), 40, [0.0] * n_stages
    now, n_prefilled, n_decoded = 0.0, 0, 0
    while n_prefilled < n_chunks:
        is_prefill = slicer.allows_prefill(128, is_decoding=True)
        n_prefilled, n_decoded, start = n_prefilled + is_prefill, n_decoded + (not is_prefill), now
        for stage in range(n_stages):
            now = free_at[stage] = max(now, free_at[stage]) + (1 if is_prefill else step_seconds) / n_stages
        if is_prefill:
            now = now if n_prefilled == n_chunks else free_at[0]
            slicer.record_prefill(128, now - start, delays_others=True, is_last=n_prefilled == n_chunks)
        else:
            slicer.record_decode(now - start)
    assert n_decoded * step_seconds / now >= 0.25
    assert (n_chunks + n_stages - 1) / n_stages / now >= 0.5
