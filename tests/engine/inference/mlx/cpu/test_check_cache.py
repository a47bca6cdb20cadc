"""The disk cache of passed comparisons between a model and its captured programs."""

import os

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference import EngineConfig
from exo_cli.engine.inference.mlx import kernels
from exo_cli.engine.inference.mlx.cpu.capture import replay
from exo_cli.engine.inference.mlx.cpu.capture.replay import ModelReplayer
from exo_cli.engine.inference.mlx.loading.shard_loader import ShardLoader
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.software.build import BUILD_VARIABLE, running_package
from exo_kernels.codegen import jit
from tests.engine.inference.mlx.cpu.test_graph_replay import (
    CONFIGS,
    add_to_ordinary_path,
    build_tiny_model,
    capture,
    insert,
    step,
)
from tests.engine.inference.tiny_models import LAYERS, write_gguf_model
from tests.engine.runner.child_harness import make_instance
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


@pytest.fixture
def load(monkeypatch):
    """Return a function that loads a model and decodes once. It returns whether the check ran, and the output."""
    checks, check = [], ModelReplayer._check_against_model
    monkeypatch.setattr(
        ModelReplayer, "_check_against_model", lambda *args, **options: checks.append(1) or check(*args, **options)
    )
    monkeypatch.setenv(BUILD_VARIABLE, running_package().build)
    test_id = os.urandom(8).hex()  # The cache outlives the test.

    def run(change=lambda _model: None, weights="first"):
        model = build_tiny_model(CONFIGS["llama"])
        change(model)
        adapter = capture(model, fingerprint=f"{test_id} {weights}")
        checks.clear()
        output = step(adapter, adapter.new_cache(), 1)
        return bool(checks), output

    return run


def test_passed_check_is_not_repeated_and_the_output_is_the_same(load):
    (is_first_checked, first), (is_second_checked, second) = load(), load()
    assert (is_first_checked, is_second_checked) == (True, False)
    np.testing.assert_array_equal(first, second)


def test_other_weights_build_or_cpu_repeat_the_check(load, monkeypatch):
    load()
    assert load(weights="second")[0]
    find_entry, target = jit.find_build_entry, jit._describe_target
    for change in (
        lambda patch: patch.setenv(BUILD_VARIABLE, "another"),
        lambda patch: patch.setattr(jit, "_describe_target", lambda: (*target(), "another CPU")),
    ):

        def find_changed_entry(*values, change=change):  # Leaves the keys of the kernels alone, which saves compiling.
            with monkeypatch.context() as patch:
                change(patch)
                return find_entry(*values)

        monkeypatch.setattr(replay, "find_build_entry", find_changed_entry)
        assert load()[0]


def test_damaged_entry_only_repeats_the_check(load, monkeypatch):
    written, write = [], kernels.atomic_write
    load(weights="compiles the kernels")
    monkeypatch.setattr(kernels, "atomic_write", lambda *args, **kw: written.append(args[0]) or write(*args, **kw))
    load()
    [file] = written
    assert str(file.parent) == os.environ[KERNEL_CACHE_VARIABLE]
    file.write_bytes(file.read_bytes()[:-1])
    assert [load()[0], load()[0]] == [True, False]


def build_constant_lazily(layer, x, _cache):
    if "_scale" not in layer:
        layer._scale = mx.full((1,), 2.0)
    return x * layer._scale


def add_unevaluated_constant(model):
    scale = mx.exp(mx.arange(1.0))
    insert(lambda _layer, x, _cache: x * scale)(model)


@pytest.mark.parametrize(
    "change",
    [insert(add_to_ordinary_path), insert(build_constant_lazily), add_unevaluated_constant],
    ids=["failed", "builds-an-attribute", "evaluates-a-constant"],
)
def test_check_is_repeated_if_it_failed_or_changed_the_model(load, change):
    assert [load(change)[0], load(change)[0]] == [True, True]


@pytest.mark.parametrize("is_gguf", [False, True])
def test_fingerprint_changes_with_the_weights_even_at_the_same_size_and_mtime(tmp_path, is_gguf):
    path = (
        write_gguf_model(tmp_path / "m.gguf", layers=LAYERS) if is_gguf else write_tiny_model(tmp_path / "m", "llama")
    )
    instance = make_instance("mlx", layers=LAYERS)
    config = EngineConfig(instance, instance.shards[0], 1, "stored", tmp_path)
    loader = ShardLoader(config, None, path, lambda *_: None, lambda: False)
    before = loader._fingerprint_weights(path)
    assert loader._fingerprint_weights(path) == before

    file = path if is_gguf else path / "model.safetensors"
    stat = file.stat()
    file.write_bytes(file.read_bytes()[:-1] + b"\x01")
    os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))
    assert loader._fingerprint_weights(path) != before
