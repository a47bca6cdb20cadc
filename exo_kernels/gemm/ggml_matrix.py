"""Weight matrices that keep the quantized blocks of a GGUF file."""

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import product
from typing import Any

import numpy as np

from exo_kernels.codegen.dot_products import InstructionSet, host_instruction_set
from exo_kernels.codegen.jit import Array, CompiledKernel, aligned_zeros
from exo_kernels.gemm.ggml_formats import BLOCK_FORMATS, BlockFormat
from exo_kernels.gemm.ggml_matmul import compile_ggml_matmul
from exo_kernels.gemm.ggml_panels import (
    INPUT_WORDS,
    compile_dequantize,
    compile_pack,
    compile_round_input,
    select_sum_limit,
)
from exo_kernels.gemm.matmul import WeightMatrix
from exo_kernels.gemm.panel_format import PANEL_ROWS, InputFormat

USUAL_FORMATS = ("Q4_K", "Q6_K", "Q8_0", "Q5_K")
"""Most GGUF files mix some of these."""


class _RunFormat(InputFormat):
    """The activations of `compile_round_input`."""

    @property
    def block_words(self) -> int:
        return INPUT_WORDS


class GgmlMatrix(WeightMatrix):
    """A matrix [O, I], or a stack of experts [E, O, I], that stores ggml blocks in memory of its own.

    The rows are stored in *panels* of 32 rows, which are interleaved for SIMD. A single matrix is padded to whole
    panels. A stack of experts is never padded, so its O must be a multiple of 32.
    """

    def __init__(
        self,
        block_format: BlockFormat,
        shape: Sequence[int],
        isa: InstructionSet,
        allocate: Callable[[int], Array] = aligned_zeros,
    ) -> None:
        """Allocate the weights, which `store_rows` fills. `allocate(n)` returns n float32 aligned to a cache line."""
        *expert_axes, self.rows, self.columns = shape
        self.experts = math.prod(expert_axes)
        self.descriptors = {}  # The MoE matmul caches its kernels' arguments here.
        sum_limit = select_sum_limit(block_format, isa)  # Keeps the kernel's int16 sums of products from overflowing.
        self.input_format = _RunFormat("int8 runs", sum_limit=sum_limit)  # Int8, with a scale for every 32 columns.
        self._block_format = block_format
        self._isa = isa
        self._pack = compile_pack(block_format)
        blocks_per_row = self.columns // block_format.block_size
        self.row_bytes = blocks_per_row * block_format.block_bytes
        n_padding_rows = math.ceil(self.rows / PANEL_ROWS) * PANEL_ROWS - self.rows  # Always 0 for a stack of experts.
        padded_rows = self.experts * self.rows + n_padding_rows
        n_floats = padded_rows * self.row_bytes // 4  # `allocate` counts in 4-byte floats.
        panels = allocate(n_floats).view(np.uint8).reshape(padded_rows, -1)
        self._arrays = [panels]  # This keeps the memory alive, because the kernels get only its address.
        # Every matmul kernel takes three tensors: weights, scales and biases. ggml stores everything in the first.
        self.bases = np.array([panels.ctypes.data, 0, 0])  # Each tensor's address.
        self.strides = np.array([self.row_bytes, 0, 0])  # Each tensor's bytes per row.

    def store_rows(self, first_row: int, rows: Array) -> None:
        """Pack a GGUF file's uint8 rows [N, row_bytes] at `first_row`, a panel's start. Threads may share the work."""
        if n_missing := -len(rows) % PANEL_ROWS:
            rows = np.pad(rows, ((0, n_missing), (0, 0)))
        self._pack(rows.ctypes.data, self._arrays[0][first_row:].ctypes.data, *rows.shape)

    @property
    def is_interleaved(self) -> bool:
        return True

    def describe(self) -> str:
        experts = f"{self.experts}x" if self.experts > 1 else ""
        return f"{experts}{self.rows}x{self.columns} ({self._block_format.name}, panels, int8 input)"

    def interleave(self, module: Any, *, may_round: bool = True) -> None:
        """Do nothing: the weights are stored in panels."""

    def select_kernel(self, positions: int) -> CompiledKernel:
        return compile_ggml_matmul(self._block_format, self._isa)

    def select_input_kernel(self) -> CompiledKernel:
        return compile_round_input(self.input_format.sum_limit)

    def dequantize_rows(self, indices: Array) -> Array:
        indices = np.ascontiguousarray(indices, np.int64)
        if not 0 <= indices.min() <= indices.max() < self.experts * self.rows:
            raise IndexError(f"a row index is outside a matrix with {self.rows} rows")
        out = np.empty((len(indices), self.columns), np.float32)
        panels = self._arrays[0]
        dequantize = compile_dequantize(self._block_format, self._isa)
        dequantize(panels.ctypes.data, indices.ctypes.data, out.ctypes.data, len(indices), self.columns)
        return out


def precompile_formats(names: Iterable[str], should_stop: Callable[[], bool] = lambda: False) -> None:
    """Compile the kernels of some block formats in the order in which a load needs them, until `should_stop`."""
    if (isa := host_instruction_set()) is None:
        return
    compilers: list[Callable[[BlockFormat], object]] = [compile_pack, lambda each: compile_ggml_matmul(each, isa)]
    for compile_kernel, name in product(compilers, names):
        if should_stop():
            return
        compile_kernel(BLOCK_FORMATS[name])
