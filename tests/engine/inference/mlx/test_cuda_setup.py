"""What a process sets up before a CUDA build of MLX computes."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.node_options import CPU_ONLY_ENV, MLX_CARD_ENV

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a CUDA build")
NO_DEVICE = "cudaMemGetInfo(&free, &total_memory_) failed: no CUDA-capable device is detected"


class CudaMlx:
    """Like the real build, it reads CUDA's variable at its first array, and needs a card on any default device."""

    cpu = "cpu"
    Device = str
    default_device = visible_cards = None

    def set_default_device(self, name):
        self.default_device = name

    def array(self, _values):
        if self.visible_cards is None:
            self.visible_cards = os.environ.get("CUDA_VISIBLE_DEVICES", "0")
        if not self.visible_cards:
            raise RuntimeError(NO_DEVICE)

    zeros = array
    eval = take = None


@pytest.fixture
def mx(tmp_path, monkeypatch):
    (info := tmp_path / "mlx_cuda_12-0.32.5.dist-info").mkdir()
    (info / "METADATA").write_text("Name: mlx-cuda-12\nVersion: 0.32.5\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "mlx.core", core := CudaMlx())
    monkeypatch.setitem(sys.modules, "mlx", SimpleNamespace(core=core))
    monkeypatch.setattr(os, "environ", {"EXO_HOME": str(tmp_path), MLX_CARD_ENV: "GPU-a"})
    return core


def start_runner(**environment):
    """Return the kernel folder that a new process gives MLX."""
    os.environ.pop("MLX_PTX_CACHE_DIR", None)
    os.environ.update(environment)
    device.configure_backend()
    return os.environ["MLX_PTX_CACHE_DIR"]


def test_graphs_are_limited_unless_the_user_has_chosen_a_size(mx):
    start_runner(MLX_MAX_OPS_PER_BUFFER="7")
    assert (os.environ["MLX_MAX_OPS_PER_BUFFER"], os.environ["MLX_MAX_MB_PER_BUFFER"]) == ("7", "256")


def test_cpu_gets_a_card_to_allocate_through_which_subprocesses_do_not_see(mx):
    start_runner(**{CPU_ONLY_ENV: "1", "CUDA_VISIBLE_DEVICES": ""})
    assert (mx.default_device, mx.visible_cards) == ("cpu", "GPU-a")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == ""


def test_card_that_the_user_hides_stays_hidden(mx):
    del os.environ[MLX_CARD_ENV]
    start_runner(CUDA_VISIBLE_DEVICES="")
    with pytest.raises(EngineError, match="needs an NVIDIA card, even to compute on the CPU"):
        device.detect_backends()


def test_each_card_has_a_private_kernel_folder(mx, tmp_path):
    first, second = (Path(start_runner(**{MLX_CARD_ENV: card})) for card in ("GPU-a", "GPU-b"))
    assert (first.name, second.name) == ("mlx-cuda-12-0.32.5-GPU-a", "mlx-cuda-12-0.32.5-GPU-b")
    assert first.is_relative_to(tmp_path)
    assert first.stat().st_mode & 0o777 == 0o700
    assert start_runner(**{KERNEL_CACHE_VARIABLE: os.devnull}) == ""
    assert start_runner(MLX_PTX_CACHE_DIR="/chosen") == "/chosen"


@pytest.mark.parametrize(
    ("suffix", "size_bytes"), [(".ptx", 0), (".ptx", 4096), (".ptx", -1), (".txt", 0), (".cu", 0), (".cu", None)]
)
def test_kernel_that_was_not_fully_written_is_compiled_again(mx, suffix, size_bytes):
    folder = Path(start_runner())
    contents = {".ptx": Path("/bin/true").read_bytes(), ".txt": b"name\tsymbol\n", ".cu": b"source"}
    for name in ("whole", "cut"):
        for ending, content in contents.items():
            (folder / f"{name}{ending}").write_bytes(content)
    if size_bytes is None:
        (folder / f"cut{suffix}").unlink()
    else:
        (folder / f"cut{suffix}").write_bytes(contents[suffix][:size_bytes])
    start_runner()
    assert [file.name for file in folder.glob("*.ptx")] == ["whole.ptx"]
