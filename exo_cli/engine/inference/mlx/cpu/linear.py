"""The modules of a model multiply on a CPU as `matrices` does, in float32, and at once: nothing is queued before that.

It knows modules of mlx and mlx_lm, and no model.

Matrices on a CPU, computed from what is stored: with a few positions by `kernels`, with many by OpenBLAS.

For many, some rows at a time are made into float32, which OpenBLAS multiplies fastest. It knows modules of mlx by what
they hold, and numpy's arrays: whatever is asked for is computed at once.
"""

import itertools
import threading
from collections.abc import Iterable
from functools import cache, lru_cache
from typing import Any

import mlx.core as mx
import mlx.nn
import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import Array, Compiled, Numbers, address
from exo_cli.engine.inference.mlx.cpu.kernels import BLOCK, STEP, TOGETHER, at_once, kernel, wide_kernel
from exo_cli.engine.inference.mlx.cpu.thread_pool import ROOM, here, parts_of
from exo_cli.engine.inference.mlx_lm_imports import model_module

_FEW = 16
"""Up to so many positions OpenBLAS is slower."""
_PART, _PARTS = 1 << 19, 64
"""Products of numbers that a core computes before it looks for more, at least; parts of a matrix, at most."""
_STORED, _SEEN, _MADE = slice(1, 4), 4, 5
"""Where a part says what it reads and what it writes."""
_LINE_BYTES = 64
"""Bytes that a processor reads at once. Numbers that lie across two of them take twice as long."""


class Matrix:
    """What a module holds, [O, I], or several of them, [E, O, I]. The numbers stay where they are in memory."""

    def __init__(self, module: Any) -> None:
        """See `fits`."""
        stored = {name: mx.contiguous(module[name]) for name in ("weight", "scales", "biases") if name in module}
        mx.eval(stored)
        module.update(stored)
        self._arrays = [_seen_by_numpy(each) for each in stored.values()]
        places = [(each.ctypes.data, each.strides[-2]) for each in self._arrays]
        self._places = [*places, (0, 0), (0, 0)][:3]
        self.rows, self.columns, self._numbers = module.weight.shape[-2], _columns(module), _numbers(module)

    def code(self, positions: int) -> Compiled:
        """What computes its rows with so many positions."""
        return kernel(self._numbers, at_once(positions)) if positions <= _FEW else wide_kernel(self._numbers)

    def at(self, row: int) -> list[int]:
        """Where a row is in memory, with its scales and biases."""
        return [place + size * row for place, size in self._places]

    def widened(self, first: int, count: int) -> Array:
        """Rows in float32, [count, I]."""
        made = np.empty((count, self.columns), np.float32)
        kernel(self._numbers, 0)(*self.at(first), None, made.ctypes.data, count, self.columns, 0, 0)
        return made


def multiply(matrices: tuple[Matrix, ...], x: Array, number: int = 0) -> list[Array]:
    """[P, I] with each of them: [P, O]. Where one is several matrices, that number is meant."""
    step = at_once(len(x))
    count = -(-len(x) // step) * step
    seen = _zeros(count, x.shape[1])
    seen[: len(x)] = x
    parts = _parts(matrices, count).copy()
    if number:
        [matrix] = matrices
        parts[:, _STORED] += np.subtract(matrix.at(number * matrix.rows), matrix.at(0))
    made = np.empty(count * sum(each.rows for each in matrices), np.float32)
    parts[:, _SEEN] = address(seen)
    parts[:, _MADE] += address(made)
    here.do(parts)
    ends = itertools.accumulate(count * each.rows for each in matrices)
    return [
        made[end - count * each.rows : end].reshape(count, -1)[: len(x)]
        for each, end in zip(matrices, ends, strict=True)
    ]


@lru_cache(maxsize=2048)
def _parts(matrices: tuple[Matrix, ...], positions: int) -> Array:
    """What `Cores` are to do, as if `seen` and `made` began at 0 in memory."""
    found, begin = [], 0
    for matrix in matrices:
        # A multiple of so many rows, or the bits would depend on them.
        step = 1 if positions <= _FEW else BLOCK
        least = max(_PART // (positions * matrix.columns), -(-matrix.rows // _PARTS))
        firsts = np.arange(0, matrix.rows, -(-least // step) * step)
        stored = np.transpose([matrix.at(first) for first in firsts.tolist()])
        rows = np.diff(firsts, append=matrix.rows)
        made = begin + 4 * firsts
        found.append(parts_of(matrix.code(positions), *stored, 0, made, rows, matrix.columns, positions, matrix.rows))
        begin += 4 * positions * matrix.rows
    return np.concatenate(found)


def prepare(matrices: Iterable[Matrix]) -> None:
    """Have the code for them written, which takes a while, before anybody waits for it."""
    for matrix, positions in itertools.product(matrices, (*TOGETHER, _FEW + 1)):
        matrix.code(positions)


def fits(module: Any) -> bool:
    """Whether the weights of a module can be computed so."""
    return (
        _columns(module) % STEP == 0
        and _columns(module) <= ROOM // BLOCK
        and getattr(module, "global_scale", None) is None
    )


def _columns(module: Any) -> int:
    """The numbers of a row, however they are stored."""
    return int(module.weight.shape[-1]) * 32 // (module.bits if "scales" in module else 32)


def _numbers(module: Any) -> Numbers:
    is_packed = "scales" in module
    dtype = str((module.scales if is_packed else module.weight).dtype).removeprefix("mlx.core.")
    return Numbers(dtype, module.bits, module.group_size, module.mode) if is_packed else Numbers(dtype)


def _seen_by_numpy(numbers: mx.array) -> Array:
    """The same memory. Numpy knows no bfloat16."""
    return np.asarray(numbers.view(mx.uint16) if numbers.dtype == mx.bfloat16 else numbers)


def _zeros(rows: int, columns: int) -> Array:
    """A matrix that begins with a line."""
    room = np.zeros(rows * columns + _LINE_BYTES // 4, np.float32)
    begin = -room.ctypes.data % _LINE_BYTES // 4
    return room[begin : begin + rows * columns].reshape(rows, columns)


nn: Any = mlx.nn  # Its names come without types.


def hasten(model: Any, cores: int) -> bool:
    """Have the matrices of a model computed so, by so many cores. Whether there are any."""
    # Some models have a module in two places.
    modules = {id(module): module for _, module in model.named_modules()}.values()
    found = [module for module in modules if type(module) in _methods() and fits(module)]
    matrices = [Matrix(module) for module in found]
    asked = _Asked()
    here.engage(cores)
    for module, matrix in zip(found, matrices, strict=True):
        module.product = _Product(matrix, asked)
        kind: Any = type(module)
        module.__class__ = _hastened(kind)
    if cores > 1:  # Beside, before anybody waits for it.
        threading.Thread(target=prepare, args=[matrices], daemon=True).start()
    return bool(found)


class _Asked:
    """What came last, and who was asked about it.

    A model gives the same to several matrices, one after another. Those that came after the first one last time are
    computed with it, so that there is more for the cores to share. A model must not change in place (`x += y`) what it
    has already given to one: that is the same `x` to Python. No model of mlx_lm does.
    """

    def __init__(self) -> None:
        self._x: mx.array | None = None
        self._seen: Array | None = None
        self._later: list[Matrix] = []
        self._known: dict[Matrix, list[Matrix]] = {}
        self._made: dict[Matrix, Array] = {}

    def product(self, matrix: Matrix, x: mx.array) -> Array:
        """[..., I] to [P, O]."""
        if x is not self._x or self._seen is None:
            self._x, self._seen = x, np.asarray(x.astype(mx.float32)).reshape(-1, matrix.columns)
            # Whoever was not asked this time is not foreseen again.
            self._later[:] = [each for each in self._later if each not in self._made]
            self._later = self._known.setdefault(matrix, [])
            several = (matrix, *self._later)
            self._made = dict(zip(several, multiply(several, self._seen), strict=True))
        elif matrix not in self._made:
            if matrix not in self._later:
                self._later.append(matrix)
            return multiply((matrix,), self._seen)[0]
        return self._made.pop(matrix)

    def product_of_each(self, matrix: Matrix, x: mx.array, which: mx.array) -> Array:
        """[..., 1, I] with the matrix of each, [...], to [P, O]."""
        seen = np.asarray(mx.broadcast_to(x.astype(mx.float32), (*which.shape, 1, matrix.columns)))
        seen, chosen = seen.reshape(-1, matrix.columns), np.asarray(which).reshape(-1)
        made = np.empty((len(seen), matrix.rows), np.float32)
        for number in np.unique(chosen):
            those = chosen == number
            [made[those]] = multiply((matrix,), seen[those], int(number))
        return made


class _Product:
    """The matrix of a module with whatever comes."""

    def __init__(self, matrix: Matrix, asked: _Asked) -> None:
        self._matrix, self._asked = matrix, asked

    def __call__(self, x: mx.array) -> mx.array:
        """[..., I] to [..., O]."""
        return mx.array(self._asked.product(self._matrix, x).reshape(*x.shape[:-1], -1))

    def of_each(self, x: mx.array, which: mx.array) -> mx.array:
        """[..., 1, I] with the matrix of each, [...], to [..., 1, O]."""
        return mx.array(self._asked.product_of_each(self._matrix, x, which).reshape(*which.shape, 1, -1))

    def rows(self, which: mx.array) -> mx.array:
        """Rows of the matrix, [...] to [..., I]."""
        rows = [self._matrix.widened(row, 1) for row in np.asarray(which).reshape(-1).tolist()]
        return mx.array(np.concatenate(rows).reshape(*which.shape, -1))


def _linear(self: Any, x: mx.array) -> mx.array:
    made: mx.array = self.product(x)
    return made + self.bias if "bias" in self else made


def _linear_summed(self: Any, x: mx.array) -> mx.array:
    """Of ranks that share the columns."""
    made = mx.distributed.all_sum(self.product(x), group=self.group)
    return made + self.bias if "bias" in self else made


def _experts(self: Any, x: mx.array, indices: mx.array, sorted_indices: bool = False) -> mx.array:
    made: mx.array = self.product.of_each(x, indices)
    return made + mx.expand_dims(self.bias[indices], -2) if "bias" in self else made


@cache
def _methods() -> dict[type, dict[str, Any]]:
    """What takes the place of a module's own."""
    switches = model_module("switch_layers")
    words = {"__call__": lambda self, which: self.product.rows(which), "as_linear": lambda self, x: self.product(x)}
    linear = (nn.Linear, nn.QuantizedLinear, nn.AllToShardedLinear, nn.QuantizedAllToShardedLinear)
    return {
        kind: methods
        for kinds, methods in (
            (linear, {"__call__": _linear}),
            ((nn.ShardedToAllLinear, nn.QuantizedShardedToAllLinear), {"__call__": _linear_summed}),
            ((switches.SwitchLinear, switches.QuantizedSwitchLinear), {"__call__": _experts}),
            ((nn.Embedding, nn.QuantizedEmbedding), words),
        )
        for kind in kinds
    }


@cache
def _hastened(kind: type) -> type:
    return type(kind.__name__, (kind,), _methods()[kind])
