"""Tests for the output, validation and exit codes of `exo place` and `exo delete`."""

import json
import signal
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import (
    BadStateError,
    ConflictError,
    FailedError,
    InfeasibleError,
    NotFoundError,
    WaitTimeoutError,
)
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_events
from tests.support.tiers import sample_first

ITEM = {
    "instance_id": "i-abc",
    "model": "smollm2",
    "status": "loading",
    "strategy": "pipeline",
    "context_tokens": 512,
    "runners": ["i-abc-0"],
    "nodes": ["n-a"],
    "progress": "3 of 30 layers",
    "error": None,
}
PLACED = reply_with({"revision": 8, "item": {**ITEM, "changed": "created"}})
SUMMARY = "smollm2: on n-a, 512 tokens of context\n"
READY = {"item": {**ITEM, "status": "ready"}}
BECOMES_READY = reply_with_events({"type": "progress", "item": ITEM}, outcome=READY)


def test_place_waits_while_node_hashes_model(exo, node):
    progress = {"type": "waiting", "text": "hashing mine: 50 %"}
    node(place=reply_with_events(progress, outcome={"revision": 8, "item": {**ITEM, "changed": "created"}}))
    outcome = exo("place", "mine", "--no-wait")
    assert (outcome.code, outcome.out, outcome.err) == (0, "i-abc\n", f"hashing mine: 50 %\n{SUMMARY}")


def test_place_prints_only_instance_id_to_stdout(exo, node):
    requests = node(place=PLACED, wait=BECOMES_READY).requests
    outcome = exo("place", "smollm2", "--min-nodes", "2", "--strategy", "pipeline", "--nodes", "node/n-a,n-b")
    assert (outcome.code, outcome.out) == (0, "i-abc\n")
    assert outcome.err == f"{SUMMARY}smollm2: loading, 3 of 30 layers\nsmollm2: ready\n"
    params = requests[0]["params"]
    assert params.pop("command_id").startswith("c-")
    assert params.pop("client").startswith("exo/")
    assert params.pop("user")
    assert params == {
        "model": "smollm2",
        "strategy": "pipeline",
        "min_nodes": 2,
        "nodes": ["n-a", "n-b"],
        "dry_run": False,
    }
    assert requests[1]["params"] == {"instance_id": "i-abc", "for": "ready"}


@pytest.mark.parametrize(("value", "expected"), [("90s", 90), ("600", 600), ("1h", 3600), ("forever", 0)])
def test_place_sends_keep_alive_and_reports_evictions(exo, node, value, expected):
    item = {**ITEM, "changed": "created", "evicted": ["i-old"]}
    requests = node(place=reply_with({"revision": 8, "item": item})).requests
    outcome = exo("place", "smollm2", "--no-wait", "--keep-alive", value, "--evict")
    assert (outcome.code, outcome.err) == (0, f"evicting idle instance i-old\n{SUMMARY}")
    params = requests[0]["params"]
    assert (params["keep_alive_seconds"], params["evict"]) == (expected, True)


@pytest.mark.parametrize("value", sample_first(["10x", "0s", "m", "-1m", "1.5h", "for ever", "", "1\u0661m"]))
@pytest.mark.parametrize("args", [("place", "smollm2"), ("node", "start")])
def test_invalid_keep_alive_is_rejected(exo, args, value):
    outcome = exo(*args, f"--keep-alive={value}")
    assert outcome.code == 2
    assert f"invalid duration {value!a} (expected 90s, 10m, 1h or 'forever')" in outcome.err


def test_place_supports_json_and_name_output(exo, node):
    node(place=PLACED, wait=BECOMES_READY)
    document = json.loads(exo("place", "smollm2", "-o", "json").out)
    assert document["kind"] == "Instance"
    assert (document["item"]["status"], document["item"]["changed"]) == ("ready", "created")
    assert exo("place", "smollm2", "-o", "name").out == "instance/i-abc\n"


def test_place_waits_for_the_rollout_and_prints_the_instance_that_it_made(exo, node):
    planned = {"instance_id": "i-plan", "model": "m", "status": "planned", "changed": "created", "replaced": ["i-old"]}
    successor = {"instance_id": "i-bridge", "model": "m", "status": "ready"}
    replies = {"place": {"item": planned}, "wait": {"items": []}, "instances": {"items": [successor]}}
    node(**{method: reply_with(reply) for method, reply in replies.items()})
    assert exo("place", "m", "--context", "4k").out == "i-bridge\n"
    assert exo("place", "m", "--context", "4k", "--no-wait").out == "i-plan\n"


def test_place_does_not_wait_for_ready_instance(exo, node):
    requests = node(place=reply_with({"revision": 8, "item": {**READY["item"], "changed": "unchanged"}})).requests
    assert exo("place", "smollm2").out == "i-abc\n"
    assert len(requests) == 1


def test_place_no_wait_returns_immediately(exo, node):
    requests = node(place=PLACED).requests
    assert exo("place", "smollm2", "--no-wait").out == "i-abc\n"
    assert len(requests) == 1


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("org/name", "org/name"),
        ("model/smollm2", "smollm2"),
        ("./folder", "{cwd}/folder"),
        ("../file.gguf", "{above}/file.gguf"),
        ("~/m", "{home}/m"),
        ("/abs", "/abs"),
    ],
)
def test_model_path_is_resolved_on_the_client(exo, node, tmp_path, monkeypatch, value, expected):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    requests = node(place=PLACED).requests
    exo("place", value, "--no-wait")
    resolved = expected.format(cwd=tmp_path / "here", above=tmp_path, home=Path.home())
    assert requests[0]["params"]["model"] == resolved


def test_dry_run_prints_plan_as_json(exo, node):
    requests = node(place=PLACED).requests
    assert json.loads(exo("place", "smollm2", "--dry-run", "-o", "json").out)["item"]["nodes"] == ["n-a"]
    assert len(requests) == 1


PLANNED = {
    **ITEM,
    "status": "planned",
    "changed": "created",
    "context_tokens": 8192,
    "needed_bytes": 3 << 30,
    "missing_bytes": 0,
    "memory": [
        {
            "node_id": "n-a",
            "name": "lap\x1btop",
            "layers": [0, 30],
            "needed_bytes": 3 << 30,
            "usable_bytes": 5 << 30,
            "free_bytes": 6 << 30,
            "margin_bytes": 1 << 30,
            "reserved_bytes": 0,
        }
    ],
    "request": {"model": "/a/model", "nodes": ["n-a"], "layers": [30], "engine": "mlx"},
}


def test_dry_run_prints_memory_table(exo, node):
    node(place=reply_with({"revision": 8, "item": PLANNED}))
    outcome = exo("place", "smollm2", "--dry-run")
    header, row = outcome.out.splitlines()
    assert header.split() == ["NODE", "NAME", "LAYERS", "REQUIRED", "USABLE", "FREE", "HEADROOM", "RESERVED"]
    assert row.split()[:3] == ["n-a", "lap\\x1btop", "0-30"]
    assert "3.0 GiB" in row
    assert outcome.err == "smollm2: on n-a, 8192 tokens of context, 3.0 GiB of memory; not placed (revision 8)\n"


@pytest.mark.parametrize(("why_not", "code"), [(None, 0), ("1.2 GiB more than available", 9)])
def test_dry_run_all_lists_every_placement_option(exo, node, why_not, code):
    pipeline = {"strategy": "pipeline", "n_nodes": 2, "nodes": ["n-a", "n-b"], "layers": [[0, 5], [5, 30]]}
    infeasible = {"strategy": "tensor", "n_nodes": None, "why_not": "it has 3 heads"}
    requests = node(place=reply_with({"revision": 8, "items": [{**pipeline, "why_not": why_not}, infeasible]})).requests
    outcome = exo("place", "smollm2", "--dry-run", "--all")
    assert outcome.code == code
    assert "0-5,5-30" in outcome.out
    assert "it has 3 heads" in outcome.out
    assert requests[0]["params"]["all"] is True


def test_layers_option_sets_nodes_and_layer_counts(exo, node):
    requests = node(place=PLACED).requests
    assert exo("place", "smollm2", "--layers", "a=2, node/b=28", "--no-wait").code == 0
    assert (requests[0]["params"]["nodes"], requests[0]["params"]["layers"]) == (["a", "b"], [2, 28])


@pytest.mark.parametrize(
    ("args", "expected"),
    sample_first(
        [
            (["--layers", "a=2,b"], "--layers: 'b' is not NODE=LAYERS"),
            (["--layers", "a=-2"], "--layers: 'a=-2' is not"),
            (["--layers", "a=0"], "--layers: 'a=0' is not"),
            (["--layers", "a=1.5"], "--layers: 'a=1.5' is not"),
            (["--layers", "a=\N{ARABIC-INDIC DIGIT TWO}"], "--layers: "),
            (["--layers", "=2"], "--layers: '=2' is not"),
            (["--layers", ""], "--layers: '' is not"),
            (["--layers", "a=2,a=3"], "--layers: 'a' is listed twice"),
            (["--layers", "a=2", "--nodes", "a"], "--nodes cannot be used with --layers"),
            (["--layers", "a=2", "--min-nodes", "2"], "--min-nodes cannot be used with --layers"),
            (["--nodes", "a,,b"], "--nodes: 'a,,b' has an empty name"),
            (["--nodes", "a,a"], "--nodes: 'a' is listed twice"),
            (["--min-nodes", "0"], "--min-nodes"),
            (["--context", "0"], "--context"),
            (["--strategy", "magic"], "--strategy"),
            (["--all"], "--all requires --dry-run"),
            (["--plan", "x"], "MODEL cannot be used with --plan"),
        ]
    ),
)
def test_place_usage_error_names_the_option(exo, args, expected):
    outcome = exo("place", "smollm2", *args)
    assert (outcome.code, outcome.out) == (2, "")
    assert expected in outcome.err
    assert "hint: " in outcome.err


def test_place_requires_a_model(exo):
    assert exo("place").code == 2


def test_place_applies_saved_plan(exo, node, tmp_path):
    requests = node(place=reply_with({"revision": 8, "item": PLANNED}), wait=BECOMES_READY).requests
    (tmp_path / "plan.json").write_text(exo("place", "smollm2", "--dry-run", "-o", "json").out)
    assert exo("place", "--plan", str(tmp_path / "plan.json")).out == "i-abc\n"
    assert exo("place", "--plan", "-", "--dry-run", stdin=(tmp_path / "plan.json").read_text()).code == 0
    expected = {**PLANNED["request"], "planned_at": 8}
    for request, dry_run in ((requests[1], False), (requests[3], True)):
        params = {key: request["params"][key] for key in (*expected, "dry_run")}
        assert params == {**expected, "dry_run": dry_run}


@pytest.mark.parametrize(
    ("text", "code", "expected"),
    [
        (None, 3, "--plan: no such file: "),
        ("{", 12, "invalid JSON"),
        ("[]", 12, "is not a placement plan"),
        ('{"revision": 1, "item": {}}', 12, "is not a placement plan"),
    ],
)
def test_place_rejects_invalid_plan_file(exo, tmp_path, text, code, expected):
    file = tmp_path / "plan.json"
    if text is not None:
        file.write_text(text)
    outcome = exo("place", "--plan", str(file))
    assert outcome.code == code
    assert expected in outcome.err


def test_force_warns_about_memory_overcommit(exo, node):
    item = {**READY["item"], "changed": "created", "context_tokens": 512, "missing_bytes": 3 << 30}
    node(place=reply_with({"revision": 8, "item": item}))
    outcome = exo("place", "smollm2", "--force")
    assert (outcome.code, outcome.out) == (0, "i-abc\n")
    assert outcome.err == (
        "warning: smollm2 exceeds available memory by 3.0 GiB: it may be slow or get killed\n"
        "smollm2: on n-a, 512 tokens of context\n"
    )


@pytest.mark.parametrize(
    ("reason", "code"), [(BadStateError("the runner died"), 7), (WaitTimeoutError("still loading"), 6)]
)
def test_place_fails_when_instance_never_becomes_ready(exo, node, reason, code):
    node(place=PLACED, wait=reply_with_events({"type": "progress", "item": ITEM}, outcome=reason))
    outcome = exo("place", "smollm2")
    assert (outcome.code, outcome.out) == (code, "i-abc\n")
    assert outcome.err.splitlines()[-3:] == [
        f"error: {reason.message}",
        "hint: exo runners",
        "hint: exo delete i-abc",
    ]
    assert exo("place", "smollm2", "-o", "json").out == ""


def test_infeasible_error_includes_memory_details(exo, node):
    details = {"needed_bytes": 5, "usable_bytes": {"n-a": 3}, "missing_bytes": 2}
    node(
        place=fail_with(InfeasibleError("big needs 5 MiB; usable: n-a 3 MiB", "exo place big --force", details=details))
    )
    outcome = exo("place", "big")
    assert outcome.code == 9
    assert outcome.err == "error: big needs 5 MiB; usable: n-a 3 MiB\nhint: exo place big --force\n"
    json_error = json.loads(exo("place", "big", "-o", "json").err)["error"]
    assert (json_error["code"], json_error["exit"], json_error["details"]) == ("infeasible", 9, details)


def test_interrupted_place_reports_that_placement_continues(node, start_program):
    node(place=PLACED, wait=reply_with_events({"type": "progress", "item": ITEM}, outcome=None))
    process = start_program("place", "smollm2")
    assert process.stdout.readline() == b"i-abc\n"
    assert process.stderr.readline() == SUMMARY.encode()
    process.stderr.readline()
    process.send_signal(signal.SIGINT)
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == -signal.SIGINT
    assert stderr == b"interrupted; i-abc is still being placed (exo delete i-abc cancels it)\n"


def _make_delete_handler(errors=()):
    def method(params):
        name = params["instance_id"]
        if name in errors:
            raise errors[name]
        return {"revision": 9, "item": {"instance_id": f"{name}-full", "status": "deleting"}}
        yield {}

    return method


def _make_wait_handler(errors=()):
    def method(params):
        if params["instance_id"] in errors:
            raise errors[params["instance_id"]]
        return {"item": {}}
        yield {}

    return method


def test_delete_waits_and_confirms_each_instance(exo, node):
    requests = node(delete=_make_delete_handler(), wait=_make_wait_handler()).requests
    outcome = exo("delete", "i-a", "instance/i-b", "i-a")
    assert (outcome.code, outcome.out) == (0, "deleted i-a-full\ndeleted i-b-full\n")
    assert outcome.err == "deleting i-a-full\ndeleting i-b-full\n"
    assert [request["method"] for request in requests] == ["delete", "delete", "wait", "wait"]
    assert requests[2]["params"]["for"] == "deleted"
    assert requests[2]["params"]["timeout_seconds"] <= 60


def test_delete_tries_all_targets_and_exits_with_worst_code(exo, node):
    errors = {
        "i-x": NotFoundError("no instance i-x", "exo runners"),
        "i-y": ConflictError("i-y changed", "exo runners"),
    }
    node(
        delete=_make_delete_handler(errors),
        wait=_make_wait_handler({"i-b-full": WaitTimeoutError("i-b still there", "exo runners")}),
    )
    outcome = exo("delete", "i-x", "i-a", "i-y", "i-b")
    assert outcome.code == 11
    assert outcome.out == "deleted i-a-full\n"
    assert outcome.err.count("error: ") == 3
    document = json.loads(exo("delete", "i-x", "i-a", "-o", "json").out)
    assert [(item["instance_id"], item["deleted"]) for item in document["items"]] == [
        ("i-x", False),
        ("i-a-full", True),
    ]
    assert document["items"][0]["error"]["code"] == "not_found"


def test_delete_unknown_id_exits_3_unless_ignore_not_found(exo, node):
    node(delete=fail_with(NotFoundError("no instance", "exo runners")))
    assert exo("delete", "i-x").code == 3
    outcome = exo("delete", "i-x", "--ignore-not-found")
    assert (outcome.code, outcome.out, outcome.err) == (0, "", "i-x not found\n")


def test_delete_succeeds_when_instance_disappears_during_wait(exo, node):
    node(delete=_make_delete_handler(), wait=fail_with(NotFoundError("no instance", "exo runners")))
    assert exo("delete", "i-a").code == 0


def test_delete_no_wait_does_not_confirm_deletion(exo, node):
    node(delete=_make_delete_handler())
    outcome = exo("delete", "i-a", "--no-wait")
    assert (outcome.code, outcome.out, outcome.err) == (0, "", "deleting i-a-full\n")


def test_delete_reads_ids_from_stdin(exo, node):
    requests = node(delete=_make_delete_handler(), wait=_make_wait_handler()).requests
    outcome = exo("delete", "-", stdin="instance/i-a\n\ni-b\n")
    assert outcome.out == "deleted i-a-full\ndeleted i-b-full\n"
    requests.clear()
    assert exo("delete", "-", stdin="").code == 0
    assert requests == []


def test_delete_exits_1_on_node_failure(exo, node):
    node(delete=fail_with(FailedError("the log is read-only: the disk is full", "df")))
    assert exo("delete", "i-a").code == 1


def test_dry_run_all_lists_every_plan_in_a_pipe(exo, node):
    default = {"engine": "mlx", "strategy": "pipeline", "n_nodes": 1, "nodes": ["n-a"], "lost_because": "is slower"}
    fastest = {**default, "engine": "llamacpp", "tokens_per_second": 7, "is_auto": True, "is_chosen": True}
    node(place=reply_with({"revision": 8, "items": [default, fastest]}))
    argv = ("place", "smollm2", "--dry-run", "--all", "-o", "plain")
    assert [" ".join(line.split()) for line in exo(*argv).out.splitlines()] == [
        "ENGINE STRATEGY NODES PLACEMENT LAYERS CONTEXT REQUIRED TOKENS/S SPEED LINKS VERDICT",
        "mlx pipeline 1 n-a - - - - - - is slower",
        "llamacpp pipeline 1 n-a - - - 7 (auto) - - chosen",
    ]


def test_context_accepts_a_k_suffix(exo, node):
    requests = node(place=reply_with({"revision": 1, "item": {"instance_id": "i-abc", "status": "ready"}})).requests
    assert exo("place", "m", "--context", "32k").code == 0
    assert requests[0]["params"]["context_tokens"] == 32768
    assert exo("place", "m", "--context", "0k").code == 2
    assert "'4x' is not an integer" in exo("place", "m", "--context", "4x").err
