"""Random JSON schemas with short values, so that a model with random weights can complete them."""

from random import Random
from typing import Any

Schema = dict[str, Any]
_STRINGS = ["name", "né", "a b", 'say "x"', "items", "x\\y", "日本", "0"]
_PATTERNS = ["^[a-f]{1,4}$", "^(on|off)$", r"^\d{2}-\d{2}$", "^é?x$"]
_FORMATS = ["date", "date-time", "time", "uuid", "ipv4"]


def random_schema(rng: Random, depth: int = 2) -> Schema:
    """Return a random schema nested at most `depth` levels deep."""
    generators = [_random_string, _random_string, _random_number, _random_number, _random_enum, _random_primitive]
    return rng.choice(
        [
            *generators,
            *(
                [_random_array, _random_object, _random_object, _random_object, _random_any_of, _random_ref]
                if depth
                else []
            ),
        ]
    )(rng, depth)


def _random_string(rng: Random, _depth: int) -> Schema:
    min_length = rng.randint(0, 3)
    return rng.choice(
        [
            {"type": "string", "minLength": min_length, "maxLength": min_length + rng.randint(0, 6)},
            {"type": "string", "pattern": rng.choice(_PATTERNS)},
            {"type": "string", "format": rng.choice(_FORMATS)},
        ]
    )


def _random_number(rng: Random, _depth: int) -> Schema:
    minimum = rng.randint(-500, 500)
    kind, bound = rng.choice(["integer", "number"]), rng.choice(["maximum", "exclusiveMaximum"])
    return rng.choice([{"type": kind}, {"type": kind, "minimum": minimum, bound: minimum + rng.randint(1, 2000)}])


def _random_enum(rng: Random, _depth: int) -> Schema:
    values = rng.sample([*_STRINGS, 7, -1.5, True, None, ["x", 1], {"a": None}], 3)
    return rng.choice([{"enum": values}, {"const": values[0]}])


def _random_primitive(rng: Random, _depth: int) -> Schema:
    return {"type": rng.choice(["boolean", "null", ["boolean", "integer"]])}


def _random_array(rng: Random, depth: int) -> Schema:
    minimum = rng.randint(0, 2)
    prefix_items = {"prefixItems": [random_schema(rng, depth - 1)]} if rng.random() < 0.3 else {}
    items = random_schema(rng, depth - 1)
    return {
        "type": "array",
        **prefix_items,
        "items": items,
        "minItems": minimum,
        "maxItems": minimum + rng.randint(0, 2),
    }


def _random_object(rng: Random, depth: int) -> Schema:
    names = rng.sample(_STRINGS, rng.randint(0, 4))
    fields = {name: random_schema(rng, depth - 1) for name in names}
    required = rng.sample(names, rng.randint(0, len(names)))
    return {"type": "object", "properties": fields, "required": required, "additionalProperties": False}


def _random_any_of(rng: Random, depth: int) -> Schema:
    return {"anyOf": [random_schema(rng, depth - 1), random_schema(rng, depth - 1)]}


def _random_ref(rng: Random, depth: int) -> Schema:
    """Return a `$ref` schema with its own `$id`, so the reference resolves at any nesting level."""
    name = f"n{rng.randrange(10**9)}"
    return {"$id": f"urn:{name}", "$defs": {name: random_schema(rng, depth - 1)}, "$ref": f"#/$defs/{name}"}
