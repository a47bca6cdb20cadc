"""Random JSON schemas with short values, so that a model with random weights can complete them."""

from random import Random
from typing import Any

Schema = dict[str, Any]
_WORDS = ["name", "né", "a b", 'say "x"', "items", "x\\y", "日本", "0"]
_PATTERNS = ["^[a-f]{1,4}$", "^(on|off)$", r"^\d{2}-\d{2}$", "^é?x$"]
_FORMATS = ["date", "date-time", "time", "uuid", "ipv4"]


def random_schema(dice: Random, depth: int = 2) -> Schema:
    """Return a random schema nested at most `depth` levels deep."""
    generators = [_string, _string, _number, _number, _word, _plain]
    return dice.choice([*generators, *([_array, _thing, _thing, _thing, _either, _named] if depth else [])])(
        dice, depth
    )


def _string(dice: Random, _depth: int) -> Schema:
    min_length = dice.randint(0, 3)
    return dice.choice(
        [
            {"type": "string", "minLength": min_length, "maxLength": min_length + dice.randint(0, 6)},
            {"type": "string", "pattern": dice.choice(_PATTERNS)},
            {"type": "string", "format": dice.choice(_FORMATS)},
        ]
    )


def _number(dice: Random, _depth: int) -> Schema:
    minimum = dice.randint(-500, 500)
    kind, bound = dice.choice(["integer", "number"]), dice.choice(["maximum", "exclusiveMaximum"])
    return dice.choice([{"type": kind}, {"type": kind, "minimum": minimum, bound: minimum + dice.randint(1, 2000)}])


def _word(dice: Random, _depth: int) -> Schema:
    values = dice.sample([*_WORDS, 7, -1.5, True, None, ["x", 1], {"a": None}], 3)
    return dice.choice([{"enum": values}, {"const": values[0]}])


def _plain(dice: Random, _depth: int) -> Schema:
    return {"type": dice.choice(["boolean", "null", ["boolean", "integer"]])}


def _array(dice: Random, depth: int) -> Schema:
    minimum = dice.randint(0, 2)
    prefix_items = {"prefixItems": [random_schema(dice, depth - 1)]} if dice.random() < 0.3 else {}
    items = random_schema(dice, depth - 1)
    return {
        "type": "array",
        **prefix_items,
        "items": items,
        "minItems": minimum,
        "maxItems": minimum + dice.randint(0, 2),
    }


def _thing(dice: Random, depth: int) -> Schema:
    names = dice.sample(_WORDS, dice.randint(0, 4))
    fields = {name: random_schema(dice, depth - 1) for name in names}
    required = dice.sample(names, dice.randint(0, len(names)))
    return {"type": "object", "properties": fields, "required": required, "additionalProperties": False}


def _either(dice: Random, depth: int) -> Schema:
    return {"anyOf": [random_schema(dice, depth - 1), random_schema(dice, depth - 1)]}


def _named(dice: Random, depth: int) -> Schema:
    """Return a `$ref` schema with its own `$id`, so the reference resolves at any nesting level."""
    name = f"n{dice.randrange(10**9)}"
    return {"$id": f"urn:{name}", "$defs": {name: random_schema(dice, depth - 1)}, "$ref": f"#/$defs/{name}"}
