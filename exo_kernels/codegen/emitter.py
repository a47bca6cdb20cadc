"""Arithmetic operators, typed pointers and loops over llvmlite's IR builder, so that kernels read as formulas."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from exo_kernels.codegen.jit import (
    FLOAT,
    INT,
    IR_TYPES,
    LONG,
    SHORT,
    CompiledKernel,
    call_external,
    compile_kernel,
    emit_loop,
    exp2,
    extend_float16,
    flag_saturation,
    ir,
    prefetch,
)
from exo_kernels.codegen.saturation import MAX_FLOAT16

_QUIET_NAN_BITS = 0x7FC00000


@dataclass(frozen=True, slots=True)
class Value:
    """An IR scalar or vector. The right operand of an operator is broadcast to the type of the left one."""

    builder: Any
    ir: Any

    def __add__(self, other: Value | float) -> Value:
        return self._apply("fadd" if self._is_float else "add", other)

    def __sub__(self, other: Value | float) -> Value:
        return self._apply("fsub" if self._is_float else "sub", other)

    def __mul__(self, other: Value | float) -> Value:
        return self._apply("fmul" if self._is_float else "mul", other)

    def __truediv__(self, other: Value | float) -> Value:
        return self._apply("fdiv", other)

    def __floordiv__(self, other: Value | int) -> Value:
        """Emit an unsigned integer division."""
        return self._apply("udiv", other)

    def __mod__(self, other: Value | int) -> Value:
        """Emit an unsigned integer remainder."""
        return self._apply("urem", other)

    def __and__(self, other: Value | int) -> Value:
        return self._apply("and_", other)

    def __or__(self, other: Value | int) -> Value:
        return self._apply("or_", other)

    def __xor__(self, other: Value | int) -> Value:
        return self._apply("xor", other)

    def __rshift__(self, other: int) -> Value:
        """Emit a logical right shift."""
        return self._apply("lshr", other)

    def __lshift__(self, other: int) -> Value:
        return self._apply("shl", other)

    def less_than(self, other: Value | float) -> Value:
        """Emit a signed or ordered comparison."""
        compare = self.builder.fcmp_ordered if self._is_float else self.builder.icmp_signed
        return self._wrap(compare("<", self.ir, self.like(other).ir))

    def replace(self, condition: Value, other: Value | float) -> Value:
        """Return `other` in the lanes where `condition` holds, and this value elsewhere."""
        return self._wrap(self.builder.select(condition.ir, self.like(other).ir, self.ir))

    def at_least(self, other: Value | float) -> Value:
        """Emit a maximum that keeps a NaN in this value."""
        return self.replace(self.less_than(other), other)

    def at_most(self, other: Value | float) -> Value:
        """Emit a minimum that keeps a NaN in this value."""
        return self.replace(self.like(other).less_than(self), other)

    def multiply_add(self, factor: Value, addend: Value) -> Value:
        return self.math("fmuladd", factor, addend)

    def math(self, name: str, *others: Value) -> Value:
        """Emit a lane-wise float32 LLVM intrinsic, such as `sqrt`."""
        suffix = f"v{self.lanes}f32" if self.lanes else "f32"
        return self.call(f"llvm.{name}.{suffix}", self.ir.type, *map(self.like, others))

    def call(self, name: str, return_type: Any, *others: Value) -> Value:
        """Emit a call with this value as the first argument."""
        return self._wrap(call_external(self.builder, name, return_type, self.ir, *(other.ir for other in others)))

    def exp2(self) -> Value:
        """Emit the lane-wise 2**x."""
        return self._wrap(exp2(self.builder, self.ir))

    def convert(self, instruction: str, element: Any) -> Value:
        """Convert each lane to `element` with an LLVM cast instruction, such as `sitofp`."""
        return self._wrap(getattr(self.builder, instruction)(self.ir, vector_type(element, self.lanes)))

    def to_bfloat16(self) -> Value:
        """Round float32 lanes to the bits of the nearest bfloat16, with ties to even."""
        is_nan = self._wrap(self.builder.fcmp_unordered("!=", self.ir, self.ir))
        bits = self.view(INT, self.lanes).replace(is_nan, _QUIET_NAN_BITS)  # Rounding would carry all ones into zero.
        return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).convert("trunc", SHORT)

    def view(self, element: Any, lanes: int) -> Value:
        """Reinterpret the bits as another vector type."""
        return self._wrap(self.builder.bitcast(self.ir, vector_type(element, lanes)))

    def shuffle(self, indices: Sequence[int], other: Value | None = None) -> Value:
        """Select lanes from this vector followed by `other`."""
        mask = ir.Constant(vector_type(INT, len(indices)), list(indices))
        return self._wrap(self.builder.shuffle_vector(self.ir, (other or self).ir, mask))

    def reduce(self, combine: Any) -> Value:
        """Reduce the lanes to a scalar, by repeatedly applying `combine` to the lower and upper half of the vector."""
        if self.lanes == 1:
            return self._wrap(self.builder.extract_element(self.ir, INT(0)))
        half = self.lanes // 2
        combined: Value = combine(self.shuffle(range(half)), self.shuffle(range(half, self.lanes)))
        return combined.reduce(combine)

    def reduce_max(self) -> Value:
        """Reduce the lanes to their maximum, as a scalar."""
        return self.reduce(Value.at_least)

    def sum_in_order(self) -> Value:
        """Add float32 lanes from first to last, which rounds differently from `reduce`."""
        return self._wrap(FLOAT(0.0)).call(f"llvm.vector.reduce.fadd.v{self.lanes}f32", FLOAT, self)

    def broadcast(self, lanes: int) -> Value:
        """Repeat a scalar in `lanes` lanes."""
        empty = ir.Constant(vector_type(self.ir.type, 1), ir.Undefined)
        return self._wrap(self.builder.insert_element(empty, self.ir, INT(0))).shuffle([0] * lanes)

    def like(self, other: Value | float) -> Value:
        """Match `other` to this value: a number becomes a constant of its type, and a scalar is broadcast."""
        if isinstance(other, Value):
            return other.broadcast(self.lanes) if self.lanes and not other.lanes else other
        return self._wrap(ir.Constant(self.ir.type, [other] * self.lanes if self.lanes else other))

    @property
    def lanes(self) -> int:
        """The vector length, or 0 for a scalar."""
        return int(getattr(self.ir.type, "count", 0))

    @property
    def _is_float(self) -> bool:
        return not isinstance(getattr(self.ir.type, "element", self.ir.type), ir.IntType)

    def _apply(self, instruction: str, other: Value | float) -> Value:
        return self._wrap(getattr(self.builder, instruction)(self.ir, self.like(other).ir))

    def _wrap(self, value: Any) -> Value:
        return Value(self.builder, value)


@dataclass(frozen=True, slots=True)
class Pointer:
    """An unaligned pointer to `dtype` elements. 16-bit floats are loaded as float32; float16 is stored from it."""

    builder: Any
    ir: Any
    dtype: str = "float32"

    def __add__(self, offset: Value | int) -> Pointer:
        """Advance by a number of elements."""
        index = offset.ir if isinstance(offset, Value) else LONG(offset)
        return Pointer(self.builder, self.builder.gep(self.ir, [index], source_etype=IR_TYPES[self.dtype]), self.dtype)

    def cast(self, dtype: str) -> Pointer:
        """Return the same address with another element type."""
        return Pointer(self.builder, self.ir, dtype)

    def load(self, lanes: int = 0) -> Value:
        """Load a vector, or by default a scalar."""
        value = Value(self.builder, self.builder.load(self.ir, typ=vector_type(IR_TYPES[self.dtype], lanes), align=1))
        if self.dtype == "bfloat16":  # Its bits are the upper half of a float32.
            return (value.convert("zext", INT) << 16).view(FLOAT, lanes)
        if self.dtype == "float16":
            return Value(self.builder, extend_float16(self.builder, value.ir))
        return value

    def store(self, value: Value) -> None:
        """Store a value. float16 saturates instead of overflowing, and sets `saturation.has_saturated`."""
        if self.dtype == "float16":
            clamped = value.at_most(MAX_FLOAT16).at_least(-MAX_FLOAT16)
            flag_saturation(self.builder, value.ir, clamped.ir)
            value = clamped.convert("fptrunc", IR_TYPES["float16"])
        self.builder.store(value.ir, self.ir, align=1)

    def copy_from(self, source: Pointer, size_bytes: Value) -> None:
        """Copy memory that does not overlap."""
        args = self.ir, source.ir, size_bytes.ir, ir.IntType(1)(0)
        call_external(self.builder, "llvm.memcpy.p0.p0.i64", ir.VoidType(), *args)

    def prefetch(self, level: int = 1) -> None:
        """Start loading this line into the cache of a level. The address need not be valid."""
        prefetch(self.builder, self.ir, level)


class Variable:
    """A value that changes across loop iterations."""

    def __init__(self, initial: Value) -> None:
        """Allocate in the entry block, where LLVM promotes variables to registers."""
        self._builder = initial.builder
        self._type = initial.ir.type
        with self._builder.goto_entry_block():
            self._slot = self._builder.alloca(self._type)
        self.value = initial

    @property
    def value(self) -> Value:
        return Value(self._builder, self._builder.load(self._slot, typ=self._type))

    @value.setter
    def value(self, value: Value) -> None:
        self._builder.store(value.ir, self._slot)


class Emitter:
    """Emits the body of a `compile_kernel` function. `pointers` and `integers` are its arguments."""

    def __init__(self, function: Any) -> None:
        self.builder = builder = ir.IRBuilder(function.append_basic_block())
        self.scratch, *self.pointers = (Pointer(builder, arg) for arg in function.args if arg.type != LONG)
        self.integers = [Value(builder, arg) for arg in function.args if arg.type == LONG]

    def constant(self, values: Sequence[float], element: Any = FLOAT) -> Value:
        return Value(self.builder, ir.Constant(vector_type(element, len(values)), list(values)))

    def integer(self, value: Value | int) -> Value:
        """Return a number or unsigned scalar as a 64-bit integer."""
        return value.convert("zext", LONG) if isinstance(value, Value) else Value(self.builder, LONG(value))

    def accumulator(self, lanes: int) -> Variable:
        """Return a float32 vector variable that starts at zero."""
        return Variable(self.constant([0.0] * lanes))

    @contextmanager
    def loop(self, end: Value | int, step: int = 1) -> Iterator[Value]:
        """Emit a loop over `range(0, end, step)`, which must not be empty."""
        with emit_loop(self.builder, end.ir if isinstance(end, Value) else LONG(end), step) as index:
            yield Value(self.builder, index)

    @contextmanager
    def loop_between(self, start: Value | int, end: Value | int, step: int = 1) -> Iterator[Value]:
        """Emit a loop over `range(start, end, step)`, which may be empty."""
        first = self.integer(start)
        stop = self.integer(end)
        with self.when(first.less_than(stop)), self.loop(stop - first, step) as index:
            yield first + index

    @contextmanager
    def when(self, condition: Value) -> Iterator[None]:
        """Emit code that runs only if a scalar condition holds."""
        with self.builder.if_then(condition.ir):
            yield

    def call_task(self, address: Value, scratch: Pointer, *args: Pointer | Value) -> None:
        """Call another kernel through its `trampoline_address`, which is known only at run time."""
        builder = self.builder
        # A trampoline takes the kernel's arguments as one array of 64-bit integers, and then the scratch buffer.
        with builder.goto_entry_block():
            arg_array = builder.alloca(LONG, len(args))
        for index, arg in enumerate(args):
            value = builder.ptrtoint(arg.ir, LONG) if isinstance(arg, Pointer) else arg.ir
            builder.store(value, builder.gep(arg_array, [LONG(index)]))
        signature = ir.FunctionType(ir.VoidType(), [arg_array.type, scratch.ir.type])
        trampoline = builder.inttoptr(address.ir, signature.as_pointer())
        builder.call(trampoline, [arg_array, scratch.ir])


def vector_type(element: Any, lanes: int) -> Any:
    """Return the type of `lanes` elements, or `element` itself for 0 lanes."""
    return ir.VectorType(element, lanes) if lanes else element


def jit(n_pointers: int, n_integers: int) -> Callable[[Callable[[Emitter], None]], CompiledKernel]:
    """Return a decorator that compiles a function, which emits IR through an `Emitter`, into a native kernel."""

    def compile_body(emit: Callable[[Emitter], None]) -> CompiledKernel:
        def emit_body(function: Any) -> None:
            emitter = Emitter(function)
            emit(emitter)
            emitter.builder.ret_void()

        return compile_kernel(n_pointers, n_integers, emit_body)

    return compile_body


def where(condition: Value, if_true: Value | float, if_false: Value) -> Value:
    """Emit a lane-wise select, like `numpy.where`."""
    return if_false.replace(condition, if_true)
