"""One incident per fault: conditions and their symptoms, recurrence, independent faults and retirement.

A number among the events of a log is a pause in seconds.
"""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core import events
from exo_cli.engine.core.failure_causes import NON_FINITE_LOGITS
from exo_cli.engine.core.health import Condition, ConditionKind, diagnose_condition
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import MAX_INCIDENTS, IncidentTracker
from exo_cli.engine.core.replay.root_cause import group_by_root_cause
from exo_cli.engine.replay.incident_report import describe_incidents
from exo_cli.ui.replay_incidents import format_incident_list
from tests.commands.replay.test_incidents import (
    CLUSTER,
    CRASH,
    DISK_FULL,
    HOSTS,
    LOSS,
    MODEL,
    NEW_ADDRESS,
    RESET,
    RESUME,
    SERVING,
    STOP,
    join,
    link,
    place,
    ready,
    report,
)
from tests.support.builders import make_download

START = datetime(2026, 1, 1, tzinfo=UTC)


def fold_steps(*steps):
    fold, at = LogFold(), START
    for step in steps:
        if isinstance(step, int):
            at += timedelta(seconds=step)
        else:
            fold.feed(events.Record(index=fold.state.index + 1, term=1, at=at, by=events.By(node="n-a"), event=step))
    assert IncidentTracker.load(fold.incidents.dump()) == fold.incidents
    return fold


def replay(*steps):
    return describe_incidents(fold_steps(*steps), "-")


def summarize(*steps):
    return [(item["kind"], item["node_id"], item["status"]) for item in replay(*steps)]


def raised(kind, node_id="n-b", peer_id=None, **fields):
    fields = {"observer_id": peer_id or node_id, **fields}
    return events.ConditionRaised(condition=Condition(kind=kind, node_id=node_id, peer_id=peer_id, **fields))


def cleared(event):
    return events.ConditionCleared(condition=event.condition)


def lost(node_id="n-b", reason="silent"):
    return events.NodeTimedOut(node_id=node_id, reason=reason)


def stopping(node_id):
    return events.NodeGatheredInfo(node_id=node_id, facts=join(node_id).facts.model_copy(update={"is_stopping": True}))


def client_joined(incarnation):
    facts = join("n-c", address=f"10.0.0.{incarnation}:7000").facts.model_copy(update={"is_client": True})
    return events.NodeJoined(node_id="n-d", facts=facts, incarnation=incarnation)


def elected(node_id):
    return events.TermStarted(master=node_id, cluster_id="c-bench")


def reboot(node_id, incarnation):
    return [*PAUSE, lost(node_id), 20, join(node_id, incarnation), *BACK, 600]


PAUSE = LOSS[:-1]
BACK = [place(), *ready()]
DISK = raised("log_unwritable")
SLOW_DISK = raised("disk_slow")
MTU = raised("link_mtu", "n-b", "n-a")
REFUSED = raised("link_refused", "n-b", "n-a")
LOSSY = raised("link_lossy", "n-b", "n-a")
STALL = raised("runner_stalled", "n-a", "n-b", observer_id="n-a", subject="i-old-0")
WATCHDOG = report("i-old-0", "Failed", error_message="no progress for 60 s while decoding")
FLAP = [lost(), join("n-b"), 10]
UPGRADE_B = [stopping("n-b"), *LOSS, 10, events.NodeRefused(node_id="n-b", protocol=9, own_protocol=5)]
MISMATCH, CHANGED_A = raised("version_mismatch", observer_id="n-a"), raised("package_changed", "n-a")
NO_DESCRIPTORS = report("i-old-0", "Failed", error_message="Too many open files", cause="resource_limit")
POWER_CUT = [*STOP, join("n-a", 9), 10, *LOSS[2:], lost("n-c"), 20, join("n-b", 9), *BACK, 30, join("n-c", 9)]
ONGOING, RECOVERED, ENDED = "ongoing", "recovered", "ended"
SCENARIOS = {
    "full disk": ([DISK, *PAUSE, lost(reason="impaired"), RESUME], [("log_unwritable", "n-b", ONGOING)]),
    "disk freed": (
        [DISK, *PAUSE, lost(reason="impaired"), 90, cleared(DISK), join("n-b"), *BACK],
        [("log_unwritable", "n-b", RECOVERED)],
    ),
    "model moved off a full disk": (
        [DISK, *PAUSE, lost(reason="impaired"), place("i-new", ("n-a", "n-c")), *ready("i-new")],
        [("log_unwritable", "n-b", ONGOING)],
    ),
    "reload from a slow disk": ([CRASH, 15, SLOW_DISK], [("disk_slow", "n-b", ONGOING)]),
    "slow disk after a reload": (
        [CRASH, 5, *ready(), 15, SLOW_DISK],
        [("runner_crashed", "n-b", RECOVERED), ("disk_slow", "n-b", ONGOING)],
    ),
    "crash loop on a slow disk": (
        [CRASH, 5, report("i-old-1", "Idle"), CRASH, 15, SLOW_DISK],
        [("runner_crashed", "n-b", ONGOING), ("disk_slow", "n-b", ONGOING)],
    ),
    "master's disk": (
        [elected("n-c"), raised("log_unwritable", "n-a"), *PAUSE, lost("n-a", "impaired")],
        [("log_unwritable", "n-a", ONGOING)],
    ),
    "lag and stall behind a link": (
        [STALL, raised("log_lagging", observer_id="n-a"), RESET, *PAUSE, lost(reason="impaired"), 15, MTU],
        [("link_mtu", "n-b", ONGOING)],
    ),
    "every direction of one host": (
        [raised("link_mtu", *pair) for pair in (("n-a", "n-b"), ("n-b", "n-a"), ("n-b", "n-c"), ("n-c", "n-b"))],
        [("link_mtu", "n-b", ONGOING)],
    ),
    "two links of one host in turn": (
        [REFUSED, 20, cleared(REFUSED), 5, raised("link_refused", "n-c", "n-a")],
        [("link_refused", "n-b", RECOVERED), ("link_refused", "n-c", ONGOING)],
    ),
    "flapping behind a firewall": ([*FLAP * 3, REFUSED, *FLAP * 3, lost()], [("link_refused", "n-b", ONGOING)]),
    "off, and much later behind a firewall": (
        [lost(), 3600, REFUSED],
        [("node_lost", "n-b", ONGOING), ("link_refused", "n-b", ONGOING)],
    ),
    "out of descriptors, then a peer dies": (
        [*[NO_DESCRIPTORS, *STOP] * 4, NO_DESCRIPTORS, 12, *LOSS],
        [("crash_loop", "n-a", ENDED), ("node_lost", "n-b", ONGOING)],
    ),
    "crash, and much later a peer dies": (
        [report("i-old-0", "Failed", error_message="aborted"), 25, *LOSS],
        [("runner_crashed", "n-a", ENDED), ("node_lost", "n-b", ONGOING)],
    ),
    "power cut after two losses of its first node": (
        [*reboot("n-a", 2), *reboot("n-a", 3), *POWER_CUT],
        [("node_lost", "n-a", RECOVERED), ("node_lost", "n-a", RECOVERED), ("cluster_down", None, RECOVERED)],
    ),
    "restart while the others are silent": (
        [*STOP, join("n-a", 2), 10, *LOSS, lost("n-c")],
        [("node_restarted", "n-a", ONGOING)],
    ),
    "restart of all but a silent node": (
        POWER_CUT[:-1],
        [("node_restarted", "n-a", RECOVERED)],
    ),
    "power cut that a laptop survives": (
        [*reboot("n-b", 2), *reboot("n-b", 3), *LOSS, lost("n-c")],
        [("node_lost", "n-b", RECOVERED), ("node_lost", "n-b", RECOVERED), ("node_lost", "n-b", ONGOING)],
    ),
    "restart behind a firewall": (
        [stopping("n-b"), *LOSS, 5, REFUSED, join("n-b", 2), 10, lost(), cleared(REFUSED), join("n-b", 2), REFUSED],
        [("link_refused", "n-b", ONGOING)],
    ),
    "lost behind a firewall, then restarted": (
        [REFUSED, 8, lost(), 20, cleared(REFUSED), 40, join("n-b", 2), 4, REFUSED, 6, lost()],
        [("link_refused", "n-b", ONGOING)],
    ),
    "stall ended by the watchdog": (
        [STALL, 40, WATCHDOG, cleared(STALL), *STOP, *ready()],
        [("runner_stalled", "n-a", RECOVERED)],
    ),
    "stall and loss before a timeout": (
        [STALL, LOSSY, 4, *LOSS, cleared(STALL), cleared(LOSSY)],
        [("node_lost", "n-b", ONGOING)],
    ),
    "stall, then the model moves off the lost node": (
        [STALL, 4, *LOSS, cleared(STALL), place("i-new", ("n-a", "n-c")), *ready("i-new")],
        [("node_lost", "n-b", RECOVERED)],
    ),
    "restart as the remedy": (
        [
            changed := raised("package_changed"),
            CRASH,
            stopping("n-b"),
            *STOP,
            join("n-b", 2),
            cleared(changed),
            *ready(),
        ],
        [("package_changed", "n-b", RECOVERED)],
    ),
    "upgrade": (
        [
            stopping("n-b"),
            *LOSS,
            90,
            events.NodeRefused(node_id="n-b", protocol=9, own_protocol=5),
            *(raised("version_mismatch", observer_id=observer) for observer in ("n-a", "n-c")),
        ],
        [("version_mismatch", "n-b", ONGOING)],
    ),
    "rolling upgrade from a release without conditions": (
        [
            *UPGRADE_B,
            *(90, join("n-a", 2), 3, join("n-b", 2), elected("n-b")),
            *(reverse := raised("version_mismatch", "n-a", observer_id="n-b"), 2, cleared(reverse), *BACK),
        ],
        [("version_mismatch", "n-b", RECOVERED)],
    ),
    "rolling upgrade": (
        [
            *(changed, 40, *UPGRADE_B, cleared(changed), MISMATCH, 200, CHANGED_A, 30),
            *(join("n-a", 2), cleared(CHANGED_A), cleared(MISMATCH), 3, join("n-b", 2), *BACK),
        ],
        [("version_mismatch", "n-b", RECOVERED)],
    ),
    "restart that does not end a mismatch": (
        [*UPGRADE_B, MISMATCH, 200, join("n-c", 2), 600, cleared(MISMATCH), join("n-b", 2), *BACK],
        [("version_mismatch", "n-b", RECOVERED), ("node_restarted", "n-c", ENDED)],
    ),
    "client restarts and moves": ([client_joined(1), lost("n-d"), client_joined(2), client_joined(3)], []),
    "two conditions": (
        [raised("cpu_throttled", "n-c"), DISK, *PAUSE, lost(reason="impaired")],
        [("cpu_throttled", "n-c", ONGOING), ("log_unwritable", "n-b", ONGOING)],
    ),
    "full disk and power off": (
        [DISK, *PAUSE, lost(reason="impaired"), 2, lost("n-c")],
        [("log_unwritable", "n-b", ONGOING), ("node_lost", "n-c", ONGOING)],
    ),
    "crash on a slow link": (
        [raised("link_slow", "n-b", "n-a"), report("i-old-1", "Failed", error_message="signal 9"), *STOP, *ready()],
        [("link_slow", "n-b", ONGOING), ("runner_crashed", "n-b", RECOVERED)],
    ),
    "observer lost": (
        [MTU, 600, *LOSS, cleared(MTU)],
        [("link_mtu", "n-b", ONGOING), ("node_lost", "n-b", ONGOING)],
    ),
    "restart and kill": (
        [stopping("n-b"), *LOSS, 3, join("n-b", 2), 2, elected("n-b"), 8, lost("n-a")],
        [("node_stopped", "n-b", ENDED), ("node_lost", "n-a", ONGOING)],
    ),
    "restart, then the master that saw it dies": (
        [*STOP, join("n-b", 2), *ready(), 8, elected("n-b"), 8, *PAUSE, lost("n-a")],
        [("node_restarted", "n-b", RECOVERED), ("node_lost", "n-a", ONGOING)],
    ),
    "freeze after another node's restart": (
        [*STOP, join("n-b", 2), *ready(), 12, lost("n-c"), 10, join("n-c")],
        [("node_restarted", "n-b", RECOVERED), ("node_lost", "n-c", RECOVERED)],
    ),
    "master freezes after another node's restart": (
        [join("n-c", 2), 12, elected("n-b")],
        [("node_restarted", "n-c", ENDED), ("master_changed", "n-a", ENDED)],
    ),
    "a sleeper wakes and takes over from a dead master": (
        [lost("n-c"), 11, elected("n-c"), join("n-c"), 8, *PAUSE, lost("n-a")],
        [("node_lost", "n-c", RECOVERED), ("node_lost", "n-a", ONGOING)],
    ),
    "locked out": (
        [elected("n-b"), *PAUSE, lost("n-a"), lost("n-c"), 5, raised("locked_out", "n-b", "n-a", observer_id="n-b")],
        [("locked_out", "n-b", ONGOING)],
    ),
    "an outdated peer does not explain the loss of another": (
        [*LOSS, 5, raised("locked_out", "n-b", "n-a", observer_id="n-a"), 60, lost("n-c")],
        [("locked_out", "n-b", ONGOING), ("node_lost", "n-c", ONGOING)],
    ),
    "a peer with another secret is retired": (
        [lost("n-c"), 5, raised("secret_mismatch", "n-c", "n-a", observer_id="n-a"), 9, lost("n-c", reason="retired")],
        [("secret_mismatch", "n-c", ENDED)],
    ),
    "two kills": (
        [*LOSS, 12, lost("n-c")],
        [("node_lost", "n-b", ONGOING), ("node_lost", "n-c", ONGOING)],
    ),
    "idle node leaves": ([stopping("n-c"), lost("n-c", "left")], []),
    "retired": ([lost("n-c"), 600, lost("n-c", "retired")], [("node_lost", "n-c", ENDED)]),
    "retired before its loss is logged": ([lost("n-c", "retired")], [("node_lost", "n-c", ENDED)]),
    "master retired before its loss is logged": (
        [events.InstanceDeleted(instance_id="i-old"), elected("n-b"), 8, lost("n-a", "retired")],
        [("node_lost", "n-a", ENDED)],
    ),
    "retired with a model before its loss is logged": (
        [*PAUSE, lost(reason="retired")],
        [("node_lost", "n-b", ENDED), ("placement_pending", None, ONGOING)],
    ),
    "a past stop does not explain a transfer": (
        [
            stopping("n-c"),
            lost("n-c", "stopped"),
            5,
            join("n-c", 2),
            5,
            events.SuccessorNamed(node_id="n-c"),
            elected("n-c"),
        ],
        [("node_stopped", "n-c", ENDED), ("master_changed", "n-a", ENDED)],
    ),
    "retired with a condition": (
        [disk := raised("log_unwritable", "n-c"), lost("n-c", "impaired"), cleared(disk), 9, lost("n-c", "retired")],
        [("log_unwritable", "n-c", ENDED)],
    ),
    "retired with a model": (
        [*LOSS, 600, lost(reason="retired")],
        [("node_lost", "n-b", ENDED), ("placement_pending", None, ONGOING)],
    ),
    "two laptops drop out in turn": (
        [events.InstanceDeleted(instance_id="i-old"), *[*FLAP, 60, lost("n-c"), join("n-c"), 60] * 3],
        [("node_lost", "n-b", RECOVERED), ("node_lost", "n-c", RECOVERED)],
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_symptoms_belong_to_the_fault_that_explains_them(name):
    steps, expected = SCENARIOS[name]
    assert summarize(*SERVING, 100, *steps) == expected


def test_restart_without_peers_does_not_explain_the_loss_of_a_node_that_joined_later():
    incidents = summarize(join("n-a"), join("n-a", 2), 3, join("n-b"), 12, lost("n-b"))
    assert incidents == [("node_restarted", "n-a", ENDED), ("node_lost", "n-b", ONGOING)]


@pytest.mark.parametrize("kind", ConditionKind)
def test_every_condition_is_an_incident_with_its_remedy(kind):
    event = raised(kind, peer_id="n-a" if kind.startswith("link_") else None, subject="i-old-1", detail="evidence")
    [incident] = replay(*SERVING, event)
    models = [] if kind is ConditionKind.SERVER_DOWN else ["qwen3-4b"]  # They still answer through other nodes.
    assert (incident["kind"], incident["host"], incident["models"]) == (kind, HOSTS["n-b"], models)
    assert incident["cause"].endswith(": evidence")
    if kind in {ConditionKind.MEMORY_PRESSURE, ConditionKind.CPU_THROTTLED}:
        assert incident["remedy"] == "exo node drain laptop.local"
    else:
        assert incident["remedy"] == diagnose_condition(event.condition).command
    assert "n-b" not in incident["cause"] + incident["advice"]
    [incident] = replay(*SERVING, event, 7, cleared(event))
    assert (incident["status"], incident["recovery_seconds"], incident["remedy"]) == (RECOVERED, 7, None)


@pytest.mark.parametrize(
    ("cause", "kind", "root_cause", "advice"),
    [
        ("host_memory", "crash_loop", "memory", "first free memory on laptop.local"),
        ("device_memory", "crash_loop", "memory", "on the GPU of laptop.local"),
        ("file_missing", "file_missing", "files", "restore /mnt/m.gguf on laptop.local, or mount its disk"),
        ("file_changed", "file_changed", "files", "fetches /mnt/m.gguf again"),
        ("file_unreadable", "file_unreadable", "files", "permissions"),
        ("disk_full", "crash_loop", "disk", "free disk space on laptop.local"),
        ("resource_limit", "crash_loop", "runner", "ulimit"),
        ("installation", "crash_loop", "runner", "reinstall what is missing on laptop.local"),
        ("signal", "crash_loop", "runner", "kills runners on laptop.local"),
        ("engine_error", "crash_loop", "runner", "what the runner did"),
    ],
)
def test_failure_has_the_remedy_of_its_cause(cause, kind, root_cause, advice):
    failure = report("i-old-1", "Failed", error_message="killed by signal 9", cause=cause, path="/mnt/m.gguf")
    [incident] = replay(*SERVING, *[failure, RESET, *STOP] * 4, failure)
    assert (incident["kind"], incident["root_cause"], incident["failure_cause"]) == (kind, root_cause, cause)
    assert advice in incident["advice"]
    assert incident["remedy"] == (
        "exo runners logs i-old-1" if cause == "engine_error" else "exo runners restart i-old"
    )


@pytest.mark.parametrize(("commit", "remedy"), [("c" * 40, "exo models verify "), (None, "exo runners restart ")])
def test_model_that_computes_nan_is_to_be_verified_or_restored(commit, remedy):
    instance = place().instance
    card = instance.model_card.model_copy(update={"commit": commit})
    placed = events.InstanceCreated(instance=instance.model_copy(update={"model_card": card}))
    failure = report("i-old-1", "Failed", error_message=NON_FINITE_LOGITS, cause="engine_error", defect="nan_logits")
    [incident] = replay(*(placed if step == place() else step for step in SERVING), failure)
    assert incident["remedy"].startswith(remedy)
    assert "on laptop.local; " in incident["advice"]
    assert incident["advice"].endswith("RAM or GPU may be faulty")


def heal_from(cause):
    return [report("i-old-1", "Failed", error_message="failed", cause=cause), *STOP, 5, *ready(), 50]


def test_healed_failures_with_different_causes_are_separate_incidents():
    causes = ["signal", "stall", "health_check"]
    incidents = replay(*SERVING, *(step for cause in causes for step in heal_from(cause)))
    assert [(each["kind"], each["failure_cause"]) for each in incidents] == [("runner_crashed", c) for c in causes]


@pytest.mark.parametrize("n_loops", [1, 2])
def test_crash_loop_needs_no_remedy_if_the_owners_restart_ended_it(n_loops):
    failure = report("i-old-1", "Failed", error_message="killed by signal 9")
    loop = [*[failure, *STOP] * 5, *ready(), 5]
    [incident] = replay(*SERVING, *loop * n_loops)
    assert (incident["kind"], incident["status"], incident["count"]) == ("crash_loop", RECOVERED, 5 * n_loops)
    assert (incident["remedy"] is None) == (n_loops == 1)


def test_restarts_that_healed_are_not_called_useless():
    [incident] = replay(*SERVING, *heal_from("stall") * 3)
    assert (incident["kind"], incident["status"]) == ("crash_loop", RECOVERED)
    assert incident["advice"].startswith("it recovers, but keeps failing")


def test_replaced_local_file_is_placed_again():
    placed = place()
    card = placed.instance.model_card.model_copy(update={"path": "/my models/m.gguf"})
    placed = placed.model_copy(update={"instance": placed.instance.model_copy(update={"model_card": card})})
    progress = make_download("n-b", MODEL, "Failed", error_message="differs", cause="file_changed", path=card.path)
    killed = report("i-old-1", "Failed", error_message="killed by signal 9", cause="signal")
    [incident] = replay(
        *CLUSTER, placed, *ready(), killed, *STOP, events.NodeDownloadProgress(download_progress=progress)
    )
    assert (incident["kind"], incident["host"]) == ("file_changed", HOSTS["n-b"])
    assert incident["remedy"] == "exo place '/my models/m.gguf' --nodes n-a,n-b,n-c --context 512"


@pytest.mark.parametrize(("observer", "seconds"), [("n-a", 900), ("n-b", 0)])
def test_late_condition_starts_when_it_was_seen_unless_the_clock_is_another(observer, seconds):
    event = raised("log_unwritable", observer, since=START + timedelta(seconds=100))
    [incident] = replay(*CLUSTER, 1000, event, cleared(event))
    assert incident["recovery_seconds"] == seconds


def test_symptom_belongs_to_the_condition_that_held_at_the_time():
    lossy, disk = replay(*SERVING, LOSSY, RESET, *STOP, *ready(), cleared(LOSSY), 5, DISK)
    assert ([item["kind"] for item in lossy["consequences"]], disk["consequences"]) == (["connection_lost"], [])


def test_wifi_drops_of_any_length_are_one_incident_with_a_pattern():
    long_drop, short_drop = [*LOSS, 20, join("n-b"), *BACK, 280], [RESET, *STOP, 5, *ready(), 295]
    [incident] = replay(*SERVING, *long_drop, *short_drop, *long_drop * 3)
    text = "\n".join(format_incident_list([incident]))
    assert "partition, 5 times: laptop.local and studio (qwen3-4b)  [recovered each time]" in text
    assert "recurs: every 5 min 0 s on average, typically for 30.0 s; last at " in text
    assert "use a cable" in incident["advice"]


def test_only_a_node_that_was_absent_twice_rejoined_each_time():
    fold = fold_steps(*CLUSTER, lost("n-b"), lost("n-c"), 5, join("n-b"), 1, lost("n-b"), 5, join("n-b"), join("n-c"))
    [incident] = describe_incidents(fold, "-")
    assert "laptop.local rejoined each time" in incident["effect"]
    assert "mini rejoined after" in incident["effect"]


@pytest.mark.long
def test_flapping_node_is_counted_beyond_the_history_and_evicts_nothing():
    n_flaps = MAX_INCIDENTS + 50
    crash, flapping = replay(
        *SERVING, CRASH, *STOP, *ready(), 100, *[lost("n-c"), join("n-c"), 10] * n_flaps, lost("n-c")
    )
    assert crash["kind"] == "runner_crashed"
    assert (flapping["count"], flapping["status"], flapping["remedy"]) == (n_flaps + 1, ONGOING, "exo doctor network")
    assert (flapping["pattern"]["period_seconds"], flapping["pattern"]["typical_seconds"]) == (10, 10)


@pytest.mark.parametrize(("cluster", "counts"), [(CLUSTER, [3]), (CLUSTER[:2], [1, 1, 1])])
def test_unannounced_restarts_are_a_pattern_unless_the_node_had_nobody_to_tell(cluster, counts):
    incidents = replay(*cluster, 100, join("n-a", 2), 100, join("n-a", 3), 100, join("n-a", 4))
    assert [incident["count"] for incident in incidents] == counts


def test_condition_that_comes_and_goes_is_one_incident():
    [incident] = replay(*SERVING, *[LOSSY, 30, cleared(LOSSY), 570] * 4)
    assert (incident["count"], incident["consequences"]) == (4, [])
    assert (incident["pattern"]["period_seconds"], incident["pattern"]["typical_seconds"]) == (600, 30)
    assert incident["advice"].startswith("it keeps returning")


FAULTS = [
    *([event] for event in (lost(), lost("n-c"), join("n-b"), elected("n-c"), NEW_ADDRESS, DISK_FULL, RESUME)),
    *([join(node_id, 2)] for node_id in HOSTS),
    *([failure] for failure in (CRASH, RESET, WATCHDOG, NO_DESCRIPTORS)),
    *([event] for each in (DISK, MTU, REFUSED, LOSSY, STALL) for event in (each, cleared(each))),
    *(LOSS, BACK, [*STOP, *ready()], [link(), link(is_broken=True)]),
]


def name_fault(fault):
    return fault.condition.kind if fault.condition else (fault.kind, fault.node_id)


@pytest.mark.long
@settings(max_examples=100)
@given(st.lists(st.tuples(st.sampled_from(FAULTS), st.sampled_from([0, 3, 12, 25, 50, 90, 3600])), max_size=8))
def test_no_symptom_precedes_its_cause(faults):
    """A fault is logged late, so the bound is the earliest time at which it can have begun."""
    tracker = fold_steps(*SERVING, 100, *(step for steps, pause in faults for step in (*steps, pause))).incidents
    for incident in group_by_root_cause(tracker.incidents, tracker.deleted_instances | tracker.instances):
        views = [fault for fault in incident.faults if name_fault(fault) == name_fault(incident)]
        first_report = min((view.detected if view.count == 1 else view.start).at for view in views)
        onset = first_report - timedelta(seconds=60 if incident.condition else 30)
        assert [symptom.kind for symptom in incident.consequences if symptom.start.at < onset] == [], incident.kind


def test_backward_clock_step_leaves_the_duration_unknown():
    incident, jump = replay(*SERVING, *LOSS, -3560, join("n-b"), *BACK)
    assert (jump["kind"], jump["host"]) == ("clock_jumped", "studio")
    assert (incident["status"], incident["recovery_seconds"]) == (RECOVERED, None)
    assert "the clock was set back" in incident["effect"]
    assert "0.0 s" not in "".join(format_incident_list([incident]))


def test_five_incidents_fit_one_screen():
    incidents = replay(*SERVING, *[*PAUSE, lost(), 20, join("n-b"), *BACK, 30_000] * 5)
    lines = list(format_incident_list(incidents, brief_columns=80))
    assert (len(incidents), len(lines)) == (5, 13)
    assert max(map(len, lines)) == 80


@pytest.mark.parametrize("absence", [[], [10, lost(), 20]])
def test_clean_stop_that_the_master_missed_is_no_power_cut(absence):
    facts = join("n-b").facts.model_copy(update={"had_clean_stop": True})
    back = events.NodeJoined(node_id="n-b", facts=facts, incarnation=2)
    restart, stop = replay(*CLUSTER[:-1], 600, join("n-a", 2), *absence, back)
    assert (restart["kind"], stop["kind"]) == ("node_restarted", "node_stopped")
    assert "history is missing" in stop["cause"]


@pytest.mark.parametrize("uptime", [15, 600])
def test_restart_does_not_explain_an_outage_that_the_master_witnessed(uptime):
    facts = join("n-b").facts.model_copy(update={"had_clean_stop": True})
    back = events.NodeJoined(node_id="n-b", facts=facts, incarnation=2)
    [incident] = replay(*SERVING, uptime, *LOSS, 45, back, *BACK)
    assert (incident["kind"], incident["status"]) == ("node_lost", RECOVERED)
    assert incident["cause"].startswith("while out of contact")


def test_model_that_waits_for_a_node_without_its_secret_gets_that_remedy():
    [incident] = replay(*SERVING, 100, *LOSS, 5, raised("secret_missing", "n-b", "n-a", observer_id="n-a"))
    assert "copying the file secret" in incident["advice"]
