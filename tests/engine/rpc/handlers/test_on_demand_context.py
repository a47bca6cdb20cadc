"""The context of an instance that one request's minimum causes to be placed."""

import pytest

from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.rpc.handlers.on_demand_context import select_shared_context
from tests.engine.core.placement.test_context_length import CARD, required_bytes
from tests.support.builders import make_node_facts, make_place_command, make_state


@pytest.mark.parametrize(
    ("fitting_tokens", "min_tokens", "expected"),
    [
        (70_000, 2048, 32_768),
        (70_000, 33_000, 65_536),
        (50_000, 33_000, 49_268),
        (33_000, 33_000, 33_000),
        (20_000, 33_000, 33_000),
        (100_000, 70_000, 100_000),
        (100_000, 10**6, 100_000),
    ],
)
def test_context_is_at_least_the_default_and_leaves_room_to_grow(fitting_tokens, min_tokens, expected):
    facts = make_node_facts("a", memory_bytes=0, memory_available_bytes=required_bytes(fitting_tokens))
    assert (
        select_shared_context(
            make_state(nodes={"a": facts}), PlacementRequest.for_command(make_place_command(CARD)), min_tokens
        )
        == expected
    )
