"""What was read of conversations, from one process to the next."""

import os

import mlx.core as mx
import pytest

from exo_cli.engine.inference.mlx.prefix_cache import DiskPrefixCache
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.runner.protocol import Stop
from tests.engine.inference.tiny_models import CONTEXT, LAYERS, write_model
from tests.engine.runner.child_harness import Child

QUESTION = "the same long beginning " * 8


@pytest.fixture
def model(tmp_path):
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(b"weights")
    return folder


def a_cache(positions):
    cache = import_model_module("cache").KVCache()
    cache.update_and_fetch(*(mx.full((1, 1, positions, 4), value) for value in (1.0, 2.0)))
    return [cache]


def known(saved):
    return [tokens for tokens, _ in saved.read()]


def test_what_is_written_is_read_as_it_was_the_last_used_at_the_end(tmp_path, model):
    saved = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    saved.write([([1, 2], a_cache(2)), ([3, 4, 5], a_cache(3))])
    read = list(DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20).read())
    assert [tokens for tokens, _ in read] == [[3, 4, 5], [1, 2]]
    (cache,) = read[0][1]
    keys, values = cache.keys_and_values()
    assert (keys.shape, keys.min().item(), values.min().item()) == ((1, 1, 3, 4), 1.0, 2.0)


def test_room_for_more_is_not_written(tmp_path, model):
    saved = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    saved.write([([1, 2], a_cache(2))])
    ((_, (cache,)),) = saved.read()
    assert cache.state[0].shape == (1, 1, 2, 4)
    # The next one goes on in it.
    keys, _ = cache.update_and_fetch(*(mx.full((1, 1, 1, 4), 3.0) for _ in range(2)))
    assert keys[0, 0, :, 0].tolist() == [1.0, 1.0, 3.0]


def test_nobody_else_may_read_it(tmp_path, model):
    DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20).write([([1], a_cache(1))])
    (folder,) = (tmp_path / "p").iterdir()
    assert folder.stat().st_mode & 0o777 == 0o700


def test_other_weights_or_numbers_know_nothing_of_it(tmp_path, model):
    DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20).write([([1], a_cache(1))])
    assert known(DiskPrefixCache(tmp_path / "p", model, "float32", 1 << 20)) == []
    os.utime(model / "model.safetensors", (1, 1))
    assert known(DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)) == []


def test_the_oldest_of_all_models_make_way(tmp_path, model):
    folder = tmp_path / "p"
    DiskPrefixCache(folder, model, "float32", 1 << 20).write([([9], a_cache(100))])
    (size,) = (file.stat().st_size for file in folder.rglob("*.safetensors"))
    saved = DiskPrefixCache(folder, model, "stored", 2 * size + 99)
    saved.write([([2], a_cache(100)), ([1], a_cache(100))])
    assert known(saved) == [[1], [2]]
    assert known(DiskPrefixCache(folder, model, "float32", 1)) == []


def test_one_that_is_too_long_takes_no_others_along(tmp_path, model):
    saved = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 12)
    saved.write([([1], a_cache(1000)), ([2], a_cache(1))])
    assert known(saved) == [[2]]
    saved.write([([3], a_cache(1000))])
    assert known(saved) == [[2]]


def test_what_another_runner_is_still_writing_is_left_to_it(tmp_path, model):
    saved = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    saved.write([([1], a_cache(1))])
    (folder,) = (tmp_path / "p").iterdir()
    draft = folder / "4711.draft.safetensors"
    draft.write_bytes(b"half of")
    assert known(saved) == [[1]]
    assert draft.exists()


@pytest.mark.parametrize("damage", [b"", b"\x00" * 100, b"\xff" * 9], ids=["empty", "zeros", "short"])
def test_a_damaged_file_is_nothing_but_missing(tmp_path, model, damage):
    saved = DiskPrefixCache(tmp_path / "p", model, "stored", 1 << 20)
    saved.write([([2], a_cache(1)), ([1], a_cache(1))])
    first = min((tmp_path / "p").rglob("*.safetensors"), key=lambda file: file.stat().st_mtime_ns)
    first.write_bytes(damage)
    assert known(saved) == [[2]]
    assert not first.exists()


@pytest.mark.long
def test_the_next_runner_goes_on_where_one_was(tmp_path):
    folder = write_model(tmp_path / "m", "llama")
    said = []
    for _ in range(2):
        with Child("--prefixes", str(tmp_path / "p"), "1000000000") as child:
            child.make_ready(model=folder, layers=LAYERS, context=CONTEXT)
            child.ask("t-1", QUESTION, temperature=0, max_tokens=12)
            usage = child.until_done("t-1").usage
            said.append((child.text_of("t-1"), usage.cached_tokens))
            child.send(Stop())
            child.until_status("RunnerShutdown")
    assert said[1][0] == said[0][0]
    assert said[0][1] == 0
    assert said[1][1] > len(QUESTION) // 2
