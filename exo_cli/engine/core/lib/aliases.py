"""Backward compatibility for renamed methods and parameters."""

from collections.abc import Callable
from types import FunctionType
from typing import TypeVar

_ResultT = TypeVar("_ResultT")


class AliasOverrides:
    """Mixin for a class with `old = new` method aliases: a subclass that overrides `old` also overrides `new`."""

    def __init_subclass__(cls, **kwargs: object) -> None:
        """Install each override of an alias under the current name, which is the one that exo calls."""
        super().__init_subclass__(**kwargs)
        for base in cls.__mro__[1:]:
            if AliasOverrides not in base.__mro__:
                continue
            for alias, member in vars(base).items():
                function = member.fget if isinstance(member, property) else member
                if not isinstance(function, FunctionType) or vars(base).get(function.__name__) is not member:
                    continue
                owner = next(vars(parent) for parent in cls.__mro__ if {alias, function.__name__} & vars(parent).keys())
                if function.__name__ not in owner:
                    setattr(cls, function.__name__, owner[alias])


def with_keyword_aliases(function: Callable[..., _ResultT], **new_names: str) -> Callable[..., _ResultT]:
    """Wrap a function so that it also accepts former parameter names, given as `old="new"`."""
    return lambda *args, **kwargs: function(*args, **{new_names.get(key, key): value for key, value in kwargs.items()})
