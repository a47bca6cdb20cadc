"""Table columns read declared keys, and a pipe gets the same words as a terminal."""

from contextlib import suppress

import pytest

from exo_cli import schemas
from exo_cli.api import Console, Format, Host
from exo_cli.commands import bench, cluster, doctor, plugin
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views


@pytest.mark.parametrize("on_terminal", [True, False])
@pytest.mark.parametrize(
    ("kind", "field", "value"),
    [
        (views.MODEL, "state", "complete"),
        (views.NODE_MODEL, "state", "complete"),
        (views.TASK, "stage", "prefill"),
        (doctor.CHECK_RESULT, "status", "ok"),
        (doctor.PORT_PROBE, "status", "unreachable"),
        (plugin.PLUGIN, "status", "active"),
    ],
)
def test_status_is_shown_as_in_json(kind, field, value, on_terminal, capsys, monkeypatch):
    monkeypatch.setattr(Console, "on_terminal", on_terminal)
    host = Host(Console())
    host.output = Format.PLAIN
    host.show_list(kind, {"items": [{field: value}]})
    assert value in capsys.readouterr().out.split()


def test_only_a_terminal_hides_an_empty_column():
    items = [{"strategy": "pipeline"}]
    assert "LINKS" in views.build_table(views.PLACEMENT_OPTION, items, is_piped=True).headers
    assert "LINKS" not in views.build_table(views.PLACEMENT_OPTION, items).headers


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
        declared = schemas.get_kind_fields(f"{kind.document}List")
        assert item.keys() <= set(declared or getattr(rpc, kind.document).__annotations__), kind.document


def test_a_cell_may_be_a_number():
    kind = views.Kind("Count", "count", "words", (views.Column("WORDS", lambda item: item["words"]),))
    assert views.build_table(kind, [{"words": 3}], is_piped=True).rows == (("3",),)
