"""The `$ref` limit rejects deep schemas and accepts wide ones."""

import json
import random

import pytest

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.schema_refs import max_ref_depth
from exo_cli.engine.core.limits import check_generation
from exo_cli.engine.core.tasks import ChatMessage, ChatParams


def make_schema(edges, prefix="#/$defs/d"):
    """Return a schema in which definition i is an array of any of the definitions `edges[i]`."""
    definitions = {
        f"d{index}": {"items": {"anyOf": [{"$ref": f"{prefix}{child}"} for child in children]}} if children else {}
        for index, children in enumerate(edges)
    }
    return {"$ref": f"{prefix}0", "$defs": definitions}


def check(schema):
    check_generation(ChatParams(messages=(ChatMessage(role="user", content="hi"),), json_schema=json.dumps(schema)))


@pytest.mark.parametrize("children", [[], [601], [0]], ids=["flat", "shared definition", "recursive union"])
def test_many_shallow_definitions_are_accepted(children):
    check(make_schema([range(1, 601), *[children] * 600, []]))


@pytest.mark.parametrize("prefix", ["#/$defs/d", "#/%24defs/d", "urn:root#/$defs/d"])
@pytest.mark.parametrize("last", [[], [0]], ids=["chain", "cycle"])
def test_long_chains_are_rejected(prefix, last):
    schema = make_schema([*([index + 1] for index in range(300)), last], prefix) | {"$id": "urn:root"}
    for document in (schema, {"items": schema, **make_schema([[]] * 301)}):
        with pytest.raises(UsageError, match="ref chain"):
            check(document)


@pytest.mark.long
def test_bound_covers_every_path_of_random_graphs():
    def longest(edges, path):
        return max((1 + longest(edges, [*path, child]) for child in edges[path[-1]] if child not in path), default=0)

    rng = random.Random(0)
    for _ in range(300):
        edges = [rng.sample(range(10), rng.randrange(4)) for _ in range(10)]
        assert max_ref_depth(make_schema(edges)) >= 5 * longest(edges, [0]), edges
