"""Matmul of affine 4-bit weights and int8 activations, with integer dot products.

Weights are interleaved in panels of 16 rows, so that each SIMD lane accumulates one output and no horizontal sum is
needed. Every output is computed by the same operations in the same order, whatever the batch size or thread count.

Activations are quantized in blocks of 32 values. A block is ten 32-bit words: the int8 values, their scale, and their
dequantized sum, which multiplies the weight bias. Blocks are stored as [tile, block, position in the tile].
"""

import operator
from collections.abc import Sequence
from functools import cache, reduce

from exo_cli.engine.inference.mlx.cpu.emitter import Emitter, Pointer, Value, jit, vector_type
from exo_cli.engine.inference.mlx.cpu.jit import (
    BYTE,
    FLOAT,
    INT,
    SHORT,
    Array,
    CompiledKernel,
    WeightFormat,
    host_features,
)

PANEL_ROWS, BLOCK_COLUMNS, BLOCK_WORDS = 16, 32, 10
_SCALE_WORD, _SUM_WORD = 8, 9
_PREFETCH_WORDS = 512
_INTERLEAVE_PANELS = 16
"""Panels transposed at a time, which bounds the temporary copy."""
_LANES_BY_FEATURE = {"avx512bw": 16, "avx2": 8, "dotprod": 4}
_X86_INTRINSICS = {
    "avx512bw": ("llvm.x86.avx512.pmaddubs.w.512", "llvm.x86.avx512.pmaddw.d.512"),
    "avx2": ("llvm.x86.avx2.pmadd.ub.sw", "llvm.x86.avx2.pmadd.wd"),
}


def dot_product_feature() -> str | None:
    """Return the CPU's best supported extension for int8 dot products, if it has one."""
    return next((feature for feature in _LANES_BY_FEATURE if feature in host_features()), None)


def supports_format(weight_format: WeightFormat) -> bool:
    """Return whether this CPU has an int8 kernel for the format."""
    return (weight_format.mode, weight_format.bits) == ("affine", 4) and dot_product_feature() is not None


def interleave_rows(array: Array) -> None:
    """Rearrange contiguous [..., O, N] in place as [..., O / 16, N, 16]."""
    panels = array.reshape(-1, PANEL_ROWS, array.shape[-1])
    for start in range(0, len(panels), _INTERLEAVE_PANELS):
        chunk = panels[start : start + _INTERLEAVE_PANELS]
        chunk[:] = chunk.swapaxes(1, 2).reshape(chunk.shape)


@cache
def compile_quantize() -> CompiledKernel:
    """Compile a kernel that quantizes one tile. It takes x [T, I], the output, I and T."""
    # A weight byte holds an even column in its low nibble and the next column in its high nibble.
    order = [word + index for word in range(0, BLOCK_COLUMNS, 8) for index in (0, 2, 4, 6, 1, 3, 5, 7)]

    @jit(2, 2)
    def kernel(emitter: Emitter) -> None:
        (x, out), (columns, tile_size) = emitter.pointers, emitter.integers
        with emitter.loop(tile_size) as position, emitter.loop(columns // BLOCK_COLUMNS) as index:
            values = (x + position * columns + index * BLOCK_COLUMNS).load(BLOCK_COLUMNS)
            scale = values.math("fabs").reduce(Value.at_least).at_least(1e-30) * (1 / 127)
            rounded = (values * (scale.like(1.0) / scale)).math("rint")
            block = out + (index * tile_size + position) * BLOCK_WORDS
            block.store(rounded.convert("fptosi", INT).convert("trunc", BYTE).shuffle(order))
            (block + _SCALE_WORD).store(scale)
            (block + _SUM_WORD).store(rounded.reduce(operator.add) * scale)  # Also propagates NaN to the outputs.

    return kernel


@cache
def compile_matmul(weight_format: WeightFormat, tile_size: int, feature: str) -> CompiledKernel:
    """Compile `kernels.compile_matmul` for interleaved weights and quantized x, using the CPU extension `feature`."""
    lanes = _LANES_BY_FEATURE[feature]

    @jit(5, 4)
    def kernel(emitter: Emitter) -> None:
        (matrix, scales, biases, x, out), (rows, columns, positions, out_stride) = emitter.pointers, emitter.integers
        blocks, groups = columns // BLOCK_COLUMNS, columns // weight_format.group_size
        with (
            emitter.loop(rows, PANEL_ROWS) as row,
            emitter.loop(positions, tile_size) as tile,
            # A small tile has registers for the whole panel; a large one takes a pass per vector of rows.
            emitter.loop(PANEL_ROWS, width := PANEL_ROWS if tile_size <= 2 else lanes) as first_lane,
        ):
            sums = {lane: [emitter.accumulator(lanes) for _ in range(tile_size)] for lane in range(0, width, lanes)}
            with emitter.loop(blocks) as index:
                words = matrix.cast("int32") + (row * blocks + index * PANEL_ROWS) * 4 + first_lane
                group = row * groups + index // (weight_format.group_size // BLOCK_COLUMNS) * PANEL_ROWS + first_lane
                scaling = [pointer.cast(weight_format.dtype) + group for pointer in (scales, biases)]
                for pointer in (*(words + word * PANEL_ROWS for word in range(4)), *scaling):
                    (pointer + _PREFETCH_WORDS).prefetch()
                for lane, totals in sums.items():
                    nibbles = _load_nibbles(words + lane, lanes)
                    scale, bias = ((pointer + lane).load(lanes) for pointer in scaling)
                    for position, total in enumerate(totals):
                        block = x + (tile * blocks + index * tile_size) * BLOCK_WORDS + position * BLOCK_WORDS
                        dot = _dot_block(emitter, feature, nibbles, block).convert("sitofp", FLOAT)
                        total.value = bias.multiply_add((block + _SUM_WORD).load(), total.value)
                        total.value = dot.multiply_add(scale * (block + _SCALE_WORD).load(), total.value)
            for lane, totals in sums.items():
                for position, total in enumerate(totals):
                    (out + (tile + position) * out_stride + row + first_lane + lane).store(total.value)

    return kernel


def _load_nibbles(words: Pointer, lanes: int) -> list[Value]:
    """Unpack 32 columns of `lanes` rows into eight vectors, each with four weights per lane."""
    packed = [(words + word * PANEL_ROWS).load(lanes) for word in range(4)]
    return [(word >> shift & 0x0F0F0F0F).view(BYTE, 4 * lanes) for word in packed for shift in (0, 4)]


def _dot_block(emitter: Emitter, feature: str, nibbles: Sequence[Value], block: Pointer) -> Value:
    """Return the int32 dot product of each row's 32 weights with an activation block."""
    lanes = _LANES_BY_FEATURE[feature]
    pairs = [
        (weights, (block.cast("int32") + word).load().broadcast(lanes).view(BYTE, 4 * lanes))
        for word, weights in enumerate(nibbles)
    ]
    if feature == "dotprod":
        total = emitter.constant([0] * lanes, INT)
        for pair in pairs:
            total = total.call("llvm.aarch64.neon.sdot.v4i32.v16i8", total.ir.type, *pair)
        return total
    multiply_bytes, multiply_words = _X86_INTRINSICS[feature]
    # Sixteen products of at most 15 * 127 fit in an int16.
    total = reduce(Value.__add__, (w.call(multiply_bytes, vector_type(SHORT, 2 * lanes), x) for w, x in pairs))
    return total.call(multiply_words, vector_type(INT, lanes), total.like(1))
