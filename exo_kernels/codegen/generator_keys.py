"""Identifies a kernel by the function that generates it, because generating IR takes far longer than loading code.

A generator's output may depend only on the build, the host CPU and the variables that the generator closes over.
"""

import hashlib
import io
import pickle
from types import FunctionType
from typing import Any

import mlx.core as mx

from exo_kernels.host import get_host


def identify_generator(*values: object) -> str | None:
    """Return a cache key that hashes the given functions and arguments together with the ID of the build.

    Return None if the host does not know that ID, or if a value cannot be pickled.
    """
    if not (build := get_host().get_build()):
        return None
    stream = io.BytesIO()
    pickler = _ClosurePickler(stream)
    pickler.fast = True  # Otherwise the result depends on which equal values are the same object.
    try:
        pickler.dump((build, values))
    except pickle.PicklingError, AttributeError, TypeError, ValueError, RecursionError:
        return None
    return hashlib.sha256(stream.getvalue()).hexdigest()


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
