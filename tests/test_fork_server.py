"""A process from the fork server looks like one that was executed."""

import subprocess
import sys
from contextlib import closing

import psutil
import pytest

from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.runner_processes import RUNNER_ID_ENV
from tests.e2e.cluster import Home
from tests.support import fork_server

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks runners")]
PROBE = """
import sys, zlib
import mlx.core as mx
import numpy as np
from exo_cli.engine.inference.mlx.device import has_cpu_kernels
x = mx.array(np.random.RandomState(0).rand(300, 300).astype("float32"))
print(zlib.crc32(np.array(x @ x)), has_cpu_kernels())
print(mx.random.uniform(shape=(2,)).tolist())
print("exo_serve" in sys.modules)
"""


def describe_runner(root, *, forks):
    (root / "script").write_text("token x\n")
    with closing(Home(root / "home", root / "scratch", forks=forks)) as home:
        home.start()
        psutil.Process(home.pid).rlimit(psutil.RLIMIT_NOFILE, (777, 777))
        home.place("m", root / "script")
        [runner] = home.children()
        return {
            "is_child": runner.ppid() == home.pid,
            "argv": runner.cmdline(),
            "has_id": RUNNER_ID_ENV in runner.environ(),
            "file_limit": runner.rlimit(psutil.RLIMIT_NOFILE),
            "n_descriptors": runner.num_fds(),
        }


def test_forked_runner_looks_like_an_executed_one(tmp_path_factory):
    forked, executed = (describe_runner(tmp_path_factory.mktemp("n"), forks=forks) for forks in (True, False))
    assert forked == executed


@pytest.mark.cpu_path
@pytest.mark.parametrize("has_openblas", [False, True])
def test_forked_process_has_its_own_blas_and_random_state(tmp_path, monkeypatch, has_openblas):
    """BLAS libraries sum in different orders, so the product's checksum identifies the library."""
    (tmp_path / "probe.py").write_text(PROBE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    for name, value in blas_environment(tmp_path, 1).items() if has_openblas else ():
        monkeypatch.setenv(name, value)
    argv = [sys.executable, "-m", "probe"]
    runs = fork_server.run(argv), fork_server.run(argv), subprocess.run(argv, capture_output=True, check=True)
    backends, samples, is_forked = zip(*(run.stdout.split(b"\n")[:3] for run in runs), strict=True)
    assert is_forked == (b"True", b"True", b"False")
    assert len(set(backends)) == 1
    assert len(set(samples)) == 3
