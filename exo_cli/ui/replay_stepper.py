"""Full-screen view for `exo replay --step`: the current record in context and the state after it."""

from collections.abc import Callable, Iterator

from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.placement.device_budgets import device_items
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.device_text import describe_device, describe_reservations
from exo_cli.engine.core.protocol.instance_json import runner_items
from exo_cli.engine.core.replay.cursor import CursorView
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES
from exo_cli.ui.console import sanitize
from exo_cli.ui.replay import format_event_row, format_finding
from exo_cli.ui.table import truncate

KEY_HELP = "left/right: step   pgup/pgdn: 20   home/end   /: search   n/N: repeat   q: quit"
_BOLD, _REVERSED, _RED = "\x1b[1m", "\x1b[7m", "\x1b[31m"


def render_stepper(
    frame: CursorView,
    title: str,
    columns: int,
    lines: int,
    prompt: str | None,
    display: Callable[[str], str] = str,
    *,
    color: bool = True,
) -> list[str]:
    """Render one screen: title, nearby records, findings, state, and the key help or search prompt.

    `columns` and `lines` are the screen's size. `prompt` is the search text being typed, if any. `display` replaces the
    IDs in a line with names.
    """

    def fit(line: str) -> str:
        return truncate(sanitize(line), columns)

    output = [_BOLD + fit(title)]
    for index, row in enumerate(frame.rows):
        style = _REVERSED if index == frame.selected_row else ""
        output.append(style + fit(display(format_event_row(row))))
    finding_style = _RED if color else _BOLD
    output += [finding_style + fit(display(format_finding(finding.to_dict()))) for finding in frame.findings]
    output.append("")
    # The state lines that the record affects are starred. Put them first, because the end may be cut off.
    starred_first = sorted(format_state(frame, display), key=lambda line: not line.startswith("*"))
    output += [truncate(line, columns) for line in starred_first]
    body_height = lines - 1
    if len(output) > body_height:
        n_shown = body_height - 1
        output = [*output[:n_shown], fit(f"... {len(output) - n_shown} more lines")]
    output += [""] * (body_height - len(output))
    footer = KEY_HELP if prompt is None else f"/{prompt}"
    return [*output, fit(footer)]


def format_state(frame: CursorView, display: Callable[[str], str] = str) -> Iterator[str]:
    """List nodes, instances, runners, and unfinished downloads and tasks, starring those the record affects."""
    state = frame.state

    def format_line(entity_id: str, text: str) -> str:
        star = "*" if entity_id in frame.related_ids else " "
        is_about_node = entity_id in state.nodes
        if not is_about_node:  # A node's line already has the node's name, and should keep its ID.
            text = display(text)  # Replace the IDs with names.
        return sanitize(f"{star} {text}")

    for node_id, node in state.nodes.items():
        master = ", master" if node_id == state.master else ""
        yield format_line(node_id, f"node {node.facts.name} ({node_id}){master}")
        for device in device_items(state, node_id):
            yield format_line(node_id, f"  device {device['device_id']}: {describe_device(device)}")

    listed_instances: set[str] = set()  # Each instance's line precedes that of its first runner.
    for runner in runner_items(state):
        instance_id = str(runner["instance_id"])
        if instance_id not in listed_instances and instance_id in state.instances:
            listed_instances.add(instance_id)
            yield format_line(instance_id, f"instance {instance_id} of {runner['model']}")
        runner_id = str(runner["runner_id"])
        yield format_line(runner_id, f"  {_describe_runner(runner, state)}")
        if reservations := runner.get("reservations"):
            yield format_line(runner_id, f"    {describe_reservations(reservations)}")

    downloads = [progress for by_model in state.downloads.values() for progress in by_model.values()]
    for progress in downloads:
        if progress.kind is not DownloadKind.COMPLETED:
            name = progress.name
            byte_counts = f"{progress.downloaded_bytes} of {progress.total_bytes} bytes"
            yield format_line(name, f"download {name}: {progress.kind}, {byte_counts}")
    for task_id, task in state.tasks.items():
        if task.task_status in ACTIVE_TASK_STATUSES:
            yield format_line(task_id, f"{task.type} {task_id} of {task.instance_id}: {task.task_status}")


def _describe_runner(runner: rpc.Runner, state: State) -> str:
    runner_id = str(runner["runner_id"])
    location = f" on {runner['node_id']}" if runner["node_id"] else " (orphaned)"
    status = runner["status"] or "not started"
    since = f" since record {state.runners[runner_id].since_index}" if runner_id in state.runners else ""
    error = f": {runner['error']}" if runner["error"] else ""
    return f"runner {runner_id}{location}: {status}{since}{error}"
