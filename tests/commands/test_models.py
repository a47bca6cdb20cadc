"""`exo models`: lists, one model, its path alone, damage, and what cannot be deleted."""

import json

import pytest

from exo_cli.engine.core.errors import ConflictError
from tests.engine.store.test_locations import a_model
from tests.support.cli_fixtures import Ended
from tests.support.fake_rpc_server import error, result, script

WHOLE = {
    "model": "org/tiny", "status": "whole", "here_bytes": 2048, "total_bytes": 2048, "keeper": "huggingface",
    "commit": "c" * 40, "missing": [], "instances": ["i-abc"], "path": "/cache/tiny",
}  # fmt: skip
PART = {
    **WHOLE, "status": "partial", "layers": [[0, 3], [5, 6]], "here_bytes": 1024, "missing": ["model.safetensors"],
    "path": "/models/org--tiny",
}  # fmt: skip


SOME_LAYERS = "only some of its layers are here; all others come with: exo models pull org/tiny\n"


def test_the_list(exo, node):
    node(models=result({"revision": 7, "items": [PART, WHOLE]}))
    header, part, _ = exo("models").out.splitlines()
    assert header.split() == ["MODEL", "STATUS", "LAYERS", "HERE", "TOTAL", "KEEPER", "PATH"]
    assert part.split() == [
        "org/tiny",
        "partial",
        "0-3,5-6",
        "1",
        "KiB",
        "2",
        "KiB",
        "huggingface",
        "/models/org--tiny",
    ]
    assert exo("models", "list", "-o", "name").out == "model/org/tiny\n" * 2
    assert json.loads(exo("models", "-o", "json").out)["kind"] == "ModelList"


def test_one_is_the_copy_that_would_be_run(exo, node):
    node(models=result({"revision": 7, "items": [WHOLE, PART]}))
    assert json.loads(exo("models", "show", "model/org/tiny", "-o", "json").out)["item"] == WHOLE
    assert exo("models", "path", "org/tiny").out == "/cache/tiny\n"


@pytest.mark.parametrize(
    ("items", "said"),
    [
        ([PART], "error: /models/org--tiny lacks model.safetensors\nhint: exo models pull org/tiny\n"),
        ([], "error: 'org/tiny' is not on the machine\nhint: exo models pull org/tiny\nhint: exo models\n"),
    ],
)
def test_a_path_is_that_of_a_whole_model(exo, node, items, said):
    node(models=result({"revision": 7, "items": items}))
    assert exo("models", "path", "org/tiny") == Ended(3, "", said)


@pytest.mark.parametrize(
    ("wrong", "code", "said"),
    [
        ({}, 0, ""),
        ({"damaged": ["b"]}, 12, "error: b in /models/org--tiny is damaged\nhint: exo models rm org/tiny\n"),
        ({"missing": ["c"]}, 12, "error: /models/org--tiny lacks c\nhint: exo models pull org/tiny\n"),
        ({"missing": ["c"], "layers": [[0, 3]]}, 0, SOME_LAYERS),
    ],
)
def test_damage_is_bad_data(exo, node, wrong, code, said):
    item = {"model": "org/tiny", "path": "/models/org--tiny", "right": ["a"], "damaged": [], "missing": []} | wrong
    progress = {"type": "progress", "item": {"model": "org/tiny", "status": "reading", "progress": "40 %"}}
    node(verify_model=script(progress, ends={"item": item}))
    ended = exo("models", "verify", "org/tiny")
    assert (ended.code, ended.err) == (code, f"org/tiny: reading, 40 %\n{said}")
    assert ["right", "a"] in [line.split() for line in ended.out.splitlines()]


def test_deleting(exo, node):
    node(remove_model=result({"item": {"model": "org/tiny", "deleted": ["/models/org--tiny"]}}))
    assert exo("models", "rm", "org/tiny", "-o", "name").out == "model/org/tiny\n"


def test_what_is_placed_is_not_deleted(exo, node):
    node(remove_model=error(ConflictError("org/tiny is placed on this node", "exo delete i-abc")))
    assert exo("models", "rm", "org/tiny").code == 11


def test_fetching_ends_with_the_path(exo, node):
    progress = {"type": "progress", "item": {"model": "org/tiny", "status": "fetching", "progress": "40.0 % of 2 KiB"}}
    fake = node(pull_model=script(progress, ends={"revision": 7, "item": WHOLE}))
    assert exo("models", "pull", "model/org/tiny") == Ended(0, "/cache/tiny\n", "org/tiny: fetching, 40.0 % of 2 KiB\n")
    assert json.loads(exo("models", "pull", "org/tiny", "--revision", "v1", "-o", "json").out)["item"] == WHOLE
    assert [each["params"]["model"] for each in fake.asked] == ["org/tiny", "org/tiny@v1"]
    assert exo("models", "pull", "org/tiny@v1", "--revision", "v2").code == 2


def test_without_a_node_this_machine_s_folders_are_looked_at(exo, home, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    assert exo("models", "show", "org/tiny").code == 3
    assert not home.exists(), "looking makes nothing"
    folder = a_model(home / "models/org--tiny")
    assert f"{folder}\n" in exo("models").out
    assert exo("models", "path", "org/tiny").out == exo("models", "pull", "org/tiny").out == f"{folder}\n"
    document = json.loads(exo("models", "show", "org/tiny", "-o", "json").out)
    assert (document["revision"], document["item"]["instances"]) == (None, [])
    assert exo("models", "verify", "org/tiny").code == 0
    assert exo("models", "rm", "org/tiny").code == 0
    assert not folder.exists()
    ended = exo("models", "pull", "org/tiny")
    assert (ended.code, ended.err.splitlines()[1:]) == (5, ["hint: unset EXO_OFFLINE"])


def test_a_node_that_was_named_has_to_be_there(exo):
    assert exo("models", "--endpoint", "unix:/gone/socket").code == 5


def test_a_search_without_the_hub_says_so(exo, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    ended = exo("models", "search", "qwen3", "8B")
    assert [line.split()[0] for line in ended.out.splitlines()] == ["MODEL", "qwen3-8b", "qwen3-8b-8bit"]
    assert ended.err == "only the built-in catalogue was searched (offline)\n"
    assert (
        exo("models", "search", "1b", "gemma", "4bit", "-o", "name").out == "model/mlx-community/gemma-3-1b-it-4bit\n"
    )
    everything = exo("models", "search", "-o", "jsonl")
    assert (len(everything.out.splitlines()) > 50, everything.err) == (True, "")


def test_nothing_found_is_an_empty_list(exo, node):
    node(search_models=result({"revision": 7, "items": []}))
    assert exo("models", "search", "no such model", "-o", "json").out.endswith('"items": []}\n')


def test_what_fits(exo, node):
    item = {
        "model": "org/a-4bit", "name": "a", "total_bytes": 1 << 30, "needed_bytes": 1 << 31, "usable_bytes": 1 << 32,
        "n_nodes": 1, "context_tokens": 8192, "tokens_per_second": 41.5, "why_not": None,
    }  # fmt: skip
    fake = node(fit_models=result({"revision": 7, "items": [item]}))
    assert exo("models", "fit", "a", "4bit").out.splitlines()[1].split() == [
        "a", "1.0", "GiB", "2.0", "GiB", "4.0", "GiB", "1", "8192", "41.5", "-",
    ]  # fmt: skip
    assert fake.asked[0]["params"] == {"words": "a 4bit"}


def test_what_fits_on_this_machine_without_a_node(exo):
    [item] = [json.loads(line) for line in exo("models", "fit", "smollm2-360m", "-o", "jsonl").out.splitlines()]
    assert item["n_nodes"] == 1


def test_a_folder_gets_a_name(exo, home, tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    a_model(tmp_path / "My Model")
    monkeypatch.chdir(tmp_path)
    assert exo("models", "import", "My Model").out == f"{home}/models/My-Model\n"
    assert exo("models", "import", "My Model", "me/mine").out == f"{home}/models/me--mine\n"
    assert json.loads(exo("models", "show", "me/mine", "-o", "json").out)["item"]["status"] == "whole"
    assert exo("models", "import", "My Model", "me/mine").code == 11
    refused = exo("models", "import", "My Model", "qwen3-4b")
    assert (refused.code, refused.err.splitlines()[0]) == (
        2, "error: qwen3-4b is the short name of mlx-community/Qwen3-4B-4bit",
    )  # fmt: skip
    assert exo("models", "import", "none", "a").code == 3


def test_a_name_that_is_empty_is_none(exo, tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    a_model(tmp_path / "some")
    for words in (
        ("import", str(tmp_path / "some"), ""),
        ("import", ""),
        ("convert", str(tmp_path / "some"), "--to", ""),
    ):
        assert exo("models", *words).code == 2, words


def test_the_models_of_the_cluster(exo, node):
    part = {"node_id": "n-b", "node": "bob", "model": "org/tiny", "status": "downloading", "progress": "41 %"}
    node(cluster_models=result({"revision": 7, "items": [part], "silent": ["eve"]}))
    ended = exo("models", "list", "--cluster")
    assert [line.split()[:5] for line in ended.out.splitlines()] == [
        ["NODE", "MODEL", "STATUS", "PROGRESS", "HERE"], ["bob", "org/tiny", "downloading", "41", "%"],
    ]  # fmt: skip
    assert ended.err == "eve has not said what it has\n"
    assert json.loads(exo("models", "list", "--cluster", "-o", "json").out)["items"] == [part]
    assert exo("models", "list", "--cluster", "-o", "name").out == "model/org/tiny\n"


def test_the_cluster_needs_a_node(exo):
    ended = exo("models", "list", "--cluster")
    assert (ended.code, ended.err.splitlines()[1]) == (5, "hint: exo node start --detach")
