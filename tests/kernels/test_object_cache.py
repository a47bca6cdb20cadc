"""The disk cache of compiled kernels."""

import os
import threading

import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
import mlx.core as mx

from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE, find_paths
from exo_cli.engine.system.software.build import BUILD_VARIABLE, running_package
from exo_kernels.codegen import emitter, jit


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setenv(KERNEL_CACHE_VARIABLE, str(tmp_path / "kernels"))
    return tmp_path / "kernels"


def compile_and_run(value):
    source = f"define void @store(ptr %out) {{\n  store i64 {value}, ptr %out\n  ret void\n}}"
    [store], out = jit.compile_functions(source, store=1), np.zeros(1, np.int64)
    store(jit.buffer_address(out))
    return out[0]


def test_stored_code_is_run_without_compiling_again(directory, monkeypatch):
    assert [compile_and_run(value) for value in (7, 8)] == [7, 8]
    inodes = {file: file.stat().st_ino for file in directory.iterdir()}
    monkeypatch.setattr(jit, "_optimize", lambda *_: pytest.fail("compiled again"))
    assert [compile_and_run(value) for value in (7, 8)] == [7, 8]
    assert len(inodes) == 2
    assert {file: file.stat().st_ino for file in directory.iterdir()} == inodes


def test_home_that_is_shared_with_another_cpu_gets_separate_entries(directory, monkeypatch):
    compile_and_run(7)
    monkeypatch.setattr(jit.llvm, "get_host_cpu_name", lambda: "generic")
    compile_and_run(7)
    assert len(list(directory.iterdir())) == 2


@pytest.mark.parametrize("damage", ["empty", "truncated", "zeroed", "swapped"])
def test_damaged_entry_is_replaced(directory, damage):
    compile_and_run(7)
    [file] = directory.iterdir()
    compile_and_run(8)
    [other] = set(directory.iterdir()) - {file}
    intact = file.read_bytes()
    contents = {"empty": b"", "truncated": intact[:-40], "zeroed": bytes(len(intact)), "swapped": other.read_bytes()}
    file.write_bytes(contents[damage])
    assert compile_and_run(7) == 7
    assert file.read_bytes() == intact


def test_unusable_directory_is_not_an_error(directory):
    directory.write_text("a file")
    assert compile_and_run(7) == 7


def test_nothing_is_stored_without_a_directory(tmp_path, monkeypatch):
    monkeypatch.delenv(KERNEL_CACHE_VARIABLE)
    monkeypatch.chdir(tmp_path)
    assert compile_and_run(7) == 7
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("override", "expected"), [("/kernels", "/kernels"), ("kernels", None), ("", None)])
def test_only_an_absolute_path_overrides_the_default_directory(monkeypatch, override, expected):
    monkeypatch.setenv(KERNEL_CACHE_VARIABLE, override)
    paths = find_paths(os.environ)
    assert paths.kernel_cache_environment() == {KERNEL_CACHE_VARIABLE: expected or str(paths.cache / "kernels")}


@pytest.fixture
def generated(directory, monkeypatch):
    """Act as a runner of the installed build, and list the kernels whose IR is generated."""
    monkeypatch.setenv(BUILD_VARIABLE, running_package().read_build())
    calls, generate = [], jit._generate_source
    monkeypatch.setattr(jit, "_generate_source", lambda *args: calls.append(args) or generate(*args))
    return calls


def generate_and_run(get_value):
    @emitter.jit(1, 0)
    def kernel(emit):
        jit.store_floats(emit.builder, jit.FLOAT(get_value()), emit.pointers[0].ir, jit.LONG(0))

    kernel(jit.buffer_address(out := np.zeros(1, np.float32)))
    return out[0]


def constant(value):
    return lambda: value


def test_known_generator_is_not_run_again(generated):
    on_one_line = [lambda: 1, lambda: 2]
    sized = [lambda dtype=dtype: dtype.size for dtype in (mx.float32, mx.float16)]
    for _ in range(2):
        assert list(map(generate_and_run, [constant(7), constant(8), *on_one_line, *sized])) == [7, 8, 1, 2, 4, 2]
    assert len(generated) == 6


@pytest.mark.parametrize("change", ["build", "no build", "cpu", "lost code"])
def test_generator_runs_again_after_a_change(generated, directory, monkeypatch, change):
    generate_and_run(constant(7))
    if change == "cpu":
        monkeypatch.setattr(jit.llvm, "get_host_cpu_name", lambda: "generic")
    elif change == "lost code":
        max(directory.iterdir(), key=lambda file: file.stat().st_size).unlink()
    else:
        monkeypatch.setenv(BUILD_VARIABLE, "another" if change == "build" else "")
    assert generate_and_run(constant(7)) == 7
    assert len(generated) == 2


def test_runner_of_a_replaced_build_records_no_generator(generated, monkeypatch):
    monkeypatch.setenv(BUILD_VARIABLE, "replaced")
    assert [generate_and_run(constant(7)) for _ in range(2)] == [7, 7]
    assert len(generated) == 2


def test_generator_with_opaque_state_always_runs(generated):
    lock = threading.Lock()
    assert generate_and_run(lock.locked) == 0
    with lock:
        assert generate_and_run(lock.locked) == 1
