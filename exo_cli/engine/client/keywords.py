"""Warnings about keywords that a node would ignore. It must ignore them, to serve clients of later releases."""

import sys
import warnings
from collections.abc import Iterator
from typing import Any

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.request import to_request

_METHODS = {method.name: method for method in vars(rpc).values() if isinstance(method, rpc.Method)}
_INTERNAL_MODULES = ("exo_cli.api", "exo_cli.compat", "exo_cli.engine.client", "contextlib")


def check_request(method: rpc.Request[Any, Any] | str, keywords: JsonObject) -> rpc.Request[Any, Any]:
    """Build the request for a client's arguments, and warn of each keyword that would have no effect."""
    request = to_request(method, keywords)
    name = request.method.name
    is_request_object = not isinstance(method, str)  # It has its own parameters, so `keywords` went unused.
    if is_request_object:
        for key in keywords:
            _warn(f"{name}: the keyword {key!r} is ignored beside a request object; pass it to the request")
    for key in _find_unknown_keys(name, request.params):
        _warn(f"{name}: the unknown keyword {key!r} is ignored{_suggest_nesting(name, key)}")
    return request


def _find_unknown_keys(name: str, params: JsonObject) -> Iterator[str]:
    """Yield the non-null keys that the RPC method `name` does not accept. An unknown method is not checked."""
    if (method := _METHODS.get(name)) is None:
        return
    declared = method.params.__annotations__
    for key, value in params.items():
        if value is None:
            continue
        if key in declared:
            yield from (f"{key}.{nested}" for nested in _find_unknown_nested_keys(key, value))
        elif not _is_placement_option(name, key):
            yield key


def _find_unknown_nested_keys(key: str, value: object) -> Iterator[str]:
    """Yield the unknown keys inside `placement` (placement options) or `create` (a list of `place` parameters)."""
    if key == "placement" and isinstance(value, dict):
        for option, setting in value.items():
            # The node accepts `context_is_minimum` here too, although it is not a placement option.
            if setting is not None and option != "context_is_minimum" and not _is_placement_option("place", option):
                yield option
    elif key == "create" and isinstance(value, list):
        for params in value:
            if isinstance(params, dict):
                yield from _find_unknown_keys("place", params)


def _is_placement_option(name: str, key: str) -> bool:
    """Return whether `key` is a placement option that the method accepts without declaring it."""
    if name not in {"place", "add_preset"}:
        return False
    from exo_cli.engine.core.placement_options import PlacementOptions, PresetOptions, options_of

    return key in options_of(PlacementOptions if name == "place" else PresetOptions)


def _suggest_nesting(method_name: str, key: str) -> str:
    """Return advice if the unknown keyword `key` belongs inside the method's `sampling` or `placement` parameter."""
    from exo_cli.engine.core.sampling import Sampling

    declared = _METHODS[method_name].params.__annotations__
    if "sampling" in declared and key in Sampling.model_fields:
        return f"; pass sampling={{{key!r}: ...}}"
    if "placement" in declared and _is_placement_option("place", key):  # an option of the `place` RPC
        return f"; pass placement={{{key!r}: ...}}"
    return ""


def _warn(message: str) -> None:
    """Issue a warning that points at the first stack frame outside exo's client, whose depth varies."""
    frame = sys._getframe()  # Importing `inspect` would slow down every command's start.
    level = 1
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(_INTERNAL_MODULES):
        frame = frame.f_back
        level += 1
    warnings.warn(message, stacklevel=level)
