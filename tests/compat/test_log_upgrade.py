"""A node that opens a log of 0.9.0 or 0.10.0 continues from all of its state, with its revisions and tunings."""

import shutil
from contextlib import closing

import pytest

from exo_cli.engine.core.protocol.log_format import LOG_FORMAT_VERSION
from exo_cli.engine.node.bootstrap import open_log
from tests.compat.fixtures import (
    FORMAT_10_FIELD,
    FORMAT_11_FIELD,
    V0_9,
    V0_10,
    assert_keeps_values,
    read_fixture,
    run_exo_json,
)

REPLAYS = read_fixture("replays.json.zst", V0_9) | read_fixture("replays.json.zst", V0_10)


@pytest.mark.parametrize("name", REPLAYS)
def test_node_continues_from_the_released_state(tmp_path, name):
    data = shutil.copytree(V0_9.parent / name / "data", tmp_path / "data")
    log, state = open_log(data / "log", (data / "node-id").read_text().strip(), fsync=False)
    with closing(log):
        assert log.header.format == LOG_FORMAT_VERSION
    dropped = FORMAT_10_FIELD if name.startswith(V0_9.name) else FORMAT_11_FIELD
    assert_keeps_values(state.dump(), REPLAYS[name]["replay"]["state"], dropped=dropped)
    assert run_exo_json("replay", data / "log", "--strict")["item"]["state_hash"] == state.hash()
