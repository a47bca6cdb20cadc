"""Placement files for `exo apply`: validation, and how the commands report a rollout."""

import json

import pytest

from exo_cli.engine.core.errors import NotFoundError, WaitTimeoutError
from tests.support.fake_rpc_server import fail_with, reply_with


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = ", "<stdin>:1:5: invalid TOML"),
        ("", "file is empty"),
        ("[model.a]", "'model' is not a table of models"),
        ("models = 3", "'models' is not a table"),
        ("[models]\na = 3", "'a' must be a table"),
        ("[models.a]\nreplica = 3", "a: unknown key 'replica'; expected one of replicas, layers, nodes"),
        ("[models.a]\nreplicas = true", "a: replicas must be a number"),
        ("[models.a]\nreplicas = -1", "between 0 and 1000"),
        ("[models.a]\nkeep-alive = 'soon'", "a: keep-alive: invalid duration 'soon'"),
        ("[models.a]\nnodes = ['b', 'node/b']", "a: nodes: 'b' is listed twice"),
        ("[models.a]\nnodes = ['b']\nlayers = [0]", "a: layers: 'b=0' is not NODE=LAYERS"),
        ("[models.a]\nnodes = 'b'\nlayers = 'b=2'", "a: nodes cannot be used with layers"),
        ("[models.a]\ncontext = 'long'", "a: context must be a number"),
        ("[models.a]\nlayers = [4]", "a: layers must have one count for each of nodes"),
        ("[adopted]\nurl = 'pc'", "in double brackets"),
        ("[[adopted]]\nurl = 'pc'", "table 1: url and model are required"),
        ("[[adopted]]\nurl = 'http://me:secret@pc'\nmodel = 'm'", "without a password"),
        ("[[adopted]]\napi-key = 'secret'", "unknown key 'api-key'"),
        ("[[adopted]]\nurl = 'pc'\nmodel = 'm'\nparallel = 0", "parallel must be between 1 and 1024"),
    ],
)
def test_invalid_placement_file_exits_12_without_contacting_node(exo, text, message):
    for command in ("apply", "diff"):
        outcome = exo(command, "-f", "-", stdin=text)
        assert (outcome.code, outcome.out) == (12, "")
        assert message in outcome.err
        assert "secret" not in outcome.err


@pytest.mark.parametrize(
    ("keys", "flags"),
    [
        ("context = '32k'", "--context 32k"),
        ("context = 8192\nkeep-alive = 90", "--context 8192 --keep-alive 90"),
        ("keep-alive = 'forever'\npin = false", "--keep-alive forever --no-pin"),
        ("nodes = 'a, node/b'", "--nodes a,b"),
        ("nodes = ['a', 'node/b']", "--nodes a,b"),
        ("layers = 'a=2,b=38'", "--layers a=2,b=38"),
        ("nodes = ['a', 'b']\nlayers = [2, 38]", "--layers a=2,b=38"),
    ],
)
def test_keys_mean_what_their_flags_do(exo, node, keys, flags):
    refuse = fail_with(NotFoundError("enough"))
    fake = node(place=refuse, apply=refuse)
    exo("place", "m", *flags.split())
    exo("apply", "-f", "-", stdin=f"[models.m]\n{keys}")
    placed, applied = (frame["params"] for frame in fake.requests if frame.get("method") in {"place", "apply"})
    options = {key: value for key, value in placed.items() if key not in {"dry_run", "command_id", "client", "user"}}
    assert applied["models"] == [{"name": "m", "replicas": 1, **options}]


def test_missing_placement_file_exits_3(exo):
    assert exo("apply", "-f", "nowhere.toml").code == 3


ROLLOUT = {"model": "a", "declaration_id": "d-1"}
CREATED = {"instance_id": "i-1", "model": "a", "action": "created", "why": None}
APPLIED = {
    "items": [CREATED],
    "rollouts": [ROLLOUT],
    "planned": [],
    "side_ids": [],
    "notes": [],
    "warnings": ["a cannot answer"],
}


@pytest.mark.parametrize(
    ("command", "code"), [(("apply", "--no-wait"), 0), (("apply", "--dry-run"), 0), (("diff",), 10)]
)
def test_outage_is_announced_without_waiting(exo, node, command, code):
    node(apply=reply_with(APPLIED))
    outcome = exo(*command, "-f", "-", "-o", "json", stdin="[models.a]")
    assert (outcome.code, json.loads(outcome.out)["items"]) == (code, [CREATED])
    assert "warning: a cannot answer" in outcome.err


def test_table_of_a_preview_says_what_would_happen(exo, node):
    node(apply=reply_with(APPLIED))
    for command in (("diff",), ("apply", "--dry-run")):
        assert exo(*command, "-f", "-", stdin="[models.a]").out.splitlines()[1].split() == ["create", "i-1", "a", "-"]
    assert exo("apply", "--no-wait", "--fields", "action", "-f", "-", stdin="[models.a]").out == "ACTION\ncreated\n"


def test_timeout_says_that_the_rollout_continues(exo, node):
    node(apply=reply_with(APPLIED), wait=fail_with(WaitTimeoutError("not ready")))
    outcome = exo("apply", "-f", "-", stdin="[models.a]")
    assert (outcome.code, outcome.out) == (6, "created i-1 a\n")
    assert "the rollout continues" in outcome.err


@pytest.mark.parametrize(("declaration_id", "code"), [("d-1", 0), ("d-2", 11)])
def test_run_whose_file_was_replaced_by_another_exits_11(exo, node, declaration_id, code):
    node(apply=reply_with(APPLIED), wait=reply_with({"items": [ROLLOUT | {"declaration_id": declaration_id}]}))
    assert exo("apply", "-f", "-", stdin="[models.a]").code == code
