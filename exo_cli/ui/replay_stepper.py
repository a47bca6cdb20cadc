"""Full-screen view for `exo replay --step`: the current record in context and the state after it."""

from collections.abc import Iterator

from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.protocol.views import runner_items
from exo_cli.engine.core.replay.cursor import Stand
from exo_cli.engine.core.tasks import OPEN
from exo_cli.ui.console import visible
from exo_cli.ui.replay import event_line, finding_line
from exo_cli.ui.table import cut

KEYS = "left/right: step   pgup/pgdn: 20   home/end   /: search   n/N: repeat   q: quit"
_BOLD, _REVERSED, _RED = "\x1b[1m", "\x1b[7m", "\x1b[31m"


def walk_lines(stand: Stand, where: str, columns: int, lines: int, prompt: str | None) -> list[str]:
    """Render one screen: title, nearby records, findings, state, and the key help or search prompt."""
    output = [f"{_BOLD}{cut(visible(where), columns)}"]
    for index, entry in enumerate(stand.rows):
        style = _REVERSED if index == stand.here else ""
        output.append(style + cut(event_line(entry), columns))
    output += [_RED + cut(finding_line(entry.item()), columns) for entry in stand.findings]
    output.append("")
    output += [cut(line, columns) for line in sorted(state_lines(stand), key=lambda line: not line.startswith("*"))]
    body_height = lines - 1
    if len(output) > body_height:
        output = [*output[: body_height - 1], cut(f"... {len(output) - body_height + 1} more lines", columns)]
    output += [""] * (body_height - len(output))
    return [*output, cut(KEYS if prompt is None else f"/{visible(prompt)}", columns)]


def state_lines(stand: Stand) -> Iterator[str]:
    """List nodes, instances, runners, and unfinished downloads and tasks, starring those the record affects."""
    state = stand.state

    def line(name: str, text: str) -> str:
        return visible(f"{'*' if name in stand.touched else ' '} {text}")

    for node_id, node in state.nodes.items():
        master = ", master" if node_id == state.master else ""
        yield line(node_id, f"node {node.facts.name} ({node_id}){master}")
    listed_instances: set[str] = set()
    for entry in runner_items(state):
        instance_id = str(entry["instance_id"])
        if instance_id not in listed_instances and instance_id in state.instances:
            listed_instances.add(instance_id)
            yield line(instance_id, f"instance {instance_id} of {entry['model']}")
        runner_id = str(entry["runner_id"])
        since = f" since record {state.runners[runner_id].since_index}" if runner_id in state.runners else ""
        error = f": {entry['error']}" if entry["error"] else ""
        location = f" on {entry['node_id']}" if entry["node_id"] else " (orphaned)"
        yield line(runner_id, f"  runner {runner_id}{location}: {entry['status'] or 'not started'}{since}{error}")
    for progress in [entry for models in state.downloads.values() for entry in models.values()]:
        if progress.kind is not DownloadKind.COMPLETED:
            name = progress.name
            byte_counts = f"{progress.downloaded_bytes} of {progress.total_bytes} bytes"
            yield line(name, f"download {name}: {progress.kind}, {byte_counts}")
    for task_id, task in state.tasks.items():
        if task.task_status in OPEN:
            yield line(task_id, f"{task.type} {task_id} of {task.instance_id}: {task.task_status}")
