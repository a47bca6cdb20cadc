"""Attention of single positions on a CPU, as machine code for it: each looks back at all that is known of its request.

Keys come eight at a time, and what was gathered before is made smaller whenever a higher score comes, so that nothing
but the result is written (Milakov and Gimelshein, "Online normalizer calculation for softmax", 2018).
"""

import math
from functools import cache, lru_cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import (
    BYTE,
    FLOAT,
    FLOATS,
    INT,
    INTS,
    LANES,
    LONG,
    Array,
    Compiled,
    added,
    all_of,
    called,
    compiled,
    everywhere,
    ir,
    loaded,
    one_everywhere,
    power,
    store,
    summed,
)
from exo_cli.engine.inference.mlx.cpu.kernels import each
from exo_cli.engine.inference.mlx.cpu.thread_pool import here, parts_of

_NEVER = -1e30


def fits(queries: mx.array, keys: mx.array, values: mx.array, mask: Any) -> bool:
    """Whether `look` can take these: one position, values as wide as keys, a mask that only says who sees what."""
    is_plain = mask is None or (isinstance(mask, mx.array) and mask.dtype == mx.bool_)
    width = keys.shape[-1]
    return queries.shape[2] == 1 and width % LANES == 0 and values.shape[-1] == width and is_plain


def look(queries: mx.array, keys: mx.array, values: mx.array, scale: float, mask: mx.array | None) -> mx.array:
    """Queries [B, heads, 1, D], keys and values [B, fewer heads, S, D], mask [B, 1, 1, S]: [B, heads, 1, D]."""
    (rows, heads, _, width), (_, shared, known, _) = queries.shape, keys.shape
    mx.eval(queries, keys, values)
    asked = np.multiply(np.asarray(queries), np.float32(scale / math.log(2)), order="C")
    seen = [np.asarray(part) for part in (keys, values)]
    seen = [part if part.strides[-2:] == (4 * width, 4) else np.ascontiguousarray(part) for part in seen]
    shown = [] if mask is None else [_shown(mask, rows, shared, known)]
    made = np.empty((rows, shared, heads // shared, width), np.float32)
    # Heads that share keys are a part.
    row, head = np.divmod(np.arange(rows * shared), shared)
    places = (
        part.ctypes.data + row * part.strides[0] + head * part.strides[1]
        for part in (asked.reshape(made.shape), *seen, made, *shown)
    )
    here.do(parts_of(_written(width, mask is not None), *places, heads // shared, known))
    return mx.array(made.reshape(queries.shape))


@lru_cache(maxsize=1)
def _shown(mask: mx.array, rows: int, shared: int, known: int) -> Array:
    """Who sees what, a byte each. All layers of a step are given the same."""
    marks = np.ascontiguousarray(np.broadcast_to(np.asarray(mask), (rows, 1, 1, known)))
    return np.broadcast_to(marks, (rows, shared, 1, known))


@cache
def _written(width: int, has_mask: bool) -> Compiled:
    """Its arguments: where queries, keys, values, the result and the mask are; how many heads, and S."""
    return compiled(4 + has_mask, 2, lambda function: _Writing(function, width).write())


class _Writing:
    """The code of one function."""

    def __init__(self, function: Any, width: int) -> None:
        _, self._queries, self._keys, self._values, self._made, *self._masks, self._heads, self._known = function.args
        self._width = width
        self._code = code = ir.IRBuilder(function.append_basic_block())
        self._highest, self._total = code.alloca(FLOAT), code.alloca(FLOATS)
        self._gathered = [code.alloca(FLOATS) for _ in range(width // LANES)]

    def write(self) -> None:
        """Head after head."""
        code = self._code
        with each(code, self._heads) as head:
            begin = code.mul(head, LONG(self._width))
            code.store(FLOAT(_NEVER), self._highest)
            for part in (self._total, *self._gathered):
                code.store(ir.Constant(FLOATS, None), part)
            with each(code, self._known, LANES) as first:
                places = [self._place(first, lane) for lane in range(LANES)]
                scores = self._visible(self._scores(begin, places), first, places)
                self._gather(scores, places)
            whole = summed(code, code.load(self._total, typ=FLOATS))
            whole = one_everywhere(code, whole)
            for at, part in enumerate(self._gathered):
                found = code.fdiv(code.load(part, typ=FLOATS), whole)
                store(code, found, self._made, code.add(begin, LONG(at * LANES)))
        code.ret_void()

    def _place(self, first: Any, lane: int) -> Any:
        """What is after the last position is read there."""
        code, at = self._code, self._code.add(first, LONG(lane))
        return code.select(code.icmp_unsigned("<", at, self._known), at, code.sub(self._known, LONG(1)))

    def _scores(self, begin: Any, places: list[Any]) -> Any:
        """Of eight keys, each in its lane."""
        code = self._code
        sums = []
        for place in places:
            key, total = code.mul(place, LONG(self._width)), ir.Constant(FLOATS, None)
            for at in range(self._width // LANES):
                total = added(code, self._load(self._queries, begin, at), self._load(self._keys, key, at), total)
            sums.append(total)
        while len(sums) > 1:
            sums = [self._paired(*sums[at : at + 2]) for at in range(0, len(sums), 2)]
        return sums[0]

    def _paired(self, one: Any, other: Any) -> Any:
        """Neighbours added up: those of one, then those of the other."""
        code = self._code
        halves = (ir.Constant(INTS, list(range(at, 2 * LANES, 2))) for at in (0, 1))
        return code.fadd(*(code.shuffle_vector(one, other, half) for half in halves))

    def _visible(self, scores: Any, first: Any, places: list[Any]) -> Any:
        """Nobody is to see the others."""
        code = self._code
        lanes = ir.VectorType(LONG, LANES)
        ats = code.add(one_everywhere(code, first), ir.Constant(lanes, list(range(LANES))))
        shown = code.icmp_unsigned("<", ats, one_everywhere(code, self._known))
        for mask in self._masks:
            marks = ir.Constant(ir.VectorType(BYTE, LANES), None)
            for lane, place in enumerate(places):
                mark = code.load(code.gep(mask, [place], source_etype=BYTE), typ=BYTE)
                marks = code.insert_element(marks, mark, INT(lane))
            shown = code.and_(shown, code.icmp_unsigned("!=", marks, ir.Constant(marks.type, None)))
        return code.select(shown, scores, all_of(_NEVER, FLOATS))

    def _gather(self, scores: Any, places: list[Any]) -> None:
        """What they stand for, each as much as its score says."""
        code = self._code
        before = code.load(self._highest, typ=FLOAT)
        highest = called(code, "llvm.vector.reduce.fmax.v8f32", FLOAT, scores)
        highest = code.select(code.fcmp_ordered(">", highest, before), highest, before)
        code.store(highest, self._highest)
        shrunk = power(code, one_everywhere(code, code.fsub(before, highest)))
        weights = power(code, code.fsub(scores, one_everywhere(code, highest)))
        code.store(added(code, code.load(self._total, typ=FLOATS), shrunk, weights), self._total)
        found = [code.fmul(code.load(part, typ=FLOATS), shrunk) for part in self._gathered]
        for lane, place in enumerate(places):
            value, weight = code.mul(place, LONG(self._width)), everywhere(code, weights, lane)
            found = [added(code, weight, self._load(self._values, value, at), part) for at, part in enumerate(found)]
        for part, total in zip(found, self._gathered, strict=True):
            code.store(part, total)

    def _load(self, pointer: Any, begin: Any, at: int) -> Any:
        return loaded(self._code, pointer, self._code.add(begin, LONG(at * LANES)))
