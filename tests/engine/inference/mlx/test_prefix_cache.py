"""Persistence of the prefix cache across runner processes."""

import os

import mlx.core as mx
import pytest

from exo_cli.engine.inference.mlx.prefix_cache import DiskPrefixCache
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.runner.protocol import Stop
from tests.engine.inference.tiny_models import CONTEXT, LAYERS, write_model
from tests.engine.runner.child_harness import RunnerProcess

QUESTION = "a long and shared prefix " * 8


@pytest.fixture
def model(tmp_path):
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(b"weights")
    return folder


def make_cache(positions):
    cache = import_model_module("cache").KVCache()
    cache.update_and_fetch(*(mx.full((1, 1, positions, 4), value) for value in (1.0, 2.0)))
    return [cache]


def list_prefixes(disk_cache):
    return [tokens for tokens, _ in disk_cache.read()]


def test_entries_round_trip_in_lru_order(tmp_path, model):
    disk_cache = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    disk_cache.write([([1, 2], make_cache(2)), ([3, 4, 5], make_cache(3))])
    entries = list(DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20).read())
    assert [tokens for tokens, _ in entries] == [[3, 4, 5], [1, 2]]
    (cache,) = entries[0][1]
    keys, values = cache.keys_and_values()
    assert (keys.shape, keys.min().item(), values.min().item()) == ((1, 1, 3, 4), 1.0, 2.0)


def test_unused_cache_capacity_is_not_saved(tmp_path, model):
    disk_cache = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    disk_cache.write([([1, 2], make_cache(2))])
    ((_, (cache,)),) = disk_cache.read()
    assert cache.state[0].shape == (1, 1, 2, 4)
    # The restored cache can still grow.
    keys, _ = cache.update_and_fetch(*(mx.full((1, 1, 1, 4), 3.0) for _ in range(2)))
    assert keys[0, 0, :, 0].tolist() == [1.0, 1.0, 3.0]


def test_cache_directory_is_private(tmp_path, model):
    DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20).write([([1], make_cache(1))])
    (folder,) = (tmp_path / "p").iterdir()
    assert folder.stat().st_mode & 0o777 == 0o700


def test_cache_is_keyed_by_weights_and_precision(tmp_path, model):
    DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20).write([([1], make_cache(1))])
    assert list_prefixes(DiskPrefixCache(tmp_path / "p", model, "float32", 1 << 20)) == []
    os.utime(model / "model.safetensors", (1, 1))
    assert list_prefixes(DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)) == []


def test_oldest_entries_are_evicted_across_models(tmp_path, model):
    folder = tmp_path / "p"
    DiskPrefixCache(folder, model, "float32", 1 << 20).write([([9], make_cache(100))])
    (size,) = (file.stat().st_size for file in folder.rglob("*.safetensors"))
    disk_cache = DiskPrefixCache(folder, model, "stored", 2 * size + 99)
    disk_cache.write([([2], make_cache(100)), ([1], make_cache(100))])
    assert list_prefixes(disk_cache) == [[1], [2]]
    assert list_prefixes(DiskPrefixCache(folder, model, "float32", 1)) == []


def test_oversized_entry_does_not_evict_others(tmp_path, model):
    disk_cache = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 12)
    disk_cache.write([([1], make_cache(1000)), ([2], make_cache(1))])
    assert list_prefixes(disk_cache) == [[2]]
    disk_cache.write([([3], make_cache(1000))])
    assert list_prefixes(disk_cache) == [[2]]


def test_temp_file_of_another_runner_is_left_intact(tmp_path, model):
    disk_cache = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    disk_cache.write([([1], make_cache(1))])
    (folder,) = (tmp_path / "p").iterdir()
    temp_file = folder / "4711.draft.safetensors"
    temp_file.write_bytes(b"partial")
    assert list_prefixes(disk_cache) == [[1]]
    assert temp_file.exists()


@pytest.mark.parametrize("content", [b"", b"\x00" * 100, b"\xff" * 9], ids=["empty", "zeros", "short"])
def test_corrupt_entry_is_skipped_and_deleted(tmp_path, model, content):
    disk_cache = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    disk_cache.write([([2], make_cache(1)), ([1], make_cache(1))])
    first = min((tmp_path / "p").rglob("*.safetensors"), key=lambda file: file.stat().st_mtime_ns)
    first.write_bytes(content)
    assert list_prefixes(disk_cache) == [[2]]
    assert not first.exists()


@pytest.mark.long
def test_restarted_runner_reuses_saved_prefix(tmp_path):
    folder = write_model(tmp_path / "m", "llama")
    results = []
    for _ in range(2):
        with RunnerProcess("--prefixes", str(tmp_path / "p"), "1000000000") as child:
            child.make_ready(model=folder, layers=LAYERS, context=CONTEXT)
            child.submit("t-1", QUESTION, temperature=0, max_tokens=12)
            usage = child.wait_for_done("t-1").usage
            results.append((child.generated_text("t-1"), usage.cached_tokens))
            child.send(Stop())
            child.wait_for_status("RunnerShutdown")
    assert results[1][0] == results[0][0]
    assert results[0][1] == 0
    assert results[1][1] > len(QUESTION) // 2


def test_fast_kernels_read_the_exact_cache_but_do_not_write_it(tmp_path, model):
    exact, fast = (DiskPrefixCache(tmp_path / "p", model, mode, 1 << 20) for mode in ("stored", "stored, fast"))
    exact.write([([1], make_cache(1))])
    assert list_prefixes(fast) == [[1]]
    fast.write([([2], make_cache(1))])
    assert (list_prefixes(exact), list_prefixes(fast)) == ([[1]], [[2]])
