"""Consistency of the per-event dispatch tables with the reducer."""

import json
import re
from itertools import product
from pathlib import Path

import pytest

from exo_cli.engine.core.events import RunnerStatusUpdated
from exo_cli.engine.core.invariants.checker import REMOVED_ENTITIES, is_routine_status_update
from exo_cli.engine.core.invariants.convergence import CONVERGENCE_RULES, INDEX_UPDATERS, ReverseIndex
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.replay import timeline
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.replay.timeline import TimelineBuilder
from exo_cli.engine.core.runners import TRANSITIONS
from exo_cli.engine.core.state import State
from exo_cli.ui.replay_timeline import STATUS_GLYPHS
from tests.engine.core.replay.test_redaction import EXAMPLES
from tests.support.builders import make_instance, make_state, make_status


def make_states():
    """Return an empty state and a state containing every entity in the example events."""
    full = State()
    for event in EXAMPLES:
        if event.type.endswith(("Created", "Joined", "Updated", "Progress", "Info")):
            fold_event(full, event, 0, None)
    return [State(), full]


def get_entity_ids(state):
    downloads = (f"{node_id}/{model_id}" for node_id, models in state.downloads.items() for model_id in models)
    return {*state.runners, *state.tasks, *state.instances, *state.nodes, *downloads}


@pytest.mark.parametrize("event", EXAMPLES, ids=lambda event: event.type)
def test_events_absent_from_a_table_need_no_handler(event):
    for state in make_states():
        next_state = state.copy()
        fold_event(next_state, event, 0, None)
        removed = get_entity_ids(state) - get_entity_ids(next_state)
        assert removed <= {name for _, name in REMOVED_ENTITIES.get(type(event), lambda *_: ())(state, event)}
        if type(event) not in INDEX_UPDATERS:
            before, after = ReverseIndex(state), ReverseIndex(next_state)
            assert (after.runners_by_node, after.tasks_by_instance) == (
                before.runners_by_node,
                before.tasks_by_instance,
            )
        if type(event) not in timeline._TIMELINE_EVENTS:
            builder = TimelineBuilder()
            builder.observe(state, IndexedEvent(0, event))
            lanes = builder.to_dict((), (), state)["lanes"]
            assert all(span["row"] is None for lane in lanes for span in lane["spans"])


def test_routine_status_update_affects_no_rule():
    for earlier, later in product(TRANSITIONS, repeat=2):
        state = make_state(instances=[make_instance()], runners={"i-0": earlier.removeprefix("Runner")})
        event = RunnerStatusUpdated(runner_id="i-0", runner_status=make_status(later.removeprefix("Runner")))
        if is_routine_status_update(state, event):
            assert not any(
                rule.affected_ids.get(type(event), lambda *_: ())(ReverseIndex(state), state, event)
                for rule in CONVERGENCE_RULES
            )
            assert REMOVED_ENTITIES[type(event)](state, event) == ()


def test_terminal_and_html_timelines_list_same_statuses():
    css, js = (Path(f"exo_cli/pages/replay.{name}").read_text() for name in ("css", "js"))
    statuses = [name.removeprefix("Runner") for name in TRANSITIONS if name != "RunnerShutdown"]
    expected = [*(name for name in STATUS_GLYPHS if name not in statuses), *statuses]
    [order] = re.findall(r"const order = (\[.*?\]);", js)
    assert json.loads(order) == expected == list(STATUS_GLYPHS)
    assert set(re.findall(r'\[data-status="(\w+)"\] \{ fill', css)) == set(expected)
