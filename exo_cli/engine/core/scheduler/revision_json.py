"""JSON views of a model's revisions, for `exo apply --history`."""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from exo_cli.engine.core.declaration import Declaration, Revision, has_same_specs
from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.spec_differences import compare_specs, format_differences
from exo_cli.engine.core.state import State


def revision_items(state: State, declaration: Declaration) -> Iterator[rpc.ModelRevision]:
    """Yield a model's revisions, oldest first, each with what it changed."""
    previous: Sequence[ModelSpec] = ()
    for revision in declaration.revisions:
        differences = compare_revisions(state, previous, revision.specs)
        status = "current" if revision.number == declaration.running.number else "superseded"
        yield {
            "model": declaration.model_id,
            "number": revision.number,
            "status": "reverted" if revision.error_message else status,
            "action": revision.action,
            "restores": revision.restores,
            "at": revision.since.isoformat(timespec="seconds") if revision.since else None,
            "user": revision.user,
            "client": revision.client,
            "node": state.name_of(revision.node_id) if revision.node_id else None,
            "has_answered": revision.has_answered,
            "why": format_differences(differences),
            "differences": differences,
            "error": revision.error_message,
        }
        previous = revision.specs


def compare_revisions(state: State, old: Sequence[ModelSpec], new: Sequence[ModelSpec]) -> list[rpc.Difference]:
    """Compare the tables that differ between two revisions, in order."""
    removed = [spec for spec in old if not any(has_same_specs([spec], [other]) for other in new)]
    added = [spec for spec in new if not any(has_same_specs([spec], [other]) for other in old)]
    differences = list[rpc.Difference]()
    for old_spec, new_spec in zip_longest(removed, added):
        n_old, n_new = (spec.replicas if spec else 0 for spec in (old_spec, new_spec))
        if n_old != n_new:
            differences.append({"key": "replicas", "old": n_old, "new": n_new})
        if new_spec:
            base = old_spec or ModelSpec(model_card=new_spec.model_card, engine=new_spec.engine)
            differences += compare_specs(state, base, new_spec, {*base.stated, *new_spec.stated})
    return differences


def select_revision(declaration: Declaration, number: int | None) -> Revision | None:
    """Return the revision with a number, by default the one before the current one. None precedes the first.

    Raises NotFoundError if the history lacks it.
    """
    if number is None and not declaration.is_rebuilt and declaration.revision.action != "revert":
        return declaration.history[-1] if declaration.history else None
    for revision in declaration.revisions:
        if revision.number == number:
            return revision
    missing = "no revision to go back to" if number is None else f"no revision {number}"
    raise NotFoundError(f"{declaration.model_id} has {missing}", "exo apply --history")


def list_last_changed(state: State) -> list[Declaration]:
    """Return the declarations that the owner's last command has changed."""
    revised = [each for each in state.declarations.values() if each.revisions]
    declaration_id = revised[-1].revision.declaration_id if revised else ""
    return (
        [each for each in revised if each.revision.declaration_id == declaration_id] if declaration_id else revised[-1:]
    )
