"""The data and columns of `exo top`. `top_screen` draws them on a terminal."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.device_text import describe_capacity
from exo_cli.ui.console import sanitize
from exo_cli.ui.table import Role
from exo_cli.ui.views import (
    RESERVATIONS,
    TASK,
    Column,
    Item,
    Kind,
    field_formatter,
    format_cell,
    format_runner_status,
    size_formatter,
)


def _format_used_memory(item: rpc.Node) -> str:
    total = item.get("memory_bytes")
    available = item.get("memory_available_bytes")
    used = total - available if isinstance(total, int) and isinstance(available, int) else None
    return f"{format_bytes(used)} of {format_bytes(total)}"


def _format_resident_memory(item: rpc.Runner) -> str:
    memory = item.get("memory")
    return format_bytes(memory["resident_bytes"] if memory else None)


def _format_cache_size(item: rpc.Runner) -> str:
    memory = item.get("memory")
    return format_bytes(memory.get("cache_bytes") if memory else None)


def _format_hit_rate(item: rpc.Runner) -> str:
    """Format the share of prompt tokens that came from the prefix cache, which only rank 0 counts."""
    memory = item.get("memory")
    if not memory or not memory.get("prompt_tokens"):
        return "-"
    return f"{memory['cached_tokens'] / memory['prompt_tokens']:.0%}"


NODE = Kind(
    "Node",
    "node",
    "node_id",
    (
        Column("NODE", field_formatter("node_id"), role=Role.OPTIONAL),
        Column("NAME", field_formatter("name"), elastic=True),
        Column("STATE", field_formatter("state"), role=Role.STATUS),
        Column("USED", _format_used_memory),
        Column("RUNNERS", field_formatter("runners")),
        Column("TASKS", field_formatter("tasks")),
        Column("TOKENS/S", field_formatter("tokens_per_second")),
    ),
)
RUNNER = Kind(
    "Runner",
    "runner",
    "runner_id",
    (
        Column("RUNNER", field_formatter("runner_id")),
        Column("STATUS", format_runner_status, role=Role.STATUS),
        Column("MODEL", field_formatter("model"), elastic=True, role=Role.MODEL),
        Column("NODE", field_formatter("node_id"), elastic=True, role=Role.NODE),
        Column("MEMORY", _format_resident_memory),
        Column("CACHE", _format_cache_size),
        Column("HITS", _format_hit_rate),
        RESERVATIONS,
        Column("ERROR", field_formatter("error"), role=Role.MESSAGE),
    ),
)
DEVICE = Kind(
    "Device",
    "device",
    "device_id",
    (
        Column("DEVICE", field_formatter("device_id")),
        Column("NODE", field_formatter("node_id"), elastic=True, role=Role.NODE),
        Column("NAME", field_formatter("name"), elastic=True, role=Role.OPTIONAL),
        Column("ENGINES", lambda item: format_cell(item["engines"] or "(idle)")),
        Column("RESERVED", size_formatter("reserved_bytes")),
        Column("USABLE", size_formatter("usable_bytes")),
        Column("MEMORY", describe_capacity, elastic=True),
    ),
)
KINDS = (NODE, RUNNER, TASK)


class TopEntry(NamedTuple):
    """A selectable row: its kind (`node`, `runner` or `task`), ID and data."""

    kind: str
    name: str
    item: Item


@dataclass(frozen=True, slots=True)
class TopSnapshot:
    """The data shown by one refresh of `exo top`.

    `page` is a detail page, such as logs, shown instead of the tables. `error` is why the last refresh failed.
    """

    cluster: rpc.Status = field(default_factory=lambda: cast("rpc.Status", {}))
    nodes: Sequence[rpc.Node] = ()
    runners: Sequence[rpc.Runner] = ()
    tasks: Sequence[rpc.Task] = ()
    revision: int | None = None
    page: Sequence[str] = ()
    error: str = ""

    @property
    def sections(self) -> tuple[tuple[Kind, Sequence[Item]], ...]:
        """The node, runner and task lists in display order, with activity totals added to each node."""
        nodes = [self._add_node_activity(node) for node in self.nodes]
        return tuple(zip(KINDS, (nodes, self.runners, self.tasks), strict=True))

    @property
    def tables(self) -> tuple[tuple[Kind, Sequence[Item]], ...]:
        """The sections, and after the nodes their GPUs, which cannot be selected."""
        devices = [{**device, "node_id": node["node_id"]} for node in self.nodes for device in node.get("devices", ())]
        nodes, *others = self.sections
        return (nodes, (DEVICE, devices), *others)

    def _add_node_activity(self, node: rpc.Node) -> Item:
        node_tasks = [item for item in self.tasks if item.get("node_id") == node.get("node_id")]
        n_runners = sum(item.get("node_id") == node.get("node_id") for item in self.runners)
        return {
            **node,
            "runners": n_runners,
            "tasks": len(node_tasks),
            "tokens_per_second": _total_tokens_per_second(node_tasks),
        }

    @property
    def entries(self) -> list[TopEntry]:
        return [TopEntry(kind.name, str(item.get(kind.key)), item) for kind, items in self.sections for item in items]


def _total_tokens_per_second(tasks: Sequence[rpc.Task]) -> float:
    return round(sum(task.get("tokens_per_second") or 0 for task in tasks), 1)


def format_top_header(snapshot: TopSnapshot) -> str:
    """Summarize the cluster's health, size and throughput in one line."""
    cluster = snapshot.cluster
    counts = ", ".join(format_count(len(items), kind.name) for kind, items in snapshot.sections)
    return sanitize(
        f"{format_cell(cluster.get('cluster_id'))}: {format_cell(cluster.get('health'))}, "
        f"{counts}, {_total_tokens_per_second(snapshot.tasks)} tokens/s"
    )
