"""Tests for the output and exit codes of `exo status`."""

import json

import pytest

from exo_cli.engine.core import state
from exo_cli.engine.core.consensus import terms
from tests.support.fake_rpc_server import reply_with

HEALTHY = {
    "health": "ok",
    "faults": [],
    "cluster_id": "c-1",
    "master": "n-a",
    "term": 3,
    "nodes": 2,
    "node_states": {"alive": 2},
    "instances": 0,
    "instance_states": {},
    "downloads": [],
    "chats": 1,
}
LOADING = {"id": "i-x", "what": "(tiny) is loading layer 1/4", "fatal": False, "starting": True}
FAILED = {"id": "i-y", "what": "(ti\x1bny) is failed: out of memory", "fatal": True}


def test_status_prints_cluster_summary(exo, node):
    download = {"model": "tiny", "node_id": "n-a", "downloaded_bytes": 1 << 20, "total_bytes": 4 << 20}
    overrides = {
        "instances": 3,
        "instance_states": {"ready": 2, "loading": 1},
        "downloads": [download],
        "faults": [LOADING, FAILED | {"what": "is failed"}],
    }
    node(status=reply_with({"revision": 7, "item": HEALTHY | overrides}))
    outcome = exo("status")
    assert (outcome.code, outcome.err) == (0, "")
    assert [line.split(maxsplit=1) for line in outcome.out.splitlines()] == [
        ["health", "ok"],
        ["cluster", "c-1"],
        ["master", "n-a, term 3"],
        ["nodes", "2 alive"],
        ["instances", "2 ready, 1 loading"],
        ["chats", "1"],
        ["downloads", "1"],
        ["download", "tiny on n-a: 1.0 MiB of 4.0 MiB"],
        ["starting", "i-x (tiny) is loading layer 1/4"],
        ["fault", "i-y is failed"],
    ]


def test_status_supports_json_name_and_wide_output(exo, node):
    node(status=reply_with({"revision": 7, "item": HEALTHY}))
    assert json.loads(exo("status", "-o", "json").out) == {
        "kind": "Status",
        "schema": 1,
        "revision": 7,
        "item": HEALTHY,
    }
    assert exo("status", "-o", "name").out == "cluster/c-1\n"
    assert "node_states" in exo("status", "-o", "wide").out


@pytest.mark.parametrize(
    ("health", "faults", "code"), [("ok", [], 0), ("pending", [LOADING], 8), ("failed", [LOADING, FAILED], 7)]
)
@pytest.mark.parametrize("output_format", ["plain", "json"])
def test_check_exit_code_reflects_worst_fault(exo, node, health, faults, code, output_format):
    node(status=reply_with({"revision": 7, "item": HEALTHY | {"health": health, "faults": faults}}))
    assert exo("status", "-o", output_format).code == 0
    outcome = exo("status", "--check", "-o", output_format)
    assert outcome.code == code
    assert outcome.out == exo("status", "-o", output_format).out
    assert all(fault["id"] in outcome.err for fault in faults)
    assert outcome.err.replace("\n", "").isprintable()


def test_status_exits_5_without_a_node(exo):
    assert exo("status", "--check").code == 5


FULL_DISK = {
    "id": "n-b",
    "what": "lap cannot write its event log",
    "fatal": True,
    "kind": "log_unwritable",
    "remedy": "exo status --wait 2m",
    "advice": "free the disk of lap",
}


@pytest.mark.parametrize("options", [["--check"], ["--wait", "0"]])
def test_check_gives_the_remedy_of_a_condition(exo, node, options):
    node(status=reply_with({"revision": 7, "item": HEALTHY | {"health": "failed", "faults": [FULL_DISK]}}))
    outcome = exo("status", *options)
    assert outcome.code == 7
    assert outcome.err.splitlines() == [
        "error: cluster is not healthy:",
        "  lap cannot write its event log",
        "  to fix: free the disk of lap",
        "hint: exo status --wait 2m" + " --check" * ("--check" in options),
    ]


def test_wait_names_each_problem_once_and_returns_when_healthy(exo, node, monkeypatch):
    monkeypatch.setattr("exo_cli.commands.status.POLL_SECONDS", 0.0)
    failed = HEALTHY | {"health": "failed", "faults": [FULL_DISK]}
    items = iter([failed, failed, HEALTHY])
    node(status=lambda *arguments: reply_with({"revision": 7, "item": next(items)})(*arguments))
    outcome = exo("status", "--wait", "1m")
    assert (outcome.code, outcome.err) == (0, "waiting: lap cannot write its event log\n")


def test_terms_have_room_for_every_epoch_tag():
    assert terms.N_EPOCH_TAGS == state.N_EPOCH_TAGS


def test_status_names_absent_hosts_and_the_host_of_a_fault(exo, node):
    fault = {"id": "n-a", "host": "desk", "what": "has no master", "fatal": False}
    node(status=reply_with({"revision": 7, "item": HEALTHY | {"absent_hosts": ["lap"], "faults": [fault]}}))
    rows = dict(line.split(maxsplit=1) for line in exo("status").out.splitlines())
    assert (rows["absent"], rows["fault"]) == ("lap", "desk has no master")
