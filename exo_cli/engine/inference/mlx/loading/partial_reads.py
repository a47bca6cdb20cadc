"""Read only a part of a stored tensor. MLX would read all of it before slicing."""

import math
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, BinaryIO, cast

import mlx.core as mx
import numpy as np
from numpy.typing import NDArray

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.store.files import read_safetensors_header

_BLOCK_BYTES = 1 << 20
"""Rows that are shorter than this are read together."""
_HEADER_LENGTH_BYTES = 8


@dataclass(frozen=True, slots=True)
class _StoredTensor:
    file: Path
    name: str
    read_header: Callable[[], tuple[int, dict[str, Any]]]


_file_origin_by_array_id: dict[int, _StoredTensor] = {}
"""The origin of each array from `load_lazily` that is still alive, by its ID."""


def load_lazily(file: Path) -> dict[str, mx.array]:
    """Open a safetensors file with `mx.load`, and remember where its arrays are stored."""
    arrays = cast("dict[str, mx.array]", mx.load(str(file)))
    read_header = cache(partial(read_safetensors_header, file))
    for name, array in arrays.items():
        _file_origin_by_array_id[id(array)] = _StoredTensor(file, name, read_header)
        weakref.finalize(array, _file_origin_by_array_id.pop, id(array), None)
    return arrays


def slice_parameter(module: Any, name: str, axis: int, ranges: Sequence[range]) -> None:
    """Lazily reduce a module's array to `ranges` of an axis. Call `read_slices` before evaluating it."""
    array = module[name]
    module[name] = take_ranges(array, axis, ranges)
    is_unchanged_from_file = id(array) in _file_origin_by_array_id
    if is_unchanged_from_file:  # Leave a note for `read_slices`, which can then read just these ranges from the file.
        # Bypass `Module.__setattr__`, which would store a dict in the parameter tree.
        unread_slices = vars(module).setdefault("unread_slices", {})
        non_negative_axis = axis % array.ndim
        unread_slices[name] = (array, non_negative_axis, ranges)


def take_ranges(array: mx.array, axis: int, ranges: Sequence[range]) -> mx.array:
    """Return a copy of `ranges` of an axis, which does not keep the whole array alive."""
    parts = [mx.split(array, [part.start, part.stop], axis)[1] for part in ranges]
    return mx.concatenate(parts, axis) if len(parts) > 1 else mx.contiguous(parts[0])


def read_slices(layer: Any, stored: Sequence[mx.array]) -> list[mx.array]:
    """Read from disk the slices that `slice_parameter` noted on a layer's modules, and assign them.

    Return the other tensors of `stored`, which must still be read whole.

    Raises:
        EngineError: A file is unreadable or truncated.
    """
    needed = {id(array): array for array in stored}
    for module in layer.modules():
        for name, (array, axis, ranges) in vars(module).pop("unread_slices", {}).items():
            module[name] = _read_ranges(array, axis, ranges)
            needed.pop(id(array), None)
    return list(needed.values())


def _read_ranges(array: mx.array, axis: int, ranges: Sequence[range]) -> mx.array:
    """Read `ranges` of one axis of a stored array from its file, without evaluating the array."""
    tensor = _file_origin_by_array_id[id(array)]
    # Each index of the axes before `axis` is one row of bytes, in which each range is contiguous.
    outer, length, inner = array.shape[:axis], array.shape[axis], array.shape[axis + 1 :]
    out = np.empty((*outer, sum(map(len, ranges)), *inner), f"u{array.itemsize}")  # Raw bits: numpy has no bfloat16.
    rows = out.view(np.uint8).reshape(math.prod(outer), -1)
    bytes_per_index = math.prod(inner) * array.itemsize
    try:
        header_bytes, header = tensor.read_header()
        tensor_offset = _HEADER_LENGTH_BYTES + header_bytes + header[tensor.name]["data_offsets"][0]
        column = 0
        with tensor.file.open("rb") as file:
            for part in ranges:
                part_offset = tensor_offset + part.start * bytes_per_index
                part_bytes = len(part) * bytes_per_index
                target = rows[:, column : column + part_bytes]
                _read_strided(file, part_offset, stride_bytes=length * bytes_per_index, target=target)
                column += part_bytes
    except (OSError, ValueError) as error:
        raise EngineError(f"{tensor.file} cannot be read: {error}", "bad_model") from error
    result = _upload(out)
    return result if result.dtype == array.dtype else result.view(array.dtype)


def _upload(bits: NDArray[Any]) -> mx.array:
    """Copy unsigned integers into the default device's own memory.

    On CUDA, MLX puts an array from NumPy into managed memory, and under WSL2 into pinned RAM, where it would stay.
    """
    staged = mx.array(bits)
    if device.read_compute_capability() is None:
        return staged
    result = staged + 0  # While `staged` has a name, MLX cannot write the sum into its buffer.
    mx.eval(result)
    mx.synchronize()
    del staged
    mx.clear_cache()  # MLX would give the freed buffer to the next weight of its size.
    return result


def _read_strided(file: BinaryIO, offset: int, stride_bytes: int, target: NDArray[np.uint8]) -> None:
    """Fill each row of `target` from the file, starting `stride_bytes` after the start of the previous one."""
    rows_per_read = max(1, _BLOCK_BYTES // stride_bytes)
    for first in range(0, len(target), rows_per_read):
        block = target[first : first + rows_per_read]
        n_rows, row_bytes = block.shape
        size_bytes = (n_rows - 1) * stride_bytes + row_bytes  # One read covers the rows and the gaps between them.
        file.seek(offset + first * stride_bytes)
        data = file.read(size_bytes)
        if len(data) < size_bytes:
            raise ValueError("the file is truncated")
        block[:] = np.ndarray(block.shape, np.uint8, data, strides=(stride_bytes, 1))
