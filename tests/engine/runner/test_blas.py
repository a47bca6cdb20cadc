"""Building and preloading OpenBLAS in place of MLX's bundled BLAS."""

import os
import subprocess
import sys

import pytest

from exo_cli.engine.runner import blas
from exo_cli.engine.system.node_options import CPU_KERNELS_ENV
from tests.support.tiers import sample

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="MLX uses Accelerate on macOS")

BUILD_SCRIPT = """
import sys
from pathlib import Path
from exo_cli.engine.runner.blas import find_openblas
print(find_openblas(Path(sys.argv[1])))
"""
MATMUL_SCRIPT = """
import ctypes
from exo_cli.engine.inference.mlx.device import openblas_preloaded, set_blas_threads
import mlx.core as mx
product = mx.ones((70, 90)) @ mx.ones((90, 50))
assert mx.all(product == 90).item()
set_blas_threads(1)
print(openblas_preloaded(), ctypes.CDLL(None).openblas_get_num_threads())
"""


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


def run_python(code, *arguments, env=None):
    result = subprocess.run(
        [sys.executable, "-P", "-c", code, *arguments],
        capture_output=True, text=True, timeout=60, check=True, env={**os.environ, **(env or {})},
    )  # fmt: skip
    return result.stdout.strip()


@pytest.mark.long
def test_concurrent_builds_produce_one_complete_library(cache):
    processes = [
        subprocess.Popen([sys.executable, "-P", "-c", BUILD_SCRIPT, str(cache)], stdout=subprocess.PIPE, text=True)
        for _ in range(3)
    ]
    paths = {process.communicate(timeout=60)[0].strip() for process in processes}
    assert [process.returncode for process in processes] == [0, 0, 0]
    assert len(paths) == 1
    libraries = [path for path in cache.iterdir() if not path.name.startswith(".")]
    assert [str(path / "libopenblas.so") for path in libraries] == list(paths)
    assert not list(cache.glob(".*draft*"))


@pytest.mark.long
def test_mlx_uses_preloaded_library(cache):
    environment = blas.blas_environment(cache, 2)
    assert environment["OPENBLAS_NUM_THREADS"] == "2"
    assert environment["LD_PRELOAD"].startswith(str(cache))
    assert run_python(MATMUL_SCRIPT, env=environment) == "True 1"


@pytest.mark.parametrize("name", sample(["My Models", "a:b", "$LIB"], "My Models"))
def test_library_is_preloaded_from_any_path(cache, tmp_path, monkeypatch, name):
    monkeypatch.delattr("os.memfd_create", raising=False)
    (tmp_path / name).symlink_to(cache)
    assert run_python(MATMUL_SCRIPT, env=blas.blas_environment(tmp_path / name, 2)) == "True 1"


@pytest.mark.long
@pytest.mark.parametrize("has_wheel", [True, False])
def test_kernels_need_no_preload(has_wheel):
    script = f"""
import mlx.core as mx, mlx.nn
from exo_cli.engine.inference.mlx import blas_symbols, device
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
if not {has_wheel}:
    blas_symbols.find_wheel_library = lambda: None
mx.random.seed(0)
model, x = mlx.nn.Sequential(mlx.nn.Linear(64, 72)), mx.random.normal((1, 40, 64))
expected = model(x)
install_matmul_kernels(model, 1)  # 72 rows do not fill whole panels, so BLAS multiplies them.
print(device.openblas_preloaded(), device.has_cpu_kernels(), mx.allclose(model(x), expected, atol=1e-4).item())
"""
    assert run_python(script, env={CPU_KERNELS_ENV: "1"}) == "False True True"


def test_existing_ld_preload_is_preserved(cache, monkeypatch):
    monkeypatch.setenv("LD_PRELOAD", "/lib/theirs.so")
    assert blas.blas_environment(cache, 1)["LD_PRELOAD"].endswith("libopenblas.so:/lib/theirs.so")


def test_missing_wheel_falls_back_to_system_library_if_present(cache, monkeypatch):
    monkeypatch.setattr(blas, "find_wheel_library", lambda: None)
    monkeypatch.setattr(blas.ctypes.util, "find_library", lambda name: f"lib{name}.so.0")
    assert blas.blas_environment(cache, 1)["LD_PRELOAD"] == "libopenblas.so.0"
    monkeypatch.setattr(blas.ctypes.util, "find_library", lambda _: None)
    assert "LD_PRELOAD" not in blas.blas_environment(cache, 1)


def test_patchelf_failure_disables_preload(tmp_path, monkeypatch):
    broken = tmp_path / "patchelf"
    broken.write_text("#!/bin/sh\nexit 1\n")
    broken.chmod(0o755)
    monkeypatch.setattr(blas, "_find_patchelf", lambda: broken)
    monkeypatch.setattr(blas.ctypes.util, "find_library", lambda _: None)
    assert "LD_PRELOAD" not in blas.blas_environment(tmp_path / "cache", 1)
    assert not list((tmp_path / "cache").glob("openblas*"))


def test_macos_needs_no_preload(tmp_path, monkeypatch):
    monkeypatch.setattr(blas.sys, "platform", "darwin")
    assert blas.blas_environment(tmp_path, 4) == {}
