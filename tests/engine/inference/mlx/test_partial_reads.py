"""Slices of stored tensors, read without the rest."""

import mlx.core as mx
import numpy as np
import pytest
from mlx import nn

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading import partial_reads


def open_sliced(file, weight, axis, ranges):
    mx.save_safetensors(str(file), {"bias": mx.ones(3), "weight": weight})
    module, stored = nn.Module(), partial_reads.load_lazily(file)
    module.weight = stored["weight"]
    partial_reads.slice_parameter(module, "weight", axis, ranges)
    return module, stored


@pytest.mark.parametrize("dtype", [mx.bfloat16, mx.uint32], ids=str)
@pytest.mark.parametrize("axis", [0, -2, -1])
@pytest.mark.parametrize("capability", [None, (8, 6)], ids=["unified", "cuda"])
def test_slice_matches_numpy_and_the_whole_tensor_stays_unread(tmp_path, monkeypatch, axis, dtype, capability):
    monkeypatch.setattr(partial_reads.device, "read_compute_capability", lambda: capability)
    monkeypatch.setattr(partial_reads, "_BLOCK_BYTES", 700)
    values = np.random.default_rng(0).integers(250, size=(7, 9, 64))
    module, stored = open_sliced(tmp_path / "m.safetensors", mx.array(values, dtype), axis, [range(1, 3), range(5, 7)])
    [needed] = partial_reads.read_slices(module, list(stored.values()))
    assert needed is stored["bias"]
    (tmp_path / "m.safetensors").write_bytes(b"")  # Any further read would fail.
    assert module.weight.dtype == dtype
    assert module.weight.tolist() == np.take(values, [1, 2, 5, 6], axis).tolist()


def test_truncated_file_is_reported(tmp_path):
    file = tmp_path / "m.safetensors"
    module, _ = open_sliced(file, mx.ones((4, 64)), 0, [range(2, 4)])
    file.write_bytes(file.read_bytes()[:-100])
    with pytest.raises(EngineError, match="truncated"):
        partial_reads.read_slices(module, [])
