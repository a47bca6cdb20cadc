"""Diffing, path lookup and Unicode cleanup for JSON values."""

import json
import re
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, cast

JsonObject = dict[str, Any]
JsonChange = tuple[str, object, object]
_MAX_PARSED_DEPTH = 200  # As in pydantic's parser.


def parse_untrusted_json(text: str | bytes) -> Any:
    """Parse like `json.loads`, but raise RecursionError for nesting that recursive code could not handle later.

    `json.loads` is limited only by the C stack, so it accepts more levels than `repr` and `json.dumps` do.
    """
    document = json.loads(text)
    level = [document]
    for _ in range(_MAX_PARSED_DEPTH + 1):
        containers = [value for value in level if type(value) in (dict, list)]
        if not containers:
            return document
        level = [child for value in containers for child in (value.values() if type(value) is dict else value)]
    raise RecursionError("the JSON is nested too deeply")


def diff_json(before: object, after: object, path: str = "") -> Iterator[JsonChange]:
    """Yield `(path, before, after)` for each difference between two JSON values. Missing values count as None."""
    if isinstance(before, dict) and isinstance(after, dict):
        old_fields = cast("dict[str, object]", before)
        new_fields = cast("dict[str, object]", after)
        for name in sorted(old_fields.keys() | new_fields.keys()):
            yield from diff_json(old_fields.get(name), new_fields.get(name), f"{path}.{name}" if path else name)
    elif isinstance(before, list) and isinstance(after, list):
        item_pairs = zip_longest(cast("list[object]", before), cast("list[object]", after))
        for index, (old_item, new_item) in enumerate(item_pairs):
            yield from diff_json(old_item, new_item, f"{path}[{index}]")
    elif before != after:
        yield path, before, after


SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")
"""Fast pre-check: JSON text without a match contains no escaped surrogates."""


def replace_lone_surrogates(value: Any) -> Any:
    """Replace unpaired surrogates (e.g. from a truncated emoji) with U+FFFD so that `value` is encodable as UTF-8."""
    text = json.dumps(value, ensure_ascii=False)
    return json.loads(text.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))


def get_json_path(value: object, path: str) -> object:
    """Return the value at a dotted path such as `runners.0` or `.nodes.n-a.facts.name`, or None if it is missing.

    A numeric component indexes a list; any other is mapped over its items. Keys may contain dots, as model names do.
    """
    parts = path.removeprefix(".").split(".")
    if parts == [""]:
        return value
    match value:
        case dict():
            mapping = cast("dict[str, object]", value)
            for end in range(1, len(parts) + 1):  # The shortest run of components that is a key wins.
                key = ".".join(parts[:end])
                if key in mapping:
                    return get_json_path(mapping[key], ".".join(parts[end:]))
            return None
        case list() if parts[0].isdecimal():
            items = cast("list[object]", value)
            index = int(parts[0])
            return get_json_path(items[index], ".".join(parts[1:])) if index < len(items) else None
        case list():
            return [get_json_path(item, path) for item in cast("list[object]", value)]
        case _:
            return None
