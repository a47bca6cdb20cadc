"""LLVM JIT compilation for the host CPU, and IR helpers for SIMD arithmetic and weight dequantization.

Each kernel comes with a *trampoline*: a wrapper that takes an array of the kernel's arguments and a scratch buffer.
All trampolines have this same signature, so the native thread pool can call any kernel.
"""

import ctypes
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import llvmlite.binding  # type: ignore[import-untyped]
import llvmlite.ir  # type: ignore[import-untyped]
import numpy as np

from exo_kernels.codegen import saturation
from exo_kernels.codegen.generator_keys import identify_generator
from exo_kernels.codegen.object_cache import ObjectCacheEntry
from exo_kernels.host import get_host

llvm: Any = llvmlite.binding  # llvmlite has no type annotations.
ir: Any = llvmlite.ir
Array = np.ndarray[Any, Any]
FLOAT_BYTES = 4
_POINTER = ir.PointerType()
_CACHE_LINE_BYTES = 64
_CODEGEN_LEVEL, _SPEED_LEVEL = 3, 2
_DISABLED_PASSES = ("loop_unrolling", "loop_vectorization")  # The emitters do both; LLVM's only slow the JIT.
_engines: list[Any] = []
"""Keeps compiled code alive for the life of the process, because callers hold raw function addresses."""


class TaskFunction(Protocol):
    """Native code for the thread pool, which calls `trampoline_address` with an argument array and a scratch buffer."""

    trampoline_address: int


class CompiledKernel(TaskFunction, Protocol):
    """A kernel returned by `compile_kernel`."""

    def __call__(self, *args: int | None) -> None:
        """Run the kernel on addresses and integers, releasing the GIL."""


def compile_kernel(n_pointers: int, n_integers: int, emit_body: Callable[[Any], None]) -> CompiledKernel:
    """Compile a kernel that takes `n_pointers` pointers and `n_integers` integers; `emit_body` generates its IR.

    The IR function has an extra first argument, a scratch buffer. Python can call the result directly, which passes a
    null scratch buffer. The thread pool instead calls the result's `trampoline_address`, with a real scratch buffer.
    """
    native_kernel, native_trampoline = _load_or_compile_kernel(n_pointers, n_integers, emit_body)
    kernel: Any = partial(native_kernel, None)
    kernel.trampoline_address = ctypes.cast(native_trampoline, ctypes.c_void_p).value
    return kernel  # type: ignore[no-any-return]


def _load_or_compile_kernel(n_pointers: int, n_integers: int, emit_body: Callable[[Any], None]) -> list[Any]:
    """Return the native kernel and its trampoline, from the disk cache if possible.

    The cache stores object code under a hash of its IR, but generating the IR is slow. So the cache also stores an
    alias that points to the object code, under a hash of `emit_body` and of the build ID.
    """
    arg_counts = {
        "kernel": 1 + n_pointers + n_integers,  # The extra argument is the scratch buffer.
        "trampoline": 2,  # The argument array and the scratch buffer.
    }
    alias = find_build_entry(n_pointers, n_integers, emit_body)
    with alias.lock if alias else nullcontext():  # Another thread may be compiling this kernel.
        cached_code = alias.follow() if alias else None
        if cached_code is not None:
            return _link(cached_code, arg_counts)

        source = _generate_source(n_pointers, n_integers, emit_body)
        functions = compile_functions(source, **arg_counts)
        # Store the alias only if the running build is still the installed build. After an upgrade on disk, this process
        # may have imported newer modules, so the IR might not match the build ID in the alias's key.
        if alias and get_host().is_build_installed():
            alias.point_to(ObjectCacheEntry(source, *_describe_target()))
        return functions


def find_build_entry(*values: object) -> ObjectCacheEntry | None:
    """Return the cache entry for `values` under this build and this CPU, or None if the build is unknown."""
    key = identify_generator(*values)
    return ObjectCacheEntry(key, *_describe_target()) if key else None


def _generate_source(n_pointers: int, n_integers: int, emit_body: Callable[[Any], None]) -> str:
    """Return the IR of `kernel`, and of a `trampoline` that calls it with the arguments in an array of 64-bit slots."""
    module = ir.Module()
    arg_types = [_POINTER] * n_pointers + [LONG] * n_integers
    function = ir.Function(module, ir.FunctionType(ir.VoidType(), [_POINTER, *arg_types]), "kernel")
    emit_body(function)
    trampoline = ir.Function(module, ir.FunctionType(ir.VoidType(), [_POINTER, _POINTER]), "trampoline")
    builder = ir.IRBuilder(trampoline.append_basic_block())
    args, scratch = trampoline.args
    slots = [builder.gep(args, [LONG(index)], source_etype=LONG) for index in range(len(arg_types))]
    values = [builder.load(slot, typ=ir_type) for slot, ir_type in zip(slots, arg_types, strict=True)]
    builder.call(function, [scratch, *values])
    builder.ret_void()
    return str(module)


def compile_task(source: str) -> TaskFunction:
    """Compile LLVM IR that defines `task(arguments, scratch)`."""
    [task] = compile_functions(source, task=2)
    task.trampoline_address = ctypes.cast(task, ctypes.c_void_p).value
    return task  # type: ignore[no-any-return]  # ctypes functions are untyped


def compile_functions(source: str, **arg_counts: int) -> list[Any]:
    """Compile LLVM IR, or load its cached code. Return the functions that `arg_counts` maps to their arities."""
    entry = ObjectCacheEntry(source, *_describe_target())
    code = entry.load()
    if code is None:
        module = llvm.parse_assembly(source)
        machine = _get_compiling_machine(*_describe_cpu())
        _optimize(module, machine)
        module.data_layout = str(machine.target_data)
        code = machine.emit_object(module)
        entry.save(code)
    return _link(code, arg_counts)


def buffer_address(array: Array) -> int:
    """Return the address of a writable array. Three times faster than `array.ctypes.data`."""
    return ctypes.addressof(ctypes.c_char.from_buffer(array.data))


def aligned_zeros(size: int) -> Array:
    """Allocate zeroed float32 values aligned to a cache line. Loads that straddle two lines take twice as long."""
    buffer = np.zeros(size + _CACHE_LINE_BYTES // 4, np.float32)
    offset = -buffer_address(buffer) % _CACHE_LINE_BYTES // 4
    return buffer[offset : offset + size]


@cache
def host_features() -> frozenset[str]:
    """Return LLVM's names for the extensions that this CPU supports."""
    features = {name for name, is_present in llvm.get_host_cpu_features().items() if is_present}
    # On Arm, LLVM reports only some of the extensions, so ask the OS too. exo uses this JIT only on Linux.
    if "neon" in features:
        flags = Path("/proc/cpuinfo").read_text().split()
        features |= {name for flag, name in (("asimddp", "dotprod"), ("i8mm", "i8mm")) if flag in flags}
    return frozenset(features)


def converts_float16() -> bool:
    """Return whether this CPU has instructions for float16. Otherwise LLVM calls functions that the JIT cannot link."""
    return not host_features().isdisjoint({"f16c", "neon"})


def check_jit() -> None:
    """Raise OSError if the system forbids executable memory."""
    llvm.check_jit_execution()


def _describe_cpu() -> tuple[str, str]:
    features = llvm.get_host_cpu_features()
    features.update(dict.fromkeys(host_features(), True))
    return llvm.get_host_cpu_name(), features.flatten()


def _describe_target() -> tuple[str, ...]:
    """Return everything but the source that affects compiled code."""
    compiler = (llvmlite.__version__, llvm.llvm_version_info, _CODEGEN_LEVEL, _SPEED_LEVEL, _DISABLED_PASSES)
    return repr(compiler), llvm.get_default_triple(), *_describe_cpu()


def _link(code: bytes, arg_counts: Mapping[str, int]) -> list[Any]:
    """Load object code into this process, and return the functions that `arg_counts` names."""
    # Define the external symbols. A kernel sets the flag `has_saturated` when it clamps a value to the float16 range.
    llvm.add_symbol(saturation.SYMBOL, ctypes.addressof(saturation.has_saturated))
    if b"cblas_sgemm" in code:  # Look for a BLAS library only if the code calls it.
        sgemm = get_host().find_blas_function("cblas_sgemm")
        if sgemm is None:
            raise OSError("no BLAS library has cblas_sgemm")
        llvm.add_symbol("cblas_sgemm", ctypes.cast(sgemm, ctypes.c_void_p).value)
    # Give the engine an empty module, so that it only links. If the engine compiled the kernel, it would keep the IR
    # and a code generator in memory, which costs nearly 1 MB per kernel.
    engine = llvm.create_mcjit_compiler(llvm.parse_assembly(""), _create_machine(*_describe_cpu()))
    engine.add_object_file(llvm.ObjectFileRef.from_data(code))
    engine.finalize_object()
    _engines.append(engine)  # Keep the engine alive, because it owns the memory of the machine code.
    return [
        ctypes.CFUNCTYPE(None, *[ctypes.c_void_p] * count)(engine.get_function_address(name))
        for name, count in arg_counts.items()
    ]


def _create_machine(cpu_name: str, features: str) -> Any:
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    llvm.initialize_native_asmparser()
    return llvm.Target.from_default_triple().create_target_machine(cpu_name, features, _CODEGEN_LEVEL)


_get_compiling_machine = cache(_create_machine)


def _optimize(module: Any, machine: Any) -> None:
    options = llvm.create_pipeline_tuning_options(speed_level=_SPEED_LEVEL)
    for name in _DISABLED_PASSES:
        setattr(options, name, False)
    passes = llvm.create_pass_builder(machine, options)
    passes.getModulePassManager().run(module, passes)


LANES = 8
BYTE, SHORT, INT, LONG, FLOAT = ir.IntType(8), ir.IntType(16), ir.IntType(32), ir.IntType(64), ir.FloatType()
FLOAT_VECTOR, INT_VECTOR = ir.VectorType(FLOAT, LANES), ir.VectorType(INT, LANES)
IR_TYPES = {"float32": FLOAT, "float16": ir.HalfType(), "bfloat16": SHORT}
IR_TYPES |= {"int8": BYTE, "int16": SHORT, "int32": INT, "int64": LONG}
_PREFETCH_BYTES = 2048
"""Hardware prefetching stops at each page boundary, so the kernels also prefetch this far ahead."""
_MANTISSA_BITS = 23
"""Mantissa width of float32, and so the bit offset of its exponent."""
_FP8_BIAS_OFFSET = 120
"""Difference between the exponent biases of float32 (127) and FP8 E4M3 (7)."""

_EXP2_COEFFICIENTS = [math.log(2) ** power / math.factorial(power) for power in range(7)]
"""Taylor coefficients of 2**x on [-1/2, 1/2]. The first omitted term is below float32 precision."""
_MAX_EXPONENT = 126.0
"""The largest n for which both 2**n and 2**-n are normal float32 values."""
ROUNDING_OFFSET = 1.5 * 2**23
"""Adding this to a float32 leaves the nearest integer in its low bits."""


class WeightFormat(NamedTuple):
    """The storage format of a weight matrix.

    If `bits` is 0, weights are stored as `dtype`. Otherwise they are quantized in groups of `group_size`, and `dtype`
    is the type of the scales and biases. `mode` is the MLX quantization mode: "affine" has a scale and a bias per
    group; the others have only a scale and use the OCP Microscaling float types (MX v1.0).
    """

    dtype: str
    bits: int = 0
    group_size: int = 16
    mode: str = "affine"


class WeightDecoder:
    """Emits IR that loads stored weights and converts them to float32, eight at a time."""

    def __init__(self, builder: Any, weight_format: WeightFormat, matrix: Any, scales: Any, biases: Any) -> None:
        """`matrix`, `scales` and `biases` are IR pointers."""
        self._builder = builder
        self._format = weight_format
        self._matrix = matrix
        self._scales = scales
        self._biases = biases

    def load_scaling(self, group: Any) -> Any:
        """Load a quantization group's scale (and bias, if affine) for `load_weights`. Return None if unquantized."""
        builder = self._builder
        if not self._format.bits:
            return None
        if self._format.mode == "affine":
            scale = broadcast_lane(builder, self.load_floats(self._scales, group, count=1))
            bias = broadcast_lane(builder, self.load_floats(self._biases, group, count=1))
            return [scale, bias]
        # The other modes store a scale in one byte: an FP8 value for nvfp4, and a bare exponent for the MX types.
        scale_pointer = builder.gep(self._scales, [group], source_etype=BYTE)
        scale_byte = builder.load(scale_pointer, typ=ir.VectorType(BYTE, 1))
        encoded = builder.zext(scale_byte, ir.VectorType(INT, 1))
        if self._format.mode == "nvfp4":
            return broadcast_lane(builder, self._decode_fp8(encoded))
        float_bits = builder.shl(encoded, ir.Constant(encoded.type, [_MANTISSA_BITS]))
        return broadcast_lane(builder, builder.bitcast(float_bits, ir.VectorType(FLOAT, 1)))

    def load_weights(self, offset: Any, scaling: Any) -> Any:
        """Load eight weights as float32 from `offset`, a multiple of eight. `scaling` comes from `load_scaling`."""
        is_quantized = self._format.bits > 0
        if not is_quantized:
            return self.load_floats(self._matrix, offset, LANES)
        is_8_bit = self._format.bits == 8
        quantized = self._unpack_bytes(offset) if is_8_bit else self._unpack_bits(offset)
        if self._format.mode == "affine":
            scale, bias = scaling
            return multiply_add(self._builder, self._builder.uitofp(quantized, FLOAT_VECTOR), scale, bias)
        decoded = self._decode_fp8(quantized) if is_8_bit else self._decode_fp4(quantized)
        return self._builder.fmul(decoded, scaling)  # In the FP8 and FP4 modes, `scaling` is just a scale.

    def prefetch_weights(self, offset: Any) -> None:
        builder = self._builder
        if self._format.bits:
            pointer = self._quantized_pointer(offset)
        else:
            pointer = builder.gep(self._matrix, [offset], source_etype=IR_TYPES[self._format.dtype])
        prefetch(builder, builder.gep(pointer, [LONG(_PREFETCH_BYTES)], source_etype=BYTE))

    def load_floats(self, pointer: Any, offset: Any, count: int) -> Any:
        """Load `count` values of the format's dtype at `offset` and convert them to float32."""
        builder = self._builder
        dtype = self._format.dtype
        ir_type = IR_TYPES[dtype]
        float_type = ir.VectorType(FLOAT, count)
        element_pointer = builder.gep(pointer, [offset], source_etype=ir_type)
        values = builder.load(element_pointer, typ=ir.VectorType(ir_type, count), align=4 if ir_type == FLOAT else 2)
        if dtype == "bfloat16":  # A bfloat16 is the upper half of a float32.
            int_type = ir.VectorType(INT, count)
            bits = builder.shl(builder.zext(values, int_type), constant_vector(16, int_type))
            return builder.bitcast(bits, float_type)
        return values if ir_type == FLOAT else extend_float16(builder, values)

    def _quantized_pointer(self, offset: Any) -> Any:
        """Return a pointer to the quantized weight at `offset`. Eight n-bit weights always occupy n bytes."""
        vector_index = self._builder.udiv(offset, LONG(LANES))
        byte_offset = self._builder.mul(vector_index, LONG(self._format.bits))
        return self._builder.gep(self._matrix, [byte_offset], source_etype=BYTE)

    def _unpack_bytes(self, offset: Any) -> Any:
        codes = self._builder.load(self._quantized_pointer(offset), typ=ir.VectorType(BYTE, LANES), align=1)
        return self._builder.zext(codes, INT_VECTOR)

    def _unpack_bits(self, offset: Any) -> Any:
        """Unpack eight sub-byte weights by broadcasting their word, then shifting and masking each lane."""
        builder = self._builder
        bits = self._format.bits
        packed_bits = LANES * bits
        word_type = INT if packed_bits <= INT.width else LONG
        word = builder.load(self._quantized_pointer(offset), typ=ir.IntType(packed_bits), align=1)
        if word.type != word_type:
            word = builder.zext(word, word_type)
        vector_type = ir.VectorType(word_type, LANES)
        shifts = ir.Constant(vector_type, [lane * bits for lane in range(LANES)])
        values = builder.lshr(splat(builder, word), shifts)
        values = builder.and_(values, constant_vector((1 << bits) - 1, vector_type))
        return values if word_type == INT else builder.trunc(values, INT_VECTOR)

    def _decode_fp8(self, encoded: Any) -> Any:
        """Convert FP8 (E4M3) values to float32: move their fields into place, then correct the exponent's bias."""
        builder = self._builder
        int_type = encoded.type
        magnitude = builder.and_(encoded, constant_vector(0x7F, int_type))  # 4 exponent bits and 3 mantissa bits.
        magnitude = builder.shl(magnitude, constant_vector(_MANTISSA_BITS - 3, int_type))
        sign = builder.and_(encoded, constant_vector(0x80, int_type))
        sign = builder.shl(sign, constant_vector(31 - 7, int_type))  # From bit 7 to bit 31.
        float_type = ir.VectorType(FLOAT, int_type.count)
        with_fp8_bias = builder.bitcast(builder.or_(magnitude, sign), float_type)
        return builder.fmul(with_fp8_bias, constant_vector(2.0**_FP8_BIAS_OFFSET, float_type))

    def _decode_fp4(self, encoded: Any) -> Any:
        """Convert FP4 (E2M1) values to float32. All are multiples of 0.5, so they are decoded as doubled integers."""
        builder = self._builder
        magnitude = builder.and_(encoded, constant_vector(7, INT_VECTOR))
        ones = constant_vector(1, INT_VECTOR)
        # A normal value, doubled, is (2 + mantissa) << (exponent - 1). A subnormal one is its mantissa.
        significand = builder.or_(builder.and_(magnitude, ones), constant_vector(2, INT_VECTOR))
        exponent = builder.lshr(magnitude, ones)
        normal = builder.shl(significand, builder.sub(exponent, ones))
        is_subnormal = builder.icmp_unsigned("<", magnitude, constant_vector(2, INT_VECTOR))
        doubled = builder.select(is_subnormal, magnitude, normal)
        is_positive = builder.icmp_unsigned("<", encoded, constant_vector(8, INT_VECTOR))
        doubled = builder.select(is_positive, doubled, builder.neg(doubled))
        return builder.fmul(builder.sitofp(doubled, FLOAT_VECTOR), constant_vector(0.5, FLOAT_VECTOR))


def load_vector(builder: Any, pointer: Any, offset: Any) -> Any:
    """Emit a load of eight float32 values at element `offset`."""
    return builder.load(builder.gep(pointer, [offset], source_etype=FLOAT), typ=FLOAT_VECTOR, align=4)


def extend_float16(builder: Any, values: Any) -> Any:
    """Emit the conversion of a finite float16 scalar or vector to float32."""
    lanes = getattr(values.type, "count", 0)  # 0 for a scalar.
    float_type = ir.VectorType(FLOAT, lanes) if lanes else FLOAT
    cpu_has_float16_instructions = converts_float16()
    if cpu_has_float16_instructions:
        return builder.fpext(values, float_type)
    # Convert in software, by moving the sign, exponent and mantissa into the fields of a float32.
    short_type = ir.VectorType(SHORT, lanes) if lanes else SHORT
    int_type = ir.VectorType(INT, lanes) if lanes else INT
    bits = builder.sext(builder.bitcast(values, short_type), int_type)  # This fills the upper bits with the sign.
    bits = builder.shl(bits, int_type(_MANTISSA_BITS - 10))  # Align float16's 10-bit mantissa with that of float32.
    bits = builder.and_(bits, int_type(0x8FFFE000))  # Clear the copies of the sign in the exponent's top 3 bits.
    with_float16_bias = builder.bitcast(bits, float_type)
    return builder.fmul(with_float16_bias, float_type(2.0 ** (127 - 15)))  # Change the exponent's bias from 15 to 127.


def flag_saturation(builder: Any, values: Any, clamped: Any) -> None:
    """Emit code that sets the global flag `saturation.has_saturated` if `clamped` differs from `values` in any lane."""
    lanes = getattr(values.type, "count", 1)  # A scalar counts as one lane.
    mask_type = ir.IntType(lanes)  # An integer with one bit per lane.
    changed_mask = builder.bitcast(builder.fcmp_ordered("!=", values, clamped), mask_type)
    flag = builder.module.globals.get(saturation.SYMBOL) or ir.GlobalVariable(builder.module, INT, saturation.SYMBOL)
    has_changed_lane = builder.icmp_unsigned("!=", changed_mask, ir.Constant(mask_type, 0))
    with builder.if_then(has_changed_lane, likely=False):
        builder.store(INT(1), flag)


def store_floats(builder: Any, value: Any, pointer: Any, offset: Any) -> None:
    """Emit a store of a float32 scalar or vector at element `offset`."""
    builder.store(value, builder.gep(pointer, [offset], source_etype=FLOAT), align=4)


def multiply_add(builder: Any, left: Any, right: Any, addend: Any) -> Any:
    """Emit the lane-wise `left * right + addend`."""
    return call_external(builder, f"llvm.fmuladd.v{left.type.count}f32", left.type, left, right, addend)


def call_external(builder: Any, name: str, return_type: Any, *args: Any) -> Any:
    """Emit a call to an LLVM intrinsic or library function, declaring it on first use."""
    declaration = builder.module.globals.get(name)
    if not declaration:
        declaration = ir.Function(builder.module, ir.FunctionType(return_type, [arg.type for arg in args]), name)
    return builder.call(declaration, args)


def broadcast_lane(builder: Any, vector: Any) -> Any:
    """Emit a broadcast of the first lane of a vector to all eight lanes."""
    return builder.shuffle_vector(vector, vector, ir.Constant(INT_VECTOR, [0] * LANES))


def splat(builder: Any, scalar: Any) -> Any:
    """Emit a broadcast of a scalar to all eight lanes."""
    vector_type = ir.VectorType(scalar.type, LANES)
    return broadcast_lane(builder, builder.insert_element(ir.Constant(vector_type, ir.Undefined), scalar, INT(0)))


def exp2(builder: Any, exponents: Any) -> Any:
    """Emit the lane-wise 2**x, with x clamped to the normal float32 exponent range. A NaN stays a NaN."""
    float_type = exponents.type
    int_type = ir.VectorType(INT, exponents.type.count)
    for comparison, bound in (("<", -_MAX_EXPONENT), (">", _MAX_EXPONENT)):
        bounds = constant_vector(bound, float_type)
        exponents = builder.select(builder.fcmp_ordered(comparison, exponents, bounds), bounds, exponents)
    # Split x into an integer and a fraction. A polynomial gives 2**fraction, and the exponent field gives 2**integer.
    shifted = builder.fadd(exponents, constant_vector(ROUNDING_OFFSET, float_type))
    integer_part = builder.fsub(shifted, constant_vector(ROUNDING_OFFSET, float_type))
    fraction = builder.fsub(exponents, integer_part)
    polynomial = constant_vector(_EXP2_COEFFICIENTS[-1], float_type)
    for coefficient in reversed(_EXP2_COEFFICIENTS[:-1]):
        polynomial = multiply_add(builder, polynomial, fraction, constant_vector(coefficient, float_type))
    # The low bits of `shifted` hold the integer. Add the exponent's bias, and move them into the exponent field.
    biased = builder.add(builder.bitcast(shifted, int_type), constant_vector(127, int_type))
    integer_power = builder.bitcast(builder.shl(biased, constant_vector(_MANTISSA_BITS, int_type)), float_type)
    return builder.fmul(polynomial, integer_power)


def prefetch(builder: Any, pointer: Any, level: int = 1) -> None:
    """Emit a read prefetch into the data cache of this level, and those further out."""
    call_external(builder, "llvm.prefetch.p0", ir.VoidType(), pointer, INT(0), INT(4 - level), INT(1))


@contextmanager
def emit_loop(builder: Any, end: Any, step: int = 1) -> Iterator[Any]:
    """Emit a loop over `range(0, end, step)` and yield its index. The range must not be empty."""
    preheader = builder.block
    body = builder.append_basic_block()
    builder.branch(body)
    builder.position_at_end(body)
    index = builder.phi(LONG)
    index.add_incoming(LONG(0), preheader)
    yield index
    next_index = builder.add(index, LONG(step))
    index.add_incoming(next_index, builder.block)
    exit_block = builder.append_basic_block()
    builder.cbranch(builder.icmp_unsigned("<", next_index, end), body, exit_block)
    builder.position_at_end(exit_block)


def constant_vector(value: float, vector_type: Any) -> Any:
    """Return a constant vector with `value` in every lane."""
    return ir.Constant(vector_type, [value] * vector_type.count)
