"""Load the weights that the CPU kernels take as a GGUF file stores them.

The model is first built with float placeholders, so that mlx-lm and adapters see the usual modules and shapes. A
quantized weight then becomes its module's `ggml_matrix`, which only `install_matmul_kernels` can put to use. Such a
module has no `weight`, so code that bypasses the kernels raises an error.
"""

import math
from collections.abc import Mapping
from pathlib import Path
from threading import Thread
from typing import Any

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.models.gguf_mlx import Weight, plan_conversion
from exo_cli.engine.core.models.weight_files import is_needed_by
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx import kernels
from exo_cli.engine.inference.mlx.gguf_import.reader import Array, TensorReader
from exo_cli.engine.inference.mlx.kernels import (
    BLOCK_FORMATS,
    PANEL_ROWS,
    GgmlMatrix,
    aligned_zeros,
    precompile_formats,
)
from exo_cli.engine.system.machine.resources import usable_cpu_count

_CHUNK_BYTES, _MAX_THREADS = 1 << 20, 8
"""Each thread's heap keeps a chunk, which placement does not reserve. Eight threads outpace an SSD."""
_CACHE_LINE_FLOATS = 16
_FLOAT_TYPES = {"F32": mx.float32, "F16": mx.float16, "BF16": mx.bfloat16}


def precompile_in_background(headers: Mapping[Path, Header]) -> None:
    """Start to compile the kernels for a file's block formats, while the caller converts and reads the model."""
    names = (tensor.type.name for header in headers.values() for tensor in header.tensors)
    formats = dict.fromkeys(name for name in names if name in BLOCK_FORMATS)
    Thread(target=precompile_formats, args=[formats], daemon=True).start()


class NativeWeights:
    """Reads a stage's native weights: those that the CPU kernels use straight from a GGUF file, without conversion.

    `placeholders` has a dummy array for each weight's name. The model holds these arrays until `read_into` is called.
    """

    def __init__(self, headers: Mapping[Path, Header], layers: range) -> None:
        plan = plan_conversion(list(headers.values()), native=True)
        weights = [weight for weight in plan.weights if weight.is_native and is_needed_by(weight.name, layers)]
        self.placeholders = {weight.name: _create_placeholder(weight) for weight in weights}
        # The model may rename or move a placeholder, so its weight is found by the array's identity.
        self._by_placeholder_id = {id(self.placeholders[weight.name]): weight for weight in weights}
        self._reader = TensorReader(headers, min(_MAX_THREADS, usable_cpu_count()))
        self._loaded: dict[str, mx.array | GgmlMatrix] = {}
        # All quantized weights share one arena: NumPy uses huge pages, which fill much faster, only in large arrays.
        arena_floats = 0  # The arena is raw memory, but is allocated as float32.
        for weight in weights:
            if weight.tensor.type.name not in _FLOAT_TYPES:
                padding_bytes = PANEL_ROWS * _count_row_bytes(weight)  # Rows are padded to a multiple of `PANEL_ROWS`.
                arena_floats += (weight.size_bytes + padding_bytes) // 4 + _CACHE_LINE_FLOATS  # With room to align.
        self._arena = aligned_zeros(arena_floats)

    def check_unchanged(self, sanitized: Mapping[str, mx.array]) -> None:
        """Raise ValueError if the model's `sanitize` has computed something from a placeholder."""
        if changed := self._by_placeholder_id.keys() - map(id, sanitized.values()):
            raise ValueError(f"the model does not take {self._by_placeholder_id[min(changed)].name} as it is stored")

    def read_into(self, root: Any) -> None:
        """Replace the placeholders under `root` with the file's data: a float `weight` or a quantized `ggml_matrix`.

        Raises:
            EngineError: The file is unreadable, or the model holds a placeholder other than as a `weight`.
        """
        for module in root.modules():
            placeholder_id = id(module.get("weight"))
            entry = self._by_placeholder_id.get(placeholder_id)  # This describes a tensor of the GGUF file.
            if entry is None:
                continue
            if entry.name not in self._loaded:  # A head that is tied to the embedding shares the embedding's data.
                is_float = entry.tensor.type.name in _FLOAT_TYPES
                self._loaded[entry.name] = self._read_floats(entry) if is_float else self._read_blocks(entry)
            loaded = self._loaded[entry.name]
            if isinstance(loaded, mx.array):
                module.weight = loaded
            else:
                _install_matrix(module, loaded, entry)
        parameters: Any = tree_flatten(root.parameters())
        if unread := [name for name, value in parameters if id(value) in self._by_placeholder_id]:
            message = f"the parameter {unread[0]} cannot be read from a GGUF file: use --engine llamacpp"
            raise EngineError(message, "unsupported_model")

    def _read_blocks(self, weight: Weight) -> GgmlMatrix:
        isa = kernels.host_instruction_set()
        assert isa is not None, "only a CPU with int8 dot products loads native weights"
        matrix = GgmlMatrix(BLOCK_FORMATS[weight.tensor.type.name], weight.shape, isa, self._allocate)
        self._reader.visit_rows(weight, _count_chunk_rows(weight), matrix.store_rows)
        return matrix

    def _allocate(self, size: int) -> Array:
        """Take `size` floats from the arena, keeping the remainder aligned to a cache line."""
        array = self._arena[:size]
        self._arena = self._arena[size + -size % _CACHE_LINE_FLOATS :]
        return array

    def _read_floats(self, weight: Weight) -> mx.array:
        """Read an unquantized weight straight into the buffer of a new MLX array, restoring its column order."""
        array = mx.zeros(weight.shape, _FLOAT_TYPES[weight.tensor.type.name])
        mx.eval(array)
        # A writable view of the array's bytes, of shape [n_rows, row_bytes].
        target = np.asarray(array.view(mx.uint8)).reshape(-1, weight.shape[-1] * array.itemsize)

        def store(first_row: int, rows: Array) -> None:
            # GGUF stores some weights with permuted columns. Undo that: [rows, a, b, rest] -> [rows, b, a, rest].
            a, b = weight.swapped_columns
            swapped = rows.reshape(len(rows), a, b, -1).swapaxes(1, 2)
            target[first_row : first_row + len(rows)] = swapped.reshape(rows.shape)

        self._reader.visit_rows(weight, _count_chunk_rows(weight), store)
        return array


def _install_matrix(module: Any, matrix: GgmlMatrix, weight: Weight) -> None:
    """Replace a module's placeholder `weight` parameter with the quantized `matrix`, for the CPU kernels to use."""
    module.ggml_matrix = matrix
    del module["weight"]
    # Memory accounting sums the sizes of the MLX parameters, and `matrix` is not one of them. So add a dummy parameter
    # of the same size. A broadcast array allocates no memory.
    module.ggml_bytes = mx.broadcast_to(mx.array(0, mx.uint8), (*weight.shape[:-1], matrix.row_bytes))
    # GGUF may store a row's columns permuted: as an array [a, b, rest] where the model expects [b, a, rest]. The
    # kernels then need a and b, to permute the module's input in the same way.
    a, b = weight.swapped_columns
    has_permuted_columns = a != 1 and b != 1
    if has_permuted_columns:  # Bypass `Module.__setattr__`, which would store a tuple in the parameter tree.
        vars(module)["swapped_columns"] = weight.swapped_columns


def _create_placeholder(weight: Weight) -> mx.array:
    """Return NaNs, so that nothing computed from them can pass for a result."""
    return mx.broadcast_to(mx.array(math.nan, _FLOAT_TYPES.get(weight.tensor.type.name, mx.float16)), weight.shape)


def _count_row_bytes(weight: Weight) -> int:
    return weight.size_bytes // math.prod(weight.shape[:-1])


def _count_chunk_rows(weight: Weight) -> int:
    return max(1, _CHUNK_BYTES // _count_row_bytes(weight) // PANEL_ROWS) * PANEL_ROWS
