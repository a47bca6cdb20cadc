"""The kernels run without exo, and agree with it on the formats that both describe."""

import subprocess
import sys

import pytest

from exo_cli.engine.core.models import layout
from exo_cli.engine.core.models.gguf_header import TENSOR_TYPES
from exo_kernels.gemm.ggml_formats import BLOCK_FORMATS
from exo_kernels.sdpa import kv_format


def test_block_sizes_are_those_of_gguf():
    sizes = {name: (each.block_size, each.block_bytes) for name, each in BLOCK_FORMATS.items()}
    assert sizes == {
        each.name: (each.block_size, each.block_bytes) for each in TENSOR_TYPES.values() if each.name in sizes
    }


def test_kv_groups_have_the_size_that_placement_reserves_for():
    assert kv_format.KV_GROUP_SIZE == layout.KV_GROUP_SIZE


@pytest.mark.long
def test_a_kernel_runs_with_the_default_host():
    pytest.importorskip("llvmlite")
    script = """
import sys
import mlx.core as mx
from exo_kernels.kernels import rms_norm
print(rms_norm(mx.full((1, 8), 2.0), mx.ones(8), 0.0).sum().item(), "exo_cli" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=120) == "8.0 False\n"
