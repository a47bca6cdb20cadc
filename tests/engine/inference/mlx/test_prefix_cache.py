"""The memory tier of the prefix cache: spare memory, trimming, and giving memory back while idle."""

import pytest

from exo_cli.engine.inference.mlx.caches import rank_cache
from exo_cli.engine.inference.mlx.caches.prefix_cache import PrefixIndex, Trim
from exo_cli.engine.inference.prefixes import PrefixEntry
from tests.engine.inference.mlx.test_checkpoints import HEADER_TOKENS, Server, chat, write_model
from tests.support.tiers import sample

pytestmark = pytest.mark.long

CONTEXT = 640
MAIN, SUBAGENT = ("a" * 560, "Done.", "Go on."), chat("b" * 150, system="Search the files.")


def entry(tokens, checkpoints=None, prompt_length=None):
    return PrefixEntry(list(tokens), checkpoints is None, checkpoints or {}, prompt_length or len(tokens))


def test_plan_trims_to_checkpoints_and_frees_each_with_its_last_owner():
    entries = {1: entry(range(2000), {100: 7, 1000: 8}), 2: entry(range(500), {100: 7})}
    index = PrefixIndex(entries.items())
    plan = list(index.plan_eviction())
    assert plan == [
        [Trim(1, 1000, 8)],
        [Trim(1, 100, 7), Trim(8)],
        [Trim(1)],
        [Trim(2, 100, 7)],
        [Trim(2), Trim(7)],
    ]
    assert [index.shrink() for _ in plan] == [trims[0] for trims in plan]


def test_next_turn_replaces_its_predecessor_but_a_subagent_does_not():
    index = PrefixIndex([(1, entry(range(1000), prompt_length=950))])
    assert index.add(2, entry([*range(800), *[0] * 300])) == []
    assert index.add(3, entry([*range(945), *[0] * 300])) == [1]


def test_prefix_is_trimmed_before_it_is_evicted(tmp_path):
    server = Server(write_model(tmp_path / "m", "llama"), context=CONTEXT + 256)
    first = server.run(chat(MAIN[0]))
    server.run(SUBAGENT)
    assert server.runner.kv_caches.size_bytes <= server.budget.reserved_bytes[0]
    request = server.run(chat(*MAIN))
    assert request.cached_tokens == first.num_computed_tokens - 256
    server.assert_matches_cold_run(request, chat(*MAIN))


@pytest.mark.parametrize("name", sample(["llama", "gpt_oss", "qwen3_5"], "gpt_oss", rest=pytest.mark.numerics))
def test_spare_memory_keeps_a_conversation_until_it_is_withdrawn(tmp_path, name):
    server = Server(write_model(tmp_path / "m", name), context=CONTEXT)
    scheduler, store, reserved_bytes = server.scheduler, server.runner.kv_caches, server.budget.reserved_bytes[0]
    scheduler.set_spare_bytes([1 << 30])
    first = server.run(chat(MAIN[0]))
    server.run(SUBAGENT)
    assert server.run(chat(*MAIN)).cached_tokens >= len(first.prompt) - HEADER_TOKENS
    assert store.size_bytes > reserved_bytes

    scheduler.prepare_idle()
    scheduler.set_spare_bytes([0])
    server.runner.rank_cache.shrink([0])
    assert 0 < store.size_bytes <= reserved_bytes
    server.run(SUBAGENT)
    manager = scheduler._cache_manager
    assert store._detached.keys() == manager._prefixes.entries.keys() | manager._used_checkpoints()


def test_evicted_prefix_counts_until_it_is_sent(tmp_path):
    server = Server(write_model(tmp_path / "m", "llama"), context=CONTEXT)
    cache = server.scheduler.portable_cache
    server.run(chat(MAIN[0]))
    [exported] = cache.export_prefixes(None)
    offer = exported.offer
    assert not cache.begin_import(offer, may_evict=True)
    del exported
    assert cache.begin_import(offer, may_evict=True)


@pytest.mark.cpu_path  # A GPU releases its buffers after every prefill chunk.
def test_full_cache_returns_memory_to_the_system_only_once_enough_is_free(tmp_path, monkeypatch):
    server, releases = Server(write_model(tmp_path / "m", "llama"), context=CONTEXT), []
    monkeypatch.setattr(rank_cache.mx, "clear_cache", lambda: releases.append(None))
    for letter in "abc":
        server.run(chat(letter * 500))
    assert len(server.scheduler._cache_manager._prefixes.entries) == 1
    assert not releases

    monkeypatch.setattr(rank_cache, "_MAX_UNRELEASED_BYTES", server.runner.kv_caches.size_bytes)
    server.run(chat("d" * 500))
    assert len(releases) == 1
