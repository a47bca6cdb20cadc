"""Seeded traffic through the slot pool and its table, on a fake server that knows what each state really holds."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest

from exo_cli.engine.inference import prefixes
from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.cache_salt import salt_tokens
from exo_cli.engine.inference.llamacpp import slots
from exo_cli.engine.inference.llamacpp.disk_states import DiskStates
from exo_cli.engine.inference.llamacpp.slot_files import SlotFiles
from exo_cli.engine.inference.llamacpp.slot_table import CacheShape, SlotClaim, SlotTable
from exo_cli.engine.inference.llamacpp.slots import SlotLease, SlotPool
from exo_cli.engine.system.home.saved_prefixes import UNSAVED_TAG, delete_saved_prefixes, ensure_history_tag
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp.fake_server import FakeSlots
from tests.support.tiers import sample

CONTEXT = 400


@pytest.fixture(autouse=True)
def _scale_down(monkeypatch):
    monkeypatch.setattr(prefixes, "_MIN_INTERVAL_TOKENS", 24)
    monkeypatch.setattr(slots, "_POLL_SECONDS", 0)


class Harness:
    def __init__(self, folder, *, is_trimmable, n_slots=3, limit_bytes=1 << 20, has_disk=False, **quirks):
        self.server = FakeSlots(n_slots, 2 * CONTEXT, folder, is_trimmable=is_trimmable)
        shape = CacheShape(n_slots, 2 * CONTEXT, is_trimmable, lambda n_tokens: 4 * n_tokens + 8, 256, **quirks)
        self.table = SlotTable(shape, limit_bytes, has_disk=has_disk)
        paths = SimpleNamespace(path=folder, shared_memory_path=folder / "absent" / "slot")
        disk = DiskStates(CacheFiles(folder / "disk" / "m", 1 << 16), is_trimmable=is_trimmable) if has_disk else None
        self.pool = SlotPool(self.table, SlotFiles(self.server, paths, is_trimmable=is_trimmable), disk)

    def serve(self, prompt, boundaries, output=(), *, rng=None):
        """Run a request as a `Completion` does, and yield between its steps. One that has to wait is cancelled."""
        polls = count()
        lease = SlotLease(self.pool, SlotClaim(prompt, 0, boundaries), lambda: next(polls) > 3)
        with closing(lease):
            tokens = list(prompt)
            if not lease.reserve(tokens, len(tokens)):
                return
            while (stop := lease.find_stop()) is not None:
                self._prefill(lease, tokens[:stop])
                yield lease
                lease.reach_stop(stop)
            for token in output:
                if not lease.reserve(tokens, len(tokens) + 2):
                    return
                # Rejecting a token rewinds the slot to its checkpoint.
                self._prefill(lease, tokens)
                lease.claim.sent_tokens = len(tokens)
                if rng and rng.random() < 0.3:
                    self.server.decode(lease.request_fields["id_slot"], 9)
                tokens.append(token)
                yield lease

    def _prefill(self, lease, prompt):
        slot_id = lease.request_fields["id_slot"]
        lease.record_progress(self.server.prefill(slot_id, prompt), len(prompt))
        assert self.server.slots[slot_id].state == prompt, "the request continues from another conversation's state"

    def count_cached(self, prompt, boundaries):
        *_, lease = self.serve(prompt, boundaries, [1])
        return lease.cached_tokens


def invent_request(rng, history):
    """Continue, edit or repeat an earlier prompt, or start from one of two system prompts."""
    start = rng.choice([[1] * 70, [2] * 90, *history[-6:]])
    if len(start) > CONTEXT - 100 or rng.random() < 0.3:
        start = start[: rng.randrange(1, CONTEXT - 100)]
    prompt = start + rng.choices(range(3, 9), k=rng.choice([0, 5, 18, 80]))
    boundaries = sorted({min(70, len(prompt) - 1), max(0, len(prompt) - 3)})
    output = rng.choices(range(3, 9), k=rng.randrange(1, 6))
    history += [prompt, prompt + output]
    return prompt, boundaries, output


@pytest.mark.parametrize("seed", sample(range(400), 0, 1, long=range(2, 12), rest=pytest.mark.explore))
def test_no_request_continues_from_another_conversations_state(tmp_path, seed):
    """Nor does the KV cache overflow, or a slot serve two requests, or the saved states exceed their limit."""
    rng, history, running = random.Random(seed), [], []
    limit_bytes = rng.choice([0, 2000, 1 << 20])
    options = {"n_slots": rng.choice([1, 2, 8]), "limit_bytes": limit_bytes, "has_disk": seed % 3 == 0}
    harness = Harness(tmp_path, is_trimmable=seed % 4 == 0, rewinds_alone=seed % 4 == 1, **options)
    for _ in range(250):
        if not running or rng.random() < 0.25:
            running.append(harness.serve(*invent_request(rng, history), rng=rng))
        request = rng.choice(running)
        if next(request, None) is None or rng.random() < 0.05:
            request.close()
            running.remove(request)
        if rng.random() < 0.05:
            harness.pool.set_spare_bytes(rng.choice([0, 5000]))
        assert harness.table.saved_bytes <= harness.table.limit_bytes
        assert not harness.table.running.keys() & harness.table.idle.keys()
    for request in running:
        request.close()
    harness.pool.close()
    assert not harness.table.running


@pytest.mark.parametrize("is_trimmable", [False, True])
def test_simultaneous_requests_prefill_a_short_prompt_once_and_start_together(tmp_path, monkeypatch, is_trimmable):
    monkeypatch.setattr(slots, "_POLL_SECONDS", 30)
    harness, prompt = Harness(tmp_path, is_trimmable=is_trimmable, n_slots=4), list(range(1, 31))
    pool = harness.pool

    def start(_index):
        lease = SlotLease(pool, SlotClaim(prompt, 0), lambda: False)
        lease.reserve(list(prompt), 40)
        while (stop := lease.find_stop()) is not None:
            harness._prefill(lease, prompt[:stop])
            lease.reach_stop(stop)
        n_running = len(harness.table.running)
        harness._prefill(lease, prompt)
        return lease.cached_tokens, n_running

    with ThreadPoolExecutor(4) as threads:
        with pool._condition:  # As during another request's copy.
            results = threads.map(start, range(4))
            wait_until(lambda: len(pool._arriving) == 4, "the requests")
        assert sorted(results) == [(0, 4), (29, 4), (29, 4), (29, 4)]


@pytest.mark.parametrize("case", ["saved", "unsaved", "deleted"])
def test_chat_reaches_the_disk_only_beside_its_history(tmp_path, case):
    """Its slot is copied when it is exported, and another machine's replica receives the copy."""
    (tmp_path / "other").mkdir()
    local, remote = (Harness(folder, is_trimmable=True, has_disk=True) for folder in (tmp_path, tmp_path / "other"))
    tag = ensure_history_tag(tmp_path / "disk")
    ensure_history_tag(tmp_path / "other/disk")
    list(local.serve(salt_tokens([1] * 100, "", UNSAVED_TAG if case == "unsaved" else tag), [99], [2] * 50))
    if case == "deleted":
        delete_saved_prefixes(tmp_path / "disk")
    offer, parts = next(local.pool.export_prefixes(None))
    remote.pool.end_import(offer, [memoryview(part) for part in parts])
    assert remote.pool.holds_prefix(offer)
    for harness in (local, remote):
        harness.pool.close()
    assert any(tmp_path.glob("disk/m/*")) == (case == "saved")
    assert not any(tmp_path.glob("other/disk/m/*"))


def test_evicted_state_counts_until_it_is_sent(tmp_path):
    harness = Harness(tmp_path, is_trimmable=True, limit_bytes=1500)
    harness.count_cached([1] * 270, [269])
    with closing(harness.pool.export_prefixes(None)) as exports:
        offer = next(exports).offer
        assert not harness.pool.begin_import(offer, may_evict=True)
    assert harness.pool.begin_import(offer, may_evict=True)


@pytest.mark.parametrize("is_trimmable", [False, True])
def test_without_ram_idle_conversations_stay_in_their_slots(tmp_path, is_trimmable):
    harness = Harness(tmp_path, is_trimmable=is_trimmable, limit_bytes=0)
    first, second = ([1] * 70 + [token] * 200 for token in (2, 3))
    for prompt in (first, second):
        harness.count_cached(prompt, [70, 269])
    assert [harness.count_cached([*prompt, 1, 5], [70, 271]) for prompt in (first, second)] == [270, 270]


def test_state_that_the_server_does_not_reuse_is_dropped_from_ram_and_disk(tmp_path, capsys):
    harness = Harness(tmp_path, is_trimmable=False, n_slots=1, has_disk=True)
    harness.count_cached([1] * 100, [99])
    harness.count_cached([2] * 100, [99])
    [state] = [state for state in harness.table.saved if state.entry.tokens[0] == 1]
    state.data = b"[[],[]]"
    assert harness.count_cached([1] * 100, [99]) == 0
    assert state not in harness.table.saved
    assert "a saved prefix was dropped: llama.cpp reused 0 of 99 tokens" in capsys.readouterr().err


@pytest.mark.parametrize(("limit_bytes", "expected"), [(1 << 20, 144), (4000, 96), (2000, 0)])
def test_spare_ram_keeps_part_of_a_system_prompt_for_a_subagent(tmp_path, limit_bytes, expected):
    harness = Harness(tmp_path, is_trimmable=False, limit_bytes=limit_bytes)
    harness.count_cached([1] * 150 + [2] * 150, [280, 299])
    assert harness.count_cached([1] * 150 + [3] * 50, [180, 199]) == expected


@pytest.mark.parametrize(("rewinds_alone", "expected"), [(False, 96), (True, 0)])
def test_server_that_would_abort_is_not_made_to_rewind_beside_another_slot(tmp_path, rewinds_alone, expected):
    harness = Harness(tmp_path, is_trimmable=False, n_slots=2, limit_bytes=0, rewinds_alone=rewinds_alone)
    for token in (1, 2):
        harness.count_cached([token] * 100, [99])
    assert harness.count_cached([1] * 100, [99]) == expected


@pytest.mark.parametrize(("processed", "expected"), [(0, 0), (10, 24), (None, 99)])
def test_server_that_would_abort_is_not_sent_the_prompt_that_its_slot_holds(tmp_path, processed, expected):
    """The first request is cancelled after `processed` tokens, but the server reaches its stop. Or it has one token."""
    harness = Harness(tmp_path, is_trimmable=False, aborts_on_repeat=True)
    prompt, prefill = [1] * 100, harness.server.prefill
    if processed is None:
        harness.count_cached(prompt, [70, 99])
    else:
        with closing(harness.serve(prompt, [70, 99])) as request:
            next(request).record_progress(0, processed)

    def prefill_unless_held(slot_id, tokens, **options):
        assert harness.server.slots[slot_id].tokens != tokens, "build 9222 aborts"
        return prefill(slot_id, tokens, **options)

    harness.server.prefill = prefill_unless_held
    assert harness.count_cached(prompt, [70, 99]) == expected


@pytest.mark.parametrize(
    ("slot_length", "prompt_length", "cached_tokens"), [(None, 102, 0), (102, 102, 0), (103, 103, 0), (102, 103, 102)]
)
def test_such_a_server_is_not_sent_the_prompt_and_response_that_its_slot_holds(
    tmp_path, slot_length, prompt_length, cached_tokens
):
    """The slot holds all 103 tokens if the stream was to stop one token before its request ended."""
    table = Harness(tmp_path, is_trimmable=False, aborts_on_repeat=True).table
    slot = table.assign(first := SlotClaim([1] * 100, 103)).slot
    first.tokens, first.sent_tokens, first.slot_length = [*first.tokens, 2, 3, 4], 100, slot_length
    table.release(slot)
    assignment = table.assign(SlotClaim(first.tokens[:prompt_length], 103))
    assert (assignment.cached_tokens, slot in assignment.erase) == (cached_tokens, cached_tokens == 0)


def test_prefill_does_not_stop_where_the_checkpoint_of_such_a_server_may_be(tmp_path):
    """A request that was restored at its last boundary leaves the server's checkpoint exactly there."""
    table = Harness(tmp_path, is_trimmable=False, aborts_on_repeat=True).table
    slot = table.assign(first := SlotClaim([1] * 100, 103, [98])).slot
    first.tokens, first.sent_tokens = [*first.tokens, 2, 3, 4], 100
    table.release(slot)
    table.assign(claim := SlotClaim([1] * 100, 100, [98]))
    assert (claim.position, claim.stops) == (96, {})


@pytest.mark.parametrize(("drain_tokens", "expected"), [(0, [24, 48, 72, 96]), (2, [48, 96]), (8, [96])])
def test_split_stops_less_often_within_a_system_prompt(tmp_path, drain_tokens, expected):
    harness = Harness(tmp_path, is_trimmable=False, drain_tokens=drain_tokens)
    with closing(harness.serve(list(range(200)), [96, 199])) as steps:
        assert sorted(next(steps).claim.stops) == [*expected, 199]
