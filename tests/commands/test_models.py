"""Tests for listing, inspecting, verifying, searching, importing and removing models."""

import json
import os

import pytest

from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.cli_fixtures import CommandResult
from tests.support.fake_hub import write_imported_model, write_stub_model
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_events

COMPLETE = {
    "model": "org/tiny", "state": "complete", "on_disk_bytes": 2048, "total_bytes": 2048, "source": "huggingface",
    "commit": "c" * 40, "missing": [], "instances": ["i-abc"], "path": "/cache/tiny",
}  # fmt: skip
PARTIAL = {
    **COMPLETE, "state": "partial", "layers": [[0, 3], [5, 6]], "on_disk_bytes": 1024, "missing": ["model.safetensors"],
    "path": "/models/org--tiny",
}  # fmt: skip


PARTIAL_NOTICE = "only some layers are downloaded; get the rest with: exo models pull org/tiny\n"
STANDARD_NAMES = {"state": "complete", "on_disk_bytes": 2048, "source": "huggingface"}


def test_models_list_supports_table_name_and_json(exo, node):
    node(models=reply_with({"revision": 7, "items": [PARTIAL, COMPLETE]}))
    header, partial_row, _ = exo("models").out.splitlines()
    assert header.split() == ["MODEL", "STATUS", "LAYERS", "ON", "DISK", "TOTAL", "SOURCE", "MODIFIED", "PATH"]
    assert partial_row.split() == [
        "org/tiny",
        "partial",
        "0-3,5-6",
        "1",
        "KiB",
        "2",
        "KiB",
        "huggingface",
        "-",
        "/models/org--tiny",
    ]
    assert exo("models", "list", "-o", "name").out == "model/org/tiny\n" * 2
    assert json.loads(exo("models", "-o", "json").out)["kind"] == "ModelList"


def test_show_and_path_use_the_preferred_copy(exo, node):
    node(models=reply_with({"revision": 7, "items": [COMPLETE, PARTIAL]}))
    assert json.loads(exo("models", "show", "model/org/tiny", "-o", "json").out)["item"] == COMPLETE | STANDARD_NAMES
    assert exo("models", "path", "org/tiny").out == "/cache/tiny\n"


@pytest.mark.parametrize(
    ("items", "expected"),
    [
        ([PARTIAL], "error: /models/org--tiny is missing model.safetensors\nhint: exo models pull org/tiny\n"),
        ([], "error: 'org/tiny' is not downloaded\nhint: exo models pull org/tiny\nhint: exo models\n"),
    ],
)
def test_path_requires_a_complete_model(exo, node, items, expected):
    node(models=reply_with({"revision": 7, "items": items}))
    assert exo("models", "path", "org/tiny") == CommandResult(3, "", expected)


@pytest.mark.parametrize(
    ("overrides", "code", "expected"),
    [
        ({}, 0, ""),
        ({"damaged": ["b"]}, 12, "error: b in /models/org--tiny is corrupt\nhint: exo models rm /models/org--tiny\n"),
        ({"missing": ["c"]}, 12, "error: /models/org--tiny is missing c\nhint: exo models pull org/tiny\n"),
        ({"missing": ["c"], "layers": [[0, 3]]}, 0, PARTIAL_NOTICE),
    ],
)
def test_verify_exits_12_for_corrupt_or_missing_files(exo, node, overrides, code, expected):
    item = {
        "model": "org/tiny",
        "path": "/models/org--tiny",
        "verified": ["a"],
        "damaged": [],
        "missing": [],
    } | overrides
    progress = {"type": "progress", "item": {"model": "org/tiny", "status": "verifying", "progress": "40 %"}}
    node(verify_model=reply_with_events(progress, outcome={"item": item}))
    outcome = exo("models", "verify", "org/tiny")
    assert (outcome.code, outcome.err) == (code, f"org/tiny: verifying, 40 %\n{expected}")
    assert ["verified", "a"] in [line.split() for line in outcome.out.splitlines()]


def test_rm_prints_removed_model_name(exo, node):
    node(remove_model=reply_with({"item": {"model": "org/tiny", "deleted": ["/models/org--tiny"]}}))
    assert exo("models", "rm", "org/tiny", "-o", "name").out == "model/org/tiny\n"


def test_rm_rejects_placed_model(exo, node):
    node(remove_model=fail_with(ConflictError("org/tiny is placed on this node", "exo delete i-abc")))
    assert exo("models", "rm", "org/tiny").code == 11


def test_pull_prints_progress_and_model_path(exo, node):
    progress = {
        "type": "progress",
        "item": {"model": "org/tiny", "status": "downloading", "progress": "40.0 % of 2 KiB"},
    }
    fake_node = node(pull_model=reply_with_events(progress, outcome={"revision": 7, "item": COMPLETE}))
    assert exo("models", "pull", "model/org/tiny") == CommandResult(
        0, "/cache/tiny\n", "org/tiny: downloading, 40.0 % of 2 KiB\n"
    )
    assert (
        json.loads(exo("models", "pull", "org/tiny", "--revision", "v1", "-o", "json").out)["item"]
        == COMPLETE | STANDARD_NAMES
    )
    assert [request["params"]["model"] for request in fake_node.requests] == ["org/tiny", "org/tiny@v1"]
    assert exo("models", "pull", "org/tiny@v1", "--revision", "v2").code == 2


def test_models_commands_use_local_store_without_a_node(exo, home, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    assert exo("models", "show", "org/tiny").code == 3
    assert not home.exists(), "a read-only command must not create EXO_HOME"
    folder = write_imported_model(home / "models/org--tiny")
    assert f"{folder}\n" in exo("models").out
    assert exo("models", "path", "org/tiny").out == exo("models", "pull", "org/tiny").out == f"{folder}\n"
    document = json.loads(exo("models", "show", "org/tiny", "-o", "json").out)
    assert (document["revision"], document["item"]["instances"]) == (None, [])
    assert exo("models", "verify", "org/tiny").code == 0
    assert exo("models", "rm", "org/tiny").code == 0
    assert not folder.exists()
    outcome = exo("models", "pull", "org/tiny")
    assert (outcome.code, outcome.err.splitlines()[1:]) == (5, ["hint: unset EXO_OFFLINE"])


def test_unreachable_explicit_endpoint_exits_5(exo):
    assert exo("models", "--endpoint", "unix:/gone/socket").code == 5


def test_offline_search_uses_catalog_and_prints_notice(exo, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    outcome = exo("models", "search", "qwen3", "8B")
    assert [line.split()[0] for line in outcome.out.splitlines()] == ["MODEL", "qwen3-8b", "qwen3-8b-8bit"]
    assert outcome.err == "only the built-in catalog was searched (offline)\n"
    assert (
        exo("models", "search", "1b", "gemma", "4bit", "-o", "name").out == "model/mlx-community/gemma-3-1b-it-4bit\n"
    )
    unfiltered = exo("models", "search", "-o", "jsonl")
    assert (len(unfiltered.out.splitlines()) > 50, unfiltered.err) == (True, "")


@pytest.mark.parametrize("term", ["model/", ":latest"])
def test_search_term_without_a_name_matches_everything(exo, monkeypatch, term):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    assert exo("models", "search", term, "-o", "name").out == exo("models", "search", "-o", "name").out != ""


def test_search_without_matches_prints_empty_list(exo, node):
    node(search_models=reply_with({"revision": 7, "items": []}))
    assert exo("models", "search", "no such model", "-o", "json").out.endswith('"items": []}\n')


def test_fit_prints_memory_and_speed_estimates(exo, node):
    item = {
        "model": "org/a-4bit", "name": "a", "total_bytes": 1 << 30, "needed_bytes": 1 << 31, "usable_bytes": 1 << 32,
        "n_nodes": 1, "context_tokens": 8192, "tokens_per_second": 41.5, "why_not": None,
    }  # fmt: skip
    fake_node = node(fit_models=reply_with({"revision": 7, "items": [item]}))
    assert exo("models", "fit", "a", "4bit").out.splitlines()[1].split() == [
        "a", "1.0", "GiB", "2.0", "GiB", "4.0", "GiB", "1", "8192", "41.5", "-", "-", "-", "-",
    ]  # fmt: skip
    assert fake_node.requests[0]["params"] == {"words": "a 4bit", "measure_speeds": True}


@pytest.mark.long
def test_fit_uses_local_machine_without_a_node(exo):
    [item] = [json.loads(line) for line in exo("models", "fit", "smollm2-360m", "-o", "jsonl").out.splitlines()]
    assert item["n_nodes"] == 1


def test_import_stores_directory_under_model_name(exo, home, tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    write_stub_model(tmp_path / "My Model")
    monkeypatch.chdir(tmp_path)
    assert exo("models", "import", "My Model").out == f"{home}/models/My-Model\n"
    assert exo("models", "import", "My Model", "me/mine").out == f"{home}/models/me--mine\n"
    assert json.loads(exo("models", "show", "me/mine", "-o", "json").out)["item"]["state"] == "complete"
    assert exo("models", "import", "My Model", "me/mine").code == 11
    rejected = exo("models", "import", "My Model", "qwen3-4b")
    assert (rejected.code, rejected.err.splitlines()[0]) == (
        2, "error: qwen3-4b is the short name of mlx-community/Qwen3-4B-4bit",
    )  # fmt: skip
    assert exo("models", "import", "none", "a").code == 3


def test_import_and_convert_reject_empty_names(exo, tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    write_stub_model(tmp_path / "some")
    for args in (
        ("import", str(tmp_path / "some"), ""),
        ("import", ""),
        ("convert", str(tmp_path / "some"), "--to", ""),
    ):
        assert exo("models", *args).code == 2, args


def test_cluster_list_shows_models_and_unresponsive_nodes(exo, node):
    item = {"node_id": "n-b", "node": "bob", "model": "org/tiny", "state": "downloading", "progress": "41 %"}
    node(cluster_models=reply_with({"revision": 7, "items": [item], "silent": ["eve"]}))
    outcome = exo("models", "list", "--cluster")
    assert [line.split()[:5] for line in outcome.out.splitlines()] == [
        ["NODE", "MODEL", "STATUS", "PROGRESS", "ON"], ["bob", "org/tiny", "downloading", "41", "%"],
    ]  # fmt: skip
    assert outcome.err == "no response from eve\n"
    assert json.loads(exo("models", "list", "--cluster", "-o", "json").out)["items"] == [item]
    assert exo("models", "list", "--cluster", "-o", "name").out == "model/org/tiny\n"


def test_cluster_list_requires_a_node(exo):
    outcome = exo("models", "list", "--cluster")
    assert (outcome.code, outcome.err.splitlines()[1]) == (5, "hint: exo node start --detach")


def test_pull_and_rm_continue_after_a_name_fails(exo, home, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    first, second = (write_imported_model(home / f"models/org--{name}") for name in "ab")
    outcome = exo("models", "pull", "org/a", "smolm2", "org/b")
    assert (outcome.code, outcome.out) == (3, f"{first}\n{second}\n")
    assert outcome.err.splitlines()[-1] == "hint: exo models pull smollm2"
    assert exo("models", "pull", "org/a", "org/b", "--revision", "v1").code == 2
    outcome = exo("models", "rm", "org/a", "org/c", "org/b", "-o", "json")
    assert [item["deleted"] for item in json.loads(outcome.out)["items"]] == [[str(first)], [str(second)]]
    assert (outcome.code, first.exists(), second.exists()) == (3, False, False)


def test_list_sorts_by_name_size_or_date(exo, home):
    for name, seconds in (("z/a", 100), ("y/b", 300), ("x/c", 200)):
        folder = write_stub_model(home / "models" / name.replace("/", "--"))
        (folder / "tokenizer.json").write_text(" " * (1000 if name == "x/c" else seconds))
        os.utime(folder, (seconds, seconds))

    def list_names(*words):
        return [line[-1] for line in exo("models", *words, "-o", "name").out.splitlines()]

    assert (list_names("list", "Y/"), list_names("list", "c")) == (["b"], ["c"])
    assert list_names("--sort", "name") == ["a", "b", "c"]
    assert list_names("list", "--sort", "size") == ["c", "b", "a"]
    assert list_names("--sort", "modified", "list") == ["b", "c", "a"]
    assert exo("models", "show", "z/a", "-o", "value=modified_at").out.startswith("1970-01-01T00:01:40")


def test_show_has_the_size_precision_and_context(exo, home):
    config = json.dumps(load_catalog()["qwen3-0.6b"].config).encode()
    write_stub_model(home / "models/org--a", **{"config.json": config})
    item = json.loads(exo("models", "show", "org/a", "-o", "json").out)["item"]
    assert (item["architecture"], item["quantization"], item["context_length"]) == ("qwen3", "4-bit", 40960)
    assert item["parameters"] == 151936 * 1024, "the stub has no weights, so only the embedding counts"


@pytest.mark.long
def test_show_says_where_each_sampling_default_comes_from(exo, home):
    config = json.dumps(load_catalog()["qwen3-0.6b"].config).encode()
    files = {"config.json": config, "generation_config.json": b'{"top_k": 5}'}
    write_stub_model(home / "models/mlx-community--Qwen3-0.6B-4bit", **files)
    exo("models", "add", "mine", "--from", "qwen3-0.6b", "--top-p", "0.5")
    for name, top_p in (("qwen3-0.6b", "chat 0.8, reasoning 0.95, agent 0.95 (maker)"), ("mine", "0.5 (preset)")):
        rows = dict(line.split(maxsplit=1) for line in exo("show", name).out.splitlines())
        assert (rows["top_p"], rows["top_k"], rows["min_p"]) == (top_p, "5 (repository)", "0.0 (exo)")
        assert "QwenLM/Qwen3" in rows["maker_source"]


def test_show_names_the_default_effort(exo, home):
    config = json.dumps(load_catalog()["qwen3-0.6b"].config).encode()
    write_stub_model(home / "models/acme--Qwen3.8-27B-6bit", **{"config.json": config})
    rows = dict(line.split(maxsplit=1) for line in exo("show", "acme/Qwen3.8-27B-6bit").out.splitlines())
    assert rows["default_effort"] == "medium"


@pytest.mark.parametrize(("name", "code"), [("gemma3:270m", 2), ("gemma3-270m", 3)])
def test_unknown_size_lists_the_family_with_the_exit_code_of_0_3(exo, name, code):
    outcome = exo("models", "pull", name)
    assert (outcome.code, outcome.err.splitlines()[1]) == (code, "  gemma3-1b")


@pytest.mark.long
def test_fit_takes_a_tag_and_says_when_nothing_matches(exo):
    assert exo("models", "fit", "smollm2:360m", "-o", "value=.name").out == "smollm2-360m\n"
    assert "no model in the catalog matches 'nosuch'" in exo("models", "fit", "nosuch").err
