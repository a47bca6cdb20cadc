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
        status = "current" if revision.number == declaration.revision.number else "superseded"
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


def select_revision(declaration: Declaration, number: int | None) -> Revision:
    """Return the revision with a number, by default the latest that differs from the current one and was not reverted.

    Raises NotFoundError if there is none.
    """
    for revision in reversed(declaration.revisions):
        is_alternative = not revision.error_message and not has_same_specs(revision.specs, declaration.specs)
        if revision.number == number or (number is None and is_alternative):
            return revision
    missing = "no revision to go back to" if number is None else f"no revision {number}"
    raise NotFoundError(f"{declaration.model_id} has {missing}", "exo apply --history")
