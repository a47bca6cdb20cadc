"""Run the master's reconciler on a bare state."""

from exo_cli.engine.core.declaration import Declaration, Group, PendingPlacement, Replica, Source
from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.reducer import apply, fold_event
from exo_cli.engine.core.scheduler.marks import Mark
from exo_cli.engine.core.scheduler.reconciler import reconcile, run_pass
from exo_cli.engine.core.scheduler.timers import Timers
from tests.support.builders import make_card, make_record, wall_time


def step(state, need, placement_id="", **flags):
    """Return the events of one mark's next step, without applying them."""
    return reconcile(state, Mark(need, placement_id, **flags), f"step-{state.index}")


def run_reconciler(state, timers=None, seconds=0.0, busy=(), is_reachable=lambda _node_id: True):
    """Apply one pass to `state` at a time in seconds, and return its events."""
    timers = timers or Timers()
    timers.begin_pass(state, seconds, wall_time(seconds), busy)
    applied = []
    for events in run_pass(state, timers, is_reachable):
        for event in events:
            apply(state, make_record(event, state.index + 1, term=state.term, seconds=seconds))
        applied += events
    return applied


def declared_specs(state):
    """Return the owner's first spec of each model, by model ID."""
    return {model_id: each.specs[0] for model_id, each in state.declarations.items() if each.specs}


def declare(state, instance, source=Source.OWNER, **options):
    """Add an instance whose replica has these options besides the instance's own."""
    spec = ModelSpec.of(instance).amend(**options)
    if declaration := state.declarations.get(spec.model_id):
        state.declarations[spec.model_id] = declaration.without([instance.placement_id])
    fold_event(state, InstanceCreated(instance=instance, spec=spec, source=source, is_implicit=True), 0, None)
    return state


def lose(state, instance, reason, node_names=("a",), **options):
    """Give a state the pending replica of a lost instance, and return the state."""
    declare(state, instance, **options)
    del state.instances[instance.instance_id]
    pending = PendingPlacement(instance=instance, node_names=node_names, reason=reason)
    model_id = instance.served_card.model_id
    state.declarations[model_id] = state.declarations[model_id].update_replicas(
        [instance.placement_id], pending=pending
    )
    return state


def make_declaration(model_id, unplaced_ids, **fields):
    """Build a declaration whose replicas have yet to be placed."""
    replicas = [Replica(placement_id=key, status="unplaced") for key in unplaced_ids]
    group = Group(spec=ModelSpec(model_card=make_card(model_id))).with_replicas(replicas)
    return Declaration(model_id=model_id, declaration_id="d-1", groups=(group,) if replicas else (), **fields)
