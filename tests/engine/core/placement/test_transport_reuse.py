"""Which existing instances satisfy `--transport`."""

import pytest

from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from tests.support.builders import make_node_facts, make_place_command, make_state
from tests.support.reconciling import declare


@pytest.mark.parametrize(
    ("is_auto", "transport", "is_reused"), [(False, None, True), (True, None, True), (True, "tcp", False)]
)
def test_tls_reuses_only_an_encrypted_placement(is_auto, transport, is_reused):
    state = make_state(nodes={name: make_node_facts(name) for name in "ab"})
    instance = plan_placement(state, make_place_command(min_nodes=2, transport=transport)).to_instance("x")
    declare(state, instance, strategy="auto" if is_auto else None)
    assert bool(find_existing_instance(state, make_place_command(transport="tls"))) == is_reused
