"""Tables over events that stand beside a match for speed: each is held against what the match does."""

import json
import re
from itertools import product
from pathlib import Path

import pytest

from exo_cli.engine.core.events import RunnerStatusUpdated
from exo_cli.engine.core.history import Placed
from exo_cli.engine.core.invariants.checker import LEAVING, is_routine
from exo_cli.engine.core.invariants.convergence import LINKING, RULES, Links
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.replay import timeline
from exo_cli.engine.core.replay.timeline import Lanes
from exo_cli.engine.core.runners import TRANSITIONS
from exo_cli.engine.core.state import State
from exo_cli.ui.replay_timeline import INKS
from tests.engine.core.replay.test_redaction import EXAMPLES
from tests.support.builders import a_state, a_status, an_instance


def states():
    """The empty one, and one that has everything that the examples name."""
    full = State()
    for event in EXAMPLES:
        if event.type.endswith(("Created", "Joined", "Updated", "Progress", "Info")):
            fold_event(full, event, 0, None)
    return [State(), full]


def names_in(state):
    """Everything that has a place in the state."""
    downloads = (f"{node_id}/{model_id}" for node_id, models in state.downloads.items() for model_id in models)
    return {*state.runners, *state.tasks, *state.instances, *state.nodes, *downloads}


@pytest.mark.parametrize("event", EXAMPLES, ids=lambda event: event.type)
def test_what_no_table_has_does_nothing_there(event):
    for state in states():
        later = state.copy()
        fold_event(later, event, 0, None)
        gone = names_in(state) - names_in(later)
        assert gone <= {name for _, name in LEAVING.get(type(event), lambda *_: ())(state, event)}
        if type(event) not in LINKING:
            before, after = Links(state), Links(later)
            assert (after.runners_on, after.tasks_of) == (before.runners_on, before.tasks_of)
        if type(event) not in timeline._TELLING:
            drawn = Lanes()
            drawn.see(state, Placed(0, event))
            told = drawn.item((), (), state)["lanes"]
            assert all(span["row"] is None for lane in told for span in lane["spans"])


def test_a_routine_status_is_none_of_any_rule():
    for earlier, later in product(TRANSITIONS, repeat=2):
        state = a_state(instances=[an_instance()], runners={"i-0": earlier.removeprefix("Runner")})
        event = RunnerStatusUpdated(runner_id="i-0", runner_status=a_status(later.removeprefix("Runner")))
        if is_routine(state, event):
            assert not any(rule.touched.get(type(event), lambda *_: ())(Links(state), state, event) for rule in RULES)
            assert LEAVING[type(event)](state, event) == ()


def test_each_status_has_its_ink_and_its_colour_in_one_order():
    css, js = (Path(f"exo_cli/pages/replay.{name}").read_text() for name in ("css", "js"))
    statuses = [name.removeprefix("Runner") for name in TRANSITIONS if name != "RunnerShutdown"]
    drawn = [*(name for name in INKS if name not in statuses), *statuses]
    [order] = re.findall(r"const order = (\[.*?\]);", js)
    assert json.loads(order) == drawn == list(INKS)
    assert set(re.findall(r'\[data-status="(\w+)"\] \{ fill', css)) == set(drawn)
