"""Checks for keywords that a node would ignore. It must ignore them, to serve clients of later releases."""

import re
import sys
import warnings
from collections.abc import Collection, Iterable
from typing import Any

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import PlacementOptions, PresetOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.calls import CHANGES, METADATA_KEYWORDS, list_keywords
from exo_cli.engine.core.protocol.rpc.request import to_request

_METHODS = {method.name: method for method in vars(rpc).values() if isinstance(method, rpc.Method)}
_INTERNAL_MODULES = ("exo_cli.api", "exo_cli.engine.client", "contextlib")
_TARGET_WORDS = ("node", "host", "hostname", "machine", "endpoint", "name", "id", "target")
_GENERIC_WORDS = frozenset({"", "id", "at", "is", "seconds", "tokens"})


def check_request(method: rpc.Request[Any, Any] | str, keywords: JsonObject) -> rpc.Request[Any, Any]:
    """Build the request for a client's arguments, and warn of each keyword that would have no effect.

    Raises:
        UsageError: the call changes something, and such a keyword was probably meant to affect it.
    """
    request = to_request(method, keywords)
    name = request.method.name
    if request.has_positional:
        if name in CHANGES:
            raise UsageError(f"{name} takes only keyword arguments")
        _warn(f"{name} takes only keyword arguments; the others are ignored")
    if not isinstance(method, str):  # A request object has its own parameters, so `keywords` went unused.
        for key in keywords:
            if name in CHANGES and key not in METADATA_KEYWORDS and _find_intended(key, _list_accepted(name)):
                raise UsageError(f"{name}: pass the keyword {key!r} to the request, not beside it")
            _warn(f"{name}: the keyword {key!r} is ignored beside a request object; pass it to the request")
    if name not in _METHODS:
        return request

    accepted = _list_accepted(name)
    params = _check_keys(name, request.params, accepted, is_change=name in CHANGES)
    if "placement" in accepted and isinstance(params.get("placement"), dict):
        options = [*options_of(PlacementOptions), "context_is_minimum"]
        is_change = bool(params.get("place"))
        params["placement"] = _check_keys(name, params["placement"], options, "placement.", is_change=is_change)
    if "create" in accepted and isinstance(params.get("create"), list):
        params["create"] = [
            _check_keys(name, each, _list_accepted("place"), "create.") if isinstance(each, dict) else each
            for each in params["create"]
        ]
    return rpc.Request(request.method, params)


def _list_accepted(name: str) -> list[str]:
    options = {"place": PlacementOptions, "add_preset": PresetOptions}.get(name)
    return [*list_keywords(name, _METHODS[name].params), *(options_of(options) if options else ())]


def _check_keys(
    name: str, params: JsonObject, accepted: Collection[str], prefix: str = "", *, is_change: bool = False
) -> JsonObject:
    """Return a copy of `params` for the node, which knows the CLI's `context` as `context_tokens`."""
    params = dict(params)
    if "context_tokens" in accepted and (context := params.pop("context", None)) is not None:
        if params.get("context_tokens") not in (None, context):
            raise UsageError(f"{name}: 'context' and 'context_tokens' are the same option, but their values differ")
        params["context_tokens"] = context
    for key, value in params.items():
        if value is None or key in accepted:
            continue
        is_declared = key in METADATA_KEYWORDS or key in _METHODS[name].params.__annotations__
        if is_change and not is_declared and (intended := _find_intended(key, accepted)):
            advice = f"did you mean {intended!r}?" if intended in accepted else "this call has no such option"
            hint = Hint.advice(f"nothing was changed; the keywords are: {', '.join(dict.fromkeys(accepted)) or 'none'}")
            raise UsageError(f"{name}: unknown keyword {prefix + key!r}; {advice}", hint)
        _warn(f"{name}: the unknown keyword {prefix + key!r} is ignored{_suggest_nesting(name, key)}")
    return params


def _find_intended(key: str, accepted: Iterable[str]) -> str | None:
    """Return the keyword that `key` nearly is. Selecting a target or asking for a dry run counts for every call."""
    from difflib import get_close_matches

    key = re.sub(r"(?<=[a-z])(?=[A-Z])|-", "_", key).lower()
    own = [keyword for keyword in accepted if keyword not in METADATA_KEYWORDS]
    if similar := get_close_matches(key, [*own, "dry_run"], n=1, cutoff=0.75):
        return similar[0]
    words = set(key.split("_")) - _GENERIC_WORDS
    for keyword in own:
        if any(get_close_matches(word, keyword.split("_"), cutoff=0.75) for word in words):
            return keyword
    if key in _TARGET_WORDS or words.intersection(_TARGET_WORDS):
        return next((keyword for keyword in own if keyword.startswith("node")), key)
    return None


def _suggest_nesting(method_name: str, key: str) -> str:
    """Return advice if the unknown keyword `key` belongs inside the method's `sampling` or `placement` parameter."""
    from exo_cli.engine.core.sampling import Sampling

    declared = _METHODS[method_name].params.__annotations__
    if "sampling" in declared and key in Sampling.model_fields:
        return f"; pass sampling={{{key!r}: ...}}"
    if "placement" in declared and key in {"context", *options_of(PlacementOptions)}:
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
