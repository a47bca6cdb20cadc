"""The invariant that a new instance fits its memory pools, checked through `exo replay --check`."""

import json

import pytest

from exo_cli.engine.core.events import ConditionRaised, InstanceCreated, InstanceDeleted, NodeJoined
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.protocol.log_format import encode_record
from tests.engine.replay.test_replay import make_header
from tests.support.builders import make_instance, make_record
from tests.support.households import GIB, HOUSEHOLDS, make_gpu, make_neighbor, make_pc

PC = make_pc("a", 32)
"""It has 28 GiB for models."""
WITHOUT_HOST = PC.model_copy(update={"host": None, "protocol": 4})


def join(*nodes):
    return [NodeJoined(node_id=facts.name, facts=facts, incarnation=1) for facts in nodes]


def create(instance_id, gib, node_ids=("a",), *, force=False, original_shards=None, **fields):
    """Build the creation of an instance that reserves `gib` on each node. None is a reservation that was not logged."""
    instance = make_instance(instance_id, node_ids)
    shards = tuple(shard.model_copy(update={"memory_bytes": gib and gib * GIB}) for shard in instance.shards)
    placement = Placement(placement_id=instance_id, force=force, original_shards=original_shards)
    return InstanceCreated(instance=instance.model_copy(update={"shards": shards, "placement": placement} | fields))


@pytest.fixture
def check(exo, tmp_path):
    """Return a function that writes events to a log, and returns its overcommitments and the exit code."""

    def run(*events):
        file = tmp_path / "events.log"
        records = (make_record(event, index) for index, event in enumerate(events))
        file.write_bytes(b"".join([make_header(), *map(encode_record, records)]))
        result = exo("replay", str(file), "--check", "-o", "json")
        findings = json.loads(result.out)["item"]["findings"]
        return [finding for finding in findings if finding["kind"] == "overcommitted_pool"], result.code

    return run


def test_placement_that_forgets_a_throttled_neighbor_fails_the_check(check):
    state = HOUSEHOLDS["shared-host"]()
    [held], [throttled] = state.instances.values(), state.conditions
    history = [
        *join(*(node.facts for node in state.nodes.values())),
        InstanceCreated(instance=held),
        ConditionRaised(condition=throttled),
    ]
    assert check(*history, create("i-split", 9, ("second", "laptop"))) == ([], 0)

    [finding], code = check(*history, create("i-new", 19, ("second",)), InstanceDeleted(instance_id="i-new"))
    assert (code, finding["id"], finding["since_index"], finding["remedy"]) == (1, "i-new", 5, "exo delete i-new")
    assert finding["why"].endswith("it needs 19.0 GiB of RAM on second, 10.0 GiB more than was available")


OLD = create("old", 20)
CASES = {
    "exact fit": ([*join(PC), OLD, create("new", 8)], False),
    "one node": ([*join(PC), OLD, create("new", 9)], True),
    "two ranks on one host": ([*join(PC, make_neighbor(PC, "b")), create("new", 15, "ab")], True),
    "two hosts": ([*join(PC, make_pc("b", 32)), create("new", 15, "ab")], False),
    "GPU": ([*join(make_pc("a", 64, make_gpu(12, runs_mlx=True))), create("new", 12)], True),
    "--max-memory": ([*join(make_pc("a", 32, max_memory_bytes=8 * GIB)), create("new", 9)], True),
    "forced": ([*join(PC), OLD, create("new", 20, force=True)], False),
    "after an eviction": ([*join(PC), OLD, InstanceDeleted(instance_id="old"), create("new", 20)], False),
    "move": ([*join(PC), OLD, create("new", 20, replaces="old", original_shards=OLD.instance.shards)], False),
    "drain": ([*join(PC, make_neighbor(PC, "b")), OLD, create("new", 20, "b", replaces="old")], True),
    "resumed alone": ([*join(PC), create("new", 30, is_resumed=True)], False),
    "resumed beside another": ([*join(PC), OLD, create("new", 20, is_resumed=True)], True),
    "unknown node": ([*join(PC), create("new", 99, "b")], False),
    "no host": ([*join(WITHOUT_HOST), OLD, create("new", 20)], True),
    "no force flag": ([*join(WITHOUT_HOST.model_copy(update={"protocol": None})), create("new", 99)], False),
    "no reservation": ([*join(PC), create("old", 28), create("new", None)], False),
    "no reservation of another": ([*join(PC), create("old", None), create("new", 28)], False),
}


@pytest.mark.parametrize(("events", "is_reported"), CASES.values(), ids=CASES)
def test_only_certain_overcommitment_is_reported(check, events, is_reported):
    findings, _ = check(*events)
    assert [finding["id"] for finding in findings] == ["new"] * is_reported
