"""The disk tier of the prefix cache. Restored requests are compared with cold runs."""

import os
import shutil
from contextlib import ExitStack
from functools import partial

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.strategies import tensor
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.mlx.disk_cache import coordinator, keys
from exo_cli.engine.inference.mlx.disk_cache.codec import decode_tree, encode_tree, to_device, view_on_host
from exo_cli.engine.inference.mlx.loading.shard_loader import ShardLoader
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import LimitCache, Memory, Step
from exo_cli.engine.store.inventory import card_from_folder
from exo_cli.engine.system.home.saved_prefixes import delete_saved_prefixes, ensure_history_tag
from tests.engine.inference import prefix_worker
from tests.engine.inference.mlx.test_checkpoints import FIRST, SECOND_TURN, Server, chat, write_model
from tests.engine.inference.rank_groups import ENCRYPTED, RunnerGroup, compute_sharded_logits
from tests.engine.inference.tensor_splits import write_wide_model
from tests.engine.runner.child_harness import RunnerProcess, make_instance
from tests.support.tiers import sample, sample_first
from tests.support.tiny_architectures import CONFIGS, VARIANTS


@pytest.fixture
def small_blocks(monkeypatch):
    for module in (keys, coordinator):
        monkeypatch.setattr(module, "BLOCK_TOKENS", 16)


def save(files, *names, size=1000, history_tag=0):
    for name, used_at_ns in zip(names, files.touch(names), strict=True):
        files.write(name, [memoryview(bytes(size))], used_at_ns, history_tag)
    files.flush(10)


def test_arrays_keep_their_bits_shapes_and_types():
    strided = mx.arange(24).reshape(2, 3, 4).astype(mx.bfloat16)[:, 1:, ::2]
    arrays = [strided, mx.array(7), mx.zeros((1, 0, 2), mx.float16), mx.array([True]), mx.array([1 << 31], mx.uint32)]
    restored, scalars = to_device(decode_tree(memoryview(b"".join(encode_tree([arrays, (None, 3)])))))
    assert [(a.dtype, a.shape, a.tolist()) for a in restored] == [(a.dtype, a.shape, a.tolist()) for a in arrays]
    assert scalars == [None, 3]


def test_files_are_private(tmp_path):
    save(CacheFiles(tmp_path / "p" / "model", 1 << 20), "a")
    assert [path.stat().st_mode & 0o777 for path in sorted(tmp_path.rglob("*"))] == [0o700, 0o700, 0o600]


@pytest.mark.parametrize("step", ["_write_file", "_make_room"])
def test_write_that_the_deletion_of_the_history_overtakes_leaves_nothing(tmp_path, monkeypatch, step):
    files = CacheFiles(tmp_path / "p" / "model", 1 << 20)
    original = getattr(files, step)

    def delete_first(*args):
        delete_saved_prefixes(tmp_path / "p")
        ensure_history_tag(tmp_path / "p")  # Another chat begins.
        return original(*args)

    tag = ensure_history_tag(tmp_path / "p")
    save(files, "a" * 32, history_tag=tag)
    assert files.list_names() == ["a" * 32]
    files._write_budget_bytes = 0
    monkeypatch.setattr(files, step, delete_first)
    save(files, "b" * 32, "c" * 32, history_tag=tag)
    assert list(tmp_path.glob("p/*/*")) == []
    assert files.wait_for_room(0), "it is no disk error"


def test_limit_covers_all_models_and_keeps_the_start_of_a_prefix(tmp_path):
    old, new = (CacheFiles(tmp_path / name, 3100) for name in ("old", "new"))
    a, b, c, huge, d, e, f, g, h = (f"{number:032x}" for number in range(9))
    save(old, a, b, c)
    save(new, huge, size=4000)
    save(new, d)
    assert (sorted(old.list_names()), new.list_names()) == ([a, b], [d])
    save(new, e, f, g, h)
    assert (old.list_names(), sorted(new.list_names())) == ([], [e, f, g])


def test_directory_is_keyed_by_weights_and_precision(tmp_path):
    (weights := tmp_path / "model.safetensors").write_bytes(b"weights")
    key = keys.fingerprint_model(tmp_path, "stored")
    assert keys.fingerprint_model(tmp_path, "stored") == key != keys.fingerprint_model(tmp_path, "float32")
    os.utime(weights, (1, 1))
    assert keys.fingerprint_model(tmp_path, "stored") != key


def test_key_tells_fine_tunes_with_equal_times_apart_and_ignores_download_state(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        (weights := tmp_path / name / "model.safetensors").write_text(name)
        os.utime(weights, (1, 1))
    key = keys.fingerprint_model(tmp_path / "a", "stored")
    (tmp_path / "a/.lock").touch()
    assert keys.fingerprint_model(tmp_path / "a", "stored") == key != keys.fingerprint_model(tmp_path / "b", "stored")


def test_key_changes_with_the_corrections(tmp_path, monkeypatch):
    key = keys.fingerprint_model(tmp_path, "stored")
    monkeypatch.setattr(keys, "_CORRECTIONS_VERSION", keys._CORRECTIONS_VERSION + 1)
    assert keys.fingerprint_model(tmp_path, "stored") != key


@pytest.mark.long
@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("name", sample(CONFIGS | VARIANTS, "qwen3_5", "gpt_oss", rest=pytest.mark.numerics))
def test_new_process_continues_a_conversation(tmp_path, name):
    start = partial(Server, write_model(tmp_path / "m", name), disk=tmp_path / "p")
    first = start().run(FIRST)
    server = start()
    request = server.run(SECOND_TURN)
    assert request.cached_tokens >= len(first.prompt) - 8
    server.assert_matches_cold_run(request, SECOND_TURN)
    params = FIRST.model_copy(update={"raw": True, "prompt_token_ids": (*first.tokens, 5)})
    server = start()
    request = server.run(params)
    assert request.cached_tokens == first.num_computed_tokens, "the response was saved too"
    server.assert_matches_cold_run(request, params)


@pytest.mark.long
@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("position", sample_first([0, 15]), ids=["start of a block", "end of a block"])
def test_prompts_that_differ_in_one_early_token_restore_their_own_values(tmp_path, position):
    start = partial(Server, write_model(tmp_path / "m", "llama"), disk=tmp_path / "p")
    tokens = list(range(40, 80))
    first = FIRST.model_copy(update={"raw": True, "prompt_token_ids": tuple(tokens)})
    tokens[position] = 7
    second = first.model_copy(update={"prompt_token_ids": tuple(tokens)})
    for params in (first, second):
        start().run(params)
    server = start()
    request = server.run(second)
    assert request.cached_tokens == len(request.prompt) - 1
    server.assert_matches_cold_run(request, second)


DAMAGE = {
    "truncated": lambda data, _: data[: len(data) // 2],
    "empty": lambda *_: b"",
    "one bit": lambda data, _: data[:-9] + bytes([data[-9] ^ 1]) + data[-8:],
    "swapped": lambda _, other: other,
}


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("damage", sample(DAMAGE, "one bit", long=["swapped"], rest=pytest.mark.numerics))
def test_damaged_files_cost_one_prefill(tmp_path, damage):
    start = partial(Server, write_model(tmp_path / "m", "llama"), disk=tmp_path / "p")
    first = start().run(FIRST)
    [other] = tmp_path.glob("p/*/block-16-*")
    for file in (*tmp_path.glob("p/*/block-32-*"), *tmp_path.glob("p/*/block-48-*")):
        file.write_bytes(DAMAGE[damage](file.read_bytes(), other.read_bytes()))
    for cached_tokens in (16, len(first.prompt) - 1):
        request = start().run(FIRST)
        assert (request.cached_tokens, request.output_tokens) == (cached_tokens, first.output_tokens)


@pytest.mark.parametrize("fault", ["full", "not a directory"])
def test_unusable_disk_is_reported_once_and_skipped(tmp_path, monkeypatch, capsys, fault):
    if fault == "full":
        usage = shutil.disk_usage(tmp_path)._replace(free=1 << 20)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    else:
        (tmp_path / "p").touch()
    save(files := CacheFiles(tmp_path / "p" / "model", 1 << 20), "a" * 32, "b" * 32)
    assert (files.list_names(), files.read("a" * 32), files.wait_for_room(0)) == ([], None, False)
    assert capsys.readouterr().err.count("does not save its prefix cache") == 1


class Cluster:
    """Starts runner processes whose prefix directories outlive them, and checks them against cold runs."""

    def __init__(self, tmp_path, name, kv_bits=None):
        self._root, self._folder = tmp_path, write_model(tmp_path / "m", name)
        self._reference, self._count = Server(self._folder, kv_bits=kv_bits), 0
        self._fields = {"model_card": card_from_folder(self._folder, "m", "folder"), "kv_bits": kv_bits}

    def start(self, stack, disks, **instance):
        flags = iter([("--prefixes", str(self._root / disk), str(1 << 30)) if disk != "-" else () for disk in disks])
        options = {"child": lambda: RunnerProcess(*next(flags)), "precisions": ["stored"] * len(disks)}
        return RunnerGroup(stack, self._folder, len(disks), **options, **self._fields, **ENCRYPTED, **instance)

    def count_cached(self, group, params):
        self._reference.scheduler._cache_manager.clear()
        cold, self._count = self._reference.run(params), self._count + 1
        group.submit_params(task_id := f"t-{self._count}", params)
        usage = group.done(task_id)[0].usage
        assert group.text(task_id) == self._reference.texts[cold.task_id]
        return usage.cached_tokens

    def run_once(self, disks, params, **instance):
        with ExitStack() as stack:
            cached_tokens = self.count_cached(group := self.start(stack, disks, **instance), params)
            group.stop()
        return cached_tokens


LONG, LONG_NEXT = chat("a cat " * 50), chat("a cat " * 50, "A pet.", "Why?")


@pytest.mark.long
def test_rank_on_another_machine_saves_no_chat(tmp_path):
    params = LONG.model_copy(update={"history_tag": ensure_history_tag(tmp_path / "a")})
    Cluster(tmp_path, "llama").run_once("ab", params, borders=(0, 1, 6))
    assert [any(tmp_path.glob(f"{disk}/*/*")) for disk in "ab"] == [True, False]


def check_split_restore(tmp_path, name, kv_bits=None, **instance):
    cluster = Cluster(tmp_path, name, kv_bits)
    assert cluster.run_once("ab", LONG, **instance) == 0
    assert cluster.run_once("ab", LONG_NEXT, **instance) >= 256
    return cluster


@pytest.mark.numerics
@pytest.mark.parametrize("name", CONFIGS)
def test_pipeline_restores_saved_prefixes(tmp_path, name):
    check_split_restore(tmp_path, name, borders=(0, 1, 6))


@pytest.mark.numerics
@pytest.mark.parametrize("name", sorted(tensor.architectures.intersection(CONFIGS)))
def test_tensor_group_restores_saved_prefixes(tmp_path, name):
    check_split_restore(tmp_path, name, strategy="tensor")


@pytest.mark.numerics
@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_split_restores_a_quantized_cache(tmp_path, strategy):
    check_split_restore(tmp_path, "qwen3_5", kv_bits=8, strategy=strategy)


@pytest.mark.long
def test_pipeline_restores_what_all_ranks_hold(tmp_path):
    cluster = check_split_restore(tmp_path, "qwen3_5", borders=(0, 1, 6))
    for file in tmp_path.glob("b/*/block-256-*"):
        file.write_bytes(file.read_bytes()[:-1])
    assert 0 < cluster.run_once("ab", LONG_NEXT, borders=(0, 1, 6)) < 256


@pytest.mark.long
def test_tensor_ranks_on_one_disk_restore_only_their_own_heads(tmp_path):
    """With equal shares, another rank's values have the right shape."""
    folder = write_wide_model(tmp_path / "m", "llama", 4, quantized=False)
    runs = compute_sharded_logits(2, [folder], "tensor", prefix_worker.__name__, env=blas_environment(tmp_path, 1))
    n_restored, (cold, *others) = zip(*(runs[name] for name in prefix_worker.RUNS), strict=True)
    assert n_restored == (0, len(prefix_worker.PROMPT) - 1) * 2
    assert others == [pytest.approx(cold, abs=5e-6)] * 3


@pytest.mark.long
def test_quantized_cache_is_restored_only_at_its_own_precision(tmp_path):
    folder = write_wide_model(tmp_path / "m", "llama", 1, quantized=False)
    card = card_from_folder(folder, "m", "folder")
    options = RunnerOptions(tmp_path, prefixes_folder=tmp_path / "p", prefixes_bytes=1 << 30)

    def run(kv_bits):
        instance = make_instance("mlx", layers=card.n_layers, model_card=card, kv_bits=kv_bits)
        config = EngineConfig(instance, instance.shards[0], 1, "stored", *options)
        loader = ShardLoader(config, None, folder, lambda *_: None, lambda: False)
        runner = loader.create_leader(lambda: False).model_runner
        result = prefix_worker.run_prompt(runner)
        runner.rank_cache.files.flush(60)
        return result

    n_restored, logits = zip(*map(run, (8, 4, None, 8)), strict=True)
    assert n_restored == (0, 0, 0, len(prefix_worker.PROMPT) - 1)
    assert logits[-1] == logits[0]


@pytest.mark.numerics
def test_new_split_restores_layers_from_any_files_that_cover_them(tmp_path):
    cluster = Cluster(tmp_path, "gpt_oss")
    cluster.run_once("aa", LONG)
    assert cluster.run_once("a", LONG_NEXT) > 300
    assert cluster.run_once("aaa", LONG_NEXT) > 300
    assert cluster.run_once("ab", LONG_NEXT) == 0
    assert cluster.run_once("a-", LONG_NEXT) == 0


@pytest.mark.numerics
@pytest.mark.parametrize("name", ["qwen3_5", "gpt_oss"])
def test_cpu_kernels_continue_from_disk_exactly_as_from_memory(tmp_path, name):
    """These kernels update caches in place, while the files are still being written."""
    folder, env, results = write_model(tmp_path / "m", name), blas_environment(tmp_path, 1), []
    for turns in ((LONG, LONG), (LONG,)):
        with ExitStack() as stack:
            child = partial(RunnerProcess, "--prefixes", str(tmp_path / "p"), str(1 << 30), env=env)
            group = RunnerGroup(stack, folder, 2, child=child, model_card=card_from_folder(folder, "m", "folder"))
            for index, params in enumerate(turns):
                group.submit_params(task_id := f"t-{index}", params)
                usage = group.done(task_id)[0].usage
            steps = [report for report in group.children[0].reports if isinstance(report, Step)]
            logprobs = [
                each for step in steps for text in step.texts if text.task_id == task_id for each in text.logprobs
            ]
            results.append((usage.cached_tokens, logprobs))
            group.stop()
    cached_tokens, logprobs = results[0]
    assert (cached_tokens > 300, len(logprobs)) == (True, 3)
    assert results[1] == results[0]


@pytest.mark.long
def test_idle_rank_gives_memory_back_and_the_group_catches_up(tmp_path):
    cluster, conversations = Cluster(tmp_path, "llama"), [chat(letter * 400) for letter in "abc"]
    with ExitStack() as stack:
        group = cluster.start(stack, "--", context=512)
        leader, follower = group.children
        leader.send(LimitCache(spare_bytes=(1 << 30, 1 << 30)))
        assert [cluster.count_cached(group, params) > 400 for params in conversations * 2] == [False] * 3 + [True] * 3
        before = follower.until(lambda report: isinstance(report, Memory)).cache_bytes
        follower.send(LimitCache(spare_bytes=(1 << 30, 0)))
        assert follower.until(lambda report: isinstance(report, Memory)).cache_bytes < before / 2
        assert [cluster.count_cached(group, conversations[index]) > 400 for index in (2, 0)] == [True, False]
        group.stop()


@pytest.mark.parametrize("is_cuda", [False, True])
def test_cuda_reads_a_copy_so_that_the_live_cache_stays_on_the_device(monkeypatch, is_cuda):
    monkeypatch.setattr(mx.cuda, "is_available", lambda: is_cuda)
    cache = mx.arange(64, dtype=mx.float16).reshape(8, 8)
    [host] = view_on_host([cache[:4]])
    assert host.bits.tobytes() == np.asarray(cache[:4]).tobytes()
    assert np.shares_memory(host.bits, np.asarray(cache)) != is_cuda
