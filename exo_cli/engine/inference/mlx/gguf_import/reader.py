"""Read the rows of GGUF tensors on several threads."""

import math
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from exo_cli.engine.core.models.gguf_architectures import Rows
from exo_cli.engine.core.models.gguf_header import Header, Tensor
from exo_cli.engine.core.models.gguf_mlx import Weight
from exo_cli.engine.inference import EngineError

Array = NDArray[Any]


class TensorReader:
    """Reads the tensors of all parts of a model. No file is mapped, because mapped pages count as resident."""

    def __init__(self, headers: Mapping[Path, Header], n_threads: int) -> None:
        self._locations = {
            tensor.name: (file, header.data_offset + tensor.offset)
            for file, header in headers.items()
            for tensor in header.tensors
        }
        self._executor = ThreadPoolExecutor(n_threads)  # Its threads end when the reader is collected.

    def read_bytes(self, tensor: Tensor) -> Array:
        """Return a whole tensor as flat uint8."""
        return self._read(tensor, np.zeros(1, np.int64), tensor.size_bytes).ravel()

    def visit_rows(self, weight: Weight, n_rows: int, visit: Callable[[int, Array], None]) -> None:
        """Call `visit(first_row, rows)` from several threads with uint8 chunks [n_rows, row_bytes] of a weight.

        Rows come in the converted weight's order, not the file's, with one expert's rows after another's.

        Raises:
            EngineError: The file is unreadable or truncated.
        """
        tensor = weight.tensor
        n_file_rows = math.prod(tensor.shape[: weight.row_axis + 1])  # The shape is [*experts, rows, *columns].
        row_bytes = tensor.size_bytes // n_file_rows
        row_indexes = _list_file_rows(weight, row_bytes)  # Where in the file's tensor each row of the weight is.

        def visit_chunk(first_row: int) -> None:
            visit(first_row, self._read(tensor, row_indexes[first_row : first_row + n_rows], row_bytes))

        chunk_starts = range(0, len(row_indexes), n_rows)
        list(self._executor.map(visit_chunk, chunk_starts))  # Wait for all chunks, and raise any error.

    def _read(self, tensor: Tensor, indexes: Array, row_bytes: int) -> Array:
        """Read a tensor's rows at `indexes`, with one system call for each run of consecutive rows."""
        file, offset = self._locations[tensor.name]
        rows = np.empty((len(indexes), row_bytes), np.uint8)
        breaks = np.flatnonzero(np.diff(indexes) != 1) + 1  # The positions whose index does not follow the last.
        runs = np.split(rows, breaks)  # These are views, so reading into them fills `rows`.
        first_index_per_run = indexes[np.append(0, breaks)].tolist()
        try:
            with file.open("rb", buffering=0) as stream:
                for first_index, run in zip(first_index_per_run, runs, strict=True):
                    n_read = os.preadv(stream.fileno(), [run.data], offset + first_index * row_bytes)
                    if n_read < run.nbytes:
                        raise EngineError(f"{file} is truncated", "bad_model")
        except OSError as error:
            raise EngineError(f"{file} cannot be read: {error.strerror}", "bad_model") from error
        return rows


def _list_file_rows(weight: Weight, row_bytes: int) -> Array:
    """Return, for each row of a converted weight, the index of that row in the GGUF tensor.

    `weight.rows` lists the ranges of rows to take from each expert. A dense tensor counts as one expert. For example,
    rows 2 and 3 of two experts with four rows each give [2, 3, 6, 7].
    """
    n_file_rows = weight.tensor.size_bytes // row_bytes
    rows_per_expert = weight.tensor.shape[weight.row_axis]
    expert_starts = np.arange(0, n_file_rows, rows_per_expert)
    offsets_in_expert = np.concatenate([_list_rows(row_range) for row_range in weight.rows])
    row_indexes: Array = (expert_starts[:, None] + offsets_in_expert).ravel()
    return row_indexes


def _list_rows(rows: Rows) -> Array:
    """Return the file's row indexes for a range of rows, undoing the permutation that its `grid` describes."""
    return np.arange(rows.start, rows.start + rows.size).reshape(*rows.grid, -1).swapaxes(1, 2).ravel()
