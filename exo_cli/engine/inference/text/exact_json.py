"""Decode and encode a model's JSON without changing its numbers, such as the version 3.10 or the hash 12e4567."""

import json
import math
from typing import Any


class WrittenNumber(float):
    """A float that remembers its text."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


def _parse_integer(text: str) -> int | float:
    return WrittenNumber(text) if text == "-0" else int(text)


# It is not strict, because models often leave newlines in strings unescaped.
DECODER = json.JSONDecoder(
    strict=False, parse_float=WrittenNumber, parse_int=_parse_integer, parse_constant=WrittenNumber
)


def encode_json(value: Any) -> str:
    """Serialize like `json.dumps`, with numbers as they were written. Raises ValueError if one is not finite."""
    if isinstance(value, WrittenNumber) and math.isfinite(value):
        return value.text
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(encode_json, value)) + "]"
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return "{" + ", ".join(f"{encode_json(key)}: {encode_json(item)}" for key, item in value.items()) + "}"
    return json.dumps(value, ensure_ascii=False, allow_nan=False)
