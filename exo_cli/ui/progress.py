"""Convert a node's progress events to the rows of a progress display."""

from typing import NamedTuple

from exo_cli.engine.core.protocol import rpc
from exo_cli.ui.display_names import DisplayNames, shorten_model_name
from exo_cli.ui.views import format_cell, format_phase


class ProgressRow(NamedTuple):
    """The progress of one node or job. It has a bar if `total` is set; a `unit` of `bytes` adds a transfer rate."""

    label: str
    phase: str = ""
    completed: float = 0
    total: float | None = None
    unit: str = ""
    is_done: bool = False


def build_progress_rows(event: rpc.ProgressEvent, names: DisplayNames) -> list[ProgressRow]:
    """Return one row per node, or one row for the whole job if the event lists no nodes."""
    item = event.get("item") or {}
    model = item.get("model")
    subject = shorten_model_name(str(model)) if model else format_cell(item.get("instance_id") or item.get("target"))
    if nodes := event.get("nodes"):
        rows = list[ProgressRow]()
        for node in nodes:
            host = names.substitute(str(node.get("node_id")))
            rows.append(_build_row(host, str(node.get("phase")), node))
        if item.get("error"):
            rows.append(ProgressRow(names.substitute(f"retrying after: {item['error']}")))
        return rows
    phase = format_cell(item.get("status"))
    if event.get("total"):
        return [_build_row(subject, phase, counts=event)]
    description = format_phase(phase, item.get("progress"))
    return [ProgressRow(names.substitute(f"{subject}: {description}"), is_done=description == "ready")]


def _build_row(label: str, phase: str, counts: rpc.ProgressCounts) -> ProgressRow:
    """Build a row with a bar if `counts` has an amount, a total and a unit, and otherwise a row with only the phase."""
    match counts:
        case {"completed": int(completed), "total": int(total), "unit": str(unit)}:
            return ProgressRow(label, phase, completed, total, unit)
        case _:
            return ProgressRow(label, phase, is_done=phase == "ready")
