"""Pydantic models derived from the TypedDicts, for validation on the node and for JSON Schemas."""

import operator
from contextlib import suppress
from functools import cache, reduce
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints, is_typeddict

from pydantic import BaseModel, TypeAdapter, ValidationError, create_model

from exo_cli.engine.core.lib.json_values import JsonObject


@cache
def to_pydantic(hint: Any) -> Any:
    """Replace each TypedDict in a type with a model.

    A model's name, which schemas show, omits the suffix `Json`.
    """
    if is_typeddict(hint):
        required = hint.__required_keys__
        field_hints = get_type_hints(hint)
        required_first = sorted(field_hints, key=lambda key: key not in required)
        fields: JsonObject = {}
        for key in required_first:
            default = ... if key in required else None  # `...` marks a required field
            fields[key] = (to_pydantic(field_hints[key]), default)
        return create_model(hint.__name__.removesuffix("Json"), __doc__=hint.__doc__, **fields)
    if get_origin(hint) in {Union, UnionType}:
        return reduce(operator.or_, map(to_pydantic, get_args(hint)))  # rebuild `A | B | ...`
    if get_origin(hint) is list:
        return list[to_pydantic(*get_args(hint))]  # type: ignore[misc]  # a type built at run time
    return hint


def validate_params(params_type: Any, params: JsonObject) -> Any:
    """Drop nulls and check the declared keys. Other keys pass through. Raises ValidationError."""
    given = {key: value for key, value in params.items() if value is not None}
    validated = to_pydantic(params_type).model_validate(given)
    return given | {key: _to_plain(value) for key, value in validated if key in given}


def _to_plain(value: object) -> object:
    """Turn a list of the models that `to_pydantic` made back into dicts."""
    if isinstance(value, list) and value and isinstance(value[0], BaseModel):
        return [item.model_dump(exclude_unset=True) for item in value]
    return value


def sanitize_item(item_type: Any, item: object) -> Any:
    """Return the keys of an untrusted item that the TypedDict `item_type` declares, each validated strictly.

    A missing or mistyped value becomes null where that is allowed, and is left out otherwise. Return None if that
    leaves out a required key.
    """
    given = item if isinstance(item, dict) else {}
    fields = {}
    for key, adapter in _field_adapters(item_type).items():
        for candidate in (given.get(key), None):  # Try the given value, then null.
            with suppress(ValidationError):
                validated = adapter.validate_python(candidate, strict=True)
                fields[key] = adapter.dump_python(validated, exclude_unset=True)
                break
    has_required_keys = all(key in fields for key in item_type.__required_keys__)
    return fields if has_required_keys else None


@cache
def _field_adapters(item_type: Any) -> dict[str, TypeAdapter[Any]]:
    return {key: TypeAdapter(to_pydantic(hint)) for key, hint in get_type_hints(item_type).items()}
