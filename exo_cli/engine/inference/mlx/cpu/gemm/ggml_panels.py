"""The memory layouts of the matmul on ggml blocks: panels of weights, and rounded activations.

A panel holds one block of each of its 32 rows at a time, in as many bytes as the file does:

    header   Each item of `BlockFormat.header`, for all rows.
    runs     For each 32 columns, `bits` words for all rows. Byte k of these words is a little-endian stream of the
             codes of columns k, k + 4, ..., k + 28, so a shift and a mask yield four consecutive columns.
"""

import itertools
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, reduce
from typing import NamedTuple

from exo_cli.engine.inference.mlx.cpu.codegen.dot_products import InstructionSet, SumLimit
from exo_cli.engine.inference.mlx.cpu.codegen.emitter import Emitter, Pointer, Value, jit, vector_type
from exo_cli.engine.inference.mlx.cpu.codegen.jit import BYTE, FLOAT, INT, LONG, CompiledKernel, ir
from exo_cli.engine.inference.mlx.cpu.gemm.ggml_formats import BlockFormat, Field
from exo_cli.engine.inference.mlx.cpu.gemm.panel_format import PANEL_ROWS, RUN_COLUMNS

RUN_WORDS = RUN_COLUMNS // 4
SCALE_WORD, SUM_WORD, HALF_SUM_WORDS, VALUE_WORDS, INPUT_WORDS = 0, 1, 2, 4, 4 + RUN_WORDS
"""A run of activations is a float32 scale, the float32 sums of its rounded values and of each half, and 32 int8."""
SUM_FACTORS = {32: -128.0, 16: -4.0}
"""The factor of those sums, by their length. It saves IQ4, Q8_0 and Q3_K a multiplication by their zero point."""


class Scaling(NamedTuple):
    """For each row of a vector, a group's weights are `scale * (value - zero_point) + sum_factor * bias`."""

    scale: Value
    bias: Value | None


def select_sum_limit(block_format: BlockFormat, isa: InstructionSet) -> SumLimit:
    """Return the limit on sums of int8 activations that keeps their products with this format within an int16."""
    int16_max = 32767
    max_6_bit_value = 63
    if isa.has_dot_product or block_format.max_value <= max_6_bit_value:
        return SumLimit(words=4, total=int16_max // max_6_bit_value)  # It coarsens only runs of similar values.
    # 8-bit values need a tighter limit. Applied per word (4 values), it adds 4% to the KL divergence that rounding
    # causes in SmolLM2-135M, and over four words 56%. The latter is used only for blocks of 256 weights, where
    # llama.cpp gives the activations a single scale and so adds 440%.
    words = 4 if block_format.type.block_size == 256 else 1
    return SumLimit(words=words, total=int16_max // block_format.max_value)


@cache
def compile_round_input(limit: SumLimit) -> CompiledKernel:
    """Compile a task that quantizes activations to int8 runs. It takes float32 x, the output and the value count."""

    @jit(2, 1)
    def kernel(emitter: Emitter) -> None:
        x, out = emitter.pointers
        with emitter.loop(emitter.integers[0] // RUN_COLUMNS) as index:
            values = (x + index * RUN_COLUMNS).load(RUN_COLUMNS)
            run = out + index * INPUT_WORDS
            scale = limit.select_scale(values)
            inverse_scale = scale.like(1.0) / scale
            rounded = (values * inverse_scale).math("rint")
            half_sums = [rounded.shuffle(range(start, start + 16)).reduce(operator.add) for start in (0, 16)]
            total = half_sums[0] + half_sums[1]
            # Store the run's scale, sums and int8 values. The sums are premultiplied by `SUM_FACTORS`.
            (run + SCALE_WORD).store(scale + total * 0.0)  # Adding `total * 0.0` carries a NaN input to the outputs.
            (run + SUM_WORD).store(total * scale * SUM_FACTORS[32])
            for word, half_sum in enumerate(half_sums, HALF_SUM_WORDS):
                (run + word).store(half_sum * scale * SUM_FACTORS[16])
            (run + VALUE_WORDS).store(rounded.convert("fptosi", INT).convert("trunc", BYTE))

    return kernel


@cache
def compile_pack(block_format: BlockFormat) -> CompiledKernel:
    """Compile a kernel that packs stored rows into panels. It takes both addresses, a row count and a row's bytes."""
    tensor_type = block_format.type
    bits = block_format.bits
    header_offsets = _locate_header(block_format)

    @jit(2, 2)
    def kernel(emitter: Emitter) -> None:
        source, target = (pointer.cast("int8") for pointer in emitter.pointers)
        rows, row_bytes = emitter.integers
        with (
            emitter.loop(rows, PANEL_ROWS) as first_row,
            emitter.loop(row_bytes, tensor_type.block_bytes) as offset,
            emitter.loop(PANEL_ROWS) as row,
        ):
            file_block = source + (first_row + row) * row_bytes + offset
            panel_block = target + first_row * row_bytes + offset * PANEL_ROWS
            for field_offset, size in block_format.header.items():
                (panel_block + header_offsets[field_offset] + row * size).store((file_block + field_offset).load(size))
            words = (panel_block + _count_header_bytes(block_format)).cast("int32") + row
            for run in range(tensor_type.block_size // RUN_COLUMNS):
                codes = _read_codes(emitter, block_format.codes, file_block, run * RUN_COLUMNS)
                if block_format.is_signed:
                    codes ^= 0x80  # From two's complement to offset binary.
                packed = _pack_run(codes, bits)
                for word in range(bits):
                    (words + (run * bits + word) * PANEL_ROWS).store(packed.shuffle([word]))

    return kernel


def _read_codes(emitter: Emitter, field: Field, file_block: Pointer, first_column: int) -> Value:
    """Return the 32 codes from `first_column` of a block in the GGUF file's layout, one in each byte."""
    parts = list[Value]()
    n_bits_read = 0
    parts_by_column = [field(first_column + column) for column in range(RUN_COLUMNS)]
    for plane in zip(*parts_by_column, strict=True):  # A plane is the same part of every column's code.
        offsets = [part.byte for part in plane]
        shifts = [part.shift for part in plane]
        width = plane[0].width
        # Load the bytes that the plane spans, give each column its byte, and shift the column's bits down.
        start = min(offsets)
        span = (file_block + start).load(max(offsets) + 1 - start)
        column_bytes = span.shuffle([offset - start for offset in offsets])
        builder = column_bytes.builder
        shifted = Value(builder, builder.lshr(column_bytes.ir, emitter.constant(shifts, BYTE).ir))
        mask = (1 << width) - 1
        parts.append((shifted & mask) << n_bits_read)
        n_bits_read += width
    return reduce(operator.or_, parts)


def _pack_run(codes: Value, bits: int) -> Value:
    """Pack 32 codes, one in each byte, into `bits` words in the layout of a run (see the module docstring)."""
    if bits == 8:
        return codes.view(INT, bits)
    # Stream k is an int64 with the codes of columns k, k + 4, ..., k + 28.
    stream_columns = [column for stream in range(4) for column in range(stream, RUN_COLUMNS, 4)]
    streams = codes.shuffle(stream_columns).view(LONG, 4)
    # Close the gaps between the codes. Each step joins pairs of fields, each of which has `n_codes` in its low bits.
    for n_codes in (1, 2, 4):
        field_bits = 8 * n_codes
        field_mask = (1 << field_bits) - 1
        even_fields_mask = sum(field_mask << start for start in range(0, 64, 2 * field_bits))
        even_fields = streams & even_fields_mask
        odd_fields = (streams >> field_bits) & even_fields_mask
        streams = even_fields | (odd_fields << (bits * n_codes))
    # Each stream now fills its low `bits` bytes. Word w takes byte w of every stream.
    order = [8 * stream + word for word in range(bits) for stream in range(4)]
    return streams.view(BYTE, RUN_COLUMNS).shuffle(order).view(INT, bits)


def _locate_header(block_format: BlockFormat) -> dict[int, int]:
    """Return the offset of each header item in a panel's block, by its offset in a stored block."""
    starts = itertools.accumulate((PANEL_ROWS * size for size in block_format.header.values()), initial=0)
    return dict(zip(block_format.header, starts, strict=False))


def _count_header_bytes(block_format: BlockFormat) -> int:
    return PANEL_ROWS * sum(block_format.header.values())


class BlockReader:
    """Emits the loads from one block of a panel, for the vectors of rows that start at `rows`."""

    def __init__(
        self, emitter: Emitter, block_format: BlockFormat, isa: InstructionSet, block: Pointer, rows: Sequence[Value]
    ) -> None:
        """Emit the loads of the block's scale and minimum for each vector of rows, and decode those of its groups."""
        self.emitter = emitter
        self.format = block_format
        self.isa = isa
        self.rows = rows
        self._block = block
        self._header = _locate_header(block_format)
        self._scales = [self._load_scale(block_format.scale, row) for row in rows]
        # A format subtracts the minimums of groups, but adds that of a whole block.
        sign = -1 if block_format.group_minimums else 1
        factor = sign / SUM_FACTORS[block_format.group_size]  # Cancel the factor in the activations' sums.
        self._minimums = []
        if block_format.minimum is not None:
            self._minimums = [self._load_scale(block_format.minimum, row) * factor for row in rows]
        scale_field = block_format.group_scales
        minimum_field = block_format.group_minimums
        self._group_scales = self._decode_groups(scale_field, block_format.group_zero_point) if scale_field else None
        self._group_minimums = self._decode_groups(minimum_field, zero_point=0) if minimum_field else None

    def open_run(self, run: Value) -> "PackedRun":
        words = (self._block + _count_header_bytes(self.format)).cast("int32") + run * (self.format.bits * PANEL_ROWS)
        return PackedRun(self, words, run * (RUN_COLUMNS // self.format.group_size))

    def load_scaling(self, vector: int, group: Value) -> Scaling:
        """Return a group's scale and bias: those of the block, times the group's own if the format has them."""

        def load(values: Pointer) -> Value:
            return (values + group * PANEL_ROWS + self.rows[vector]).load(self.isa.lanes).convert("sitofp", FLOAT)

        scale = self._scales[vector]
        if self._group_scales:
            scale *= load(self._group_scales)
        if not self._minimums:
            return Scaling(scale, None)
        bias = self._minimums[vector]
        if self._group_minimums:
            bias *= load(self._group_minimums)
        return Scaling(scale, bias)

    def _load_scale(self, offset: int, row: Value) -> Value:
        """Load a vector of the block's scales or minimums as float32. `offset` locates the field in a file's block."""
        item = self._block + self._header[offset]
        lanes = self.isa.lanes
        if self.format.has_exponent_scale:
            exponents = (item + row).load(lanes).convert("zext", INT)
            powers_of_two = (exponents << 23).view(FLOAT, lanes)  # A float32's exponent starts at bit 23.
            return powers_of_two * 0.5  # The format's table holds doubled values.
        return (item.cast("float16") + row).load(lanes)

    def _decode_groups(self, field: Field, zero_point: int) -> Pointer:
        """Decode the groups' scales or minimums to int8 [groups, PANEL_ROWS] on the stack, which a loop can index."""
        builder = self.emitter.builder
        with builder.goto_entry_block():
            slot = builder.alloca(vector_type(BYTE, PANEL_ROWS), self.format.n_groups)
        values = Pointer(builder, builder.bitcast(slot, ir.PointerType()), "int8")
        for group in range(self.format.n_groups):
            # A value's bits may be spread over several header bytes. Gather them for all rows, four rows to an int32.
            parts = []
            n_bits_read = 0
            for byte, shift, width in field(group):
                row_bytes = (self._block + self._header[byte]).load(PANEL_ROWS).view(INT, PANEL_ROWS // 4)
                parts.append(_move_bits(row_bytes, source=shift, target=n_bits_read, width=width))
                n_bits_read += width
            (values + group * PANEL_ROWS).store(reduce(operator.or_, parts).view(BYTE, PANEL_ROWS) - zero_point)
        return values


@dataclass(frozen=True, slots=True)
class PackedRun:
    """32 columns of a block."""

    reader: BlockReader
    words: Pointer
    first_group: Value

    def load_values(self, vector: int, word: int) -> Value:
        """Unpack the four columns of activation word `word` for a vector of rows, as `table[code]` in each byte."""
        reader = self.reader
        bits = reader.format.bits
        # Each byte of the packed words carries a stream of codes. Find the code number `word` in those streams.
        packed_index, shift = divmod(word * bits, 8)
        address = self.words + packed_index * PANEL_ROWS + reader.rows[vector]
        low_bits = min(bits, 8 - shift)
        codes = _move_bits(address.load(reader.isa.lanes), source=shift, target=0, width=low_bits)
        if low_bits < bits:  # The codes continue in the next packed word.
            next_words = (address + PANEL_ROWS).load(reader.isa.lanes)
            codes |= _move_bits(next_words, source=0, target=low_bits, width=bits - low_bits)
        if table := reader.format.table:
            return reader.isa.look_up(reader.emitter.constant(table, BYTE), codes)
        return codes

    def load_scaling(self, vector: int, group: int) -> Scaling:
        return self.reader.load_scaling(vector, self.first_group + group)


def _move_bits(words: Value, source: int, target: int, width: int) -> Value:
    """Move `width` bits of each byte from bit `source` to bit `target`, and clear the others."""
    if source > target:
        words >>= source - target
    elif source < target:
        words <<= target - source
    if width == 8:
        return words
    byte_mask = ((1 << width) - 1) << target
    return words & (byte_mask * 0x01010101)


@cache
def compile_dequantize(block_format: BlockFormat, isa: InstructionSet) -> CompiledKernel:
    """Compile a kernel that dequantizes selected rows, as an embedding lookup does.

    It takes the panels, int64 row indices, a float32 output, the number of indices and the number of columns.
    """
    block_size = block_format.type.block_size
    panel_block_bytes = PANEL_ROWS * block_format.type.block_bytes
    sum_factor = SUM_FACTORS[block_format.group_size]

    @jit(3, 2)
    def kernel(emitter: Emitter) -> None:
        weights, indices, out = emitter.pointers
        count, columns = emitter.integers
        n_blocks = columns // block_size
        with emitter.loop(count) as position, emitter.loop(n_blocks) as block:
            row = (indices.cast("int64") + position).load()
            # The row is in panel `row // PANEL_ROWS`, and each panel has `n_blocks` blocks.
            block_start = weights.cast("int8") + (row // PANEL_ROWS * n_blocks + block) * panel_block_bytes
            # Decode the whole vector of rows that contains this one. `extract_row` then takes the row's lane.
            vector_start = row % PANEL_ROWS // isa.lanes * isa.lanes
            reader = BlockReader(emitter, block_format, isa, block_start, rows=[vector_start])

            def extract_row(vector: Value) -> Value:
                return Value(vector.builder, vector.builder.extract_element(vector.ir, (row % isa.lanes).ir))

            with emitter.loop(block_size // RUN_COLUMNS) as index:
                run = reader.open_run(index)
                target = out + position * columns + block * block_size + index * RUN_COLUMNS
                for word in range(RUN_WORDS):
                    column = 4 * word  # A word has four columns.
                    scale, bias = run.load_scaling(vector=0, group=column // block_format.group_size)
                    row_word = extract_row(run.load_values(vector=0, word=word))
                    values = row_word.view(BYTE, 4).convert("uitofp", FLOAT)
                    scaled = (values - float(block_format.zero_point)) * extract_row(scale)
                    (target + column).store(scaled if bias is None else scaled + extract_row(bias) * sum_factor)

    return kernel
