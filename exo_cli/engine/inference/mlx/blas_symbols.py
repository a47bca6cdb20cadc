"""Find BLAS functions in a runner, whether or not OpenBLAS was preloaded."""

import ctypes
from contextlib import suppress
from typing import cast

from exo_cli.engine.system.software.openblas_wheel import SYMBOL_PREFIX, find_wheel_library


def find_blas_function(name: str) -> ctypes._NamedFuncPointer | None:
    """Return a function of the preloaded BLAS, else of the OpenBLAS wheel, else of the BLAS that MLX links."""
    if (function := getattr(ctypes.CDLL(None), name, None)) is not None:
        return cast("ctypes._NamedFuncPointer", function)
    if (wheel := find_wheel_library()) is not None:
        with suppress(OSError):
            return ctypes.CDLL(str(wheel))[SYMBOL_PREFIX + name]
    import mlx.core as mx

    return getattr(ctypes.CDLL(mx.__file__), name, None)
