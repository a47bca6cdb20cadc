"""The check of a request's keywords, which the clients and the node share."""

from collections.abc import Sequence
from typing import Any

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import PlacementOptions, PresetOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.calls import list_keywords

_METHODS = {method.name: method for method in vars(rpc).values() if isinstance(method, rpc.Method)}


def build_request(method: rpc.Request[Any, Any] | str, keywords: JsonObject) -> rpc.Request[Any, Any]:
    """Build a checked request from a client's arguments: a request, or a method's name and its keywords.

    Raises:
        UsageError: a keyword is unknown, or stands beside a request object.
    """
    if isinstance(method, str):
        request = rpc.Request[Any, Any](_METHODS.get(method) or rpc.Method(method, dict, object, object), keywords)
    elif keywords:
        raise UsageError(f"{method.method.name}: pass the keyword {next(iter(keywords))!r} to the request itself")
    else:
        request = method
    name = request.method.name
    if name not in _METHODS:  # The node reports an unknown method.
        return request
    return rpc.Request(request.method, check_keywords(name, request.params))


def check_keywords(name: str, params: JsonObject) -> JsonObject:
    """Return the parameters of the method `name`, with `context` as `context_tokens`.

    Raises:
        UsageError: a keyword is unknown, also inside `placement` or `models`.
    """
    checked = _check_level(name, params, _list_accepted(name))
    if isinstance(placement := checked.get("placement"), dict):
        options = [*options_of(PlacementOptions), "context_is_minimum"]
        checked["placement"] = _check_level(name, placement, options, "placement.")
    if name == "apply" and isinstance(models := checked.get("models"), list):
        file_options = (key for key, option in options_of(PlacementOptions).items() if option.in_files)
        keys = ["model", "name", "replicas", "unloaded", *file_options]
        checked["models"] = [
            _check_level(name, each, keys, "models.") if isinstance(each, dict) else each for each in models
        ]
    return checked


def _list_accepted(name: str) -> list[str]:
    options = {"place": PlacementOptions, "add_preset": PresetOptions}.get(name)
    return list({**list_keywords(name, _METHODS[name].params), **(options_of(options) if options else {})})


def _check_level(name: str, params: JsonObject, accepted: Sequence[str], prefix: str = "") -> JsonObject:
    checked = dict(params)
    if "context_tokens" in accepted and (context := checked.pop("context", None)) is not None:
        if checked.get("context_tokens") not in (None, context):
            raise UsageError(f"{name}: 'context' and 'context_tokens' are the same option, but their values differ")
        checked["context_tokens"] = context
    for key, value in checked.items():
        if value is not None and key not in accepted:
            message = f"{name}: unknown keyword {prefix + key!a:.80}"
            raise UsageError(message, Hint.advice(_suggest_keyword(key, accepted)))
    return checked


def _suggest_keyword(key: str, accepted: Sequence[str]) -> str:
    # These imports would slow down every command's start.
    from difflib import get_close_matches

    from exo_cli.engine.core.sampling import Sampling

    if "sampling" in accepted and key in Sampling.model_fields:
        return f"pass sampling={{{key!r}: ...}}"
    if "placement" in accepted and key in {"context", *options_of(PlacementOptions)}:
        return f"pass placement={{{key!r}: ...}}"
    if matches := get_close_matches(key[:80], accepted, n=1):
        return f"did you mean {matches[0]!r}?"
    return f"the keywords are: {', '.join(accepted)}" if accepted else "this call takes no keywords"
