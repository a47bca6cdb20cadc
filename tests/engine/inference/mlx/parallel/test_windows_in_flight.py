"""A pipeline with several draft windows in flight gives the output of plain decoding on one rank."""

import random
from collections import deque
from contextlib import suppress
from dataclasses import replace
from functools import cache

import pytest

from exo_cli.engine.core.strategies import load_strategy
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler, select_pipeline_chunk
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.inference.mlx.parallel.pipeline import Follower, Leader
from exo_cli.engine.inference.mlx.parallel.ring import Ring
from exo_cli.engine.inference.mlx.spec_decode.speculation import MAX_WINDOWS, Drafter
from exo_cli.engine.system.node_options import EMULATE_GPU_ENV
from tests.engine.inference.mlx.test_checkpoints import Server, write_model
from tests.engine.inference.mlx.test_checkpoints import chat as make_conversation
from tests.engine.inference.mlx.test_speculation import chat, enable_speculation
from tests.engine.inference.rank_worker import SPLIT_RATIOS, load_stage
from tests.engine.inference.tiny_models import LAYERS
from tests.support.tiers import sample

REQUESTS = (
    chat(max_tokens=30),
    chat(max_tokens=30, top_k=5, frequency_penalty=1.5),
    chat(max_tokens=30).model_copy(update={"stop": ("uv",), "json_schema": '{"const": "abcdefghijklmnopqrstuvwxyz"}'}),
)
VISITOR = chat(max_tokens=3, seed=9)


class StarvedError(Exception):
    pass


class InProcessChannel:
    """Followers run only when rank 0 waits, so everything that it has sent until then is really in flight."""

    group = None

    def __init__(self, queues, rank, followers):
        self._incoming, self._outgoing, self._followers = queues[rank - 1], queues[rank], followers

    def send(self, arrays, *, blocking):
        self._outgoing.extend(arrays)

    def receive(self, _shape, _dtype):
        for follower in () if self._incoming else self._followers:
            with suppress(StarvedError):
                follower.follow()
        if not self._incoming:
            raise StarvedError
        return self._incoming.popleft()


@pytest.fixture(scope="module")
def get_folder(tmp_path_factory):
    return cache(lambda name: write_model(tmp_path_factory.mktemp("windows") / "m", name))


def create_server(folder, n_ranks=1):
    server = Server(folder)
    tokenizer = replace(server.scheduler._tokenizer, eos_token_ids=frozenset({0}))
    config, server.followers = server.scheduler._config, []
    if n_ranks > 1:
        queues, ranks = [deque() for _ in range(n_ranks)], []
        for rank, layers in enumerate(
            load_strategy("pipeline").split(LAYERS, SPLIT_RATIOS[n_ranks], [LAYERS] * n_ranks)
        ):
            channel = InProcessChannel(queues, rank, [] if rank else server.followers)
            stage = load_stage(folder, StageSpec(layers, is_first_rank=rank == 0))
            ranks.append((Follower if rank else Leader)(stage, Ring(["host:1"] * n_ranks, rank, channel=channel)))
        server.runner, server.followers[:] = ranks[0], ranks[1:]
    server.scheduler = Scheduler(server.runner, tokenizer, config)
    return server


def force_drafts(monkeypatch, rng, script, error_rate):
    """Draft `script` with errors, in windows of any length and depth. Return the list of depths reached."""
    depths = []

    def draft(request, offset, length):
        start = len(request.output_tokens) + offset
        tokens = [*script, *[9] * 64][start : start + min(length, request.remaining_tokens - offset - 1)]
        return [token ^ (rng.random() < error_rate) for token in tokens]

    def propose_window(self, unverified, n_in_flight):
        depths.append(n_in_flight)
        window = draft(self.request, len(unverified), rng.choice((0, 2, 2, 4, 8)))
        return window if len(window) > 1 and n_in_flight < MAX_WINDOWS else []

    monkeypatch.setattr(Drafter, "is_promising", lambda _: rng.random() < 0.8)
    monkeypatch.setattr(Drafter, "propose", lambda self: draft(self.request, 0, rng.choice((0, 1, 3, 7, 7))))
    monkeypatch.setattr(Drafter, "propose_window", propose_window)
    return depths


CASES = [
    (name, n_ranks, path, seed)
    for name in ("llama", "gpt_oss", "qwen3_5", "nemotron_h", "deepseek_v3")
    for n_ranks in (2, 3)
    for path in ("cpu", "gpu")
    for seed in range(6)
]
SAMPLED = (("qwen3_5", 2, "cpu", 0), ("gpt_oss", 3, "gpu", 1), ("llama", 2, "gpu", 2), ("qwen3_5", 3, "gpu", 4))


@pytest.mark.long
@pytest.mark.cpu_path
@pytest.mark.parametrize("case", sample(CASES, *SAMPLED, rest=pytest.mark.numerics), ids=str)
def test_any_pattern_of_rejections_keeps_the_output(monkeypatch, get_folder, case):
    """Another request may join midway, or the request is cancelled. Then it runs again, from the cached prefix."""
    name, n_ranks, path, seed = case
    monkeypatch.setenv(EMULATE_GPU_ENV, str(int(path == "gpu")))
    rng, params, plain = random.Random(str(case)), REQUESTS[seed % 3], create_server(get_folder(name))
    expected, expected_visitor = plain.run(params), plain.run(VISITOR)
    server = enable_speculation(create_server(get_folder(name), n_ranks))
    depths = force_drafts(monkeypatch, rng, expected.output_tokens, rng.choice((0.03, 0.1, 0.3)))

    cancelled = []
    request = server.submit(params, lambda: bool(cancelled))
    while len(request.output_tokens) < rng.randrange(2, 12):
        server.step()
    cancelled += [True] * (seed >= 3)
    assert server.run(VISITOR).output_tokens == expected_visitor.output_tokens
    assert request.output_tokens == expected.output_tokens[: len(request.output_tokens) if cancelled else None]

    again = server.run(params)
    assert (again.output_tokens, again.finish_reason) == (expected.output_tokens, expected.finish_reason)
    assert server.texts[again.task_id] == plain.texts[expected.task_id]
    assert server.logprobs[again.task_id] == pytest.approx(plain.logprobs[expected.task_id], abs=1e-3)
    assert max(depths) > 1

    # The caches that speculation left behind must hold exactly the response.
    tokens = (*again.prompt, *again.output_tokens, 5)
    follow_up = VISITOR.model_copy(update={"raw": True, "prompt_token_ids": tokens})
    actual, reference = server.run(follow_up), plain.run(follow_up)
    assert actual.cached_tokens >= len(tokens) - 2
    assert server.logprobs[actual.task_id] == pytest.approx(plain.logprobs[reference.task_id], abs=1e-3)


@pytest.mark.long
def test_rank_that_fails_between_windows_fails_only_that_request(monkeypatch, get_folder):
    expected = create_server(get_folder("llama")).run(REQUESTS[0]).output_tokens
    server = enable_speculation(create_server(get_folder("llama"), 3))
    force_drafts(monkeypatch, random.Random(1), expected, 0)
    request = server.submit(REQUESTS[0])
    while not server.scheduler._decode_batches[-1].unverified:
        server.step()
    with monkeypatch.context() as patch:
        patch.setattr(server.followers[0], "_run_layers", lambda *_: 1 / 0)
        with pytest.raises(EngineError, match="rank 1 failed"):
            raise next(
                output for _ in range(9) for _, output in [*server.scheduler.step()] if isinstance(output, Exception)
            )
    assert request.output_tokens == expected[: len(request.output_tokens)] != expected
    assert server.run(REQUESTS[0]).output_tokens == expected


@pytest.mark.long
def test_further_windows_do_not_evict_another_conversation(monkeypatch, get_folder):
    """The first conversation nearly fills the cache, and each window of a recurrent model needs a snapshot."""
    server = enable_speculation(create_server(get_folder("qwen3_5"), 2))
    other = make_conversation("hello", system="").model_copy(update={"sampling": REQUESTS[0].sampling})
    script = create_server(get_folder("qwen3_5")).run(other).output_tokens
    first = server.run(make_conversation("a" * 560))
    force_drafts(monkeypatch, random.Random(0), script, 0)
    assert server.run(other).accepted_draft_tokens
    assert server.run(make_conversation("a" * 560, "ok", "more")).cached_tokens >= len(first.prompt) - 8


@pytest.mark.long
@pytest.mark.gpu_path
def test_pipeline_starts_the_next_step_before_it_emits_a_token(get_folder):
    server = create_server(get_folder("llama"), 2)
    request = server.submit(chat(max_tokens=5))
    in_flight = [
        len(server.runner._pending_results)
        for _ in range(8)
        for _, output in server.scheduler.step()
        if getattr(output, "tokens", 0) and 1 < len(request.output_tokens) < 5
    ]
    assert set(in_flight) == {1}
    assert 0 < server.runner.stage_seconds < 10


@pytest.mark.parametrize(
    ("n_tokens", "n_stages", "overhead_tokens", "expected"),
    [
        (40, 2, 4, 32),
        (256, 2, 40, 128),
        (2000, 2, 32, 256),
        (2000, 4, 16, 128),
        (2000, 2, 320, 1024),
        (30_000, 2, 32, 1024),
    ],
)
def test_chunks_shrink_with_more_stages_and_shorter_prompts(n_tokens, n_stages, overhead_tokens, expected):
    assert select_pipeline_chunk(n_tokens, n_stages, overhead_tokens) == expected


@pytest.mark.long
@pytest.mark.parametrize(
    ("passes", "expected"),
    [([], 32), ([(1, 900), (1, 3), (32, 900), (32, 32)], 32), ([(1, 900), (1, 65), (32, 900), (64, 64), (8, 1)], 128)],
    ids=["unmeasured", "cheap-steps", "costly-steps"],
)
def test_pipeline_divides_a_prompt_by_the_times_of_its_passes(get_folder, passes, expected):
    server = create_server(get_folder("llama"), 2)
    for n_tokens, seconds in passes:
        server.runner._record_pass(n_tokens, seconds, is_prefill=n_tokens > 1)
    server.scheduler._config = replace(server.scheduler._config, chunk_tokens=2048)
    server.budget.memory.workspace_bytes = 1 << 30
    request = server.submit(VISITOR.model_copy(update={"raw": True, "prompt_token_ids": (7,) * 256}))
    server.step()
    assert request.num_computed_tokens == expected


def submit_short_prompts(server, count, cancelled=lambda: False):
    prompts = [VISITOR.model_copy(update={"raw": True, "prompt_token_ids": (7 + row,) * 4}) for row in range(count)]
    return [server.submit(params, cancelled) for params in prompts]


def finish(server):
    while server.scheduler.has_unfinished_requests:
        server.step()


@pytest.mark.parametrize("path", sample(["cpu", "gpu"], "cpu"))
def test_short_prompts_overlap_in_even_batches_and_keep_their_output(monkeypatch, get_folder, path):
    monkeypatch.setenv(EMULATE_GPU_ENV, str(int(path == "gpu")))
    plain, server = create_server(get_folder("llama")), create_server(get_folder("llama"), 2)
    expected, requests = submit_short_prompts(plain, 4), submit_short_prompts(server, 4)
    server.step()
    assert len(server.runner._pending_results) == 1
    assert not any(request.output_tokens for request in requests)
    server.step()
    assert len(server.runner._pending_results) == 1
    assert [len(batch) for batch in server.scheduler._decode_batches] == [2, 2]
    assert sorted(len(request.output_tokens) for request in requests) == [0, 0, 1, 1]
    finish(plain)
    finish(server)
    assert [request.output_tokens for request in requests] == [request.output_tokens for request in expected]


def test_first_token_of_a_lone_prompt_waits_for_no_decode_step(get_folder):
    server = create_server(get_folder("llama"), 2)
    [request] = submit_short_prompts(server, 1)
    server.step()
    server.step()
    assert len(request.output_tokens) == 1
    assert not server.runner._pending_results


@pytest.mark.long
def test_prompts_can_be_cancelled_while_their_last_chunk_is_in_flight(get_folder):
    server, cancelled = create_server(get_folder("llama"), 2), []
    requests = submit_short_prompts(server, 4, lambda: bool(cancelled))
    server.step()
    cancelled.append(True)
    finish(server)
    assert sorted(len(request.output_tokens) for request in requests) == [0, 0, 1, 1]
    assert server.run(VISITOR).output_tokens == create_server(get_folder("llama")).run(VISITOR).output_tokens


@pytest.mark.long
def test_rank_that_fails_in_overlapping_prompts_leaves_the_pipeline_usable(monkeypatch, get_folder):
    """The last rank is told to add rows to a batch although it has skipped their prefill."""
    server = create_server(get_folder("llama"), 3)
    requests = submit_short_prompts(server, 2)
    with monkeypatch.context() as patch:
        patch.setattr(server.followers[0], "_run_layers", lambda *_: 1 / 0)
        errors = {task_id: output.code for _ in range(2) for task_id, output in server.scheduler.step()}
    assert errors == {request.task_id: "rank_failed" for request in requests}
    assert server.run(VISITOR).output_tokens == create_server(get_folder("llama")).run(VISITOR).output_tokens
