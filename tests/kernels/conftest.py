"""Run the kernels as a runner does: with the disk cache, the thread limit and BLAS."""

import exo_cli.engine.inference.mlx.kernels  # noqa: F401 - sets the host
from tests.engine.inference.conftest import disable_compile, forget_overflow  # noqa: F401
