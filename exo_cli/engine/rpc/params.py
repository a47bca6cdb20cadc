"""What a request asks for: judging its params, and finding the one thing that a name or a beginning of an id means."""

import base64
from typing import cast

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.rpc.server import Params
from exo_cli.engine.store.catalogue import repository_of


def text(params: Params, key: str) -> str | None:
    """A text, or None when it is not given. Raises UsageError."""
    value = params.get(key)
    if value is not None and not isinstance(value, str):
        raise UsageError(f"{key} has to be text")
    return value


def base64_text(params: Params, key: str) -> str | None:
    """A text that is base64, or None when it is not given. Raises UsageError."""
    value = text(params, key)
    try:
        base64.b64decode(value or "", validate=True)
    except ValueError:
        raise UsageError(f"{key} has to be base64") from None
    return value


def seconds(params: Params, default: float) -> float:
    """How long to wait."""
    value = params.get("timeout_seconds")
    return float(value) if isinstance(value, int | float) else default


def chosen(
    wanted: str, items: list[Item], keys: tuple[str, ...], kind: str, hint: str, *, identity: str | None = None
) -> Item:
    """The one item with this id or name, or with a beginning of it that no other has.

    `identity` (else the first of the keys) tells things apart: items that share it are one, of which the first is
    taken. An exact match counts before a beginning, an earlier key before a later one.

    Raises:
        NotFoundError: none is called that.
        UsageError: several are.
    """
    exact = ([item for item in items if item[key] == wanted] for key in keys)
    begun = [item for item in items if wanted and any(str(item[key]).startswith(wanted) for key in keys)]
    found = next(filter(None, exact), begun)
    if not found:
        raise NotFoundError(f"no {kind} {wanted!a}", hint)
    candidates = list(dict.fromkeys(str(item[identity or keys[0]]) for item in found))
    if len(candidates) > 1:
        lines = "".join(f"\n  {candidate}" for candidate in candidates)
        details: dict[str, object] = {"candidates": candidates}
        raise UsageError(f"{kind} {wanted!a} is ambiguous{lines}", hint, code="ambiguous", details=details)
    return found[0]


def chosen_node(wanted: str, items: list[Item]) -> Item:
    """The one node with this id or name, or a beginning of it. Raises as `chosen`."""
    return chosen(wanted, items, ("node_id", "name"), "node", "exo node list")


def chosen_instance(wanted: str, items: list[Item]) -> Item:
    """The one instance with this id, or a beginning of it; else the one that runs this model, by its whole name.

    Raises:
        NotFoundError, UsageError: as `chosen`.
    """
    try:
        return chosen(wanted, items, ("instance_id",), "instance", "exo runners")
    except NotFoundError:
        meant = repository_of(wanted)
        runs = [each for each in items if "model" in each and repository_of(str(each["model"])) == meant]
        if not runs:
            raise
    called = [{"name": wanted, "instance_id": each["instance_id"], "item": each} for each in runs]
    return cast("Item", chosen(wanted, called, ("name",), "instance", "exo runners", identity="instance_id")["item"])
