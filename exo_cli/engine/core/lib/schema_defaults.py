"""Recognize a JSON value, such as a call's arguments, that has come back with its schema's defaults filled in."""

import json
from collections.abc import Mapping
from typing import Any


def equals_except_defaults(returned: str, generated: str, schema: Mapping[str, Any]) -> bool:
    """Return whether the JSON `returned` is `generated` plus any defaults of `schema`, in any key order."""
    try:
        return returned == generated or _is_completion(json.loads(returned), json.loads(generated), schema)
    except ValueError, RecursionError:
        return False


def _is_completion(returned: Any, generated: Any, schema: Mapping[str, Any]) -> bool:
    """Return whether two JSON values are equal, except for properties of `returned` that have their default."""
    if isinstance(returned, list) and isinstance(generated, list):
        item_schema = _get_subschema(schema, "items")
        if len(returned) != len(generated):
            return False
        return all(_is_completion(new, old, item_schema) for new, old in zip(returned, generated, strict=True))
    if not (isinstance(returned, dict) and isinstance(generated, dict)):
        return returned == generated and isinstance(returned, bool) == isinstance(generated, bool)
    if not generated.keys() <= returned.keys():
        return False
    for key, value in returned.items():
        value_schema = _get_subschema(_get_subschema(schema, "properties"), key)
        if key in generated:
            is_expected = _is_completion(value, generated[key], value_schema)
        else:
            is_expected = "default" in value_schema and _is_completion(value, value_schema["default"], value_schema)
        if not is_expected:
            return False
    return True


def _get_subschema(schema: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    subschema = schema.get(key)
    return subschema if isinstance(subschema, dict) else {}
