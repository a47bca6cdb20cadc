"""Released names still work as subclass overrides and keyword arguments."""

from exo_cli.api import Console, Format, Host, views
from exo_cli.engine.core import experiments, history
from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.state import State
from tests.support.builders import make_instance


def test_override_of_released_method_is_called(capsys):
    class PluginHost(Host):
        def hear(self, event):
            super().hear({**event, "item": {"model": "m", "status": "overridden"}})

    PluginHost(Console()).follow(event for event in [{"type": "progress"}])
    assert capsys.readouterr().err == "m: overridden\n"


def test_override_from_mixin_is_called(capsys):
    class Redacting:
        def picked(self, item):
            return dict.fromkeys(item)

    class PluginHost(Redacting, Host):
        is_cut = True

    host = PluginHost(Console())
    host.output = Format.JSONL
    host.show_list(views.NODE, {"items": [{"name": "desk"}]})
    assert capsys.readouterr().out == '{"name": null}\n'
    assert host.truncates_lines


def test_released_keywords_are_accepted():
    entry = history.Placed(0, InstanceCreated(instance=make_instance("i")))
    entity_history = history.History(wanted="i")
    entity_history.see(State(), placed=entry)
    assert (entity_history.wanted, entity_history.left_out) == ("i", 0)
    assert entity_history.of(name="i") == [history.row(State(), placed=entry)]
    log = experiments.Recorded(placed=[entry])
    assert experiments.first_index(recorded=log, holds=lambda state: bool(state.instances)) == 0
