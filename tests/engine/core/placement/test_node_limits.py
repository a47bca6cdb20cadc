"""Placement within a node's free disk space and its `--max-memory`."""

import pytest

from exo_cli.commands.node.options import parse_max_memory
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.events import InstanceCreated, NodeDownloadProgress
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.scheduler.marks import Need
from exo_cli.engine.core.scheduler.model_commands import decide_place
from exo_cli.engine.core.topology import is_significant_change
from tests.support.builders import (
    MIB,
    make_card,
    make_download,
    make_node_facts,
    make_place_command,
    make_state,
    node_memory,
)
from tests.support.reconciling import step

CARD = make_card()  # 12 layers of 10 MiB


def make_cluster(*free_mib):
    disks = zip("ab", free_mib, strict=True)
    return make_state(nodes={name: make_node_facts(name, free_disk_bytes=size * MIB) for name, size in disks})


@pytest.mark.parametrize(
    ("free_mib", "expected"),
    [((500, 500), {"a": 12}), ((50, 500), {"b": 12}), ((35, 95), {"a": 3, "b": 9}), ((0, 0), {"a": 12})],
)
def test_layers_go_where_the_disk_has_room(free_mib, expected):
    plan = plan_placement(make_cluster(*free_mib), make_place_command(CARD))
    assert {shard.node_id: len(shard.layers) for shard in plan.shards} == expected


def test_files_that_are_present_need_no_room():
    state = make_cluster(0, 500)
    state.downloads["a"] = {CARD.model_id: make_download("a", CARD.model_id, "Completed")}
    assert plan_placement(state, make_place_command(CARD)).node_ids == ("a",)


@pytest.mark.parametrize(("other_mib", "expected"), [(500, [("b",)]), (50, [])])
def test_instance_moves_off_a_full_disk_if_another_has_room(other_mib, expected):
    state = make_cluster(500, other_mib)
    [created] = decide_place(state, make_place_command(CARD, reschedule=True), "x", ())
    failure = make_download("a", CARD.model_id, "Failed", permanent=True, missing_disk_bytes=MIB)
    for event in (created, NodeDownloadProgress(download_progress=failure)):
        fold_event(state, event, 0, None)
    events = step(state, Need.RELOCATION, created.instance.placement_id)
    assert [event.instance.node_ids for event in events if isinstance(event, InstanceCreated)] == expected


def test_small_disk_changes_are_not_logged():
    old, near, far = (make_node_facts(free_disk_bytes=size * MIB) for size in (10_000, 9500, 9000))
    assert (is_significant_change(old, near), is_significant_change(old, far)) == (False, True)


@pytest.mark.parametrize(("limit_mib", "usable_mib"), [(100, 100), (8000, 7936), (9000, 7936)])
def test_max_memory_caps_what_is_usable(limit_mib, usable_mib):
    state = make_state(nodes={"a": make_node_facts(max_memory_bytes=limit_mib * MIB)})
    assert node_memory(state)["a"].usable_bytes == usable_mib * MIB
    if limit_mib == 100:
        assert "a: started with --max-memory" in plan_placement(state, make_place_command(CARD)).reason


@pytest.mark.parametrize("text", ["0", "16", "-1GB", "half", ""])
def test_invalid_max_memory_is_a_usage_error(text):
    with pytest.raises(UsageError, match="--max-memory"):
        parse_max_memory(text)
