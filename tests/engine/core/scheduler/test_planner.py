"""Planner rules: cases derived from upstream exo, edge cases and deadlock recovery."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import pytest

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.scheduler.planner import RULES, Action, LocalState, plan_next_action
from exo_cli.engine.core.state import Failures, State
from exo_cli.engine.core.tasks import ImageEdits, ImageGeneration, TaskStatus
from tests.support.builders import (
    make_card,
    make_download,
    make_instance,
    make_local_state,
    make_state,
    make_status,
    make_task,
)

SINGLE_RANK = make_instance("i", ("a",))
TWO_RANKS = make_instance("i", ("a", "b"))
THREE_RANKS = make_instance("i", ("a", "b", "c"))


def format_action(action: Action | None) -> str:
    if action is None:
        return "None"
    target = getattr(action, "runner_id", None) or getattr(action, "model_id", None) or action.task_id
    return f"{action.type} {target}"


@dataclass(frozen=True)
class PlannerCase:
    """The planner's input on `node` and the expected action. Runners map runner IDs to status names."""

    id: str
    instance: Instance | None
    node: str
    local_runners: Mapping[str, str]
    remote_runners: Mapping[str, str]
    downloaded_on: Iterable[str]
    expected: str
    tasks: tuple[str, ...] = ()
    admitted: Mapping[str, TaskStatus] = field(default_factory=dict)

    def run(self) -> str:
        instances = [self.instance] if self.instance else []
        state = make_state(
            instances=instances,
            runners={**self.local_runners, **self.remote_runners},
            downloads=[make_download(node_id) for node_id in self.downloaded_on],
        )
        local = make_local_state(self.node, state, self.local_runners)
        admitted = {task_id: make_task(task_id, status=status) for task_id, status in self.admitted.items()}
        return format_action(plan_next_action(local, state, admitted, now=1000.0))


PENDING = {"t": TaskStatus.PENDING}
CASES = [
    PlannerCase("model missing", SINGLE_RANK, "a", {"i-0": "Idle"}, {}, "", "DownloadModel tiny"),
    PlannerCase("group connected", TWO_RANKS, "a", {"i-0": "Connected"}, {"i-1": "Connected"}, "ab", "LoadModel i-0"),
    PlannerCase("single rank downloaded", SINGLE_RANK, "a", {"i-0": "Idle"}, {}, "a", "LoadModel i-0"),
    PlannerCase("sibling download missing", TWO_RANKS, "a", {"i-0": "Connected"}, {"i-1": "Connected"}, "a", "None"),
    PlannerCase(
        "sibling download finished", TWO_RANKS, "a", {"i-0": "Connected"}, {"i-1": "Connected"}, "ab", "LoadModel i-0"
    ),
    PlannerCase("instance deleted", None, "a", {"i-0": "Ready"}, {}, "a", "Shutdown i-0"),
    PlannerCase("sibling failed", TWO_RANKS, "a", {"i-0": "Ready"}, {"i-1": "Failed"}, "ab", "Shutdown i-0"),
    PlannerCase("runner missing", SINGLE_RANK, "a", {}, {}, "", "CreateRunner i-0"),
    PlannerCase("ready without tasks", SINGLE_RANK, "a", {"i-0": "Ready"}, {}, "a", "None"),
    PlannerCase("instance on other node", make_instance("i", ("b",)), "a", {}, {}, "", "None"),
    PlannerCase(
        "task pending", TWO_RANKS, "a", {"i-0": "Ready"}, {"i-1": "Ready"}, "ab", "TextGeneration t", admitted=PENDING
    ),
    PlannerCase(
        "task pending, sibling not ready",
        TWO_RANKS,
        "a",
        {"i-0": "Running"},
        {"i-1": "Loaded"},
        "ab",
        "None",
        admitted=PENDING,
    ),
    PlannerCase("running without tasks", TWO_RANKS, "a", {"i-0": "Running"}, {"i-1": "Running"}, "ab", "None"),
    PlannerCase(
        "middle rank warms up",
        THREE_RANKS,
        "b",
        {"i-1": "Loaded"},
        {"i-0": "Loaded", "i-2": "WarmingUp"},
        "abc",
        "StartWarmup i-1",
    ),
    PlannerCase(
        "rank 0 warms up last", TWO_RANKS, "a", {"i-0": "Loaded"}, {"i-1": "WarmingUp"}, "ab", "StartWarmup i-0"
    ),
    PlannerCase("rank 0 before sibling warmup", TWO_RANKS, "a", {"i-0": "Loaded"}, {"i-1": "Loaded"}, "ab", "None"),
    PlannerCase(
        "rank 0 after sibling warmup", TWO_RANKS, "a", {"i-0": "Loaded"}, {"i-1": "WarmingUp"}, "ab", "StartWarmup i-0"
    ),
    PlannerCase("last rank warms up", TWO_RANKS, "b", {"i-1": "Loaded"}, {"i-0": "WarmingUp"}, "ab", "StartWarmup i-1"),
    PlannerCase("sibling still loading", TWO_RANKS, "a", {"i-0": "Loaded"}, {"i-1": "Loading"}, "ab", "None"),
    PlannerCase("all ranks loaded", TWO_RANKS, "a", {"i-0": "Loaded"}, {"i-1": "Loaded"}, "ab", "None"),
    # Group formation and sibling failures.
    PlannerCase("connect 0 of 2", TWO_RANKS, "a", {"i-0": "Idle"}, {"i-1": "Idle"}, "ab", "ConnectToGroup i-0"),
    PlannerCase("connect 1 of 2, too early", TWO_RANKS, "b", {"i-1": "Idle"}, {"i-0": "Idle"}, "ab", "None"),
    PlannerCase("connect 1 of 2", TWO_RANKS, "b", {"i-1": "Idle"}, {"i-0": "Connecting"}, "ab", "ConnectToGroup i-1"),
    PlannerCase("sibling failed, no local runner", TWO_RANKS, "a", {}, {"i-1": "Failed"}, "ab", "None"),
    PlannerCase("both ranks failed", TWO_RANKS, "a", {}, {"i-0": "Failed", "i-1": "Failed"}, "ab", "CreateRunner i-0"),
    PlannerCase("sibling missing from the state", TWO_RANKS, "a", {"i-0": "Idle"}, {}, "ab", "None"),
    PlannerCase(
        "sibling missing, task waits", TWO_RANKS, "a", {"i-0": "Connecting"}, {}, "ab", "Shutdown i-0", admitted=PENDING
    ),
    PlannerCase(
        "middle rank connects first",
        THREE_RANKS,
        "b",
        {"i-1": "Idle"},
        {"i-0": "Idle", "i-2": "Idle"},
        "abc",
        "ConnectToGroup i-1",
    ),
    PlannerCase(
        "last rank waits for all siblings",
        THREE_RANKS,
        "c",
        {"i-2": "Idle"},
        {"i-0": "Connecting", "i-1": "Idle"},
        "abc",
        "None",
    ),
    PlannerCase(
        "load while a sibling loads", TWO_RANKS, "b", {"i-1": "Connected"}, {"i-0": "Loaded"}, "ab", "LoadModel i-1"
    ),
    PlannerCase(
        "model missing after connect",
        TWO_RANKS,
        "a",
        {"i-0": "Connected"},
        {"i-1": "Connected"},
        "b",
        "DownloadModel tiny",
    ),
    # Upstream exo deadlocks here: a sibling restarted after the local runner joined the group.
    *(
        PlannerCase(
            f"stale group: {own}, sibling {sibling}",
            TWO_RANKS,
            "a",
            {"i-0": own},
            {"i-1": sibling},
            "ab",
            "Shutdown i-0",
        )
        for own in ("Connected", "Loading", "Loaded", "WarmingUp", "Ready", "Running")
        for sibling in ("Idle", "ShuttingDown")
    ),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id)
def test_planner_selects_expected_action(case):
    assert case.run() == case.expected


def test_create_and_shutdown_actions_carry_instance_id():
    state = make_state(instances=[SINGLE_RANK])
    action = plan_next_action(LocalState("a"), state, {}, 0.0)
    assert action is not None
    assert action.instance_id == "i"
    # An orphaned runner is shut down under the ID of its deleted instance.
    shutdown = plan_next_action(make_local_state("a", state, {"x-0": "Ready"}), make_state(), {}, 0.0)
    assert shutdown is not None
    assert (shutdown.type, shutdown.instance_id) == ("Shutdown", "x")


def make_ready_two_rank_state(node: str = "a") -> tuple[State, LocalState]:
    state = make_state(
        instances=[TWO_RANKS],
        runners={"i-0": "Ready", "i-1": "Ready"},
        downloads=[make_download("a"), make_download("b")],
    )
    return state, make_local_state(node, state, {"i-0" if node == "a" else "i-1": "Ready"})


@pytest.mark.parametrize("kind", [None, ImageGeneration, ImageEdits])
def test_task_is_forwarded_unchanged_and_only_once(kind):
    state, local = make_ready_two_rank_state()
    task = kind(task_id="t", instance_id="i") if kind else make_task()
    assert plan_next_action(local, state, {"t": task}, 0.0) is task
    local.runners["i-0"].forwarded.add("t")
    assert plan_next_action(local, state, {"t": task}, 0.0) is None, "a task is forwarded once"


def test_task_for_other_instance_is_not_forwarded():
    state, local = make_ready_two_rank_state()
    assert plan_next_action(local, state, {"t": make_task(instance_id="j")}, 0.0) is None


def test_finished_tasks_are_not_forwarded():
    state, local = make_ready_two_rank_state()
    finished_tasks = {
        str(status): make_task(str(status), status=status)
        for status in TaskStatus
        if status not in {"Pending", "Running"}
    }
    finished_tasks.pop("Cancelled")
    assert plan_next_action(local, state, finished_tasks, 0.0) is None


def test_loaded_runner_shuts_down_when_sibling_is_idle():
    """Upstream exo plans no action here and deadlocks."""
    state = make_state(
        instances=[TWO_RANKS],
        runners={"i-0": "Idle", "i-1": "Loaded"},
        downloads=[make_download("a"), make_download("b")],
    )
    assert (
        format_action(plan_next_action(make_local_state("b", state, {"i-1": "Loaded"}), state, {}, 0.0))
        == "Shutdown i-1"
    )


@pytest.mark.parametrize(("connected_attempt", "expected"), [(1, "None"), (0, "Shutdown i-0")])
def test_idle_sibling_causes_shutdown_only_if_its_attempt_changed(connected_attempt, expected):
    """The ring can connect before the sibling's Connecting status reaches the log."""
    state = make_state(
        instances=[TWO_RANKS],
        runners={"i-0": "Connecting", "i-1": "Idle"},
        downloads=[make_download("a"), make_download("b")],
    )
    local = make_local_state("a", state, {"i-0": "Connected"})
    local.runners["i-0"].group_attempts = {"i-1": connected_attempt}
    assert format_action(plan_next_action(local, state, {}, 0.0)) == expected


@pytest.mark.parametrize(
    ("connecting_since", "expected", "sibling_action"), [(8, "ConnectToGroup i-0", "None"), (5, "None", "Shutdown i-1")]
)
def test_restarted_runner_waits_for_stale_sibling_to_restart(connecting_since, expected, sibling_action):
    state = make_state(instances=[TWO_RANKS], runners={"i-0": "Idle", "i-1": "Connecting"})
    for runner_id, since in (("i-0", 7), ("i-1", connecting_since)):
        state.runners[runner_id] = replace(state.runners[runner_id], since_index=since, attempt=5)
    idle, connecting = (
        make_local_state("a", state, {"i-0": "Idle"}),
        make_local_state("b", state, {"i-1": "Connecting"}),
    )
    connecting.runners["i-1"].group_attempts = {"i-0": 5}
    for local in (idle, connecting):
        local.downloading.add("tiny")
    assert format_action(plan_next_action(idle, state, {}, 0.0)) == expected
    assert format_action(plan_next_action(connecting, state, {}, 0.0)) == sibling_action, "both ranks would deadlock"


def test_cancelling_forwarded_task_has_highest_priority():
    state, local = make_ready_two_rank_state()
    state.instances["new"] = make_instance("new", ("a",))
    cancelled = {"t": make_task(status=TaskStatus.CANCELLED)}
    assert format_action(plan_next_action(local, state, cancelled, 0.0)) == "CreateRunner new-0", (
        "the task was never forwarded"
    )
    local.runners["i-0"].forwarded.add("t")
    action = plan_next_action(local, state, cancelled, 0.0)
    assert action is not None
    assert action.type == "CancelTask"
    local.runners["i-0"].cancelled.add("t")
    assert format_action(plan_next_action(local, state, cancelled, 0.0)) == "CreateRunner new-0"


def test_rules_are_in_priority_order():
    assert list(RULES) == [
        "cancel tasks",
        "kill runner",
        "create runner",
        "download model",
        "connect group",
        "load model",
        "warm up",
        "forward pending tasks",
    ]


@pytest.mark.parametrize("status", ["Idle", "Connected", "Loaded"])
def test_pending_runner_command_is_not_repeated(status):
    instance = SINGLE_RANK if status != "Connected" else TWO_RANKS
    state = make_state(
        instances=[instance],
        runners={f"i-{rank}": status for rank in range(len(instance.shards))},
        downloads=[make_download("a"), make_download("b")],
    )
    local = make_local_state("a", state, {"i-0": status})
    assert plan_next_action(local, state, {}, 0.0) is not None
    local.runners["i-0"].pending_command = "something"
    assert plan_next_action(local, state, {}, 0.0) is None


def test_local_runner_status_overrides_replicated_status():
    state = make_state(
        instances=[TWO_RANKS],
        runners={"i-0": "Idle", "i-1": "Connecting"},
        downloads=[make_download("a"), make_download("b")],
    )
    assert plan_next_action(make_local_state("a", state, {"i-0": "Connecting"}), state, {}, 0.0) is None


def test_starting_runner_gets_no_action():
    state = make_state(instances=[SINGLE_RANK])
    assert plan_next_action(make_local_state("a", state, {"i-0": ""}), state, {}, 0.0) is None


def test_download_is_skipped_while_active_backing_off_or_blocked():
    state = make_state(instances=[SINGLE_RANK], runners={"i-0": "Idle"}, downloads=[make_download("a", kind="Failed")])
    local = make_local_state("a", state, {"i-0": "Idle"})
    assert format_action(plan_next_action(local, state, {}, 0.0)) == "DownloadModel tiny"
    local.downloading.add("tiny")
    assert plan_next_action(local, state, {}, 0.0) is None
    local.downloading.clear()
    local.download_backoff.record_failure("tiny", 0.0)
    assert plan_next_action(local, state, {}, 0.4) is None
    assert format_action(plan_next_action(local, state, {}, 0.5)) == "DownloadModel tiny"
    local.download_backoff.block("tiny")
    assert plan_next_action(local, state, {}, 1e9) is None


def test_orphaned_runner_does_not_start_download():
    """The executor would drop the download, and the next placement of the model would wait forever."""
    local = make_local_state("a", make_state(instances=[SINGLE_RANK]), {"i-0": "Idle"})
    assert format_action(plan_next_action(local, make_state(), {}, 0.0)) == "Shutdown i-0"
    local.runners["i-0"].pending_command = "Shutdown"
    assert plan_next_action(local, make_state(), {}, 0.0) is None


@pytest.mark.parametrize("status", ["Idle", "Ready"])
@pytest.mark.parametrize("nodes", [("b",), ("a", "b")])
def test_runner_shuts_down_when_new_master_places_instance_differently(nodes, status):
    """Instance IDs derive from command IDs, so a retry after failover can reuse an ID with different shards."""
    local = make_local_state("a", make_state(instances=[SINGLE_RANK]), {"i-0": status})
    state = make_state(instances=[make_instance("i", nodes)], runners={"i-0": "Ready"})
    assert format_action(plan_next_action(local, state, {}, 0.0)) == "Shutdown i-0"
    local.runners["i-0"].pending_command = "Shutdown"
    assert plan_next_action(local, state, {}, 0.0) is None


def test_missing_shard_layers_are_downloaded_before_any_rank_loads():
    wrong, right = (make_download("b", layers=(layers,)) for layers in ((0, 6), (6, 12)))
    runners = {"i-0": "Connected", "i-1": "Connected"}
    for download, expected in ((wrong, {"a": "None", "b": "DownloadModel tiny"}), (right, {"a": "LoadModel i-0"})):
        state = make_state(instances=[TWO_RANKS], runners=runners, downloads=[make_download("a"), download])
        for node_id, action in expected.items():
            local_runners = {"i-0" if node_id == "a" else "i-1": "Connected"}
            assert (
                format_action(plan_next_action(make_local_state(node_id, state, local_runners), state, {}, now=0.0))
                == action
            )


def test_two_instances_share_one_download():
    card = make_card()
    state = make_state(instances=[make_instance("i", ("a",), card), make_instance("j", ("a",), card)])
    local = make_local_state("a", state, {"i-0": "Idle", "j-0": "Idle"})
    assert format_action(plan_next_action(local, state, {}, 0.0)) == "DownloadModel tiny"
    local.downloading.add("tiny")
    assert plan_next_action(local, state, {}, 0.0) is None


def test_load_waits_for_runners_of_deleted_instances_to_exit():
    state = make_state(
        instances=[SINGLE_RANK], runners={"i-0": "Idle", "gone-0": "ShuttingDown"}, downloads=[make_download("a")]
    )
    local = make_local_state("a", state, {"i-0": "Idle", "gone-0": "ShuttingDown"})
    local.runners["gone-0"].pending_command = "Shutdown"
    assert plan_next_action(local, state, {}, 0.0) is None
    del local.runners["gone-0"]
    assert format_action(plan_next_action(local, state, {}, 0.0)) == "LoadModel i-0"


def test_runner_creation_waits_for_backoff():
    state = make_state(instances=[SINGLE_RANK])
    local = LocalState("a")
    local.start_backoff.record_failure("i", 10.0)
    assert plan_next_action(local, state, {}, 10.4) is None
    assert format_action(plan_next_action(local, state, {}, 10.5)) == "CreateRunner i-0"


def make_failed_runner_state(count: int) -> tuple[State, LocalState]:
    state = make_state(instances=[SINGLE_RANK], runners={"i-0": make_status("Failed", error_message="boom")})
    state.failures["i"] = Failures(count=count, last_index=9, runner_id="i-0", terminal=count >= 5)
    local = make_local_state("a", state, {"i-0": "Failed"})
    return state, local


def test_failed_runner_shuts_down_after_report_is_acknowledged():
    state, local = make_failed_runner_state(1)
    local.unlogged_runners.add("i-0")
    assert plan_next_action(local, state, {}, 0.0) is None
    local.unlogged_runners.clear()
    assert format_action(plan_next_action(local, state, {}, 0.0)) == "Shutdown i-0"


def test_terminally_failed_runner_is_neither_removed_nor_recreated():
    state, local = make_failed_runner_state(5)
    assert plan_next_action(local, state, {}, 1e9) is None
    local.runners.clear()
    assert plan_next_action(local, state, {}, 1e9) is None, "the runner must not be recreated"
    del state.failures["i"]
    assert format_action(plan_next_action(local, state, {}, 1e9)) == "CreateRunner i-0"


def test_siblings_of_terminally_failed_runner_stop_and_are_not_recreated():
    state = make_state(instances=[TWO_RANKS], runners={"i-0": "Ready", "i-1": "Failed"})
    state.failures["i"] = Failures(count=5, last_index=9, runner_id="i-1", terminal=True)
    local = make_local_state("a", state, {"i-0": "Ready"})
    assert format_action(plan_next_action(local, state, {}, 0.0)) == "Shutdown i-0"
    local.runners.clear()
    del state.runners["i-0"]
    assert plan_next_action(local, state, {}, 1e9) is None


def test_restart_applies_only_to_targeted_attempt():
    state = make_state(instances=[SINGLE_RANK], runners={"i-0": "ShuttingDown"}, downloads=[make_download("a")])
    local = make_local_state("a", state, {"i-0": "Ready"})
    assert format_action(plan_next_action(local, state, {}, 0.0)) == "Shutdown i-0"
    local.runners["i-0"].attempt = 2
    assert plan_next_action(local, state, {}, 0.0) is None


def test_shutdown_is_requested_once():
    local = make_local_state("a", make_state(), {"i-0": "Ready"})
    local.runners["i-0"].pending_command = "Shutdown"
    assert plan_next_action(local, make_state(), {}, 0.0) is None


@pytest.mark.parametrize("instance", [SINGLE_RANK, TWO_RANKS, THREE_RANKS])
def test_no_action_when_all_runners_are_ready(instance):
    runners = dict.fromkeys(instance.runner_ids, "Ready")
    state = make_state(
        instances=[instance], runners=runners, downloads=[make_download(node_id) for node_id in instance.node_ids]
    )
    for shard in instance.shards:
        assert (
            plan_next_action(make_local_state(shard.node_id, state, {shard.runner_id: "Ready"}), state, {}, 0.0) is None
        )
