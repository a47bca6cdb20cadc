"""LLVM JIT compilation for the host CPU, and IR helpers for SIMD arithmetic and weight dequantization."""

import ctypes
import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

import llvmlite.binding  # type: ignore[import-untyped]
import llvmlite.ir  # type: ignore[import-untyped]
import numpy as np

llvm: Any = llvmlite.binding  # llvmlite has no type annotations.
ir: Any = llvmlite.ir
Array = np.ndarray[Any, Any]
_POINTER, _LONG = ir.PointerType(), ir.IntType(64)
_engines: list[Any] = []
"""Keeps compiled code alive for the life of the process, because callers hold raw function addresses."""


class Compiled(Protocol):
    """A kernel returned by `compile_kernel`.

    `trampoline_address` is its entry point for native callers, which pass an argument array and a scratch buffer.
    """

    trampoline_address: int

    def __call__(self, *args: int | None) -> None:
        """Run the kernel on addresses and integers, releasing the GIL."""


def compiled(pointers: int, numbers: int, write: Callable[[Any], None]) -> Compiled:
    """Compile a kernel that takes `n_pointers` pointers and `n_integers` integers; `emit_body` generates its IR.

    The IR function has an extra first argument, a scratch buffer, which is null in direct calls from Python.
    """
    module = ir.Module()
    arg_types = [_POINTER] * pointers + [_LONG] * numbers
    function = ir.Function(module, ir.FunctionType(ir.VoidType(), [_POINTER, *arg_types]), "kernel")
    write(function)
    trampoline = ir.Function(module, ir.FunctionType(ir.VoidType(), [_POINTER, _POINTER]), "trampoline")
    builder, (args, scratch) = ir.IRBuilder(trampoline.append_basic_block()), trampoline.args
    slots = [builder.gep(args, [_LONG(index)], source_etype=_LONG) for index in range(len(arg_types))]
    builder.call(
        function, [scratch, *(builder.load(slot, typ=ir_type) for slot, ir_type in zip(slots, arg_types, strict=True))]
    )
    builder.ret_void()
    native_kernel, native_trampoline = functions(str(module), kernel=1 + len(arg_types), trampoline=2)
    kernel: Any = partial(native_kernel, None)
    kernel.trampoline_address = ctypes.cast(native_trampoline, ctypes.c_void_p).value
    return kernel  # type: ignore[no-any-return]


def functions(text: str, **arg_counts: int) -> list[Any]:
    """Compile LLVM IR and return the named functions, each taking the given number of pointers or integers."""
    engine = _for_this_processor(text)
    _engines.append(engine)
    return [
        ctypes.CFUNCTYPE(None, *[ctypes.c_void_p] * count)(engine.get_function_address(name))
        for name, count in arg_counts.items()
    ]


def address(numbers: Array) -> int:
    """Return the address of a writable array. Three times faster than `array.ctypes.data`."""
    return ctypes.addressof(ctypes.c_char.from_buffer(numbers.data))


def _for_this_processor(text: str) -> Any:
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    module = llvm.parse_assembly(text)
    host_cpu = {"cpu": llvm.get_host_cpu_name(), "features": llvm.get_host_cpu_features().flatten()}
    machine = llvm.Target.from_default_triple().create_target_machine(**host_cpu, opt=3)
    passes = llvm.create_pass_builder(machine, llvm.create_pipeline_tuning_options(speed_level=2))
    passes.getModulePassManager().run(module, passes)
    engine = llvm.create_mcjit_compiler(module, machine)
    engine.finalize_object()
    return engine


LANES = 8
BYTE, INT, LONG, FLOAT = ir.IntType(8), ir.IntType(32), ir.IntType(64), ir.FloatType()
FLOATS, INTS = ir.VectorType(FLOAT, LANES), ir.VectorType(INT, LANES)
_KINDS = {"float32": FLOAT, "float16": ir.HalfType(), "bfloat16": ir.IntType(16)}
_FRACTION_BITS = 23
"""Mantissa width of float32, and so the bit offset of its exponent."""
_SMALL_BIAS = 120
"""Difference between the exponent biases of float32 (127) and FP8 E4M3 (7)."""

_POWERS = [math.log(2) ** power / math.factorial(power) for power in range(7)]
"""Taylor coefficients of 2**x on [-1/2, 1/2]. The first omitted term is below float32 precision."""
_REACH = 126.0
"""The largest n for which both 2**n and 2**-n are normal float32 values."""


class Numbers(NamedTuple):
    """The storage format of a weight matrix.

    If `bits` is 0, weights are stored as `dtype`. Otherwise they are quantized in groups of `group_size`, and `dtype`
    is the type of the scales and biases. `mode` is the MLX quantization mode: "affine" has a scale and a bias per
    group; the others have only a scale and use the OCP Microscaling float types (MX v1.0).
    """

    dtype: str
    bits: int = 0
    group: int = 16
    mode: str = "affine"


class Lanes:
    """Emits IR that loads stored weights and converts them to float32, eight at a time."""

    def __init__(self, code: Any, numbers: Numbers, matrix: Any, scales: Any, biases: Any) -> None:
        """Bind to an IR builder. `matrix`, `scales` and `biases` are IR pointers."""
        self._code, self._numbers = code, numbers
        self._matrix, self._scales, self._biases = matrix, scales, biases

    def scaling(self, group: Any) -> Any:
        """Load a quantization group's scale (and bias, if affine) for `load_weights`. Return None if unquantized."""
        if not self._numbers.bits:
            return None
        if self._numbers.mode == "affine":
            return [everywhere(self._code, self.floats(pointer, group, 1)) for pointer in (self._scales, self._biases)]
        scale_pointer = self._code.gep(self._scales, [group], source_etype=BYTE)
        scale = self._code.zext(self._code.load(scale_pointer, typ=ir.VectorType(BYTE, 1)), ir.VectorType(INT, 1))
        if self._numbers.mode == "nvfp4":
            return everywhere(self._code, self._small(scale))
        exponent = self._code.shl(scale, ir.Constant(scale.type, [_FRACTION_BITS]))
        return everywhere(self._code, self._code.bitcast(exponent, ir.VectorType(FLOAT, 1)))

    def weights(self, place: Any, scaling: Any) -> Any:
        """Load and dequantize eight weights at `offset`, which must be a multiple of eight."""
        bits = self._numbers.bits
        if not bits:
            return self.floats(self._matrix, place, LANES)
        quantized = self._bytes(place) if bits == LANES else self._bits(place)
        if self._numbers.mode == "affine":
            return added(self._code, self._code.uitofp(quantized, FLOATS), *scaling)
        return self._code.fmul(self._small(quantized) if bits == LANES else self._tiny(quantized), scaling)

    def floats(self, pointer: Any, place: Any, count: int) -> Any:
        """Load `count` values of the format's dtype at `offset` and convert them to float32."""
        builder, dtype = self._code, self._numbers.dtype
        ir_type, float_type = _KINDS[dtype], ir.VectorType(FLOAT, count)
        element_pointer = builder.gep(pointer, [place], source_etype=ir_type)
        values = builder.load(element_pointer, typ=ir.VectorType(ir_type, count), align=4 if ir_type == FLOAT else 2)
        if dtype == "bfloat16":
            int_type = ir.VectorType(INT, count)
            return builder.bitcast(builder.shl(builder.zext(values, int_type), all_of(16, int_type)), float_type)
        return values if ir_type == FLOAT else builder.fpext(values, float_type)

    def _packed_at(self, place: Any) -> Any:
        """Return a pointer to the quantized weight at `offset`. Eight n-bit weights always occupy n bytes."""
        vector_index = self._code.udiv(place, LONG(LANES))
        return self._code.gep(self._matrix, [self._code.mul(vector_index, LONG(self._numbers.bits))], source_etype=BYTE)

    def _bytes(self, place: Any) -> Any:
        return self._code.zext(self._code.load(self._packed_at(place), typ=ir.VectorType(BYTE, LANES), align=1), INTS)

    def _bits(self, place: Any) -> Any:
        """Unpack eight sub-byte weights by broadcasting their word, then shifting and masking each lane."""
        builder, bits = self._code, self._numbers.bits
        word_type = INT if bits <= INT.width // LANES else LONG
        word = builder.load(self._packed_at(place), typ=ir.IntType(LANES * bits), align=1)
        word = word if word.type == word_type else builder.zext(word, word_type)
        vector_type = ir.VectorType(word_type, LANES)
        values = builder.lshr(
            one_everywhere(builder, word), ir.Constant(vector_type, [lane * bits for lane in range(LANES)])
        )
        values = builder.and_(values, all_of((1 << bits) - 1, vector_type))
        return values if word_type == INT else builder.trunc(values, INTS)

    def _small(self, stored: Any) -> Any:
        """Convert FP8 (E4M3) values to float32."""
        builder, int_type = self._code, stored.type
        magnitude = builder.shl(builder.and_(stored, all_of(0x7F, int_type)), all_of(_FRACTION_BITS - 3, int_type))
        sign = builder.shl(builder.and_(stored, all_of(0x80, int_type)), all_of(24, int_type))
        float_type = ir.VectorType(FLOAT, int_type.count)
        return builder.fmul(
            builder.bitcast(builder.or_(magnitude, sign), float_type), all_of(2.0**_SMALL_BIAS, float_type)
        )

    def _tiny(self, stored: Any) -> Any:
        """Convert FP4 (E2M1) values to float32. All are multiples of 0.5, so they are decoded as doubled integers."""
        builder = self._code
        magnitude, ones = builder.and_(stored, all_of(7, INTS)), all_of(1, INTS)
        normal = builder.or_(builder.and_(magnitude, ones), all_of(2, INTS))
        normal = builder.shl(normal, builder.sub(builder.lshr(magnitude, ones), ones))
        doubled = builder.select(builder.icmp_unsigned("<", magnitude, all_of(2, INTS)), magnitude, normal)
        doubled = builder.select(builder.icmp_unsigned("<", stored, all_of(8, INTS)), doubled, builder.neg(doubled))
        return builder.fmul(builder.sitofp(doubled, FLOATS), all_of(0.5, FLOATS))


def loaded(code: Any, pointer: Any, place: Any) -> Any:
    """Emit a load of eight float32 values at element `offset`."""
    return code.load(code.gep(pointer, [place], source_etype=FLOAT), typ=FLOATS, align=4)


def store(code: Any, numbers: Any, pointer: Any, place: Any) -> None:
    """Emit a store of a float32 scalar or vector at element `offset`."""
    code.store(numbers, code.gep(pointer, [place], source_etype=FLOAT), align=4)


def summed(code: Any, several: Any) -> Any:
    """Emit the sum of a vector's eight lanes, added in lane order."""
    return called(code, "llvm.vector.reduce.fadd.v8f32", FLOAT, FLOAT(0.0), several)


def added(code: Any, one: Any, other: Any, before: Any) -> Any:
    """Emit the lane-wise `left * right + addend`."""
    return called(code, "llvm.fmuladd.v8f32", FLOATS, one, other, before)


def called(code: Any, name: str, kind: Any, *args: Any) -> Any:
    """Emit a call to an LLVM intrinsic or library function, declaring it on first use."""
    declaration = code.module.globals.get(name)
    return code.call(
        declaration or ir.Function(code.module, ir.FunctionType(kind, [arg.type for arg in args]), name), args
    )


def everywhere(code: Any, several: Any, lane: int = 0) -> Any:
    """Emit a broadcast of one lane of a vector to all eight lanes."""
    return code.shuffle_vector(several, several, ir.Constant(INTS, [lane] * LANES))


def one_everywhere(code: Any, one: Any) -> Any:
    """Emit a broadcast of a scalar to all eight lanes."""
    vector_type = ir.VectorType(one.type, LANES)
    return everywhere(code, code.insert_element(ir.Constant(vector_type, ir.Undefined), one, INT(0)))


def power(code: Any, exponents: Any) -> Any:
    """Emit the lane-wise 2**x, with x clamped to the normal float32 exponent range."""
    exponents = called(code, "llvm.maxnum.v8f32", FLOATS, exponents, all_of(-_REACH, FLOATS))
    exponents = called(code, "llvm.minnum.v8f32", FLOATS, exponents, all_of(_REACH, FLOATS))
    integer_part = called(code, "llvm.rint.v8f32", FLOATS, exponents)
    fraction, polynomial = code.fsub(exponents, integer_part), all_of(_POWERS[-1], FLOATS)
    for coefficient in reversed(_POWERS[:-1]):
        polynomial = added(code, polynomial, fraction, all_of(coefficient, FLOATS))
    bits = code.shl(code.add(code.fptosi(integer_part, INTS), all_of(127, INTS)), all_of(_FRACTION_BITS, INTS))
    return code.fmul(polynomial, code.bitcast(bits, FLOATS))


def all_of(number: float, kind: Any) -> Any:
    """Return a constant vector with `value` in every lane."""
    return ir.Constant(kind, [number] * kind.count)
