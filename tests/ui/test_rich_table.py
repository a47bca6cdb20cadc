"""Terminal tables: fitting without truncation, and names in place of IDs."""

import pytest

from exo_cli.ui import views
from exo_cli.ui.display_names import DisplayNames
from exo_cli.ui.rich_console import RichConsole
from exo_cli.ui.rich_table import render_table
from exo_cli.ui.table import Role, Table


def render(table, width):
    return [[line.plain for line in row] for row in render_table(RichConsole(width, color=False), table)]


@pytest.mark.parametrize("width", range(20, 200, 7))
def test_no_width_loses_an_id_name_or_error(width):
    item = {"runner_id": "q" * 16, "model": "z" * 35, "node_id": "日" * 12, "error": "www " * 20}
    for lines in render(views.build_table(views.RUNNER, [item, item]), width)[1:]:
        assert ["".join(lines).count(char) for char in "qz日w"] == [16, 35, 12, 60]
        assert max(len(line) + line.count("日") for line in lines) <= width


def test_remedy_moves_below_its_row_in_one_piece():
    table = Table(("CHECK", "REMEDY"), (("a", "exo node start --detach"), ("b", "-")), roles={1: Role.VERBATIM})
    assert render(table, 30) == [["CHECK  REMEDY"], ["a      exo node start --detach"], ["b      -"]]
    assert render(table, 20) == [["CHECK"], ["a", "  remedy: exo node start --detach"], ["b"]]


def test_ambiguous_model_names_stay_long():
    models = ["HuggingFaceTB/SmolLM2-135M-Instruct", "a/one:Q8_0", "a/two", "b/Two", "ollama/qwen3-4b", "/m.gguf"]
    table = DisplayNames().apply(Table(("MODEL",), tuple((model,) for model in models), roles={0: Role.MODEL}))
    assert [name for (name,) in table.rows] == ["smollm2", "one:Q8_0", *models[2:]]


def test_shared_unknown_and_embedded_node_ids_stay_and_are_looked_up_once():
    a, b, c, gone = (f"n-{letter * 12}" for letter in "abcd")
    replies = [[{"node_id": a, "name": "desk"}, {"node_id": b, "name": "mac"}, {"node_id": c, "name": "mac"}]]
    names = DisplayNames(replies.pop)
    for _ in range(2):
        assert names.substitute(f"{a},{b} {gone} /logs/{a}") == f"desk,{b} {gone} /logs/{a}"


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ("{node} (desk) is not responding", "desk is not responding"),
        ("on {node} (layers 0-15)", "on desk (layers 0-15)"),
        ("i-1 ({model}) lost {model}.", "i-1 (smollm2) lost smollm2."),
        ("hf.co/{model} /m/{model} {model}/x {model}:Q8_0 {model}.bak org/other 3 tokens/s", None),
    ],
)
def test_messages_name_each_node_once_and_shorten_catalog_models(message, shown):
    ids = {"node": "n-aaaaaaaaaaaa", "model": "HuggingFaceTB/SmolLM2-135M-Instruct"}
    names = DisplayNames(lambda: [{"node_id": ids["node"], "name": "desk"}])
    table = names.apply(Table(("",), ((message.format(**ids),),), roles={0: Role.MESSAGE}))
    assert table.rows == ((shown or message.format(**ids),),)
