"""Pydantic models derived from the TypedDicts, for validation on the node and for JSON Schemas."""

import operator
from contextlib import suppress
from functools import cache, reduce
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints, is_typeddict

from pydantic import TypeAdapter, ValidationError, create_model

from exo_cli.engine.core.lib.json_values import JsonObject


@cache
def to_pydantic(hint: Any) -> Any:
    """Replace each TypedDict in a type with a model. Before Python 3.12, pydantic rejects `typing.TypedDict`.

    A model's name, which schemas show, omits the suffix `Json`.
    """
    if is_typeddict(hint):
        required = hint.__required_keys__
        fields: JsonObject = {
            key: (to_pydantic(field), ... if key in required else None)
            for key, field in sorted(get_type_hints(hint).items(), key=lambda pair: pair[0] not in required)
        }
        return create_model(hint.__name__.removesuffix("Json"), __doc__=hint.__doc__, **fields)
    if get_origin(hint) in {Union, UnionType}:
        return reduce(operator.or_, map(to_pydantic, get_args(hint)))
    return list[to_pydantic(*get_args(hint))] if get_origin(hint) is list else hint  # type: ignore[misc]  # a value


def validate_params(params_type: Any, params: JsonObject) -> Any:
    """Drop nulls and check the declared keys. Other keys pass through. Raises ValidationError."""
    given = {key: value for key, value in params.items() if value is not None}
    return given | {key: value for key, value in to_pydantic(params_type).model_validate(given) if key in given}


def sanitize_item(item_type: Any, item: object) -> Any:
    """Keep the declared keys of an untrusted item, or return None if it lacks a usable value for a required one.

    A missing or mistyped value becomes null where that is allowed, and is left out otherwise.
    """
    given = item if isinstance(item, dict) else {}
    fields = {}
    for key, adapter in _field_adapters(item_type).items():
        for value in (given.get(key), None):
            with suppress(ValidationError):
                fields[key] = adapter.dump_python(adapter.validate_python(value, strict=True), exclude_unset=True)
                break
    return fields if all(key in fields for key in item_type.__required_keys__) else None


@cache
def _field_adapters(item_type: Any) -> dict[str, TypeAdapter[Any]]:
    return {key: TypeAdapter(to_pydantic(hint)) for key, hint in get_type_hints(item_type).items()}
