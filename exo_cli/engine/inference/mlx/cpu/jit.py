"""Numbers as a matrix stores them become float32, eight side by side: the code for that, as LLVM's own language.

Packed numbers are those of mlx: in groups, each with a scale and a bias, or with a scale and in the small floats of the
OCP Microscaling formats (MX v1.0). It knows nothing of what is done with them.

LLVM's language becomes machine code for this processor, in this process.
"""

import ctypes
import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

import llvmlite.binding  # type: ignore[import-untyped]
import llvmlite.ir  # type: ignore[import-untyped]
import numpy as np

llvm: Any = llvmlite.binding  # Their names come without types.
ir: Any = llvmlite.ir
Array = np.ndarray[Any, Any]
_POINTER, _LONG = ir.PointerType(), ir.IntType(64)
_engines: list[Any] = []
"""What holds the code in memory. Others know only where a function is, so none of it ever goes."""


class Compiled(Protocol):
    """A function as `compiled` makes it, for Python.

    `place`: where the one for other code is, which takes a list of the same numbers, and room.
    """

    place: int

    def __call__(self, *given: int | None) -> None:
        """Compute with places in memory and whole numbers. Other threads go on meanwhile."""


def compiled(pointers: int, numbers: int, write: Callable[[Any], None]) -> Compiled:
    """A function of so many pointers and whole numbers, as `write` fills it.

    Before them it has one more pointer, to room that it may write to. Python has none for it.
    """
    module = ir.Module()
    kinds = [_POINTER] * pointers + [_LONG] * numbers
    function = ir.Function(module, ir.FunctionType(ir.VoidType(), [_POINTER, *kinds]), "written")
    write(function)
    listed = ir.Function(module, ir.FunctionType(ir.VoidType(), [_POINTER, _POINTER]), "listed")
    code, (given, room) = ir.IRBuilder(listed.append_basic_block()), listed.args
    places = [code.gep(given, [_LONG(at)], source_etype=_LONG) for at in range(len(kinds))]
    code.call(function, [room, *(code.load(place, typ=kind) for place, kind in zip(places, kinds, strict=True))])
    code.ret_void()
    written, other = functions(str(module), written=1 + len(kinds), listed=2)
    made: Any = partial(written, None)
    made.place = ctypes.cast(other, ctypes.c_void_p).value
    return made  # type: ignore[no-any-return]


def functions(text: str, **known: int) -> list[Any]:
    """The functions of some code, by name, which take so many whole numbers or pointers."""
    engine = _for_this_processor(text)
    _engines.append(engine)
    return [
        ctypes.CFUNCTYPE(None, *[ctypes.c_void_p] * count)(engine.get_function_address(name))
        for name, count in known.items()
    ]


def address(numbers: Array) -> int:
    """Where numbers that may be changed begin in memory; three times as fast as to ask numpy."""
    return ctypes.addressof(ctypes.c_char.from_buffer(numbers.data))


def _for_this_processor(text: str) -> Any:
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    module = llvm.parse_assembly(text)
    processor = {"cpu": llvm.get_host_cpu_name(), "features": llvm.get_host_cpu_features().flatten()}
    machine = llvm.Target.from_default_triple().create_target_machine(**processor, opt=3)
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
"""Of a float32; the bits of its exponent are next."""
_SMALL_BIAS = 120
"""A float of 4 exponent bits is so many powers of two larger than with its exponent in that of a float32."""

_POWERS = [math.log(2) ** power / math.factorial(power) for power in range(7)]
"""Of 2 to the x, for x from -1/2 to 1/2: the first left out is too small for a float32."""
_REACH = 126.0
"""The largest exponent that is as good below 0 as above."""


class Numbers(NamedTuple):
    """How a matrix is stored: as `dtype`, or packed into so many `bits` a number, `group` of them with a scale.

    Scales, and biases, are `dtype`. `mode`: as mlx calls it, where there are no biases.
    """

    dtype: str
    bits: int = 0
    group: int = 16
    mode: str = "affine"


class Lanes:
    """Writes code that reads a matrix, at the end of what is written already."""

    def __init__(self, code: Any, numbers: Numbers, matrix: Any, scales: Any, biases: Any) -> None:
        """`matrix`, `scales` and `biases` are pointers in that code."""
        self._code, self._numbers = code, numbers
        self._matrix, self._scales, self._biases = matrix, scales, biases

    def scaling(self, group: Any) -> Any:
        """What a group of packed numbers shares, for `weights`; nothing where they are not packed."""
        if not self._numbers.bits:
            return None
        if self._numbers.mode == "affine":
            return [everywhere(self._code, self.floats(each, group, 1)) for each in (self._scales, self._biases)]
        at = self._code.gep(self._scales, [group], source_etype=BYTE)
        scale = self._code.zext(self._code.load(at, typ=ir.VectorType(BYTE, 1)), ir.VectorType(INT, 1))
        if self._numbers.mode == "nvfp4":
            return everywhere(self._code, self._small(scale))
        exponent = self._code.shl(scale, ir.Constant(scale.type, [_FRACTION_BITS]))
        return everywhere(self._code, self._code.bitcast(exponent, ir.VectorType(FLOAT, 1)))

    def weights(self, place: Any, scaling: Any) -> Any:
        """The eight numbers from `place` on, which is a multiple of eight."""
        bits = self._numbers.bits
        if not bits:
            return self.floats(self._matrix, place, LANES)
        packed = self._bytes(place) if bits == LANES else self._bits(place)
        if self._numbers.mode == "affine":
            return added(self._code, self._code.uitofp(packed, FLOATS), *scaling)
        return self._code.fmul(self._small(packed) if bits == LANES else self._tiny(packed), scaling)

    def floats(self, pointer: Any, place: Any, count: int) -> Any:
        """So many numbers from `place` on, stored as those of the matrix, or as its scales, are."""
        code, dtype = self._code, self._numbers.dtype
        kind, wide = _KINDS[dtype], ir.VectorType(FLOAT, count)
        at = code.gep(pointer, [place], source_etype=kind)
        found = code.load(at, typ=ir.VectorType(kind, count), align=4 if kind == FLOAT else 2)
        if dtype == "bfloat16":
            ints = ir.VectorType(INT, count)
            return code.bitcast(code.shl(code.zext(found, ints), all_of(16, ints)), wide)
        return found if kind == FLOAT else code.fpext(found, wide)

    def _packed_at(self, place: Any) -> Any:
        """Eight numbers are as many bytes as each has bits, whatever they are packed into."""
        eights = self._code.udiv(place, LONG(LANES))
        return self._code.gep(self._matrix, [self._code.mul(eights, LONG(self._numbers.bits))], source_etype=BYTE)

    def _bytes(self, place: Any) -> Any:
        return self._code.zext(self._code.load(self._packed_at(place), typ=ir.VectorType(BYTE, LANES), align=1), INTS)

    def _bits(self, place: Any) -> Any:
        """All of them in each lane, moved until its own are the lowest."""
        code, bits = self._code, self._numbers.bits
        wide = INT if bits <= INT.width // LANES else LONG
        together = code.load(self._packed_at(place), typ=ir.IntType(LANES * bits), align=1)
        together = together if together.type == wide else code.zext(together, wide)
        lanes = ir.VectorType(wide, LANES)
        each = code.lshr(one_everywhere(code, together), ir.Constant(lanes, [lane * bits for lane in range(LANES)]))
        each = code.and_(each, all_of((1 << bits) - 1, lanes))
        return each if wide == INT else code.trunc(each, INTS)

    def _small(self, stored: Any) -> Any:
        """Floats of 8 bits: sign, 4 of exponent, 3 of fraction."""
        code, ints = self._code, stored.type
        size = code.shl(code.and_(stored, all_of(0x7F, ints)), all_of(_FRACTION_BITS - 3, ints))
        sign = code.shl(code.and_(stored, all_of(0x80, ints)), all_of(24, ints))
        floats = ir.VectorType(FLOAT, ints.count)
        return code.fmul(code.bitcast(code.or_(size, sign), floats), all_of(2.0**_SMALL_BIAS, floats))

    def _tiny(self, stored: Any) -> Any:
        """Floats of 4 bits: sign, 2 of exponent, 1 of fraction. They are halves of whole numbers."""
        code = self._code
        size, one = code.and_(stored, all_of(7, INTS)), all_of(1, INTS)
        large = code.or_(code.and_(size, one), all_of(2, INTS))
        large = code.shl(large, code.sub(code.lshr(size, one), one))
        halves = code.select(code.icmp_unsigned("<", size, all_of(2, INTS)), size, large)
        halves = code.select(code.icmp_unsigned("<", stored, all_of(8, INTS)), halves, code.neg(halves))
        return code.fmul(code.sitofp(halves, FLOATS), all_of(0.5, FLOATS))


def loaded(code: Any, pointer: Any, place: Any) -> Any:
    """The eight float32 from `place` on."""
    return code.load(code.gep(pointer, [place], source_etype=FLOAT), typ=FLOATS, align=4)


def store(code: Any, numbers: Any, pointer: Any, place: Any) -> None:
    """One or eight float32 to where `place` is."""
    code.store(numbers, code.gep(pointer, [place], source_etype=FLOAT), align=4)


def summed(code: Any, several: Any) -> Any:
    """All eight, one after another."""
    return called(code, "llvm.vector.reduce.fadd.v8f32", FLOAT, FLOAT(0.0), several)


def added(code: Any, one: Any, other: Any, before: Any) -> Any:
    """The products of eight and eight, added to `before`."""
    return called(code, "llvm.fmuladd.v8f32", FLOATS, one, other, before)


def called(code: Any, name: str, kind: Any, *given: Any) -> Any:
    """What a function gives that is LLVM's own, or a library's."""
    known = code.module.globals.get(name)
    return code.call(
        known or ir.Function(code.module, ir.FunctionType(kind, [each.type for each in given]), name), given
    )


def everywhere(code: Any, several: Any, lane: int = 0) -> Any:
    """One of them in each lane."""
    return code.shuffle_vector(several, several, ir.Constant(INTS, [lane] * LANES))


def one_everywhere(code: Any, one: Any) -> Any:
    """It in each lane."""
    lanes = ir.VectorType(one.type, LANES)
    return everywhere(code, code.insert_element(ir.Constant(lanes, ir.Undefined), one, INT(0)))


def power(code: Any, exponents: Any) -> Any:
    """Two to the power of each, as far as a float32 reaches."""
    exponents = called(code, "llvm.maxnum.v8f32", FLOATS, exponents, all_of(-_REACH, FLOATS))
    exponents = called(code, "llvm.minnum.v8f32", FLOATS, exponents, all_of(_REACH, FLOATS))
    whole = called(code, "llvm.rint.v8f32", FLOATS, exponents)
    rest, made = code.fsub(exponents, whole), all_of(_POWERS[-1], FLOATS)
    for factor in reversed(_POWERS[:-1]):
        made = added(code, made, rest, all_of(factor, FLOATS))
    bits = code.shl(code.add(code.fptosi(whole, INTS), all_of(127, INTS)), all_of(_FRACTION_BITS, INTS))
    return code.fmul(made, code.bitcast(bits, FLOATS))


def all_of(number: float, kind: Any) -> Any:
    """The same number in all lanes."""
    return ir.Constant(kind, [number] * kind.count)
