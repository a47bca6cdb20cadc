"""Serialize trees of arrays and scalars as a length-prefixed JSON header followed by the arrays' bytes."""

import json
import math
from dataclasses import dataclass
from typing import Any

import mlx.core as mx
import numpy as np
from mlx.utils import tree_map

_LENGTH_BYTES = 4
# NumPy has no bfloat16, so arrays travel as unsigned integers of their size.
_UNSIGNED_DTYPES = {1: mx.uint8, 2: mx.uint16, 4: mx.uint32, 8: mx.uint64}


@dataclass(frozen=True, slots=True)
class HostArray:
    """The bits of an MLX array, which any thread may read."""

    bits: np.ndarray[Any, Any]
    dtype: str


def view_on_host(tree: Any) -> Any:
    """Replace each MLX array of a tree with a `HostArray` that shares its memory, or on CUDA holds a copy."""

    def view(array: mx.array) -> HostArray:
        dtype = "bool_" if array.dtype == mx.bool_ else str(array.dtype).rpartition(".")[2]
        bits = array.view(_UNSIGNED_DTYPES[array.dtype.size])
        if not mx.cuda.is_available():
            return HostArray(np.asarray(bits), dtype)
        # Reading an array moves its whole buffer out of device memory for good. So read a copy, and keep the copy's
        # buffer out of MLX's pool, where a live cache would get it.
        host_bits = np.array(bits | 0)
        mx.clear_cache()
        return HostArray(host_bits, dtype)

    return tree_map(lambda leaf: view(leaf) if isinstance(leaf, mx.array) else leaf, tree)


def encode_tree(tree: Any) -> list[memoryview]:
    """Return a file's header and the bytes of each array. They are copies, which another thread may safely write."""
    parts: list[memoryview] = []

    def append_array(array: HostArray) -> dict[str, object]:
        """Append an array's bytes to `parts`, and return its entry in the header."""
        bits = np.array(array.bits, order="C")
        parts.append(bits.reshape(-1).view(np.uint8).data)
        return {"dtype": array.dtype, "shape": bits.shape}

    header = json.dumps(view_on_host(tree), default=append_array).encode()
    return [memoryview(len(header).to_bytes(_LENGTH_BYTES) + header), *parts]


def decode_tree(data: memoryview) -> Any:
    """Return the tree with a `HostArray` that points into `data` for each array. Tuples become lists."""
    offset = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])

    def read_array(fields: dict[str, Any]) -> object:
        """Replace an array's header entry with the next array in `data`. Any other JSON object is returned as it is."""
        nonlocal offset
        if fields.keys() != {"dtype", "shape"}:
            return fields
        unsigned_dtype = f"u{getattr(mx, fields['dtype']).size}"
        bits = np.frombuffer(data, unsigned_dtype, count=math.prod(fields["shape"]), offset=offset)
        offset += bits.nbytes
        return HostArray(bits.reshape(fields["shape"]), fields["dtype"])

    return json.loads(bytes(data[_LENGTH_BYTES:offset]), object_hook=read_array)


def to_device(tree: Any) -> Any:
    """Copy each `HostArray` of a tree into an MLX array."""
    return tree_map(
        lambda leaf: mx.array(leaf.bits).view(getattr(mx, leaf.dtype)) if isinstance(leaf, HostArray) else leaf, tree
    )
