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
from exo_cli.engine.inference.llamacpp import slot_table, slots
from exo_cli.engine.inference.llamacpp.checkpoints import CheckpointRules
from exo_cli.engine.inference.llamacpp.disk_states import DiskStates
from exo_cli.engine.inference.llamacpp.slot_claim import SlotClaim
from exo_cli.engine.inference.llamacpp.slot_files import SlotFiles
from exo_cli.engine.inference.llamacpp.slot_table import CacheShape, SlotTable
from exo_cli.engine.inference.llamacpp.slots import SlotLease, SlotPool
from exo_cli.engine.system.home.saved_prefixes import UNSAVED_TAG, delete_saved_prefixes, ensure_history_tag
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp.fake_server import FakeSlots
from tests.support.tiers import sample

CONTEXT, BATCH_TOKENS, MAX_UNSHARED_TOKENS = 400, 24, 15


@pytest.fixture(autouse=True)
def _scale_down(monkeypatch):
    monkeypatch.setattr(prefixes, "_MIN_INTERVAL_TOKENS", 24)
    monkeypatch.setattr(slots, "_POLL_SECONDS", 0)
    monkeypatch.setattr(slots, "_PERSIST_DELAY_SECONDS", 3600)
    monkeypatch.setattr(slots, "_HANG_UP_SECONDS", 0)
    monkeypatch.setattr(slot_table, "MAX_UNSHARED_TOKENS", MAX_UNSHARED_TOKENS)


def count_bytes(n_tokens, n_checkpoints):
    return 4 * (n_tokens + n_checkpoints) + 12


class Harness:
    def __init__(self, folder, *, is_trimmable, n_slots=3, limit_bytes=1 << 20, has_disk=False, capacity=32, **shape):
        rules = CheckpointRules(capacity, BATCH_TOKENS)
        shape = CacheShape(n_slots, 2 * CONTEXT, is_trimmable, count_bytes, 256, rules, **shape)
        self.server = FakeSlots(shape, folder)
        self.table = SlotTable(shape, limit_bytes, has_disk=has_disk)
        paths = SimpleNamespace(path=folder, shared_memory_path=folder / "absent" / "slot")
        disk = DiskStates(CacheFiles(folder / "disk" / "m", 1 << 16), is_trimmable=is_trimmable) if has_disk else None
        self.pool = SlotPool(self.table, SlotFiles(self.server, paths), disk)

    def serve(self, prompt, boundaries, output=(), *, rng=None, **fields):
        """Run a request for each token, as with penalties, and yield between steps. One that waits is cancelled."""
        polls = count()
        claim = SlotClaim(prompt, 0, boundaries, boundaries[-1:], cancelled=lambda: next(polls) > 3, **fields)
        with closing(SlotLease(self.pool, claim)) as lease:
            tokens = list(prompt)
            for token in output:
                is_prefilled = False
                while not is_prefilled:
                    if not lease.reserve(tokens, len(tokens) + 2):
                        return
                    with lease.open_request(len(tokens)) as request:
                        self.run(lease, request)
                        yield lease
                        is_prefilled = request.end == len(tokens) and lease.end_prefill()
                if rng and rng.random() < 0.3:  # A cancelled request runs on.
                    self.server.decode(lease.request_fields["id_slot"], 9)
                    lease.claim.has_exact_position = False
                tokens.append(token)

    def run(self, lease, request):
        claim, slot_id = lease.claim, lease.request_fields["id_slot"]
        prompt = claim.tokens[: request.end]
        positions = self.server.prefill(slot_id, prompt, uses_cache=request.uses_cache)
        for position in positions:
            lease.record_progress(positions[0], position)
        lease.record_end(request.end)
        slot = self.server.slots[slot_id]
        assert slot.state == prompt, "the request continues from another conversation's state"
        assert set(claim.checkpoints) <= {len(state) for state in slot.checkpoints}
        others = [other for other in self.table.list_other_accounts(claim) if other.request_end]
        if others and request.uses_cache and self.table.shape.has_kv_rows:
            assert request.end - positions[0] <= MAX_UNSHARED_TOKENS, "the server could use another account's prompt"

    def count_cached(self, prompt, boundaries, output=(1,), **options):
        *_, lease = self.serve(prompt, boundaries, output, **options)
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


@pytest.mark.parametrize("seed", sample(range(400), 0, 1, 2, 3, long=range(4, 12), rest=pytest.mark.explore))
def test_no_request_continues_from_another_conversations_state(tmp_path, seed):
    """Nor does the KV cache overflow, or a slot serve two requests, or one account reuse another's prompt."""
    rng, history, running = random.Random(seed), [], []
    limit_bytes = rng.choice([0, 2000, 1 << 20])
    options = {"n_slots": rng.choice([1, 2, 8]), "limit_bytes": limit_bytes, "has_disk": seed % 3 == 0}
    options |= {"capacity": rng.choice([1, 3, 32]), "has_kv_rows": seed % 4 != 3}
    harness = Harness(tmp_path, is_trimmable=seed % 4 == 0, **options)
    for _ in range(250):
        if not running or rng.random() < 0.25:
            prompt, boundaries, output = invent_request(rng, history)
            salt = rng.choice(["", "", "guest"])
            fields = {"cache_salt": salt, "starts_turn": rng.random() < 0.5, "has_images": rng.random() < 0.1}
            running.append(harness.serve(salt_tokens(prompt, salt, 0), boundaries, output, rng=rng, **fields))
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
        lease = SlotLease(pool, SlotClaim(prompt, 0))
        lease.reserve(list(prompt), 40)
        while lease.claim.position < len(prompt):
            with lease.open_request(len(prompt)) as request:
                n_running = len(harness.table.running)
                harness.run(lease, request)
        return lease.cached_tokens, n_running

    with ThreadPoolExecutor(4) as threads:
        with pool._condition:  # As during another request's copy.
            results = threads.map(start, range(4))
            wait_until(lambda: len(pool._arriving) == 4, "the requests")
        assert sorted(results) == [(0, 4), (29, 4), (29, 4), (29, 4)]


@pytest.mark.parametrize("is_trimmable", [False, True])
def test_request_that_arrives_during_a_prefill_gets_a_copy_at_its_end(tmp_path, is_trimmable):
    harness, prompt = Harness(tmp_path, is_trimmable=is_trimmable), [1] * 100
    leader = harness.serve(prompt, [96], [2])
    next(leader)
    assert harness.table.follow(SlotClaim(prompt, 101))
    next(leader)
    assert harness.count_cached(prompt, [96]) == (99 if is_trimmable else 96)
    leader.close()


@pytest.mark.parametrize("is_trimmable", [False, True])
def test_message_that_overtakes_a_hang_up_gets_the_interrupted_slot(tmp_path, monkeypatch, is_trimmable):
    monkeypatch.setattr(slots, "_HANG_UP_SECONDS", 30)
    harness, prompt = Harness(tmp_path, is_trimmable=is_trimmable), [1] * 100
    stream = harness.serve(prompt, [96], [2] * 5)
    next(stream), next(stream)

    def hang_up():
        stream.close()
        return False

    with closing(SlotLease(harness.pool, SlotClaim([], 0, cancelled=hang_up))) as lease:
        lease.reserve([1] * 96 + [3] * 10, 110)
        assert lease.claim.position == 96
    assert not harness.server.copies


@pytest.mark.parametrize("has_kv_rows", [False, True])
@pytest.mark.parametrize("is_trimmable", [False, True])
@pytest.mark.parametrize("seed", sample(range(100), 0, 1, rest=pytest.mark.explore))
def test_continuing_a_conversation_copies_nothing(tmp_path, seed, is_trimmable, has_kv_rows):
    """Tool steps, follow-ups, interruptions and edits each prefill little more than their new tokens."""
    rng, harness = random.Random(seed), Harness(tmp_path, is_trimmable=is_trimmable, has_kv_rows=has_kv_rows)
    system, header = [1] * 40, [2] * 3
    history, turn_start, event, n_steps = system, len(system), "follow-up", 0
    while len(history) < CONTEXT - 100:
        kept_tokens = len(history)
        history = history + rng.choices(range(3, 9), k=rng.choice([1, 20, 50]))
        prompt, output = history + header, rng.choices(range(3, 9), k=2)
        end = len(history) - rng.choice([1, 4])
        boundaries = sorted({len(system), min(turn_start, end), end})
        cached_tokens = harness.count_cached(prompt, boundaries, output, starts_turn=event != "step")
        assert kept_tokens - cached_tokens < 20 or kept_tokens == len(system)
        assert set(harness.server.copies) <= {len(system)}

        n_steps += 1
        event = rng.choice(["step", "step", "interruption", "edit", "follow-up"]) if n_steps < 5 else "follow-up"
        if event in {"step", "follow-up"}:
            history = prompt + (output if rng.random() < 0.5 else [9])  # A template may render the reply differently.
        if event == "edit" and turn_start > len(system):
            history = history[:turn_start]
        if event == "follow-up":
            turn_start, n_steps = len(history), 0


@pytest.mark.parametrize("is_trimmable", [False, True])
def test_conversation_stays_in_its_slot_while_a_subagent_runs(tmp_path, is_trimmable):
    harness, system = Harness(tmp_path, is_trimmable=is_trimmable, has_kv_rows=True), [1] * 80
    harness.table.shape = harness.table.shape._replace(copy_speedup=16)
    main = system + [2] * 200
    harness.count_cached(main, [80, 276])
    assert harness.count_cached(system + [3] * 100, [80, 176]) == 80
    assert harness.count_cached([*main, 1, 5], [80, 278]) == 280
    assert harness.server.copies == [80, 80]


@pytest.mark.parametrize(("capacity", "copies"), [(32, 0), (8, 1), (1, 1)])
def test_checkpoint_that_the_next_turn_needs_is_copied_once_before_the_server_evicts_it(tmp_path, capacity, copies):
    harness, prompt = Harness(tmp_path, is_trimmable=False, capacity=capacity), [1] * 100
    harness.count_cached(prompt, [96], [2] * 20)
    assert len(harness.server.copies) == copies
    assert harness.count_cached([1] * 97 + [3] * 10, [103]) == 96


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
    [state] = harness.table.saved
    state.data = b"[[],[],[]]"
    assert harness.count_cached([1] * 100, [99]) == 0
    assert state not in harness.table.saved
    assert "a saved prefix was dropped: llama.cpp reused 0 of 96 tokens" in capsys.readouterr().err


@pytest.mark.parametrize(("capacity", "expected"), [(32, 144), (8, 92), (3, 0)])
def test_copy_of_a_system_prompt_serves_a_subagent_that_shares_part_of_it(tmp_path, capacity, expected):
    harness = Harness(tmp_path, is_trimmable=False, capacity=capacity)
    harness.count_cached([1] * 150 + [2] * 150, [280, 299])
    assert harness.count_cached([1] * 150 + [3] * 50, [180, 199]) == expected


@pytest.mark.parametrize(("stop_tokens", "expected"), [(0, [24, 48, 72, 96]), (2, [48, 96]), (8, [96])])
def test_split_stops_less_often_within_a_system_prompt(tmp_path, stop_tokens, expected):
    harness = Harness(tmp_path, is_trimmable=False, stop_tokens=stop_tokens)
    with closing(harness.serve(list(range(200)), [96, 199], [1])) as steps:
        assert sorted(next(steps).claim.stops) == expected


def test_disk_gets_a_conversation_only_while_the_server_is_idle(tmp_path):
    harness, prompt = Harness(tmp_path, is_trimmable=False, has_disk=True), [1] * 100
    harness.count_cached(prompt, [96])
    harness.count_cached([*prompt, 1] + [2] * 50, [147])
    assert not harness.server.copies
    harness.pool.close()
    reloaded = Harness(tmp_path, is_trimmable=False, has_disk=True)
    assert reloaded.count_cached([*prompt, 1] + [2] * 48 + [3], [146]) == 147
    reloaded.pool.close()
