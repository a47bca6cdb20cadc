"""Each way in which a scripted rank can fail, in each phase. tests/e2e/test_faults.py and the simulator sample them."""

import itertools

import pytest

from tests.e2e.cluster import wait_until
from tests.faults.diagnosis import RECOVERY_SECONDS

pytestmark = pytest.mark.explore

FAULTS = ("raise broken", "block hard", "abort", "exit 3")
STARTUP_CASES = [
    ("connect", 2, 1),
    ("connect", 3, 0),
    *itertools.product(("load", "warmup"), (1, 3), (0,)),
    ("load", 3, 2),
]
"""(startup phase, world size, failing rank)."""
STALL_SECONDS = 6


@pytest.fixture(scope="module")
def cluster(new_home):
    """Three nodes with short stall and ring timeouts."""
    homes = [new_home() for _ in range(3)]
    for number, home in enumerate(homes):
        home.environment |= {"EXO_STALL_SECONDS": str(STALL_SECONDS), "EXO_RING_SECONDS": str(STALL_SECONDS)}
        home.start(**({"peer": homes[0]} if number else {}))
    wait_until(lambda: len(homes[0].nodes()) == len(homes), "three nodes")
    return homes


@pytest.fixture
def write_fault_script(script, tmp_path):
    """Return a function that writes an engine script in which `rank` hits `fault` once, at `line`."""

    def write(rank, line, fault):
        return script(f"rank {rank}:", line.format(f"once {tmp_path / 'done'} {fault}"), "always:", "token ok")

    return write


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(("phase", "ranks", "rank"), STARTUP_CASES)
def test_queued_chat_survives_runner_startup_fault(cluster, write_fault_script, phase, ranks, rank, fault):
    engine = write_fault_script(rank, f"on {phase} {{}}", fault)
    item = cluster[0].call("place", model="m", engine=f"scripted:{engine}", min_nodes=ranks)["item"]
    assert cluster[0].exo("chat", "hello", seconds=RECOVERY_SECONDS).ok().out == "ok\n"
    # A completed request clears the failure from the state, so only the log still has it.
    updates = (event for event in cluster[0].events("RunnerStatusUpdated") if event["runner_id"] in item["runners"])
    assert any(event["runner_status"]["type"] == "RunnerFailed" for event in updates)
    cluster[0].clear()
    assert [home.runner_processes() for home in cluster] == [[], [], []]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("tokens", [0, 6])
def test_generation_fault_fails_chat_only_if_the_runner_survives(cluster, write_fault_script, ranks, tokens, fault):
    """Only rank 0 generates in the scripted engine. The MLX tests cover faults on other ranks."""
    engine = write_fault_script(0, f"repeat {tokens} token x\n{{}}", fault)
    cluster[0].place("m", engine, min_nodes=ranks)
    result = cluster[0].exo("chat", "hello", seconds=RECOVERY_SECONDS)
    code, ending = (7, "") if fault.startswith("raise") else (0, "ok")
    assert (result.code, result.out.strip()) == (code, "x" * tokens + ending)
    answer = cluster[0].exo("chat", "hello", seconds=RECOVERY_SECONDS).ok().out
    assert answer == "x" * tokens + "ok\n"
    cluster[0].clear()
    assert [home.runner_processes() for home in cluster] == [[], [], []]
