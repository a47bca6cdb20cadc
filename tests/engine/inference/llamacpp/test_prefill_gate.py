"""Pauses of a long prefill, on a fake server and a fake clock."""

from contextlib import ExitStack

import pytest

from exo_cli.engine.inference.llamacpp.prefill_gate import Prefill, PrefillGate
from tests.engine.inference.llamacpp.fake_server import FakeBackend, make_choice, make_progress

A, B = ("a", "1"), ("b", "1")
BATCH_TOKENS, PROMPT_TOKENS = 100, 5000
END = make_choice("", 1, reason="stop")


class FakeServer(FakeBackend):
    """Prefills a batch per second. As llama.cpp does, it runs two more after it is told to stop."""

    def __init__(self, *, keeps_cache=True):
        super().__init__(2 * PROMPT_TOKENS)
        self.now, self.busy_until, self.cache, self.keeps_cache = 0.0, 0.0, 0, keeps_cache
        self.n_requests, self.chunks, self.is_cancelled, self.on_sleep = 0, [], False, lambda: None
        self.gate = PrefillGate(lambda: self.now, self.sleep)

    def sleep(self, _seconds):
        self.now += 0.25
        self.on_sleep()

    def stream(self, _payload, on_chunk):
        self.n_requests, self.now = self.n_requests + 1, max(self.now, self.busy_until)
        cached = self.cache = self.cache if self.keeps_cache else 0
        while self.cache < PROMPT_TOKENS:
            if on_chunk({"prompt_progress": {"cache": cached, "processed": self.cache, "total": PROMPT_TOKENS}}):
                self.cache, self.now, self.busy_until = self.cache + 2 * BATCH_TOKENS, self.now + 1, self.now + 2
                return
            self.cache, self.now = self.cache + BATCH_TOKENS, self.now + 1
        on_chunk(END)

    def open_other(self, stack, client, *, is_stream):
        self.gate.enter(other := Prefill(client, BATCH_TOKENS, lambda: False, is_done=is_stream))
        stack.callback(self.gate.leave, other)

    def prefill(self, *, may_pause=True):
        """Return the share of the time in which the server prefilled."""
        prefill = Prefill(A, BATCH_TOKENS, lambda: self.is_cancelled, may_pause)
        payload = {"prompt": [1] * PROMPT_TOKENS, "n_predict": 1, "seed": 0}
        self.complete(payload, lambda chunk: self.chunks.append(chunk) or self.is_cancelled, prefill)
        return PROMPT_TOKENS / BATCH_TOKENS / self.now


def test_another_clients_stream_gets_a_third_of_the_time():
    server = FakeServer()
    with ExitStack() as stack:
        server.open_other(stack, B, is_stream=True)
        assert 0.65 < server.prefill() < 0.72
    assert {chunk["prompt_progress"]["cache"] for chunk in server.chunks[:-1] if chunk} == {0}
    assert "choices" in server.chunks[-1]


def test_lone_client_and_uncached_prompt_never_pause():
    for client, payload in ((A, {}), (B, {"may_pause": False})):
        server = FakeServer()
        with ExitStack() as stack:
            server.open_other(stack, client, is_stream=True)
            assert (server.prefill(**payload), server.n_requests) == (1, 1)


def test_pause_for_a_short_prompt_ends_with_it():
    server = FakeServer()
    with ExitStack() as stack:
        server.open_other(stack, B, is_stream=False)
        server.on_sleep = stack.close
        assert (server.prefill(), server.n_requests) == (1, 2)


def test_endless_prompts_do_not_starve_a_prefill():
    server = FakeServer()
    with ExitStack() as stack:
        server.open_other(stack, B, is_stream=False)
        assert 0.3 < server.prefill() < 0.4


def test_prefill_that_lost_its_cache_does_not_pause_again():
    server = FakeServer(keeps_cache=False)
    with ExitStack() as stack:
        server.open_other(stack, B, is_stream=True)
        server.prefill()
    assert (server.n_requests, "choices" in server.chunks[-1]) == (2, True)


def test_paused_request_can_be_cancelled():
    server = FakeServer()
    server.on_sleep = lambda: setattr(server, "is_cancelled", True)
    with ExitStack() as stack:
        server.open_other(stack, B, is_stream=True)
        server.prefill()
    assert (server.n_requests, server.chunks[-1]) == (1, {})


class ChunkServer(FakeServer):
    """Prefills `BATCH_TOKENS` per second of whatever prefix it is sent, and records what each request adds."""

    def __init__(self, **options):
        super().__init__(**options)
        self.sizes, self.on_request = [], lambda: None

    def stream(self, payload, on_chunk):
        cached, total = self.cache if self.keeps_cache else 0, len(payload["prompt"])
        assert not on_chunk(make_progress(total, cached, cached)), "a chunk needs no cancellation"
        self.sizes.append(total - cached)
        self.cache, self.now = total, self.now + (total - cached) / BATCH_TOKENS
        self.on_request()
        if not on_chunk(make_progress(total, cached, total)):
            on_chunk(END)

    def prefill(self, **options):
        prefill = Prefill(A, 512, lambda: self.is_cancelled, is_chunked=True, **options)
        payload = {"prompt": [1] * PROMPT_TOKENS, "n_predict": 1, "seed": 0}
        self.complete(payload, lambda chunk: self.chunks.append(chunk) or self.is_cancelled, prefill)
        return PROMPT_TOKENS / BATCH_TOKENS / self.now


def test_chunks_shrink_only_while_another_client_has_work():
    server = ChunkServer()
    with ExitStack() as stack:
        events = {2: lambda: server.open_other(stack, B, is_stream=False), 3: stack.close}
        server.on_request = lambda: events.get(len(server.sizes), lambda: None)()
        assert server.prefill() == pytest.approx(1)
    assert server.sizes == [512, 512, 120, *[512] * 7, 272]
    reports = [chunk["prompt_progress"] for chunk in server.chunks[:-1]]
    assert {(report["cache"], report["total"]) for report in reports} == {(0, PROMPT_TOKENS)}


def test_split_gets_the_rest_of_its_prompt_once_it_is_alone():
    server = ChunkServer()
    with ExitStack() as stack:
        server.open_other(stack, B, is_stream=True)
        server.on_request = stack.close
        server.prefill(is_pipelined=True)
    assert server.sizes == [120, PROMPT_TOKENS - 120]


def test_split_returns_to_chunks_when_another_client_arrives():
    server = ChunkServer()
    with ExitStack() as stack:

        def stream_whole_prompt(_payload, on_chunk):
            del server.stream
            assert not on_chunk(make_progress(PROMPT_TOKENS, 0, 0))
            server.open_other(stack, B, is_stream=True)
            assert on_chunk(make_progress(PROMPT_TOKENS, 0, 512))
            server.cache = 3 * 512

        server.stream = stream_whole_prompt
        server.prefill(is_pipelined=True)
    assert server.sizes == [*[120] * 28, 104]


def test_stream_gets_a_third_of_the_time_between_chunks():
    server = ChunkServer()
    with ExitStack() as stack:
        server.open_other(stack, B, is_stream=True)
        assert 0.65 < server.prefill() < 0.72
    assert max(server.sizes) == 120


def test_cancellation_ends_a_prefill_with_its_chunk():
    server = ChunkServer()
    server.on_request = lambda: setattr(server, "is_cancelled", True)
    server.prefill()
    assert server.sizes == [512]


def test_server_that_loses_a_chunk_gets_the_whole_prompt():
    server = ChunkServer(keeps_cache=False)
    server.prefill()
    assert server.sizes == [512, 1024, PROMPT_TOKENS]
