"""JSON views of rollouts, for `exo status` and `exo wait`."""

from collections.abc import Iterator

from exo_cli.engine.core.declaration import Declaration
from exo_cli.engine.core.desired_state import count_unready, instances_of, serving_instances, spec_of
from exo_cli.engine.core.hints import Hint, quote, split_hint
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.placement.command_line import format_model_table
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.scheduler.model_specs import is_misplaced
from exo_cli.engine.core.scheduler.obstacles import suggest_rollout_remedy
from exo_cli.engine.core.scheduler.reverts import will_revert
from exo_cli.engine.core.state import State, is_serving


def rollout_items(state: State) -> list[rpc.Rollout]:
    """Return the progress of every declaration."""
    return [rollout_item(state, declaration) for declaration in state.declarations.values()]


def rollout_item(state: State, declaration: Declaration) -> rpc.Rollout:
    """Return a declaration's progress. Its `instance_id` is the instance that the rollout waits for, if any."""
    n_unready = count_unready(state, declaration)
    n_ready = len(declaration.wanted_ids) - n_unready
    instances = instances_of(state, (*declaration.placed_ids, *declaration.obsolete_ids))
    failed = [each for each in instances_of(state, declaration.placed_ids) if has_failed_permanently(state, each)]
    starting = [each for each in instances if not is_serving(state, each) and not each.is_terminating]
    awaited = next(iter([*failed, *starting, *(each for each in instances if each.is_terminating)]), None)
    status = "rolling" if declaration.is_rolling or n_unready else "ready"
    detail = f"{awaited.instance_id}: {instance_status(state, awaited)[1]}" if awaited else None
    if declaration.error_message:
        status, detail = "stopped", describe_revert(declaration)
    elif failed and declaration.obsolete_ids and not will_revert(state, declaration):
        status = "stopped"
    elif declaration.obstacle and not awaited:
        status, detail = "blocked", declaration.obstacle
    return {
        "model": declaration.model_id,
        "declaration_id": declaration.declaration_id,
        "status": status,
        "replicas": declaration.n_replicas,
        "ready_replicas": n_ready,
        "obsolete_replicas": len(declaration.obsolete_ids),
        "instance_id": awaited.instance_id if awaited else None,
        "progress": "; ".join(filter(None, (_describe_counts(state, declaration, n_ready), detail))),
    }


def _describe_counts(state: State, declaration: Declaration, n_ready: int) -> str:
    clauses = [
        f"{n_ready} of {format_count(declaration.n_replicas, 'replica')} ready" if declaration.specs else "deleted"
    ]
    if declaration.unloaded_ids:
        clauses.append(f"{len(declaration.unloaded_ids)} unloaded")
    if n_kept := len({each.placement_id for each in serving_instances(state, declaration.obsolete_ids)}):
        clauses.append(f"{n_kept} old still serving")
    return ", ".join(clauses)


def describe_revert(declaration: Declaration) -> str:
    """Say why a model's current revision does not run, and which one does."""
    failed = next((each for each in reversed(declaration.revisions) if each.error_message), None)
    if failed is None:  # Format 9 had no revisions.
        return f"{declaration.error_message}; the old version runs instead"
    return (
        f"revision {failed.number} failed: {failed.error_message}; revision {declaration.running.number} runs instead"
    )


def suggest_accepting_revert(declaration: Declaration) -> Hint:
    """Return the command that makes the running revision the current one again."""
    command = f"exo apply --undo {quote(declaration.model_id)} --to-revision {declaration.running.number}"
    return Hint(command, "declares the revision that runs; or apply a corrected file")


def rollout_faults(state: State) -> Iterator[rpc.Fault]:
    """Yield a fault for each unfinished rollout. One that only needs time is marked as `starting`."""
    for declaration in state.declarations.values():
        if not declaration.is_rolling and not declaration.error_message:
            continue
        item = rollout_item(state, declaration)
        verb = {"stopped": "has stopped", "blocked": "is blocked"}.get(item["status"], "is in progress")
        fault: rpc.Fault = {
            "id": declaration.model_id,
            "kind": "rollout",
            "what": f"the rollout of {declaration.model_id} {verb}: {item['progress']}",
            "fatal": item["status"] == "stopped",
        }
        if declaration.error_message:
            command, advice = split_hint(suggest_accepting_revert(declaration))
            yield {**fault, "remedy": command, "advice": advice}
        elif item["status"] == "stopped":  # There is no revert to accept. The failed instance's fault has the remedy.
            yield fault
        elif item["status"] == "blocked":
            command, advice = split_hint(suggest_rollout_remedy(state, declaration))
            yield {**fault, "remedy": command, "advice": advice} if advice else {**fault, "remedy": command}
        else:
            yield {**fault, "starting": True}


def list_unloaded_models(state: State) -> list[str]:
    """Return the declared models that wait for a request."""
    return [model_id for model_id, declaration in state.declarations.items() if declaration.is_unloaded]


def misplaced_items(state: State) -> Iterator[rpc.MisplacedReplica]:
    """Yield each replica that runs outside its declared node constraints."""
    for model_id, declaration in state.declarations.items():
        for instance in instances_of(state, declaration.placed_ids):
            if is_misplaced(state, instance, spec_of(state, instance)):
                names = list(map(state.name_of, instance.node_ids))
                yield {"instance_id": instance.instance_id, "model": model_id, "node_names": names}


def overruled_items(state: State) -> Iterator[rpc.OverruledDeclaration]:
    """Yield each declaration that lost a partition merge, with the command that restores it."""
    for model_id, declaration in state.declarations.items():
        for spec in declaration.overruled:
            header, *settings = format_model_table(spec)
            lines = " ".join(map(quote, (header, *settings)))
            remedy = f"printf '%s\\n' {lines} | exo apply -f -"
            yield {"model": model_id, "options": ", ".join(settings), "remedy": remedy}
