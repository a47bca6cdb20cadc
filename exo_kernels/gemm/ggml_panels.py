"""The memory layouts of the matmul on ggml blocks: panels of weights, and rounded activations.

    panel   32 weight rows, interleaved so that each SIMD lane computes the output of one row.
    vector  As many consecutive rows of a panel as a register has lanes.
    block   ggml's unit of storage: 32 or 256 columns of a row, with a scale and in some formats a minimum (a bias).
    group   16 or 32 columns of a block. In some formats, each group has its own scale and minimum as well.
    run     32 consecutive columns (`RUN_COLUMNS`).
    code    A quantized weight, which has `bits` bits.
    word    32 bits. The 32 codes of a run therefore fill exactly `bits` words.

A panel holds one block of each of its 32 rows at a time, in as many bytes as the file does:

    header  The scales and minimums: each item of `BlockFormat.header`, for all rows.
    codes   Words [runs, bits, PANEL_ROWS]. Byte k of a row's words forms a little-endian bit *stream* with the codes of
            the run's columns k, k + 4, ..., k + 28. So a shift and a mask of a word yield four consecutive columns.

A run of activations takes `INPUT_WORDS` words. These constants are offsets into those words:

    SCALE_WORD      The float32 scale.
    SUM_WORD        The float32 sum of the run, which the matmul multiplies by the weights' zero point and bias.
    HALF_SUM_WORDS  The sums of the run's two halves, for formats with groups of 16.
    VALUE_WORDS     The 32 int8 values.

The sums are stored times a constant from `SUM_FACTORS`, which saves some formats a multiplication by their zero point.
"""

import itertools
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, reduce
from typing import NamedTuple

from exo_kernels.codegen.dot_products import InstructionSet, SumLimit
from exo_kernels.codegen.emitter import Emitter, Pointer, Value, jit, vector_type
from exo_kernels.codegen.jit import BYTE, FLOAT, INT, LONG, CompiledKernel, ir
from exo_kernels.gemm.ggml_formats import Bits, BlockFormat, Field
from exo_kernels.gemm.panel_format import PANEL_ROWS, RUN_COLUMNS

RUN_WORDS = RUN_COLUMNS // 4
SCALE_WORD, SUM_WORD, HALF_SUM_WORDS, VALUE_WORDS, INPUT_WORDS = 0, 1, 2, 4, 4 + RUN_WORDS
SUM_FACTORS = {32: -128.0, 16: -4.0}
"""The factor of a stored sum of activations, by its length. These are minus the zero points of IQ4, Q8_0 and Q3_K."""


class Scaling(NamedTuple):
    """For each row of a vector, a group's weights are `scale * (value - zero_point) + sum_factor * bias`."""

    scale: Value
    bias: Value | None


def select_sum_limit(block_format: BlockFormat, isa: InstructionSet) -> SumLimit:
    """Return the limit on int8 activations that prevents overflow on CPUs that add up products in an int16.

    Same-sign activations that go into one int16 may add up to at most `total`, or else they get a coarser scale.
    `words` is the number of 4-byte loads that go into one int16. Four is faster than one, but less accurate.
    """
    int16_max, max_6_bit_value = 32767, 63
    # The limit for 6-bit weights costs little accuracy. A CPU with a dot product instruction adds in int32 and cannot
    # overflow, so it uses this limit for every format. Matrices of all formats can then share one quantized input.
    if isa.has_dot_product or block_format.max_value <= max_6_bit_value:
        return SumLimit(words=4, total=int16_max // max_6_bit_value)
    # 8-bit weights need a tighter limit. In SmolLM2-135M, the error (KL divergence) of int8 activations then grows by
    # 4% with `words=1`, and by 56% with `words=4`. The 56% is acceptable for blocks of 256 weights, because llama.cpp's
    # method for those blocks, one scale per 256 activations, makes the same error grow by 440%.
    words = 4 if block_format.block_size == 256 else 1
    return SumLimit(words=words, total=int16_max // block_format.max_value)


@cache
def compile_round_input(limit: SumLimit) -> CompiledKernel:
    """Compile a kernel that quantizes float32 activations to int8, and stores each run with its scale and its sums."""

    @jit(n_pointers=2, n_integers=1)
    def kernel(emitter: Emitter) -> None:
        x, out = emitter.pointers
        [n_values] = emitter.integers
        half_columns = RUN_COLUMNS // 2
        halves = range(half_columns), range(half_columns, RUN_COLUMNS)
        with emitter.loop(n_values // RUN_COLUMNS) as run_index:
            values = (x + run_index * RUN_COLUMNS).load(RUN_COLUMNS)
            out_run = out + run_index * INPUT_WORDS
            scale = limit.select_scale(values)  # This is max|value| / 127, or more if the matmul could overflow int16.
            inverse_scale = scale.like(1.0) / scale  # `like` makes an IR constant.
            rounded = (values * inverse_scale).math("rint")
            half_sums = [rounded.shuffle(half).reduce(operator.add) for half in halves]
            total = half_sums[0] + half_sums[1]
            # An int8 cannot hold NaN. `total * 0.0` is NaN if any value is, so the scale passes a NaN on to the matmul.
            (out_run + SCALE_WORD).store(scale + total * 0.0)
            (out_run + SUM_WORD).store(total * scale * SUM_FACTORS[RUN_COLUMNS])
            for offset, half_sum in enumerate(half_sums, start=HALF_SUM_WORDS):
                (out_run + offset).store(half_sum * scale * SUM_FACTORS[half_columns])
            (out_run + VALUE_WORDS).store(rounded.convert("fptosi", INT).convert("trunc", BYTE))

    return kernel


@cache
def compile_pack(block_format: BlockFormat) -> CompiledKernel:
    """Compile a kernel that rearranges the rows of a GGUF file at `source` into panels at `target`."""
    words_per_run = block_format.bits  # 32 codes of n bits fill n words.
    panel_offset_by_file_offset = _locate_header(block_format)

    @jit(n_pointers=2, n_integers=2)
    def kernel(emitter: Emitter) -> None:
        source, target = (pointer.cast("int8") for pointer in emitter.pointers)
        n_rows, row_bytes = emitter.integers
        with (
            emitter.loop(n_rows, step=PANEL_ROWS) as first_row,
            emitter.loop(row_bytes, step=block_format.block_bytes) as block_offset,
            emitter.loop(PANEL_ROWS) as row,
        ):
            file_block = source + (first_row + row) * row_bytes + block_offset
            panel_block = target + first_row * row_bytes + block_offset * PANEL_ROWS  # All 32 rows share this block.
            # Copy the scales and minimums. In a panel, each of these header items is an array with one element per row.
            for file_offset, item_bytes in block_format.header.items():
                item_array = panel_block + panel_offset_by_file_offset[file_offset]
                (item_array + row * item_bytes).store((file_block + file_offset).load(item_bytes))
            # Repack the codes, which follow the header as words [runs, words_per_run, PANEL_ROWS].
            row_words = (panel_block + _count_header_bytes(block_format)).cast("int32") + row
            for run in range(block_format.block_size // RUN_COLUMNS):
                codes = _read_codes(emitter, block_format.codes, file_block, first_column=run * RUN_COLUMNS)
                if block_format.is_signed:
                    codes ^= 0x80  # From two's complement to offset binary.
                packed_words = _pack_run(codes, block_format.bits)
                for word in range(words_per_run):
                    (row_words + (run * words_per_run + word) * PANEL_ROWS).store(packed_words.shuffle([word]))

    return kernel


def _read_codes(emitter: Emitter, locate_bits: Field, file_block: Pointer, first_column: int) -> Value:
    """Return one run of codes from `first_column` of a block in the GGUF file's layout, one code in each byte.

    A file may split codes into *planes*. For example, Q5_0 stores the low 4 bits of all codes in one plane, and the
    fifth bits in another. `locate_bits(column)` returns a code's location in each plane, lowest bits first.
    """
    code_pieces = list[Value]()
    n_bits_read = 0
    locations_by_column = [locate_bits(first_column + column) for column in range(RUN_COLUMNS)]
    locations_by_plane = zip(*locations_by_column, strict=True)
    for locations in locations_by_plane:
        offsets = [location.byte for location in locations]
        shifts = [location.shift for location in locations]
        width = locations[0].width
        # Load the bytes that the plane spans, give each column its byte, and shift the column's bits down.
        start = min(offsets)
        plane_bytes = (file_block + start).load(max(offsets) + 1 - start)
        column_bytes = plane_bytes.shuffle([offset - start for offset in offsets])
        builder = column_bytes.builder
        shifted = Value(builder, builder.lshr(column_bytes.ir, emitter.constant(shifts, BYTE).ir))
        mask = (1 << width) - 1
        code_pieces.append((shifted & mask) << n_bits_read)
        n_bits_read += width
    return reduce(operator.or_, code_pieces)


def _pack_run(codes: Value, bits: int) -> Value:
    """Pack 32 codes of `bits` bits, given one in each byte, into a vector of int32 words.

    The columns are dealt into four streams, each stream is bit-packed, and the streams' bytes are interleaved. With
    4-bit codes, the four bytes of the first word hold the columns (0, 4), (1, 5), (2, 6) and (3, 7).
    """
    n_words = bits  # 32 codes of n bits fill n words.
    if bits == 8:  # The codes are already in this layout.
        return codes.view(INT, n_words)
    stream_order = [column for stream in range(4) for column in range(stream, RUN_COLUMNS, 4)]
    streams = codes.shuffle(stream_order).view(LONG, lanes=4)  # One int64 per stream, with one code in each byte.
    packed_bytes = _bit_pack(streams, bits).view(BYTE, RUN_COLUMNS)  # A stream now uses the first `bits` of 8 bytes.
    interleaved_order = [8 * stream + byte for byte in range(bits) for stream in range(4)]
    return packed_bytes.shuffle(interleaved_order).view(INT, n_words)


def _bit_pack(streams: Value, bits: int) -> Value:
    """Move the eight codes of each int64, which are one to a byte, next to each other in the low bits.

    Each step merges neighboring chunks. With letters for 4-bit codes, `0h0g0f0e0d0c0b0a` becomes `00hg00fe00dc00ba`,
    then `0000hgfe0000dcba`, and then `00000000hgfedcba`.
    """
    for codes_per_chunk in (1, 2, 4):
        chunk_bits = 8 * codes_per_chunk
        chunk_mask = (1 << chunk_bits) - 1
        even_chunks_mask = sum(chunk_mask << start for start in range(0, 64, 2 * chunk_bits))  # 0x00FF00FF... at first.
        even_chunks = streams & even_chunks_mask
        odd_chunks = (streams >> chunk_bits) & even_chunks_mask
        streams = even_chunks | (odd_chunks << (bits * codes_per_chunk))
    return streams


def _locate_header(block_format: BlockFormat) -> dict[int, int]:
    """Return the offset of each header item in a panel's block, by its offset in a stored block."""
    starts = itertools.accumulate((PANEL_ROWS * size for size in block_format.header.values()), initial=0)
    return dict(zip(block_format.header, starts, strict=False))


def _count_header_bytes(block_format: BlockFormat) -> int:
    return PANEL_ROWS * sum(block_format.header.values())


class BlockReader:
    """Emits the loads from one block of a panel, for some of its vectors. `rows` has the first row of each vector."""

    def __init__(
        self, emitter: Emitter, block_format: BlockFormat, isa: InstructionSet, block: Pointer, rows: Sequence[Value]
    ) -> None:
        """Emit the loads of the block's scales and biases. With 8 lanes, `rows=[0, 8]` selects the rows 0 to 15."""
        self.emitter = emitter
        self.format = block_format
        self.isa = isa
        self.rows = rows
        self._block = block
        self._block_scales = [self._load_header_floats(block_format.scale, first_row) for first_row in rows]
        self._block_biases = self._load_block_biases()
        # In some formats, each group of columns has integer factors for the block's scale and for the block's bias.
        scale_field, zero_point = block_format.group_scales, block_format.group_zero_point
        bias_field = block_format.group_minimums  # ggml calls a bias a "minimum".
        self._group_scale_factors = self._decode_group_factors(scale_field, zero_point) if scale_field else None
        self._group_bias_factors = self._decode_group_factors(bias_field, zero_point=0) if bias_field else None

    def open_run(self, run: Value) -> PackedRun:
        words = (self._block + _count_header_bytes(self.format)).cast("int32") + run * (self.format.bits * PANEL_ROWS)
        return PackedRun(self, words, run * (RUN_COLUMNS // self.format.group_size))

    def load_scaling(self, vector: int, group: Value) -> Scaling:
        """Return a group's scale and bias: those of the block, times the group's own if the format has them."""

        def load(values: Pointer) -> Value:
            return (values + group * PANEL_ROWS + self.rows[vector]).load(self.isa.lanes).convert("sitofp", FLOAT)

        scale = self._block_scales[vector]
        if self._group_scale_factors:
            scale *= load(self._group_scale_factors)
        if not self._block_biases:
            return Scaling(scale, None)
        bias = self._block_biases[vector]
        if self._group_bias_factors:
            bias *= load(self._group_bias_factors)
        return Scaling(scale, bias)

    def _load_block_biases(self) -> list[Value]:
        """Load the block's bias (ggml's "minimum") for each vector of rows. Return [] if the format has no bias."""
        bias_offset = self.format.minimum  # A byte offset within a GGUF file's block.
        if bias_offset is None:
            return []
        is_bias_subtracted = bool(self.format.group_minimums)  # Q4_K and similar formats subtract it. Q4_1 adds it.
        sign = -1 if is_bias_subtracted else 1
        # The matmul computes `bias * sum(x)`, but `sum(x)` is stored times a constant. So divide the bias by that.
        factor = sign / SUM_FACTORS[self.format.group_size]
        return [self._load_header_floats(bias_offset, first_row) * factor for first_row in self.rows]

    def _locate_header_item(self, file_offset: int) -> Pointer:
        """Return the panel's array [PANEL_ROWS] of the header item that a GGUF file's block stores at `file_offset`."""
        return self._block + _locate_header(self.format)[file_offset]

    def _load_header_floats(self, file_offset: int, first_row: Value) -> Value:
        """Load a vector of the block's scales or minimums as float32, given their offset in a GGUF file's block."""
        item_array = self._locate_header_item(file_offset)
        lanes = self.isa.lanes
        if self.format.has_exponent_scale:  # MXFP4 stores its scale as one E8M0 byte, a bare exponent.
            exponents = (item_array + first_row).load(lanes).convert("zext", INT)
            powers_of_two = (exponents << 23).view(FLOAT, lanes)  # A float32's exponent starts at bit 23.
            return powers_of_two * 0.5  # FP4 weights are doubled to make them integers, so halve their scale.
        return (item_array.cast("float16") + first_row).load(lanes)

    def _decode_group_factors(self, field: Field, zero_point: int) -> Pointer:
        """Decode each group's integer scale factor or bias factor into an int8 array [groups, PANEL_ROWS].

        `field` is a function that returns where the bits of a group's factor are stored. `zero_point` is subtracted
        from each factor. The array is on the stack, so that the kernel can select a group at run time.
        """
        builder = self.emitter.builder
        with builder.goto_entry_block():
            stack_array = builder.alloca(vector_type(BYTE, PANEL_ROWS), self.format.n_groups)
        factors = Pointer(builder, builder.bitcast(stack_array, ir.PointerType()), "int8")
        for group in range(self.format.n_groups):
            bit_ranges = self._load_bit_ranges(locations=field(group))
            destination = factors + group * PANEL_ROWS
            unsigned_factors = reduce(operator.or_, bit_ranges).view(BYTE, PANEL_ROWS)
            destination.store(unsigned_factors - zero_point)
        return factors

    def _load_bit_ranges(self, locations: list[Bits]) -> list[Value]:
        """Load the bit ranges of an integer, lowest first, each shifted into place. Each result has a byte per row."""
        bit_ranges = []
        n_bits_read = 0
        for file_offset, shift, width in locations:
            byte_per_row = self._locate_header_item(file_offset).load(PANEL_ROWS)
            words = byte_per_row.view(INT, PANEL_ROWS // 4)  # `_move_bits_per_byte` takes int32 lanes.
            bit_ranges.append(_move_bits_per_byte(words, source=shift, target=n_bits_read, width=width))
            n_bits_read += width
        return bit_ranges


@dataclass(frozen=True, slots=True)
class PackedRun:
    """32 columns of a block."""

    reader: BlockReader
    words: Pointer
    first_group: Value

    def load_values(self, vector: int, word: int) -> Value:
        """Unpack the run's columns `4 * word` to `4 * word + 3`, for the rows of vector number `vector`.

        Each row's lane gets one byte per column. The byte is the code, or `table[code]` if the format has a table.
        """
        reader = self.reader
        bits = reader.format.bits
        # A row's codes are packed into int32s, and each byte of an int32 supplies one of the four columns. For example,
        # with 3-bit codes, the columns 8 to 11 take bits 6 and 7 of each byte of int32 0, and then bit 0 of int32 1.
        int32_index, shift = divmod(word * bits, 8)
        address = self.words + int32_index * PANEL_ROWS + reader.rows[vector]
        low_bits = min(bits, 8 - shift)
        codes = _move_bits_per_byte(address.load(reader.isa.lanes), source=shift, target=0, width=low_bits)
        if low_bits < bits:  # The codes continue in each row's next int32.
            next_int32s = (address + PANEL_ROWS).load(reader.isa.lanes)
            codes |= _move_bits_per_byte(next_int32s, source=0, target=low_bits, width=bits - low_bits)
        if table := reader.format.table:
            return reader.isa.look_up(reader.emitter.constant(table, BYTE), codes)
        return codes

    def load_scaling(self, vector: int, group: int) -> Scaling:
        return self.reader.load_scaling(vector, self.first_group + group)


def _move_bits_per_byte(words: Value, source: int, target: int, width: int) -> Value:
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

    The kernel takes the panels, int64 row indices, a float32 output, the number of indices and the number of columns.
    """
    block_size = block_format.block_size
    panel_block_bytes = PANEL_ROWS * block_format.block_bytes

    @jit(n_pointers=3, n_integers=2)
    def kernel(emitter: Emitter) -> None:
        weights, indices, out = emitter.pointers
        n_indices, columns = emitter.integers
        n_blocks = columns // block_size
        with emitter.loop(n_indices) as position, emitter.loop(n_blocks) as block:
            row = (indices.cast("int64") + position).load()
            panel = row // PANEL_ROWS
            block_start = weights.cast("int8") + (panel * n_blocks + block) * panel_block_bytes
            # `BlockReader` decodes whole vectors of rows, so read the vector that contains this row.
            row_in_panel = row % PANEL_ROWS
            vector_index = row_in_panel // isa.lanes
            reader = BlockReader(emitter, block_format, isa, block_start, rows=[vector_index * isa.lanes])
            with emitter.loop(block_size // RUN_COLUMNS) as run_index:
                run = reader.open_run(run_index)
                _dequantize_run(run, row, out + position * columns + block * block_size + run_index * RUN_COLUMNS)

    return kernel


def _dequantize_run(run: PackedRun, row: Value, out: Pointer) -> None:
    """Store one row's 32 weights in `out` as float32. The row must be in the first vector that `run` reads."""
    block_format = run.reader.format

    def extract_row(vector: Value) -> Value:
        lane = row % run.reader.isa.lanes
        return Value(vector.builder, vector.builder.extract_element(vector.ir, lane.ir))

    for word in range(RUN_WORDS):
        column = 4 * word  # An unpacked word has four columns.
        scale, bias = run.load_scaling(vector=0, group=column // block_format.group_size)
        values = extract_row(run.load_values(vector=0, word=word)).view(BYTE, 4).convert("uitofp", FLOAT)
        weights = (values - float(block_format.zero_point)) * extract_row(scale)
        destination = out + column
        if bias is not None:  # `load_scaling` divides the bias by this factor for the matmul, so multiply it back.
            weights += extract_row(bias) * SUM_FACTORS[block_format.group_size]
        destination.store(weights)
