"""Status values get a display label on a terminal and stay unchanged in piped and JSON output."""

import json
from contextlib import suppress

import pytest
from exo_cli.engine.core.protocol.rpc.renames import RELEASED_KEYS, RELEASED_KINDS

from exo_cli import schemas
from exo_cli.api import Console, Format, Host
from exo_cli.commands import bench, cluster, doctor, plugin, status, wait
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import replay, views


@pytest.mark.parametrize(
    ("kind", "field", "value", "label"),
    [
        (views.MODEL, "status", "whole", "complete"),
        (views.NODE_MODEL, "status", "whole", "complete"),
        (views.TASK, "phase", "reading", "prefill"),
        (doctor.CHECK_RESULT, "state", "well", "ok"),
        (doctor.PORT_PROBE, "state", "nobody there", "connection refused"),
        (plugin.PLUGIN, "standing", "runs", "active"),
    ],
)
def test_status_column_is_labeled_only_on_a_terminal(kind, field, value, label, capsys, monkeypatch):
    item = {kind.key: value, field: value}  # a name that equals a status must not be relabeled

    def render(output, *, on_terminal):
        monkeypatch.setattr(Console, "on_terminal", on_terminal)
        host = Host(Console())
        host.output = output
        host.show_list(kind, {"items": [item]})
        return capsys.readouterr().out

    terminal = render(Format.PLAIN, on_terminal=True)
    assert (terminal.count(value), terminal.count(label)) == (1, 1)
    assert render(Format.PLAIN, on_terminal=False).count(value) == 2
    assert json.loads(render(Format.JSON, on_terminal=True))["items"][0].items() >= item.items()


@pytest.mark.parametrize(("on_terminal", "expected"), [(True, "m: quantizing"), (False, "m: packing")])
def test_progress_is_labeled_only_on_a_terminal(on_terminal, expected, capsys, monkeypatch):
    host = Host(Console())
    monkeypatch.setattr(host.console.err, "isatty", lambda: on_terminal)
    host.show_progress({"type": "progress", "item": {"model": "m", "status": "packing"}})
    host.console.end_progress()
    assert expected in capsys.readouterr().err


def test_drop_reason_without_a_label_is_kept():
    item = views.label_drop_reasons({"dropped": {"old code at the door": 2, "malformed": 1}}, "dropped")
    assert item == {"dropped": {"expired join code": 2, "malformed": 1}}


def test_released_model_labels():
    assert views.label_model_fields({"status": "whole", "keeper": "exo"}) == {"status": "complete", "source": "exo"}


@pytest.mark.parametrize("name", ["SearchResult", "Task"])
def test_plugin_kind_with_a_built_in_name_is_printed_unchanged(name, capsys):
    kind, item, host = views.Kind(name, "thing", "here", ()), {"here": "x", "phase": "y"}, Host(Console())
    host.show_item(kind, {"item": item})
    assert capsys.readouterr().out.split() == ["here", "x", "phase", "y"]
    host.output = Format.JSON
    host.show_list(kind, {"items": [item]})
    assert json.loads(capsys.readouterr().out) == {
        "kind": f"{name}List",
        "schema": 1,
        "revision": None,
        "items": [item],
    }


def test_built_in_kinds_with_renames_apply_them():
    modules = (views, replay, cluster, doctor, plugin, status, wait)
    kinds = [value for module in modules for value in vars(module).values() if isinstance(value, views.Kind)]
    for kind in kinds:
        assert isinstance(kind, views.RenamedKind) == (kind.document in {*RELEASED_KEYS, *RELEASED_KINDS}), (
            kind.document
        )


@pytest.mark.parametrize(
    ("on_terminal", "expected"),
    [(True, "state complete source exo"), (False, "status whole state complete source exo")],
)
def test_field_table_hides_released_keys_but_a_pipe_keeps_released_values(on_terminal, expected, capsys, monkeypatch):
    monkeypatch.setattr(Console, "on_terminal", on_terminal)
    host = Host(Console())
    host.output = Format.PLAIN
    host.show_item(views.MODEL, {"item": {"status": "whole", "keeper": "exo"}})
    assert capsys.readouterr().out.split() == expected.split()


def test_columns_read_only_declared_keys():
    """Columns name their keys in strings, which mypy cannot check."""

    class KeyRecorder(dict):
        def __missing__(self, key):
            return self.setdefault(key)

        get = __missing__

    kinds = [each for module in (views, bench, cluster) for each in vars(module).values() if type(each) is views.Kind]
    for kind in kinds:
        item = KeyRecorder()
        for column in kind.columns:
            with suppress(TypeError):  # a column that needs a value
                column.cell(item)
        declared = schemas.get_kind_fields(f"{kind.document}List", deprecated=True)
        assert item.keys() <= set(declared or getattr(rpc, kind.document).__annotations__), kind.document
