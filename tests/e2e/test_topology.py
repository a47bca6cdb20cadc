"""`exo cluster topology` between two nodes on loopback. Cables are in tests/faults/test_link_selection.py."""

import pytest

from tests.support.output_schemas import validate_output

pytestmark = pytest.mark.long


def test_loopback_links_are_measured_on_request(new_home):
    first, second = new_home(), new_home()
    first.start(name="desk")
    second.start(peer=first, name="mini")
    assert [link["state"] for link in second.call("topology")["items"]] == ["unmeasured"] * 2
    result = second.exo("cluster", "topology", "--measure", "-o", "json").ok()
    links = validate_output(result.out)["items"]
    assert {(link["source_name"], link["address"], link["state"], link["selected"]) for link in links} == {
        ("desk", second.address, "up", True),
        ("mini", first.address, "up", True),
    }
    assert first.exo("cluster", "topology").ok().out.count("bit/s") == 2


def test_prefer_link_is_validated(new_home):
    home = new_home()
    home.exo("node", "start", "--prefer-link", "nope0").failed(2, "--prefer-link: unknown interface 'nope0'")
    home.exo("node", "start", "--prefer-link", "127.0.0.1", "--listen", home.address).failed(2, "has no effect")
