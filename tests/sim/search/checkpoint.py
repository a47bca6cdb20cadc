"""Copies of a running simulation, including the closures in its event queue."""

import io
import pickle
from datetime import datetime
from enum import Enum
from functools import cache
from types import CellType, CodeType, FunctionType

from exo_cli.engine.core.lib.frozen import FrozenModel


class Checkpoint:
    """A saved object graph. Its copies share immutable values, which makes them far cheaper than `deepcopy`."""

    def __init__(self, root: object) -> None:
        pickler = _Pickler(stream := io.BytesIO())
        pickler.dump(root)
        self._data, self._shared = stream.getvalue(), pickler.shared

    def restore(self):
        unpickler = _Unpickler(io.BytesIO(self._data))
        unpickler.shared = self._shared
        return unpickler.load()


class _Pickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO) -> None:
        super().__init__(stream)
        self.shared: list[object] = []

    def reducer_override(self, value):
        if value is _get_shared:
            return NotImplemented
        if type(value) is FunctionType and value.__closure__:
            template = FunctionType(_get_shared.__code__, value.__globals__)
            return _make_closure, (template, value.__code__, value.__defaults__, value.__closure__)
        if type(value) is CellType:
            return _make_cell, (), (None, {"cell_contents": value.cell_contents})
        if _is_immutable(type(value)):
            self.shared.append(value)
            return _get_shared, (len(self.shared) - 1,)
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def find_class(self, module, name):
        return self.shared.__getitem__ if name == _get_shared.__name__ else super().find_class(module, name)


@cache
def _is_immutable(kind: type) -> bool:
    return issubclass(kind, FrozenModel | Enum | datetime | type | FunctionType | CodeType)


def _get_shared(index):
    """Stand for a lookup in the checkpoint's shared values, which `_Unpickler` substitutes."""


def _make_cell():
    return CellType()


def _make_closure(template, code, defaults, cells):
    return FunctionType(code, template.__globals__, None, defaults, cells)
