"""Incidents, causes and names in `exo replay`. Records are 0.2 s apart."""

import json
import os
import shlex
import shutil
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from bench.synthetic_logs import write_segments
from exo_cli.engine.core import events
from exo_cli.engine.core.devices import Host
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.replay import incidents
from exo_cli.engine.core.tasks import Migration, TaskStatus
from exo_cli.engine.core.topology import Edge, Endpoint
from exo_cli.engine.log.journal import LINK_CONDITIONS_ENTRY, MISSING_VOTERS_ENTRY, Journal
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import index, replay
from exo_cli.engine.replay.query import ReplayQuery
from exo_cli.engine.store.catalogue import resolve_short_name
from exo_cli.engine.store.presets import Preset, PresetStore
from exo_cli.engine.system.home.paths import find_paths
from tests.support.builders import make_card, make_download, make_instance, make_node_facts, make_status, make_task
from tests.support.tiers import sample_first

MODEL = resolve_short_name("qwen3-4b")
HOSTS = {"n-a": "studio", "n-b": "laptop.local", "n-c": "mini"}
RECORDINGS = Path(__file__).parents[2] / "data" / "recordings"


def join(node_id, incarnation=1, address="10.0.0.1:7000"):
    facts = make_node_facts(HOSTS[node_id], addresses=(address,))
    return events.NodeJoined(node_id=node_id, facts=facts, incarnation=incarnation)


def place(instance_id="i-old", nodes=("n-a", "n-b"), placement_id="i-old", reschedule=True):
    instance = make_instance(instance_id, nodes, make_card(MODEL), placement=Placement(placement_id=placement_id))
    return events.InstanceCreated(
        instance=instance, spec=ModelSpec.of(instance).amend(nodes=tuple(HOSTS), reschedule=reschedule)
    )


def report(runner_id, status, **fields):
    return events.RunnerStatusUpdated(runner_id=runner_id, runner_status=make_status(status, **fields))


def ready(instance_id="i-old"):
    return [report(f"{instance_id}-{rank}", "Ready") for rank in range(2)]


def link(**fields):
    ends = {"source": "n-a", "sink": "n-b", "address": "169.254.0.2:7000"}
    return events.TopologyEdgeCreated(edge=Edge(**ends, interface="en5", rtt_seconds=0.001, **fields))


def on_cable():
    return [report(f"i-old-{rank}", "Idle", ring_endpoint=f"169.254.0.{rank + 1}:7110") for rank in range(2)]


CLUSTER = [events.TermStarted(master="n-a", cluster_id="c-bench"), *map(join, HOSTS)]
SERVING = [*CLUSTER, place(), *ready()]
STOP = [report(f"i-old-{rank}", "Shutdown") for rank in range(2)]
RESET = report("i-old-0", "Failed", error_message="connection reset", is_network_error=True)
CRASH = report("i-old-1", "Failed", error_message="out of memory")
LOSS = [*STOP, events.InstanceDeleted(instance_id="i-old", reason="node_lost"), events.NodeTimedOut(node_id="n-b")]
BLOCKED = events.PlacementBlocked(placement_id="i-old", reason="insufficient_memory", missing_bytes=1 << 30)
NEW_ADDRESS = events.NodeGatheredInfo(node_id="n-b", facts=join("n-b", address="10.0.0.9:7000").facts)
STOPPING = events.NodeGatheredInfo(node_id="n-b", facts=join("n-b").facts.model_copy(update={"is_stopping": True}))
DISK_FULL = events.NodeDownloadProgress(
    download_progress=make_download("n-b", MODEL, "Failed", error_message="disk full", permanent=True)
)
MIGRATION = Migration(task_id="t-old", instance_id="i-old", cause="node_lost", tokens=9, pause_seconds=12, attempt=1)
RESUME = events.TaskCreated(task_id="t-new", task=make_task("t-new", "i-new", TaskStatus.RUNNING, migration=MIGRATION))
RESUME_AND_END = [RESUME, events.TaskDeleted(task_id="t-new")]
FAILOVER = [
    *SERVING,
    events.TaskCreated(task_id="t-old", task=make_task("t-old", "i-old", TaskStatus.RUNNING)),
    events.TaskStatusUpdated(task_id="t-old", task_status=TaskStatus.FAILED),
    events.TaskDeleted(task_id="t-old"),
    RESET,
    *LOSS,
    BLOCKED,
    place("i-new", ("n-a", "n-c")),
    *ready("i-new"),
    RESUME,
]
UNRESCHEDULED_LOSS = [
    *CLUSTER,
    place(reschedule=False),
    *ready(),
    report("i-old-0", "Failed", error_message="rank 0 has lost rank 1: reset", is_network_error=True),
    *LOSS,
]
SCENARIOS = {
    "failover": (
        FAILOVER,
        "node lost: laptop.local (qwen3-4b)  [recovered after 1.6 s]",
        "1 request resumed after 12.0 s",
    ),
    "pending": ([*SERVING, *LOSS, BLOCKED], "[ongoing]", "is pending (lost laptop.local; needs 1.0 GiB more memory"),
    "other placement": ([*SERVING, *LOSS, place("i-2", ("n-a", "n-c"), "i-2"), *ready("i-2")], "[ongoing]", "pending"),
    "pending deleted": (
        [*SERVING, *LOSS, events.PlacementDeleted(placement_id="i-old")],
        "(qwen3-4b)",
        "until it was deleted",
    ),
    "partition": (
        [*CLUSTER, events.PlacementRestored(instance=place().instance)],
        "placement pending: qwen3-4b  [ongoing]",
        "partition",
    ),
    "not rescheduled": (UNRESCHEDULED_LOSS, "[ongoing]", "remedy: exo place "),
    "placed by hand": (
        [*UNRESCHEDULED_LOSS, place("i-2", ("n-a", "n-c"), "i-2", reschedule=False), *ready("i-2")],
        "[recovered after 1.4 s]",
        "on studio, mini",
    ),
    "sleep": (
        [*CLUSTER, LOSS[-1], join("n-b")],
        "partition: laptop.local and studio  [recovered after 0.2 s]",
        "sleep",
    ),
    "reboot": ([*CLUSTER, LOSS[-1], join("n-b", 2)], "[recovered after 0.2 s]", "it restarted"),
    "restart": ([*SERVING, *STOP, join("n-b", 2), *ready()], "[recovered after 0.8 s]", "node restarted: laptop"),
    "address first": ([*SERVING, NEW_ADDRESS, *STOP, *ready()], "[recovered after 0.8 s]", "10.0.0.1 to 10.0.0.9"),
    "address last": ([*SERVING, RESET, *STOP, NEW_ADDRESS, *ready()], "[recovered after 1.0 s]", "address changed"),
    "crash": ([*SERVING, CRASH, RESET, *STOP, *ready()], "[recovered after 1.0 s]", "runner crashed: laptop"),
    "symptom first": ([*SERVING, RESET, CRASH], "runner crashed: laptop.local (qwen3-4b)  [ongoing]", "out of memory"),
    "crash loop": (
        [*SERVING, *[CRASH, *STOP] * 4, CRASH],
        "crash loop, 5 times: laptop.local (qwen3-4b)  [ongoing]",
        "remedy: exo runners logs i-old-1",
    ),
    "loop with symptoms": (
        [*SERVING, *[RESET, CRASH, *STOP, *ready()] * 3],
        "[recovered each time]",
        "crash loop, 3 times: laptop",
    ),
    "resets": ([*SERVING, *[RESET, *STOP, *ready()] * 10], "[recovered each time]", "connection lost, 10 times"),
    "clean stop": (
        [*SERVING, STOPPING, *LOSS],
        "node stopped: laptop.local (qwen3-4b)  [ongoing]",
        "try exo doctor network\n  remedy: exo node restart node/n-b\n",
    ),
    "upgrade": (
        [*SERVING, STOPPING, *LOSS, events.NodeRefused(node_id="n-b", protocol=9, own_protocol=4)],
        "version mismatch: laptop.local (qwen3-4b)  [ongoing]",
        "then:   node stopped: laptop.local",
    ),
    "cable": (
        [*CLUSTER, link(), place(), *on_cable(), *ready(), link(is_broken=True), RESET, *STOP, *ready()],
        "link lost: laptop.local and studio (qwen3-4b)  [recovered after 1.0 s]",
        "(en5, 169.254.0.2) went down",
    ),
    "firewall": (
        [*CLUSTER, link(blocked_port=7110), place(), RESET],
        "port blocked: laptop.local (qwen3-4b)  [ongoing]",
        "advice: open TCP 7110-7129 in the firewall of laptop.local\n  remedy: exo cluster topology --measure\n",
    ),
    "memory shortfall": (
        [*SERVING, *LOSS, join("n-b", 2), BLOCKED],
        "node lost: laptop.local (qwen3-4b)  [ongoing]",
        f"remedy: exo place {MODEL} --context 512 --dry-run",
    ),
    "staggered reboot": (
        [*SERVING, *STOP, join("n-a", 2), events.TermStarted(master="n-c", cluster_id="c-bench"), *LOSS[2:]],
        "node restarted: studio (qwen3-4b)  [ongoing]",
        "then:   node lost: laptop.local",
    ),
    "reset names hosts": (
        [*SERVING, report("i-old-0", "Failed", error_message="rank 0 has lost rank 1: reset", is_network_error=True)],
        "connection lost: studio and laptop.local (qwen3-4b)  [ongoing]",
        "studio has lost laptop.local",
    ),
    "load": ([*CLUSTER, place(), CRASH], "placement failed: laptop.local (qwen3-4b)  [ongoing]", "out of memory"),
    "download": ([*CLUSTER, place(), DISK_FULL], "download failed: laptop.local (qwen3-4b)  [ongoing]", "disk full"),
    "election": (
        [*SERVING, events.TermStarted(master="n-c", cluster_id="c-bench")],
        "master changed from studio",
        "mini became master",
    ),
    "migration": ([*SERVING, *RESUME_AND_END], "request migrated: studio (qwen3-4b)", "1 request resumed"),
    "migration after two new plans": (
        [
            *FAILOVER[: FAILOVER.index(RESET)],
            CRASH,
            place("i-2"),
            events.InstanceDeleted(instance_id="i-old", reason="moved"),
            report("i-2-1", "Failed", error_message="out of memory"),
            place("i-new"),
            events.InstanceDeleted(instance_id="i-2", reason="moved"),
            *ready("i-new"),
            RESUME,
        ],
        "placement failed, 2 times: laptop.local (qwen3-4b)  [recovered each time]",
        "1 request resumed",
    ),
    "migration to a replica": (
        [*SERVING, *RESUME_AND_END, *LOSS],
        "node lost: laptop.local (qwen3-4b)  [ongoing]",
        "1 request resumed",
    ),
}


@pytest.fixture
def write_log(tmp_path):
    return lambda log_events, limits=None: str(write_segments(tmp_path / "my log", log_events, limits))


def read_incidents(exo, *args):
    return json.loads(exo("replay", *args, "-o", "json").out)["item"]["incidents"]


def test_from_and_to_select_incidents_and_their_occurrences(exo, write_log):
    flap = [LOSS[-1], join("n-b")]
    throttled = Condition(kind="cpu_throttled", node_id="n-c", observer_id="n-c")
    log = write_log([*CLUSTER, events.ConditionRaised(condition=throttled), *flap * 5])

    def list_range(*options):
        return [(item["host"], item["count"], item["since_index"]) for item in read_incidents(exo, log, *options)]

    assert list_range() == [("mini", 1, 4), ("laptop.local", 5, 5)]
    assert list_range("--from", "9") == [("mini", 1, 4), ("laptop.local", 3, 9)]
    assert list_range("--from", "2026-01-01T00:00:01.7Z", "--to", "2026-01-01T00:00:02.1Z")[1:] == [
        ("laptop.local", 1, 9)
    ]
    assert list_range("--from", "2026-01-02T00:00:00Z") == [("mini", 1, 4)]


def test_node_that_is_cut_off_from_the_master_replays_the_link_from_its_journal(exo, tmp_path):
    log = str(write_segments(tmp_path / "home" / "data" / "log", CLUSTER))
    severed = Condition(kind="link_refused", node_id="n-a", observer_id="n-c", peer_id="n-c", is_mutual=True)

    def journal(**fields):
        with closing(
            Journal(tmp_path / "home" / "state" / "journal", clock=lambda: datetime(2026, 1, 2, tzinfo=UTC))
        ) as file:
            file.record(LINK_CONDITIONS_ENTRY, **fields)
        return [(item["host"], item["peer"], item["root_cause"]) for item in read_incidents(exo, log)]

    assert journal(condition_0=severed.model_dump(mode="json"), condition_1={"kind": 7}) == [("studio", "mini", "link")]
    assert read_incidents(exo, log, "--at", "2") == []
    assert journal() == []


def assert_runs(exo, command):
    outcome = exo(*shlex.split(command)[1:])
    assert (outcome.code, outcome.err) == (0, "")
    assert outcome.out


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_each_fault_is_one_incident_with_a_working_command(exo, write_log, name):
    log_events, headline, detail = SCENARIOS[name]
    log = write_log(log_events)
    assert exo("replay", log).out.splitlines()[2].endswith(headline)
    text = exo("replay", log, "--verbose").out
    assert text.startswith("1 incident, ")
    assert text.splitlines()[2].endswith(headline)
    assert detail in text
    assert_runs(exo, read_incidents(exo, log)[0]["next"])


def test_node_does_not_narrow_the_explanation_of_a_request(exo, write_log):
    outcome = exo("replay", write_log(FAILOVER), "--why", "t-new", "--node", "mini")
    assert (outcome.code, outcome.err.splitlines()[0]) == (2, "error: --node cannot be used with --why TASK")


def test_resets_between_working_periods_are_one_recurring_incident(exo, write_log):
    working = [report("i-old-0", status) for status in ("Running", "Ready")] * 30
    log = write_log([*SERVING, *[RESET, *STOP, *ready(), *working] * 3])
    [incident] = read_incidents(exo, log)
    assert (incident["count"], incident["remedy"]) == (3, "exo doctor network")
    assert (incident["pattern"]["period_seconds"], incident["pattern"]["typical_seconds"]) == pytest.approx((13, 0.8))


def test_each_outage_of_an_adopted_server_is_one_incident_despite_retries(exo, write_log):
    log_events = [*CLUSTER]
    for instance_id in ("i-1", "i-2"):
        log_events += [place(instance_id, ("n-a",), instance_id), report(f"{instance_id}-0", "Ready")]
    for runner_id in ("i-1-0", "i-2-0"):
        retry = [report(runner_id, "Failed", error_message="refused", cause="server"), report(runner_id, "Idle")]
        log_events += [*retry * 3, report(runner_id, "Ready")]
    outages = read_incidents(exo, write_log(log_events))
    assert [(item["failure_cause"], item["count"], item["status"]) for item in outages] == [
        ("server", 1, "recovered")
    ] * 2


@pytest.mark.parametrize(
    ("first", "second", "kinds"),
    [
        ([NEW_ADDRESS, *STOP], LOSS, ["address_changed", "node_lost"]),
        ([*STOP, join("n-a", 2)], LOSS, ["node_restarted", "node_lost"]),
        ([*STOP, join("n-a", 2)], [NEW_ADDRESS, *STOP], ["node_restarted", "address_changed"]),
    ],
)
def test_fault_soon_after_a_recovery_is_a_separate_incident(exo, write_log, first, second, kinds):
    incidents = read_incidents(exo, write_log([*SERVING, *first, *ready(), *second]))
    assert [(item["kind"], item["status"]) for item in incidents] == [(kinds[0], "recovered"), (kinds[1], "ongoing")]


@pytest.mark.parametrize("is_second_link", [False, True])
def test_new_address_is_a_move_even_if_it_is_first_reported_as_an_endpoint(exo, write_log, is_second_link):
    def report_endpoints(*endpoints):
        facts = join("n-b", address=endpoints[0].address).facts.model_copy(update={"endpoints": endpoints})
        return events.NodeGatheredInfo(node_id="n-b", facts=facts)

    old, new = Endpoint(address="10.0.0.1:7000", interface="eth0"), Endpoint(address="10.0.0.9:7000", interface="eth1")
    before = report_endpoints(old, *[new] * is_second_link)
    change = [report_endpoints(Endpoint(address=old.address), new), *STOP, report_endpoints(new), *ready()]
    kinds = [item["kind"] for item in read_incidents(exo, write_log([*SERVING, before, *change]))]
    assert ("address_changed" in kinds) != is_second_link


def test_terminal_shows_local_time_and_json_utc(exo, write_log, tmp_path, monkeypatch):
    log = write_log([*SERVING, *LOSS])
    deleted = write_segments(tmp_path / "deleted", [*SERVING, events.InstanceDeleted(instance_id="i-old")], None)
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "IST-5:30")
        time.tzset()
        text, [incident] = exo("replay", log).out, read_incidents(exo, log)
        why = exo("replay", str(deleted), "--why", "i-old").out
    time.tzset()
    assert "+05:30, record" in why
    assert incident["at"].endswith("T00:00:01.400Z")
    assert "01-01 05:30  node lost" in text


def test_normal_operation_is_no_incident(exo, write_log):
    leave = events.NodeTimedOut(node_id="n-c", reason="left")
    log = write_log([*SERVING, *STOP, *ready(), leave, events.InstanceDeleted(instance_id="i-old"), CRASH, *STOP])
    assert read_incidents(exo, log) == read_incidents(exo, str(RECORDINGS / "clean.bin")) == []


@pytest.mark.parametrize(
    ("name", "kind"), [("node-lost.bin.zst", "node_lost"), ("stale-after-crash.bin", "runner_crashed")]
)
def test_upstream_incidents(exo, name, kind):
    [incident] = read_incidents(exo, str(RECORDINGS / name))
    assert (incident["kind"], incident["host"], incident["at"], incident["remedy"]) == (kind, "host-b", None, None)
    assert_runs(exo, incident["next"])


def test_rejected_placement_comes_from_the_journal(exo):
    [incident] = read_incidents(exo, str(RECORDINGS.parent / "compat" / "579156e" / "home"))
    assert (incident["kind"], incident["cause"]) == ("placement_rejected", "the engine compat cannot split a model")
    assert_runs(exo, incident["next"])


def test_incidents_do_not_fail_the_check(exo, write_log):
    outcome = exo("replay", write_log([*SERVING, *LOSS]), "--check")
    assert (outcome.code, outcome.out.splitlines()[0]) == (0, "1 incident, 1 ongoing")


@pytest.mark.parametrize(
    ("scenario", "query", "expected"),
    [
        ("failover", "qwen3-4b", "qwen3-4b on studio, mini (i-new) is ready"),
        ("failover", "i-old", "replaced by i-new on studio, mini"),
        ("not rescheduled", "laptop.local", "was deleted: node laptop.local was lost"),
        ("pending", "qwen3-4b", "is pending: lost laptop.local; needs 1.0 GiB more memory"),
        ("crash loop", "studio", "is not ready: its runner on laptop.local failed 5 times: out of memory"),
        ("download", MODEL, "is not ready: the download on laptop.local failed: disk full"),
        ("download", "mini", "mini (n-c) is idle"),
    ],
)
def test_why_leads_with_the_cause(exo, write_log, scenario, query, expected):
    assert expected in exo("replay", write_log(SCENARIOS[scenario][0]), "--why", query).out.splitlines()[0]


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        "--explain {host}",
        "--explain {model}",
        "--explain {host}/{model}",
        "--why {model} --node {host}",
        "--filter id={host}",
        "--filter id={model}",
        "--show nodes.{host}.facts",
        "--show downloads.{host}.{model}.kind",
        "--bisect 'downloads.{host}.{model}.node_id == {host}'",
    ],
)
def test_names_work_like_ids(exo, write_log, options):
    log = write_log(SCENARIOS["download"][0])
    by_id = exo("replay", log, *shlex.split(options.format(host="n-b", model=MODEL)))
    by_name = exo("replay", log, *shlex.split(options.format(host="laptop.local", model="qwen3-4b")))
    assert by_id.out
    assert (by_name.code, by_name.out) == (0, by_id.out)
    assert "n-b" not in by_name.out
    assert MODEL not in by_name.out


@pytest.mark.parametrize("option", sample_first(["--why", "--explain"]))
@pytest.mark.parametrize(
    ("name", "recorded"),
    sample_first(
        [
            ("instance/i-old", "i-old"),
            ("node/mini", "mini"),
            (f"model/{MODEL}", MODEL),
            ("./models/qwen3-4b.gguf", MODEL),
            ("brief", MODEL),
        ]
    ),
)
def test_resource_names_paths_and_presets_select_what_the_log_records(exo, write_log, option, name, recorded):
    paths = find_paths()
    paths.log.mkdir(parents=True)
    shutil.copytree(write_log(SCENARIOS["failover"][0]), paths.log, dirs_exist_ok=True)
    PresetStore(paths.models / ".presets").save(Preset(name="brief", model=MODEL))
    outcome = exo("replay", option, name)
    assert (outcome.code, outcome.out) == (0, exo("replay", option, recorded).out)


def test_shared_host_name_is_ambiguous(exo, write_log):
    log = write_log([*CLUSTER, join("n-b").model_copy(update={"node_id": "n-d"}), LOSS[-1]])
    assert exo("replay", log, "--explain", "laptop.local").code == 2
    [incident] = read_incidents(exo, log)
    assert incident["host"] == "laptop.local (n-b)"
    assert_runs(exo, incident["next"])


@pytest.mark.parametrize("option", ["--explain", "--why"])
def test_failed_lookup_suggests_the_abandoned_log(exo, write_log, option):
    log = write_log(CLUSTER)
    assert "abandoned/" not in exo("replay", log, option, "qwen3-4b").err
    write_segments(Path(log) / "abandoned" / "1", SERVING)
    outcome = exo("replay", log, option, "qwen3-4b")
    assert outcome.code == 3
    assert "abandoned/" in outcome.err.splitlines()[0]
    assert_runs(exo, outcome.err.splitlines()[-1].removeprefix("hint: "))


@pytest.mark.long
def test_redacted_export_keeps_incidents_and_hides_names(exo, write_log, tmp_path):
    log, export = write_log(FAILOVER, LogLimits(segment_bytes=1)), tmp_path / "export.jsonl"
    assert exo("replay", log, "--export", str(export), "--redact").code == 0
    assert [text for text in (*HOSTS, *HOSTS.values(), "-old", "10.0.0") if text in export.read_text()] == []
    assert MODEL in export.read_text()  # It is in the catalog.
    assert exo("replay", str(export)).code == 0
    [original], [redacted] = read_incidents(exo, log), read_incidents(exo, str(export))
    assert all(original[key] == redacted[key] for key in ("kind", "at", "recovery_seconds", "migrated"))


def test_outage_that_precedes_the_log_is_reported(exo, write_log, tmp_path):
    export = str(tmp_path / "export.jsonl")
    exo("replay", write_log(SCENARIOS["pending"][0]), "--export", export, "--from", "-1")
    [incident] = read_incidents(exo, export)
    assert (incident["kind"], incident["status"]) == ("placement_pending", "ongoing")
    assert_runs(exo, incident["next"])


@pytest.mark.long
def test_sidecar_restores_incidents_and_names(write_log, monkeypatch, tmp_path):
    monkeypatch.setattr(index, "CHECKPOINT_BYTES", 1)
    log, cache = write_log(FAILOVER), tmp_path / "cache"
    for at in range(len(FAILOVER)):
        assert replay(log, at=at, cache=cache) == replay(log, at=at)
    for query in ({"why": "laptop.local"}, {"why": "qwen3-4b"}, {"why": "i-old"}):
        assert replay(log, query=ReplayQuery(**query), cache=cache) == replay(log, query=ReplayQuery(**query))
    assert list(cache.glob("*.sqlite"))


@pytest.mark.long
def test_old_incidents_are_dropped_before_ongoing_ones(exo, write_log):
    stopping = events.NodeGatheredInfo(node_id="n-c", facts=make_node_facts("mini", is_stopping=True))
    n_restarts = incidents.MAX_INCIDENTS + 4
    restarts = [event for number in range(n_restarts) for event in (stopping, join("n-c", 2 + number))]
    log = write_log([*SERVING, *LOSS, *restarts])
    assert len(read_incidents(exo, log)) == incidents.MAX_INCIDENTS
    lines = exo("replay", log).out.splitlines()
    assert lines[0].startswith(f"{n_restarts + 1} incidents, 1 ongoing")
    assert "node lost" in lines[2]


def boot(node_id, incarnation, boot_id):
    host = Host(host_id=f"cgroup-{incarnation}", free_bytes=1 << 30, boot_id=boot_id)
    facts = make_node_facts(HOSTS[node_id]).model_copy(update={"host": host})
    return events.NodeJoined(node_id=node_id, facts=facts, incarnation=incarnation)


@pytest.mark.long
@pytest.mark.parametrize(
    ("has_peer", "is_clean", "boot_ids", "cause"),
    [
        (False, False, ("a", "a"), "the node process restarted"),
        (False, False, ("", "a"), "the node process restarted"),
        (False, True, ("a", "a"), "the node was stopped cleanly"),
        (False, True, ("a", "b"), "the machine rebooted after a clean shutdown"),
        (False, False, ("a", "b"), "as in a power cut"),
        (True, True, ("a", "b"), "it was shut down cleanly, and its machine rebooted"),
        (True, False, ("a", "b"), "as in a power cut"),
    ],
)
def test_restart_reboot_and_power_cut_differ(exo, write_log, tmp_path, has_peer, is_clean, boot_ids, cause):
    first, second = boot("n-a", 1, boot_ids[0]), boot("n-a", 2, boot_ids[1])
    stop = events.NodeGatheredInfo(node_id="n-a", facts=first.facts.model_copy(update={"is_stopping": True}))
    log = write_log([CLUSTER[0], first, *[join("n-b")] * has_peer, *[stop] * is_clean, second])
    export = str(tmp_path / "export.jsonl")
    exo("replay", log, "--export", export, "--redact")
    for source in (log, export):
        (incident,) = read_incidents(exo, source)
        assert cause in incident["cause"]


@pytest.mark.parametrize("is_timed_out", [False, True])
@pytest.mark.parametrize(
    ("platform", "boot_id", "is_advised"),
    [("darwin-arm64", "b", True), ("darwin-arm64", "a", False), ("linux-x86_64", "b", False)],
)
def test_mac_that_went_down_is_told_to_stop_wiring(exo, write_log, is_timed_out, platform, boot_id, is_advised):
    first, second = boot("n-b", 1, "a"), boot("n-b", 2, boot_id)
    second = second.model_copy(update={"facts": second.facts.model_copy(update={"platform": platform})})
    absence = [events.NodeTimedOut(node_id="n-b")] * is_timed_out
    log = write_log([CLUSTER[0], join("n-a"), first, *absence, second])
    assert ("EXO_NO_WIRED_MEMORY=1" in exo("replay", log).out) == is_advised


def test_incidents_of_abandoned_records_are_listed_once(exo, tmp_path):
    shared = [*SERVING, join("n-c", 2)]
    log = write_segments(tmp_path / "log", shared)
    for name in ("first", "second"):
        partition = events.NodeTimedOut(node_id="n-c")
        write_segments(log / "abandoned" / name, [*shared, CRASH, *STOP, *ready(), partition])
    restart, crash = read_incidents(exo, str(log))
    assert (restart["kind"], crash["kind"], crash["since_index"]) == ("node_restarted", "runner_crashed", None)
    assert_runs(exo, crash["next"])
    assert_runs(exo, f"exo replay {log} --timeline")


def test_journal_is_found_without_exo_home(exo, tmp_path, monkeypatch):
    monkeypatch.delenv("EXO_HOME", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    paths = find_paths(os.environ)
    write_segments(paths.log, [*CLUSTER, LOSS[-1]])
    with closing(Journal(paths.journal, clock=lambda: datetime(2026, 1, 1, 0, 0, 8, tzinfo=UTC))) as journal:
        journal.record(MISSING_VOTERS_ENTRY, voters=["n-a", "n-b"])
    _, incident = read_incidents(exo, str(paths.log))
    assert (incident["kind"], incident["status"]) == ("no_master", "ongoing")


@pytest.mark.parametrize(
    ("deleted_ids", "effect"),
    [
        ([], "qwen3-4b kept serving, but its replica i-new is down and is no longer retried"),
        (["i-new"], "qwen3-4b kept serving, but its replica i-new was down until it was deleted"),
        (["i-old"], "qwen3-4b is down and is no longer retried"),
    ],
)
def test_failed_rollout_is_no_outage_while_the_old_instance_serves(exo, write_log, deleted_ids, effect):
    failure = report("i-new-0", "Failed", error_message="cannot load", is_permanent=True)
    deletions = [events.InstanceDeleted(instance_id=key, reason="drained") for key in deleted_ids]
    [incident] = read_incidents(exo, write_log([*SERVING, place("i-new", placement_id="i-new"), failure, *deletions]))
    assert incident["effect"] == effect


@pytest.mark.parametrize(("later", "nodes"), [([], ""), ([join("n-b", 2)], " --nodes n-b")])
def test_ended_placement_is_offered_with_its_options(exo, write_log, later, nodes):
    instance = make_instance("i-old", ("n-b",), make_card("m"), placement=Placement(placement_id="i-old", pin=True))
    created = events.InstanceCreated(
        instance=instance, spec=ModelSpec.of(instance).amend(nodes=("n-b",), reschedule=False)
    )
    *ended, incident = read_incidents(exo, write_log([*CLUSTER, created, *LOSS[2:], *later]))
    assert [item["status"] for item in ended] == ["ended"] * len(later)  # A node that is back is not to blame.
    assert (incident["kind"], incident["status"]) == ("placement_lost" if later else "node_lost", "ongoing")
    assert incident["remedy"] == f"exo place m{nodes} --context 512 --pin --no-reschedule"
