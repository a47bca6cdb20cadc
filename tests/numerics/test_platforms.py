"""Run other tests again on emulated platforms: the GPU code path on a CPU, and aarch64 CPUs under qemu."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.engine.system.node_options import EMULATE_GPU_ENV

pytestmark = [pytest.mark.numerics, pytest.mark.timeout(7200)]

ROOT = Path(__file__).parents[2]
MLX_TESTS = "tests/engine/inference/mlx"


@pytest.fixture(scope="module")
def environment():
    """The caller's environment, before each test gets a temporary HOME. Installers read their settings there."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}


def run(environment, *command):
    subprocess.run(command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, check=True)


def test_quick_tests_on_the_gpu_path(environment):
    run(environment, "make", "test", "GPU_PATH=1")


def test_long_mlx_tests_on_the_gpu_path(environment):
    """Without the CPU kernels, the real test model takes longer to start than its tests allow."""
    markers = "long and not model and not system and not slow and not numerics and not explore"
    options = "-q", "-m", markers, f"--ignore={MLX_TESTS}/cpu"
    run(environment | {EMULATE_GPU_ENV: "1"}, sys.executable, "-m", "pytest", *options, MLX_TESTS)


@pytest.mark.skipif(not Path("/etc/debian_version").exists(), reason="not run: needs Debian")
@pytest.mark.skipif(not shutil.which("micromamba"), reason="not run: needs micromamba")
@pytest.mark.parametrize("cpu", ["dotprod", "i8mm"])
def test_kernels_on_aarch64(environment, cpu):
    run(environment, "make", "test-arm", f"CPUS={cpu}")
