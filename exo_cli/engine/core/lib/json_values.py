"""Inside: what stands at a path (`runners.0`, `.nodes.n-a.facts.name`) in plain values.

Half a surrogate pair in JSON from outside, such as a cut-off emoji: a character to Python, and no text to write.

Law: what comes out of `paired` can be encoded.

Changes: where two plain values differ.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, cast

Change = tuple[str, object, object]


def changes_between(before: object, now: object, path: str = "") -> Iterator[Change]:
    """The paths at which two plain values differ, with both; None is nothing."""
    if isinstance(before, dict) and isinstance(now, dict):
        ones, others = cast("dict[str, object]", before), cast("dict[str, object]", now)
        for name in sorted(ones.keys() | others.keys()):
            yield from changes_between(ones.get(name), others.get(name), f"{path}.{name}" if path else name)
    elif isinstance(before, list) and isinstance(now, list):
        lists = cast("list[object]", before), cast("list[object]", now)
        for place in range(max(map(len, lists))):
            one, other = (each[place] if place < len(each) else None for each in lists)
            yield from changes_between(one, other, f"{path}[{place}]")
    elif before != now:
        yield path, before, now


SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
"""JSON in which this is not found has none."""


def paired(value: Any) -> Any:
    """The same, with a mark in place of every surrogate that is alone."""
    text = json.dumps(value, ensure_ascii=False)
    return json.loads(text.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))


def at(thing: object, path: str) -> object:
    """What stands at a path; of a list that of each of its things, or of one by its number. None: nothing does.

    A key may have dots in it, as names of models do.
    """
    parts = path.removeprefix(".").split(".")
    if parts == [""]:
        return thing
    match thing:
        case dict():
            keys = cast("dict[str, object]", thing)
            for end in range(1, len(parts) + 1):
                if (key := ".".join(parts[:end])) in keys:
                    return at(keys[key], ".".join(parts[end:]))
            return None
        case list() if parts[0].isdecimal():
            one = cast("list[object]", thing)[int(parts[0]) :][:1]
            return at(one[0], ".".join(parts[1:])) if one else None
        case list():
            return [at(each, path) for each in cast("list[object]", thing)]
        case _:
            return None
