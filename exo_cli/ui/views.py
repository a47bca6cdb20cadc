"""Table columns, summary lines and JSON envelopes for each resource kind.

All functions are pure. Items come from nodes, so any field may be missing; `console` sanitizes the output.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from exo_cli.engine.core.lib.units import bytes_said
from exo_cli.ui.table import Table

Item = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Column:
    """A table column. `cell` formats an item, `wide` limits the column to `-o wide`, and `elastic` lets it shrink.

    `label`, if set, replaces `header` on a terminal. Piped output always uses `header`, which scripts depend on.
    """

    header: str
    cell: Callable[[Item], str]
    wide: bool = False
    elastic: bool = False
    label: str = ""


@dataclass(frozen=True, slots=True)
class Kind:
    """A resource kind: its JSON document kind (`Runner`), name prefix (`runner/ID`), ID field and table columns."""

    document: str
    name: str
    key: str
    columns: tuple[Column, ...]


def said(value: object) -> str:
    """Format a value as a table cell: `-` if empty, yes or no for booleans, comma-separated for collections."""
    if value is None or value == "" or value == []:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ",".join(said(element) for element in value)
    if isinstance(value, dict):
        return ",".join(f"{key}={said(element)}" for key, element in value.items())
    return str(value)


def shown(key: str) -> Callable[[Item], str]:
    """Return a function that formats an item's `key` field as a table cell."""
    return lambda item: said(item.get(key))


def _free(item: Item) -> str:
    return f"{bytes_said(item.get('memory_available_bytes'))} of {bytes_said(item.get('memory_bytes'))}"


def size(key: str) -> Callable[[Item], str]:
    """Return a function that formats an item's `key` field as a human-readable byte size."""
    return lambda item: bytes_said(item.get(key))


def _node_state(item: Item) -> str:
    return said([state for state in (item.get("state"), item.get("cordon")) if state])


def _layers(item: Item) -> str:
    return _range(item.get("layers"))


def _range(layers: object) -> str:
    match layers:
        case [start, end]:
            return f"{start}-{end}"
        case _:
            return "-"


def ranges(item: Item) -> str:
    """Format an item's layers as comma-separated half-open ranges."""
    return ",".join(map(_range, item.get("layers") or ())) or "-"


def _engine(item: Item) -> str:
    """Return the engine name without its argument, which may be a long path."""
    return said(item.get("engine")).partition(":")[0]


def _rank(item: Item) -> str:
    return f"{said(item.get('rank'))}/{said(item.get('world_size'))}"


def runner_status(item: Item) -> str:
    """Format a runner's status, or a placeholder if it has no process that reports one."""
    if item.get("status") is None:
        if item.get("given_up"):
            return "(given up)"
        return "(restarting)" if item.get("failures") else "(starting)"
    return said(item["status"])


NODE = Kind(
    "Node",
    "node",
    "node_id",
    (
        Column("NODE", shown("node_id")),
        Column("NAME", shown("name"), elastic=True),
        Column("STATE", _node_state),
        Column("MASTER", shown("master")),
        Column("VOTER", shown("voter"), wide=True),
        Column("FREE", _free),
        Column("BACKENDS", shown("backends")),
        Column("VERSION", shown("version"), wide=True),
        Column("ADDRESSES", shown("addresses"), wide=True, elastic=True),
    ),
)
RUNNER = Kind(
    "Runner",
    "runner",
    "runner_id",
    (
        Column("RUNNER", shown("runner_id")),
        Column("STATUS", runner_status),
        Column("MODEL", shown("model"), elastic=True),
        Column("NODE", shown("node_id")),
        Column("RANK", _rank),
        Column("LAYERS", _layers),
        Column("ENGINE", _engine),
        Column("STRATEGY", shown("strategy"), wide=True),
        Column("INSTANCE", shown("instance_id"), wide=True),
        Column("SINCE", shown("since"), wide=True),
        Column("ERROR", shown("error"), elastic=True),
        Column("LAST ERROR", shown("last_error"), wide=True, elastic=True),
    ),
)
INSTANCE = Kind(
    "Instance",
    "instance",
    "instance_id",
    (
        Column("INSTANCE", shown("instance_id")),
        Column("STATUS", shown("status")),
        Column("MODEL", shown("model"), elastic=True),
        Column("STRATEGY", shown("strategy"), wide=True),
        Column("NODES", shown("nodes"), elastic=True),
        Column("PROGRESS", shown("progress"), elastic=True),
        Column("ERROR", shown("error"), elastic=True),
    ),
)
TASK = Kind(
    "Task",
    "task",
    "task_id",
    (
        Column("TASK", shown("task_id")),
        Column("PHASE", shown("phase")),
        Column("MODEL", shown("model"), elastic=True),
        Column("NODE", shown("node"), elastic=True),
        Column("TOKENS", shown("tokens")),
        Column("TOKENS/S", shown("tokens_per_second")),
        Column("AGE", lambda item: f"{item.get('age_seconds') or 0:.0f} s"),
        Column("CLIENT", shown("client"), elastic=True),
        Column("KIND", shown("kind"), wide=True),
        Column("INSTANCE", shown("instance_id"), wide=True),
    ),
)
NODE_FIT = Kind(
    "NodeFit",
    "node",
    "node_id",
    (
        Column("NODE", shown("node_id")),
        Column("NAME", shown("name"), elastic=True),
        Column("LAYERS", _layers),
        Column("NEEDS", size("needed_bytes"), label="REQUIRED"),
        Column("USABLE", size("usable_bytes")),
        Column("FREE", size("free_bytes")),
        Column("KEPT BACK", size("margin_bytes"), label="HEADROOM"),
        Column("PROMISED", size("reserved_bytes"), label="RESERVED"),
    ),
)
KIND_OF_PLAN = Kind(
    "KindOfPlan",
    "strategy",
    "strategy",
    (
        Column("STRATEGY", shown("strategy")),
        Column("NODES", shown("n_nodes")),
        Column("ON", shown("nodes"), elastic=True, label="PLACEMENT"),
        Column("LAYERS", ranges),
        Column("CONTEXT", shown("context_tokens")),
        Column("NEEDS", size("needed_bytes"), label="REQUIRED"),
        Column("WHY NOT", shown("why_not"), elastic=True, label="BLOCKER"),
    ),
)


def table(kind: Kind, items: Iterable[Item], *, wide: bool = False) -> Table:
    """Build a table with the kind's columns and one row per item."""
    columns = [column for column in kind.columns if wide or not column.wide]
    return Table(
        tuple(column.header for column in columns),
        tuple(tuple(column.cell(item) for column in columns) for item in items),
        frozenset(index for index, column in enumerate(columns) if column.elastic and not wide),
        labels=tuple(column.label or column.header for column in columns),
    )


def cell(key: str, value: object) -> str:
    """Format a field value, using human-readable sizes for keys that end in `_bytes`."""
    return bytes_said(value) if key.endswith("_bytes") else said(value)


def fields(item: Item) -> Table:
    """Build a key-value table of one item's fields."""
    return Table(("FIELD", "VALUE"), tuple((key, cell(key, value)) for key, value in item.items()))


def line_name(kind: Kind, item: Item) -> str:
    """Return the `kind/ID` name that `-o name` prints and `exo delete` accepts."""
    return f"{kind.name}/{said(item.get(kind.key))}"


def list_document(kind: Kind, revision: object, items: Sequence[Item]) -> dict[str, Any]:
    """Wrap a list of items in the JSON output envelope."""
    return {"kind": f"{kind.document}List", "schema": 1, "revision": revision, "items": list(items)}


def item_document(kind: str, revision: object, item: Item) -> dict[str, Any]:
    """Wrap one item in the JSON output envelope."""
    return {"kind": kind, "schema": 1, "revision": revision, "item": dict(item)}


def progress_line(item: Item) -> str:
    """Format an instance's progress: `smollm2: loading, 12 of 30 layers`."""
    status, progress = said(item.get("status")), item.get("progress")
    parts = [status, *([str(progress)] if progress and status != "ready" else [])]
    return f"{said(item.get('model') or item.get('instance_id') or item.get('target'))}: {', '.join(parts)}"


def place_line(item: Item) -> str:
    """Format an instance's nodes and context length: `smollm2: on n-a, 8192 tokens of context`."""
    return (
        f"{said(item.get('model'))}: on {said(item.get('nodes'))}, {said(item.get('context_tokens'))} tokens of context"
    )


def plan_line(item: Item, revision: object) -> str:
    """Summarize a placement dry run in one line."""
    status = f"already placed as {item.get('instance_id')}" if item.get("changed") == "unchanged" else "not placed"
    return f"{place_line(item)}, {bytes_said(item.get('needed_bytes'))} of memory; {status} (revision {revision})"


def force_line(item: Item) -> str:
    """Format the warning for a `--force` placement that overcommits memory."""
    missing = bytes_said(item.get("missing_bytes"))
    return f"warning: {said(item.get('model'))} exceeds available memory by {missing}: it may be slow or get killed"


def chat_figures(item: Item) -> str:
    """Format response statistics: `16 tokens, 41.0 tokens/s, first token after 0.21 s, prompt 35 tokens, seed 7`."""
    usage = item.get("usage") or {}
    tokens, ttft_seconds, seconds = usage.get("tokens", 0), usage.get("first_token_seconds"), usage.get("seconds", 0)
    parts = [f"{tokens} tokens"]
    if ttft_seconds is not None and tokens > 1 and seconds > ttft_seconds:
        parts.append(f"{(tokens - 1) / (seconds - ttft_seconds):.1f} tokens/s")
    if ttft_seconds is not None:
        parts.append(f"first token after {ttft_seconds:.2f} s")
    parts.append(f"prompt {usage.get('prompt_tokens', 0)} tokens")
    if item.get("seed") is not None:
        parts.append(f"seed {item['seed']}")
    return ", ".join(parts)


MODEL = Kind(
    "Model",
    "model",
    "model",
    (
        Column("MODEL", shown("model"), elastic=True),
        Column("STATUS", shown("status")),
        Column("LAYERS", ranges),
        Column("HERE", size("here_bytes"), label="ON DISK"),
        Column("TOTAL", size("total_bytes")),
        Column("KEEPER", shown("keeper"), label="SOURCE"),
        Column("INSTANCES", shown("instances"), wide=True),
        Column("COMMIT", shown("commit"), wide=True),
        Column("FROM", shown("from"), wide=True),
        Column("CONTEXT", shown("context_tokens"), wide=True),
        Column("SAMPLING", shown("sampling"), wide=True),
        Column("PATH", shown("path"), elastic=True),
    ),
)
ON_NODE = Kind(
    "NodeModel",
    "model",
    "model",
    (
        Column("NODE", lambda item: said(item.get("node") or item.get("node_id")), elastic=True),
        Column("MODEL", shown("model"), elastic=True),
        Column("STATUS", shown("status")),
        Column("PROGRESS", shown("progress")),
        Column("HERE", size("here_bytes"), label="ON DISK"),
        Column("TOTAL", size("total_bytes")),
        Column("KEEPER", shown("keeper"), wide=True, label="SOURCE"),
        Column("INSTANCES", shown("instances"), wide=True),
        Column("ERROR", shown("error"), elastic=True),
        Column("PATH", shown("path"), wide=True),
    ),
)
FOUND = Kind(
    "FoundModel",
    "model",
    "model",
    (
        Column("MODEL", lambda item: said(item.get("name") or item.get("model")), elastic=True),
        Column("SIZE", size("total_bytes")),
        Column("BITS", shown("bits")),
        Column("CONTEXT", shown("context_tokens")),
        Column("DOWNLOADS", shown("downloads")),
        Column("HERE", shown("here"), label="LOCAL"),
        Column("GATED", shown("gated"), wide=True),
        Column("REPOSITORY", shown("model"), elastic=True),
    ),
)
MODEL_FIT = Kind(
    "ModelFit",
    "model",
    "model",
    (
        Column("MODEL", lambda item: said(item.get("name") or item.get("model")), elastic=True),
        Column("SIZE", size("total_bytes")),
        Column("NEEDS", size("needed_bytes"), label="REQUIRED"),
        Column("USABLE", size("usable_bytes")),
        Column("NODES", shown("n_nodes")),
        Column("CONTEXT", shown("context_tokens")),
        Column("TOKENS/S", shown("tokens_per_second")),
        Column("WHY NOT", shown("why_not"), elastic=True, label="BLOCKER"),
        Column("REPOSITORY", shown("model"), wide=True, elastic=True),
    ),
)
