"""What a CPU does to each number or each row of numbers between two matrices, as machine code for it.

All of it is float32, and rows are a multiple of `LANES` wide.

Products of a matrix as it is stored with a few positions, as machine code for this processor.

A number, packed or of 16 bits, becomes float32 in a register only and meets several positions there. So what is read
from memory, which takes the time, is as little as can be. mlx itself takes ten times as long with packed matrices, and
twice as long with what was made into float32 beforehand. It knows numbers in memory, neither models nor mlx.
"""

import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, reduce
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import (
    FLOAT,
    FLOATS,
    INT,
    LANES,
    LONG,
    Compiled,
    Lanes,
    Numbers,
    added,
    all_of,
    called,
    compiled,
    ir,
    loaded,
    one_everywhere,
    power,
    store,
    summed,
)

_SUMS = {0: 0, 1: 2, 2: 2, 3: 2, 4: 2, 8: 1}
"""For each number of positions that a kernel can take at once: into how many sums a row goes. A product waits for the
one before in its sum, and there are registers for eight sums.
"""
TOGETHER = tuple(_SUMS)
STEP = 16
"""A row has a multiple of so many numbers, and a group of packed ones too."""

BLOCK = 96
"""Rows that are made into float32 together: they stay near the core."""
_BY_ROWS, _AS_IT_IS, _TURNED = 101, 111, 112
"""What cblas.h says for them."""


@cache
def at_once(positions: int) -> int:
    """How many positions a kernel is to take at once, where there are so many."""
    return min(count for count in _SUMS if count >= min(positions, max(_SUMS)))


@cache
def kernel(numbers: Numbers, positions: int) -> Compiled:
    """What computes rows of a matrix [O, I] with `seen` [P, I] into `made` [P, O], `positions` of them at once.

    Its arguments: where the matrix, its scales, its biases, `seen` and `made` are in memory, the latter two in float32;
    how many rows, I, P, and O. What a position gives has the same bits beside up to three others.

    For no positions `made` [O, I] is the matrix in float32.
    """
    return compiled(5, 4, lambda function: _Writing(function, numbers, positions).write())


@cache
def wide_kernel(numbers: Numbers) -> Compiled:
    """The same for many positions: `BLOCK` rows after others become float32, which OpenBLAS multiplies fastest.

    It needs room for those, [BLOCK, I]. A program that has no OpenBLAS cannot call it.
    """
    return compiled(5, 4, lambda function: _Writing(function, numbers, 0).write_blocks())


@contextmanager
def each(code: Any, end: Any, step: int = 1) -> Iterator[Any]:
    """What is written within is done for every number from 0 to before `end`, of which there is at least one."""
    before = code.block
    body = code.append_basic_block()
    code.branch(body)
    code.position_at_end(body)
    at = code.phi(LONG)
    at.add_incoming(LONG(0), before)
    yield at
    after = code.add(at, LONG(step))
    at.add_incoming(after, code.block)
    rest = code.append_basic_block()
    code.cbranch(code.icmp_unsigned("<", after, end), body, rest)
    code.position_at_end(rest)


class _Writing:
    """The code of one function."""

    def __init__(self, function: Any, numbers: Numbers, positions: int) -> None:
        self._room, matrix, scales, biases, self._seen, self._made = function.args[:6]
        self._rows, self._columns, self._count, self._height = function.args[6:]
        self._group = LONG(numbers.group)
        self._code = code = ir.IRBuilder(function.append_basic_block())
        self._lanes = Lanes(code, numbers, matrix, scales, biases)
        self._sums = [[code.alloca(FLOATS) for _ in range(_SUMS[positions])] for _ in range(positions)]

    def write(self) -> None:
        """Row after row."""
        with each(self._code, self._rows) as row:
            if self._sums:
                self._multiply(row)
            else:
                self._widen(row, self._code.mul(row, self._columns), self._made)
        self._code.ret_void()

    def write_blocks(self) -> None:
        """Some rows after others."""
        code, room = self._code, self._room
        with each(code, self._rows, BLOCK) as first:
            left = code.sub(self._rows, first)
            rows = code.select(code.icmp_unsigned("<", left, LONG(BLOCK)), left, LONG(BLOCK))
            with each(code, rows) as at:
                self._widen(code.add(first, at), code.mul(at, self._columns), room)
            made = code.gep(self._made, [first], source_etype=FLOAT)
            count, those, columns, height = (
                code.trunc(size, INT) for size in (self._count, rows, self._columns, self._height)
            )
            called(
                *(code, "cblas_sgemm", ir.VoidType(), *map(INT, (_BY_ROWS, _AS_IT_IS, _TURNED)), count, those, columns),
                *(FLOAT(1.0), self._seen, columns, room, columns, FLOAT(0.0), made, height),
            )
        code.ret_void()

    def _widen(self, row: Any, begin: Any, made: Any) -> None:
        """A row in float32, from `begin` on."""
        code = self._code
        self._along(row, lambda _, column, weights: store(code, weights, made, code.add(begin, column)))

    def _multiply(self, row: Any) -> None:
        """A row with all positions, some at once."""
        code = self._code
        with each(self._code, self._count, len(self._sums)) as first:
            positions = [code.add(first, LONG(at)) for at in range(len(self._sums))]
            begins = [code.mul(position, self._columns) for position in positions]
            for part in itertools.chain(*self._sums):
                code.store(ir.Constant(FLOATS, None), part)

            def add(number: int, column: Any, weights: Any) -> None:
                for begin, sums in zip(begins, self._sums, strict=True):
                    total = sums[number % len(sums)]
                    seen = loaded(code, self._seen, code.add(begin, column))
                    code.store(added(code, weights, seen, code.load(total, typ=FLOATS)), total)

            self._along(row, add)
            for position, total in zip(positions, self._sums, strict=True):
                store(code, self._one(total), self._made, code.add(code.mul(position, self._height), row))

    def _along(self, row: Any, use: Callable[[int, Any, Any], None]) -> None:
        """The numbers of a row, group after group: which eight of it, their first column, and eight of them."""
        code = self._code
        groups = code.udiv(self._columns, self._group)
        with each(self._code, groups) as group:
            scaling = self._lanes.scaling(code.add(code.mul(row, groups), group))
            begin = code.mul(group, self._group)
            for at in range(0, self._group.constant, LANES):
                column = code.add(begin, LONG(at))
                weights = self._lanes.weights(code.add(code.mul(row, self._columns), column), scaling)
                use(at // LANES, column, weights)

    def _one(self, sums: list[Any]) -> Any:
        """What the lanes of some sums add up to, always in the same order."""
        code = self._code
        lanes = reduce(code.fadd, [code.load(part, typ=FLOATS) for part in sums])
        while (count := lanes.type.count // 2) > 0:
            halves = [ir.Constant(ir.VectorType(INT, count), list(range(at, at + count))) for at in (0, count)]
            lanes = code.fadd(*(code.shuffle_vector(lanes, lanes, half) for half in halves))
        return code.extract_element(lanes, INT(0))


def gated(gate: mx.array, x: mx.array) -> mx.array:
    """gate * sigmoid(gate) * x."""
    opened, those = np.ascontiguousarray(gate), np.ascontiguousarray(x)
    made = np.empty(opened.shape, np.float32)
    _gate()(opened.ctypes.data, those.ctypes.data, made.ctypes.data, made.size)
    return mx.array(made)


def normed(x: mx.array, weight: mx.array, eps: float) -> mx.array:
    """x / sqrt(mean(x^2) + eps) * weight, of each row."""
    seen, factors = np.ascontiguousarray(x), np.ascontiguousarray(weight)
    made = np.empty(seen.shape, np.float32)
    width = seen.shape[-1]
    _norm(eps)(seen.ctypes.data, factors.ctypes.data, made.ctypes.data, made.size // width, width)
    return mx.array(made)


@cache
def _gate() -> Compiled:
    def write(function: Any) -> None:
        _, gate, x, made, count = function.args
        code = ir.IRBuilder(function.append_basic_block())
        with each(code, count, LANES) as at:
            opened = loaded(code, gate, at)
            # Beyond these a float32 ends; the sigmoid is 0 or 1 long before.
            exponents = code.fmul(opened, all_of(-1 / math.log(2), FLOATS))
            closing = power(code, exponents)
            passed = code.fdiv(code.fmul(opened, loaded(code, x, at)), code.fadd(closing, all_of(1.0, FLOATS)))
            store(code, passed, made, at)
        code.ret_void()

    return compiled(3, 1, write)


@cache
def _norm(eps: float) -> Compiled:
    def write(function: Any) -> None:
        _, x, weight, made, rows, width = function.args
        code = ir.IRBuilder(function.append_basic_block())
        total = code.alloca(FLOATS)
        with each(code, rows) as row:
            begin = code.mul(row, width)
            code.store(ir.Constant(FLOATS, None), total)
            with each(code, width, LANES) as at:
                those = loaded(code, x, code.add(begin, at))
                code.store(added(code, those, those, code.load(total, typ=FLOATS)), total)
            whole = summed(code, code.load(total, typ=FLOATS))
            mean = code.fadd(code.fdiv(whole, code.uitofp(width, FLOAT)), FLOAT(eps))
            factor = one_everywhere(code, code.fdiv(FLOAT(1.0), called(code, "llvm.sqrt.f32", FLOAT, mean)))
            with each(code, width, LANES) as at:
                those = code.fmul(loaded(code, x, code.add(begin, at)), factor)
                store(code, code.fmul(those, loaded(code, weight, at)), made, code.add(begin, at))
        code.ret_void()

    return compiled(3, 2, write)
