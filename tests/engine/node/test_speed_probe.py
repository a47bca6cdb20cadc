"""When a node's speed is measured, and how the result is cached."""

import sys
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.node.speed_probe import SpeedProbe
from exo_cli.engine.rpc.handlers.speed import SpeedHandlers, list_unmeasured_nodes
from exo_cli.engine.system.home.paths import find_paths
from tests.support.builders import MIB, make_card, make_node_facts, make_place_command, make_state

SPEED = NodeSpeed(float16=1, int8=2, int4=3)


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setattr("exo_cli.engine.node.speed_probe.blas_environment", lambda *_: {})
    paths = find_paths({"EXO_HOME": str(tmp_path)})
    paths.cache.mkdir()
    return paths


async def start_twice(paths, program):
    probe, reports = SpeedProbe(paths, None, (sys.executable, "-c", program)), []

    async def report():
        reports.append(probe.speed)

    async with trio.open_nursery() as nursery:
        assert probe.start(nursery, report)
        assert probe.start(nursery, report)
    return probe, reports


async def test_speed_is_measured_once_per_configuration(paths):
    (paths.cache / "speed.json").write_text("{")
    assert (await start_twice(paths, f"print({SPEED.model_dump_json()!r})"))[1] == [SPEED]
    restarted, reports = await start_twice(paths, "exit(1)")
    assert (restarted.speed, reports) == (SPEED, [])
    assert SpeedProbe(paths, "stored").speed is None


@pytest.mark.parametrize("program", ["exit('no backend')", "print('{}')"])
async def test_failed_measurement_is_not_repeated(paths, program):
    probe, reports = await start_twice(paths, program)
    assert (probe.speed, reports, probe.start(None, None)) == (None, [], False)


@pytest.mark.parametrize(
    ("layer_mib", "options", "expected"),
    [
        (100, {}, []),
        (10, {"min_nodes": 2}, []),
        (100, {"min_nodes": 2}, ["a", "b"]),
        (100, {"strategy": "tensor"}, ["a", "b"]),
        (100, {"nodes": ("a", "b"), "layers": (6, 6)}, []),
        (10, {"strategy": "auto", "nodes": ("b", "c")}, ["b", "c"]),
        (10, {"strategy": "auto", "engine": "scripted"}, []),
    ],
)
def test_only_placements_that_depend_on_speed_measure_it(layer_mib, options, expected):
    state = make_state(nodes={name: make_node_facts(name) for name in "abc"})
    command = make_place_command(make_card(layer_bytes=layer_mib * MIB), **options)
    assert list_unmeasured_nodes(state, command, lists_all=False) == expected


async def test_placement_outlives_stuck_and_unreachable_nodes(autojump_clock):
    async def request_peer(*_):
        raise trio.BrokenResourceError

    state = make_state(nodes={name: make_node_facts(name) for name in "ab"})
    node = SimpleNamespace(node_id="a", state=state, start_speed_probe=lambda: True, request_peer=request_peer)
    assert await SpeedHandlers(node).measure_nodes(["a", "b"], 30) == ["a", "b"]
