"""Tests for `exo doctor` checks and report redaction."""

import errno
import json
from types import SimpleNamespace

import pytest

from exo_cli.commands import doctor
from exo_cli.commands.doctor import check_local_network
from exo_cli.engine.client.endpoint import unavailable_error
from exo_cli.engine.net.local_network import describe_network_error
from exo_cli.engine.system.home.paths import HomeLock, find_paths
from tests.support.builders import make_card, make_instance, make_node_facts, make_state
from tests.support.fake_rpc_server import HELLO, reply_with
from tests.support.ports import free_port

LOCAL_NODE = {
    "node_id": "n-aaaaaaaaaaaa",
    "name": "fake",
    "read_only": None,
    "phase": "master",
    "peer_errors": {},
    "uncontacted_seeds": [],
    "listen": None,
    "beacon": None,
    "chaos": None,
}
NODE = {"node_id": "n-aaaaaaaaaaaa", "name": "fake", "version": HELLO["version"], "addresses": []}
TOKEN = "hf_" + "A1b2C3d4" * 4


@pytest.fixture
def make_executable(tmp_path):
    def make(folder, text):
        file = tmp_path / folder / "exo"
        file.parent.mkdir()
        file.write_text(text)
        file.chmod(0o700)
        return file

    return make


def test_doctor_detects_conflicting_exo_anywhere_on_path(make_executable):
    other, ours = make_executable("a", "#!/bin/sh\n"), make_executable("b", "from exo_cli.__main__ import main\n")
    other_first = list(doctor.check_executables({"PATH": f"{other.parent}:{ours.parent}"}))
    assert [finding.status for finding in other_first] == ["failed", "warning"]
    assert "another program" in other_first[0].detail
    assert other_first[0].remedy.startswith("alias exo=")
    ours_first = list(doctor.check_executables({"PATH": f"{ours.parent}:{ours.parent}:{other.parent}"}))
    assert [(finding.status, str(other) in finding.detail) for finding in ours_first] == [
        ("ok", False),
        ("warning", True),
    ]
    assert [finding.status for finding in doctor.check_executables({"PATH": ""})] == ["warning"]


def test_doctor_recognizes_itself_behind_the_symlink_of_an_isolated_install(make_executable, tmp_path, monkeypatch):
    ours = make_executable("venv", "from exo_cli.__main__ import main\n")
    monkeypatch.setattr("sys.executable", str(ours.with_name("python")))
    (tmp_path / "exo").symlink_to(ours)
    [finding] = doctor.check_executables({"PATH": str(tmp_path)})
    assert finding.detail == f"exo is {tmp_path}/exo, exo-cli {doctor.__version__}"


@pytest.mark.long
def test_doctor_reports_unresponsive_home_lock_holder(exo):
    with HomeLock(find_paths()):
        outcome = exo("doctor", "-o", "jsonl")
    items = {item["check"]: item for item in map(json.loads, outcome.out.splitlines())}
    assert outcome.code == 1
    assert items["lock"]["status"] == "failed"
    assert items["lock"]["remedy"].startswith("kill")
    assert items["node"]["status"] == "warning"
    assert {"program", "engine", "memory", "disk", "ports"} <= set(items)


@pytest.mark.long
def test_doctor_waits_in_full_for_a_hung_node_only_once(exo, monkeypatch):
    waits = []

    def time_out(endpoint, *, handshake_seconds, **_):
        waits.append(handshake_seconds)
        raise unavailable_error(endpoint, "the node is not responding", "hung")

    monkeypatch.setattr("exo_cli.api.commands.Client", time_out)
    assert "not responding" in exo("doctor").out
    assert (waits[0], set(waits[1:])) == (15, {2})


@pytest.mark.long
def test_doctor_runs_and_reports_invalid_config(exo):
    file = find_paths().config / "config.toml"
    file.parent.mkdir(parents=True)
    file.write_text("[")
    outcome = exo("doctor", "-o", "jsonl")
    first = json.loads(outcome.out.splitlines()[0])
    assert (outcome.code, first["check"], first["status"]) == (1, "config", "failed")
    assert str(file) in first["detail"]


@pytest.mark.long
def test_report_keeps_diagnostics_and_redacts_secrets_and_names(exo, node, home, tmp_path):
    state = make_state(
        nodes={"n-aaaaaaaaaaaa": make_node_facts("annas-laptop", addresses=(f"127.0.0.1:{free_port()}",))},
        instances=[make_instance("i-1", ("n-aaaaaaaaaaaa",), card=make_card("anna/private-model"))],
    )
    older = {**NODE, "name": "b", "version": "0.0.1"}
    faults = [{"id": "i-1", "what": "has failed on annas-laptop", "fatal": True}]
    node(
        node=reply_with({"item": LOCAL_NODE}),
        nodes=reply_with({"items": [NODE, older]}),
        status=reply_with({"item": {"faults": faults}}),
        runners=reply_with({"items": []}),
        state=reply_with({"item": state.dump()}),
    )
    (home / "state").mkdir(parents=True)
    (home / "state" / "node.log").write_text(
        f"2026-01-02T03:04:05Z WARNING exo: peer 192.168.1.7:7101 of annas-laptop: {TOKEN}\n"
        "anna/private-model is in /home/anna/models, asked at desk.local:7101\n"
    )
    outcome = exo("doctor", "--report", str(tmp_path / "report.json"))
    assert (outcome.code, outcome.out) == (0, f"{tmp_path / 'report.json'}\n")
    text = (tmp_path / "report.json").read_text()
    for private in ("anna", "private", "192.168", "desk", TOKEN, "n-aaaa"):
        assert private not in text, private
    report = json.loads(text)
    failed_checks = {finding["check"] for finding in report["findings"] if finding["status"] == "failed"}
    assert {"versions", "cluster"} <= failed_checks
    assert "2026-01-02T03:04:05Z WARNING exo: peer *** of host" in report["log"][0]
    assert len(report["state"]["nodes"]) == 1
    assert exo("doctor", "--report", str(tmp_path / "report.json")).code == 2


@pytest.mark.long
def test_node_of_another_version_is_one_finding(exo, node):
    node().hello = HELLO | {"version": "0.7.0"}
    items = map(json.loads, exo("doctor", "-o", "jsonl").out.splitlines())
    [finding] = (item for item in items if "0.7.0" in item["detail"])
    assert (finding["check"], finding["status"], finding["remedy"]) == ("node", "failed", "exo node restart")


def test_report_option_is_rejected_with_subcommand(exo):
    assert exo("doctor", "--report", "x", "network").code == 2


@pytest.mark.parametrize(
    ("platform", "own_probe", "states"),
    [("darwin", "", ["failed"]), ("darwin", "timed out", ["warning"]), ("linux", "", [])],
)
def test_local_network_denial_is_diagnosed_from_the_nodes_errors(monkeypatch, platform, own_probe, states):
    reason = describe_network_error(OSError(errno.EHOSTUNREACH, "No route to host"), platform)
    reply = {"item": {"isolation_warning": f"no peers found; 10.0.0.2:7101: {reason}; beacon disabled: --no-beacon"}}
    monkeypatch.setattr("exo_cli.engine.client.port_probe.diagnose_address", {"10.0.0.2:7101": own_probe}.__getitem__)
    results = list(check_local_network(SimpleNamespace(call=lambda _method: reply)))
    assert [result.status for result in results] == states
    assert all("Local Network" in result.detail and "--system" in result.remedy for result in results)


def test_closed_port_has_a_standard_and_a_released_status(exo):
    address = f"127.0.0.1:{free_port()}"
    outcome = exo("doctor", "network", address, "-o", "json")
    document = json.loads(outcome.out)
    assert (outcome.code, document["kind"]) == (1, "PortProbeList")
    expected = {"service": "control", "status": "connection refused"}
    assert document["items"][0].items() >= expected.items()
