"""The immutable base class of serialized types."""

from collections.abc import Mapping
from inspect import get_annotations
from operator import not_
from typing import Any

from pydantic import BaseModel, ConfigDict, Field


class FrozenModel(BaseModel):
    """Base of serialized types: immutable, with unknown fields rejected. Union members are tagged by `type`."""

    model_config = ConfigDict(frozen=True, extra="forbid", validate_by_name=True, serialize_by_alias=True)


class SparseModel(FrozenModel):
    """Base of the types that are logged with every request. To keep the log small, they omit false and zero fields."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for key in get_annotations(cls):
            default = vars(cls).get(key)
            if default is not None and not default:
                setattr(cls, key, Field(default, exclude_if=not_))


def stored_as(name: str) -> object:
    """Annotate a renamed field with the name that it keeps in messages and files."""
    return Field(alias=name)


def is_none(value: object) -> bool:
    """The `exclude_if` of an optional field that is left out while it is null."""
    return value is None


_setattr = object.__setattr__


def copy_with[V: FrozenModel](value: V, updates: Mapping[str, object]) -> V:
    """Return a copy of `value` with the field updates in `updates`.

    This is twice as fast as `model_copy(update=...)`, which matters because replay calls it for every task.
    """
    clone = object.__new__(type(value))
    _setattr(clone, "__dict__", {**value.__dict__, **updates})
    _setattr(clone, "__pydantic_fields_set__", value.__pydantic_fields_set__ | updates.keys())
    _setattr(clone, "__pydantic_extra__", None)
    _setattr(clone, "__pydantic_private__", None)
    return clone
