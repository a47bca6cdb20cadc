"""The `[[adopted]]` tables of a placement file. The client adopts them, because no RPC may name a server's URL."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from exo_cli.api import Client, Host, NotFoundError, UsageError
from exo_cli.cmdutil.adoption import adopt_model, derive_name, parse_url, read_key
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol import rpc

if TYPE_CHECKING:
    from exo_cli.engine.system.remote_server import RemoteServer

ADOPTED_KEY_TYPES = {
    "url": str, "model": str, "as": str, "node": str, "context": int, "parallel": int, "api-key-file": str,
}  # fmt: skip
_MAXIMA = {"context": 1_000_000_000, "parallel": 1024}


class AdoptedTable(NamedTuple):
    """What the node compares, and the path of the key, which only the client reads."""

    entry: rpc.AdoptedModel
    key_file: str | None


def parse_adopted_table(table: dict[str, Any]) -> AdoptedTable:
    """Validate a table whose keys have the right types. Raises UsageError."""
    from exo_cli.engine.core.ids import validate_model_name

    if not table.get("url") or not table.get("model"):
        raise UsageError("url and model are required")
    for key, maximum in _MAXIMA.items():
        if not 1 <= table.get(key, 1) <= maximum:
            raise UsageError(f"{key} must be between 1 and {maximum}")
    if table.get("api-key-file") in {"", "-"}:
        raise UsageError("api-key-file must be a path")
    url = parse_url(table["url"])
    name = table.get("as", derive_name(url, table["model"]))
    if problem := validate_model_name(name):
        raise UsageError(f"as: {problem}")
    entry: rpc.AdoptedModel = {
        "url": url,
        "model": table["model"],
        "name": name,
        "node": table.get("node"),
        "context_tokens": table.get("context"),
        "n_slots": table.get("parallel"),
    }
    return AdoptedTable(entry, table.get("api-key-file"))


def reconcile_adopted(
    host: Host, client: Client, tables: Sequence[AdoptedTable], changes: Sequence[rpc.Change], *, dry_run: bool
) -> list[rpc.Change]:
    """Adopt each table for which the node has listed a change, or whose key is new. Return the changes."""
    node_id = client.call(rpc.node())["item"]["node_id"]
    instances = {item["instance_id"]: item for item in client.call(rpc.instances())["items"]}
    results = [change.copy() for change in changes]
    adoptions: list[tuple[RemoteServer, rpc.Change]] = []
    for table, change in zip(tables, results, strict=True):
        instance = instances.get(change["instance_id"] or "")
        if host.selected_endpoint is not None or (instance and node_id not in instance["nodes"]):
            if change["action"] != "unchanged" and not dry_run:
                hint = Hint("exo apply -f FILE", "on the node's own machine")
                raise UsageError(f"cannot adopt {change['model']} through --endpoint", hint)
            continue  # Its key is on another machine.
        server, has_new_key = _build_server(host, table, instance["engine"] if instance else None)
        if has_new_key and change["action"] == "unchanged":
            change |= {"action": "changed", "why": "api-key-file has another key"}
        if change["action"] != "unchanged" and not dry_run:
            adoptions.append((server, change))
    for server, change in adoptions:
        change["instance_id"] = adopt_model(host, client, server, change["model"])["instance_id"]
    return results


def _build_server(host: Host, table: AdoptedTable, engine: str | None) -> tuple[RemoteServer, bool]:
    """Return a table's server, and whether its key is new. The node's record fills in what the table omits."""
    from exo_cli.engine.system.remote_server import RemoteServer

    entry = table.entry
    server = RemoteServer(url=entry["url"], model=entry["model"], has_fixed_slots=False)
    for known_engine in filter(None, (f"{server.engine}:latest", server.engine, engine)):
        with suppress(NotFoundError):
            record = RemoteServer.load(host.paths, known_engine)
            server = server.amend(key=record.key)
            if known_engine == engine and record.has_fixed_slots:
                server = server.amend(n_slots=record.n_slots, has_fixed_slots=True)
            if known_engine == engine and record.kind in {"ollama", "openai"}:
                server = server.amend(context_tokens=record.context_tokens)
    if entry["n_slots"]:
        server = server.amend(n_slots=entry["n_slots"], has_fixed_slots=True)
    key = read_key(str(Path(table.key_file).expanduser())) if table.key_file else server.key
    return server.amend(key=key, context_tokens=entry["context_tokens"] or server.context_tokens), key != server.key
