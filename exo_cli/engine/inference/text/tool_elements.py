"""Parse tool calls whose arguments are nested XML elements, named after their keys.

Every tag follows a marker token, so a value needs no escaping. The elements of an array are named `item`.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from exo_cli.engine.inference.text.tool_values import decode_typed_value, list_allowed_types

_INVOKE = re.compile(r"""invoke name=["']?([^"']+)["']?""")


@dataclass(slots=True)
class _Element:
    name: str
    text: str = ""
    children: list["_Element"] = field(default_factory=list)


def parse_element_calls(marker: str, text: str, schemas: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Parse a sequence of `invoke` elements. Raises ValueError or LookupError if it is malformed or incomplete."""
    calls = []
    for invoke in _parse_elements(marker, text):
        match = _INVOKE.fullmatch(invoke.name)
        if match is None or invoke.text.strip():
            raise ValueError(f"not a call: {invoke.name}")
        schema = schemas.get(match[1], {})
        calls.append({"name": match[1], "arguments": _decode_object(invoke, schema, schema)})
    return calls


def _parse_elements(marker: str, text: str) -> list[_Element]:
    """Return the top-level elements. The end of a call also closes the elements that are still open within it."""
    root = _Element("")
    open_elements = [root]
    leading, *parts = text.split(f"{marker}<")
    if leading.strip():
        raise ValueError("expected an element")
    for part in parts:
        tag, following = part.split(">", 1)
        if not tag.startswith("/"):
            element = _Element(tag, following)
            open_elements[-1].children.append(element)
            open_elements.append(element)
        elif following.strip() or len(open_elements) == 1:
            raise ValueError(f"unexpected text at <{tag}>")
        elif tag[1:] == open_elements[-1].name:
            open_elements.pop()
        elif tag == "/invoke":
            open_elements = [root]
        else:
            raise ValueError(f"<{tag}> does not close <{open_elements[-1].name}>")
    if len(open_elements) > 1:
        raise ValueError("the call is incomplete")
    return root.children


def _decode(element: _Element, schema: Any, root_schema: Any) -> Any:
    """Convert an element to a JSON value: a leaf by its schema, `item` children to an array, others to an object."""
    schemas = dict(list_allowed_types(schema, root_schema))
    if not element.children:
        return _decode_leaf(element.text, set(schemas))
    if element.text.strip():
        raise ValueError(f"<{element.name}> has both text and elements")
    may_be_array = "array" in schemas or "object" not in schemas
    if may_be_array and all(child.name == "item" for child in element.children):
        item_schema = schemas.get("array", {}).get("items")
        return [_decode(child, item_schema, root_schema) for child in element.children]
    return _decode_object(element, schemas.get("object", {}), root_schema)


def _decode_object(element: _Element, schema: Any, root_schema: Any) -> dict[str, Any]:
    properties = schema.get("properties", {})
    other_schema = schema.get("additionalProperties")
    return {
        child.name: _decode(child, properties.get(child.name, other_schema), root_schema) for child in element.children
    }


def _decode_leaf(text: str, json_types: set[str]) -> Any:
    if not text.strip() and "string" not in json_types:
        if "array" in json_types:
            return []
        if "object" in json_types:
            return {}
    return decode_typed_value(text, json_types)
