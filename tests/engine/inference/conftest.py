"""Keep in-process engines from patching MLX ops, because other tests compare results bit for bit."""

import mlx.core as mx
import pytest

from exo_cli.engine.inference.mlx.cpu import ops
from exo_kernels.codegen.saturation import has_saturated


@pytest.fixture(autouse=True, scope="session")
def disable_cpu_ops():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ops, "install_cpu_ops", lambda: None)
        yield


@pytest.fixture(autouse=True)
def disable_compile():
    """On a CPU, `mx.compile` runs a C++ compiler for each function."""
    mx.disable_compile()


@pytest.fixture(autouse=True)
def forget_overflow():
    """A runner exits after it has clamped a value, but this process goes on."""
    yield
    has_saturated.value = 0
