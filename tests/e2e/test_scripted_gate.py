"""The scripted engine reads and writes any file, so only a node's own environment enables it."""

import pytest

pytestmark = pytest.mark.long


def test_neither_a_request_nor_a_peer_makes_a_node_run_a_script(new_home, script, tmp_path):
    ordinary, tester = new_home(), new_home()
    del ordinary.environment["EXO_SCRIPTED_ENGINE"]
    engine = f"scripted:{script(f'on load once {tmp_path}/written sleep 0')}"
    ordinary.exo("node", "start", "--engine", engine).failed(2, "unknown engine")
    ordinary.start(name="ordinary")
    ordinary.exo("place", "m", "--engine", engine).failed(2, "unknown engine")

    tester.start(peer=ordinary)
    refusal = tester.exo("place", "m", "--engine", engine, "--nodes", "ordinary")
    assert (refusal.code != 0, "unknown engine 'scripted'" in refusal.err) == (True, True), refusal.err
    assert not (tmp_path / "written").exists()
