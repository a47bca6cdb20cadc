"""Identifies a kernel by the function that generates it, because generating IR takes far longer than loading code.

A generator's output may depend only on exo's source, the host CPU and the variables that the generator closes over.
"""

import hashlib
import io
import os
import pickle
import sys
from functools import lru_cache
from types import FunctionType
from typing import Any

import mlx.core as mx

from exo_cli.engine.system.software.build import BUILD_VARIABLE, running_package


def identify_generator(*values: object) -> str | None:
    """Return a cache key that hashes the given functions and arguments together with the ID of exo's build.

    Return None if the node has not put that ID in the environment, or if a value cannot be pickled.
    """
    if not (build := os.environ.get(BUILD_VARIABLE)):
        return None
    stream = io.BytesIO()
    pickler = _ClosurePickler(stream)
    pickler.fast = True  # Otherwise the result depends on which equal values are the same object.
    try:
        pickler.dump((build, values))
    except pickle.PicklingError, AttributeError, TypeError, ValueError, RecursionError:
        return None
    return hashlib.sha256(stream.getvalue()).hexdigest()


def is_build_installed() -> bool:
    """Return whether the source on disk is still the build in the keys. If not, a late import gets newer code."""
    return _read_installed_build(n_modules=len(sys.modules)) == os.environ.get(BUILD_VARIABLE)


@lru_cache(maxsize=1)
def _read_installed_build(n_modules: int) -> str | None:
    """Read the build ID again only after an import, since that takes 10 ms and a cold load asks for every kernel."""
    return running_package().read_build()


class _ClosurePickler(pickle.Pickler):
    """Writes a function as its code's position and its variables. The result is only hashed, never loaded."""

    def reducer_override(self, obj: Any) -> Any:
        """Return `(constructor, arguments)` for a function or an MLX dtype, or NotImplemented for default pickling."""
        if isinstance(obj, FunctionType):
            code = obj.__code__
            captured = [cell.cell_contents for cell in obj.__closure__ or ()]
            # `co_linetable` includes column numbers, which distinguish two lambdas on the same line.
            position = obj.__module__, code.co_qualname, code.co_firstlineno, code.co_linetable
            dummy_constructor = tuple  # The pickle is never loaded, so this is never called.
            return dummy_constructor, (position, captured, obj.__defaults__, obj.__kwdefaults__)
        if isinstance(obj, mx.Dtype):
            return mx.Dtype, (str(obj),)
        return NotImplemented
