"""Parse tool calls whose arguments are nested XML elements, named after their keys.

Every tag follows a marker token, so a value needs no escaping. The elements of an array are named `item`.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from exo_cli.engine.inference.text.tool_values import decode_typed_value, list_allowed_types

_INVOKE = re.compile(r"""invoke name=["']?(?P<name>[^"']+)["']?""")


@dataclass(slots=True)
class _Element:
    name: str
    text: str = ""
    children: list[_Element] = field(default_factory=list)


def parse_element_calls(marker: str, text: str, schemas: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Parse a sequence of `invoke` elements. Raises ValueError or LookupError if it is malformed or incomplete."""
    calls = []
    for invoke in _parse_elements(marker, text):
        match = _INVOKE.fullmatch(invoke.name)
        if match is None or invoke.text.strip():
            raise ValueError(f"not a call: {invoke.name}")
        schema = schemas.get(match["name"], {})
        arguments = _decode_object(invoke, schema, root_schema=schema)
        calls.append({"name": match["name"], "arguments": arguments})
    return calls


def _parse_elements(marker: str, text: str) -> list[_Element]:
    """Parse XML whose tags each follow `marker`, and return its top-level elements. Raises ValueError if malformed."""
    root = _Element("")
    open_elements = [root]
    leading, *parts = text.split(f"{marker}<")
    if leading.strip():
        raise ValueError("expected an element")
    for part in parts:
        tag, text_after_tag = part.split(">", 1)
        if not tag.startswith("/"):
            element = _Element(tag, text_after_tag)
            open_elements[-1].children.append(element)
            open_elements.append(element)
            continue
        is_nothing_open = len(open_elements) == 1  # Only the root is left.
        if is_nothing_open or text_after_tag.strip():  # Text may follow only an opening tag.
            raise ValueError(f"unexpected text at <{tag}>")
        if tag == f"/{open_elements[-1].name}":
            open_elements.pop()
        elif tag == "/invoke":  # The end of a call also closes the elements that are still open within it.
            open_elements = [root]
        else:
            raise ValueError(f"<{tag}> does not close <{open_elements[-1].name}>")
    if len(open_elements) > 1:
        raise ValueError("the call is incomplete")
    return root.children


def _decode(element: _Element, schema: Any, root_schema: Any) -> Any:
    """Convert an element to a JSON value: a leaf by its schema, `item` children to an array, others to an object."""
    schema_by_type = dict(list_allowed_types(schema, root_schema))
    if not element.children:
        return _decode_leaf(element.text, set(schema_by_type))
    if element.text.strip():
        raise ValueError(f"<{element.name}> has both text and elements")
    has_only_items = all(child.name == "item" for child in element.children)
    expects_object = "object" in schema_by_type and "array" not in schema_by_type  # Then `item` is an ordinary key.
    if has_only_items and not expects_object:
        item_schema = schema_by_type.get("array", {}).get("items")
        return [_decode(child, item_schema, root_schema) for child in element.children]
    return _decode_object(element, schema_by_type.get("object", {}), root_schema)


def _decode_object(element: _Element, schema: Any, root_schema: Any) -> dict[str, Any]:
    properties = schema.get("properties", {})
    other_schema = schema.get("additionalProperties")
    return {
        child.name: _decode(child, properties.get(child.name, other_schema), root_schema) for child in element.children
    }


def _decode_leaf(text: str, json_types: set[str]) -> Any:
    """Decode the text of an element without children. A blank one is an empty container if it cannot be a string."""
    if not text.strip() and "string" not in json_types:
        if "array" in json_types:
            return []
        if "object" in json_types:
            return {}
    return decode_typed_value(text, json_types)
