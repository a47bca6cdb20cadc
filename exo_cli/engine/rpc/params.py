"""Validation of RPC parameters, and resolution of names and ID prefixes."""

import base64
from typing import cast

from exo_cli.engine.core.desired_state import placement_status
from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.server import Params
from exo_cli.engine.store.catalogue import resolve_short_name


def str_param(params: Params, key: str) -> str | None:
    """Return an optional string parameter. Raises UsageError for any other type."""
    value = params.get(key)
    if value is not None and not isinstance(value, str):
        raise UsageError(f"{key} must be a string")
    return value


def base64_param(params: Params, key: str) -> str | None:
    """Return an optional base64 parameter, still encoded. Raises UsageError if it is invalid."""
    value = str_param(params, key)
    try:
        base64.b64decode(value or "", validate=True)
    except ValueError:
        raise UsageError(f"{key} must be valid base64") from None
    return value


def timeout_param(params: Params, default: float) -> float:
    """Return the `timeout_seconds` parameter, or `default` if it is not a number."""
    value = params.get("timeout_seconds")
    return float(value) if isinstance(value, int | float) else default


def resolve_item(
    query: str, items: list[Item], keys: tuple[str, ...], kind: str, hint: str, *, identity: str | None = None
) -> Item:
    """Return the item whose value for one of `keys` equals `query` or uniquely starts with it.

    Exact matches take precedence over prefixes, and earlier keys over later ones. Items with the same value for
    `identity` (default: the first key) count as one match, and the first is returned.

    Raises:
        NotFoundError: nothing matches.
        UsageError: the query is ambiguous.
    """
    exact_matches = ([item for item in items if item[key] == query] for key in keys)
    prefix_matches = [item for item in items if query and any(str(item[key]).startswith(query) for key in keys)]
    matches = next(filter(None, exact_matches), prefix_matches)
    if not matches:
        raise NotFoundError(f"{kind} {query!a} not found", hint)
    candidates = list(dict.fromkeys(str(item[identity or keys[0]]) for item in matches))
    if len(candidates) > 1:
        lines = "".join(f"\n  {candidate}" for candidate in candidates)
        details: dict[str, object] = {"candidates": candidates}
        raise UsageError(f"{kind} {query!a} is ambiguous{lines}", hint, code="ambiguous", details=details)
    return matches[0]


def resolve_node(query: str, items: list[Item]) -> Item:
    """Resolve a node by ID, name or a prefix of either. Raises like `resolve_item`."""
    return resolve_item(query, items, ("node_id", "name"), "node", "exo node list")


def resolve_instance(query: str, items: list[Item]) -> Item:
    """Resolve an instance by ID or ID prefix, else by full model name. Raises like `resolve_item`."""
    try:
        return resolve_item(query, items, ("instance_id",), "instance", "exo runners")
    except NotFoundError:
        repository = resolve_short_name(query)
        model_instances = [
            item for item in items if "model" in item and resolve_short_name(str(item["model"])) == repository
        ]
        if not model_instances:
            raise
    candidates = [{"name": query, "instance_id": item["instance_id"], "item": item} for item in model_instances]
    return cast(
        "Item", resolve_item(query, candidates, ("name",), "instance", "exo runners", identity="instance_id")["item"]
    )


def resolve_placement(query: str, state: State, items: list[Item]) -> Item:
    """Like `resolve_instance`, but the ID of a lost or moved instance selects its replacement."""
    latest = placement_status(state, query).latest_instance
    return resolve_instance(latest.instance_id if latest else query, items)
