"""Side placements: those that a model's further tables in a placement file describe.

A model has one declaration, so these stay outside it, like the earlier placements beside an `exo place` with other
options. They are created at once, and not by a rollout.
"""

from collections.abc import Iterator, Sequence

from exo_cli.engine.core.declaration import ModelSpec
from exo_cli.engine.core.desired_state import find_declaration, model_placements
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.events import Event
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.scheduler.cluster_file import describe_placement
from exo_cli.engine.core.scheduler.instances import decide_place
from exo_cli.engine.core.scheduler.model_specs import spec_command
from exo_cli.engine.core.scheduler.spec_differences import list_differences
from exo_cli.engine.core.state import State


def match_side_placements(state: State, specs: Sequence[ModelSpec]) -> tuple[list[Instance], list[ModelSpec]]:
    """Return the instances that the specs describe, and a spec for each replica that is missing."""
    matched, missing = dict[str, Instance](), list[ModelSpec]()
    for spec in sorted(specs, key=lambda spec: -len(spec.stated)):  # An omitted key matches any instance.
        candidates = [
            instance
            for placement_id, instance in model_placements(state, spec.model_id).items()
            if placement_id not in matched
            and not instance.is_terminating
            and not list_differences(state, instance, spec)
        ]
        candidates.sort(key=lambda instance: _rank(state, instance))
        matched |= {instance.placement_id: instance for instance in candidates[: spec.replicas]}
        missing += [spec] * (spec.replicas - len(candidates))
    return list(matched.values()), missing


def _rank(state: State, instance: Instance) -> tuple[bool, int]:
    """Leave a declaration its replicas, and other tables the instances with more options."""
    declaration = find_declaration(state, instance.placement_id)
    is_replica = declaration is not None and instance.placement_id in declaration.rollout.replica_ids
    return is_replica, len(describe_placement(state, instance).stated)


def create_side_placements(state: State, missing: Sequence[ModelSpec], command_id: str) -> Iterator[Event]:
    """Yield the events that place one replica of each spec, if it fits into free memory."""
    state = state.copy() if missing else state
    for number, spec in enumerate(missing):
        command = copy_with(spec_command(state, spec), {"is_saved": False})  # Else it would start a declaration.
        decision = decide_place(state, command, derive_id("x", command_id, str(state.term), str(number)), ())
        if isinstance(decision, Rejection):
            continue
        for event in decision:
            fold_event(state, event, state.index, None)
            yield event
