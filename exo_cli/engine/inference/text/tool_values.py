"""Decode the values of a tool's arguments, and coerce them to the tool's schema."""

import ast
import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any

from exo_cli.engine.inference.text.exact_json import DECODER, WrittenNumber, encode_json
from exo_cli.engine.inference.text.tool_literals import PYTHON_QUOTES, to_json

_JSON_TYPES: Mapping[str, tuple[type, ...]] = {
    "array": (list,),
    "boolean": (bool,),
    "integer": (int,),
    "null": (type(None),),
    "number": (int, float),
    "object": (dict,),
    "string": (str,),
}


def coerce_to_schema(value: Any, schema: Any, root_schema: Any) -> Any:
    """Losslessly coerce `value` to the type in `schema`, such as "5" to 5.

    Values that cannot be coerced are returned unchanged, not rejected. `$ref` is resolved against `root_schema`.
    """
    allowed_types = list_allowed_types(schema, root_schema)
    for json_type, subschema in allowed_types:
        if _has_json_type(value, json_type):
            return _coerce_children(value, subschema, root_schema)
    for json_type, subschema in allowed_types:
        converted = _convert_type(value, json_type)
        if _has_json_type(converted, json_type):
            return _coerce_children(converted, subschema, root_schema)
    return value


def has_broken_container(arguments: Any, schema: Mapping[str, Any]) -> bool:
    """Whether an argument that cannot be a string is the text of an array or object that did not parse."""
    properties = schema.get("properties")
    if not isinstance(arguments, dict) or not isinstance(properties, dict):
        return False
    for key, value in arguments.items():
        if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
            json_types = {json_type for json_type, _ in list_allowed_types(properties.get(key), schema)}
            if json_types and "string" not in json_types:
                return True
    return False


def _coerce_children(value: Any, schema: Mapping[str, Any], root_schema: Any) -> Any:
    if isinstance(value, dict) and isinstance(properties := schema.get("properties"), dict):
        return {name: coerce_to_schema(item, properties.get(name), root_schema) for name, item in value.items()}
    if isinstance(value, list):
        return [coerce_to_schema(item, schema.get("items"), root_schema) for item in value]
    return value


def list_allowed_types(schema: Any, root_schema: Any) -> list[tuple[str, Mapping[str, Any]]]:
    """Return (type, subschema) for each JSON type that `schema` allows, or nothing if it does not say."""
    return list(_iter_allowed_types(schema, root_schema, set()))


def _iter_allowed_types(schema: Any, root_schema: Any, visited: set[int]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield (type, subschema) for each allowed type. `visited` guards against reference cycles."""
    if not isinstance(schema, dict) or id(schema) in visited:
        return
    visited.add(id(schema))
    json_types = schema.get("type") or _infer_types(schema)
    if not isinstance(json_types, list):
        json_types = [json_types]
    for json_type in json_types:
        if isinstance(json_type, str) and json_type in _JSON_TYPES:
            yield json_type, schema
    for combinator in ("anyOf", "oneOf", "allOf"):
        subschemas = schema.get(combinator)
        if isinstance(subschemas, list):
            for item in subschemas:
                yield from _iter_allowed_types(item, root_schema, visited)
    ref = schema.get("$ref")
    if isinstance(ref, str) and ref.startswith("#/"):
        yield from _iter_allowed_types(_resolve_local_ref(ref, root_schema), root_schema, visited)


def _resolve_local_ref(ref: str, root_schema: Any) -> Any:
    """Return the target of a reference such as `#/$defs/item`, or None if it is missing."""
    target = root_schema
    for key in ref.removeprefix("#/").split("/"):
        target = target.get(key) if isinstance(target, dict) else None
    return target


def _infer_types(schema: Mapping[str, Any]) -> list[str]:
    values = [schema["const"]] if "const" in schema else schema.get("enum")
    values = values if isinstance(values, list) else []
    return [json_type for json_type in _JSON_TYPES if any(_has_json_type(value, json_type) for value in values)]


def _has_json_type(value: Any, json_type: str) -> bool:
    return isinstance(value, _JSON_TYPES[json_type]) and (json_type == "boolean" or not isinstance(value, bool))


def _convert_type(value: Any, json_type: str) -> Any:
    """Convert `value` to `json_type` if possible. The caller must check the result's type."""
    if json_type == "string":
        if isinstance(value, WrittenNumber):
            return value.text
        return value if value is None else encode_json(value)
    if isinstance(value, str):
        json_text = value.lower() if json_type == "boolean" else value  # Accept "True" as well as "true".
        try:
            value = DECODER.decode(json_text)
        except ValueError, RecursionError:
            return value
    if json_type == "integer" and isinstance(value, float) and value.is_integer():  # 5.0 or 1e3
        # The float may be rounded, so check the number as it was written.
        with suppress(InvalidOperation):  # Decimal rejects a huge exponent.
            exact = Decimal(encode_json(value))
            return int(exact) if exact == exact.to_integral_value() else value
    return value


def decode_untyped_value(text: str, key: str, schema: Mapping[str, Any], prefers_json: bool = False) -> Any:
    """Decode the argument `key` from a format that does not quote strings, using the tool's `schema`."""
    properties = schema.get("properties")
    allowed_types = list_allowed_types(properties.get(key) if isinstance(properties, dict) else None, schema)
    return decode_typed_value(text, {json_type for json_type, _ in allowed_types}, prefers_json)


def decode_typed_value(text: str, json_types: set[str], prefers_json: bool = False) -> Any:
    """Decode an unquoted value as JSON or as a Python literal. Text that is neither is returned unchanged.

    `json_types` are the types that the schema declares, if any. They are only a hint, so the result may have another
    type. If "string" is declared, the text stays a string, unless it is a declared null or `prefers_json` applies.
    """
    is_declared_null = text in ("null", "None") and "null" in json_types
    prefers_other_type = prefers_json and len(json_types) > 1
    stays_string = "string" in json_types and not is_declared_null and not prefers_other_type
    if stays_string:
        return text
    with suppress(ValueError):
        value = DECODER.decode(text)
        is_nan_or_infinite = isinstance(value, float) and not math.isfinite(value)  # JSON has neither.
        return text if is_nan_or_infinite else value
    if not json_types:  # Without a declared type, text such as `True` may be meant as a string.
        return text
    with suppress(ValueError):  # Some chat templates print values with Python's `str`, as in `{'a': True}`.
        return DECODER.decode(to_json(text, PYTHON_QUOTES))
    with suppress(ValueError, SyntaxError):  # This covers syntax that `to_json` does not convert, as in `(1,)`.
        return ast.literal_eval(text.strip())
    return text
