"""Commands accept the names that the user has typed or seen."""

import pytest

from tests.support.fake_hub import write_stub_model

pytestmark = pytest.mark.long


def test_commands_accept_model_host_and_instance_names(new_home, script):
    home = new_home()
    write_stub_model(home.path / "models/org--Tiny")
    home.start(engine=script('token "yes"'), name="desk")
    first = home.exo("place", "tiny").ok().out.strip()
    for name in ("tiny", "desk"):
        home.exo("runners", "logs", name).ok()

    home.call("add_preset", name="brief", **{"from": "tiny"})
    home.exo("delete", "brief").failed(3, "preset for org/Tiny", f"exo delete {first}", "exo models rm brief")
    second = home.exo("place", "brief", "--new").ok().out.strip()
    assert home.exo("chat", "-m", second[:8], "-o", "json", "hi").ok().item["instance_id"] == second
    assert home.exo("delete", "brief").ok().out == f"deleted {second}\n"
    assert (home.paths.state / "last-model").read_text() == "org/Tiny\n"
    home.exo("chat", "-m", second, "hi").failed(3, "was deleted")
    assert home.call("instances", model="tiny")["matches"] == [first]
    assert [home.call("complete", kind=kind)["lines"][0] for kind in ("instance", "node")] == ["org/Tiny", "desk"]
