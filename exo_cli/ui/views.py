"""Table columns, summary lines and JSON envelopes for each resource kind.

All functions are pure. Items come from nodes, so any field may be missing; `console` sanitizes the output.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from exo_cli.engine.core.hints import format_hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bit_rate, format_bytes, format_count, format_elapsed
from exo_cli.engine.core.limits import UNKNOWN_CONTEXT_TOKENS
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.device_text import describe_device, describe_reservations
from exo_cli.ui.table import Role, Table

Item = Mapping[str, Any]

_STARTUP_PROGRESS = r"waiting for runners|(rank \d+ (has started|has loaded|is (connect\w+|ready))(, )?)+"


@dataclass(frozen=True, slots=True)
class Column:
    """A table column. `cell` formats an item, `wide` limits the column to `-o wide`, and `elastic` lets it wrap.

    On a terminal, `role` selects further formatting, and `hides_if_empty` omits a column in which no row has a value.
    """

    header: str
    cell: Callable[[Any], object]
    wide: bool = False
    elastic: bool = False
    role: Role | None = None
    hides_if_empty: bool = False


@dataclass(frozen=True, slots=True)
class Kind:
    """A resource kind: its JSON document kind (`Runner`), name prefix (`runner/ID`), ID field and table columns."""

    document: str
    name: str
    key: str
    columns: tuple[Column, ...]

    def describe_fields(self, item: Item) -> Item:
        """Return the rows of an item's key-value table."""
        return item


class HardwareKind(Kind):
    """A kind whose table of fields describes devices and reservations in words."""

    def describe_fields(self, item: Item) -> Item:
        """Describe each device and the memory reservations in words."""
        fields: JsonObject = {}
        for key, value in item.items():
            if key == "devices" and value:
                fields |= {f"devices.{device['device_id']}": describe_device(device) for device in value}
            elif key == "reservations":
                fields[key] = describe_reservations(value)
            else:
                fields[key] = value
        return fields


def format_cell(value: object) -> str:
    """Format a value as a table cell: `-` if empty, yes or no for booleans, comma-separated for collections."""
    if value is None or value == "" or value == []:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ",".join(format_cell(element) for element in value)
    if isinstance(value, dict):
        return ",".join(f"{key}={format_cell(element)}" for key, element in value.items())
    return str(value)


def field_formatter(key: str) -> Callable[[Item], str]:
    """Return a function that formats an item's `key` field as a table cell."""
    return lambda item: format_cell(item.get(key))


def _format_free_memory(item: rpc.Node) -> str:
    return f"{format_bytes(item.get('memory_available_bytes'))} of {format_bytes(item.get('memory_bytes'))}"


def size_formatter(key: str) -> Callable[[Item], str]:
    """Return a function that formats an item's `key` field as a human-readable byte size."""
    return lambda item: format_bytes(item.get(key))


def _format_node_state(item: rpc.Node) -> str:
    states = (item.get("state"), item.get("cordon"), "client" if item.get("client") else None)
    return format_cell([state for state in states if state])


def _format_devices(item: rpc.Node) -> str:
    """List a node's devices with their memory limit or size, marking those that no engine uses as idle."""
    descriptions = list[str]()
    for device in item.get("devices") or ():
        memory = format_bytes(device["max_memory_bytes"] or device["memory_bytes"] or None)
        idle = "" if device["engines"] else " (idle)"
        descriptions.append(f"{device['device_id']} {memory}{idle}")
    return ", ".join(descriptions) or "-"


def _format_reservations(item: rpc.Runner | rpc.Instance) -> str:
    return describe_reservations(item.get("reservations") or ()) or "-"


RESERVATIONS = Column("DEVICES", _format_reservations, elastic=True, role=Role.MESSAGE, hides_if_empty=True)


SPEED_SOURCE = Column("SPEED", field_formatter("speed_source"), role=Role.OPTIONAL, hides_if_empty=True)


def _format_predicted_speed(item: rpc.PlanOption) -> str:
    rate = item.get("tokens_per_second")
    if not rate:
        return format_cell(None)
    return f"{rate:g} (auto)" if item.get("is_auto") else f"{rate:g}"


def _format_verdict(item: rpc.PlanOption) -> str:
    """Say that a candidate plan was chosen, or why it does not fit, or why it lost to another that fits."""
    return "chosen" if item.get("is_chosen") else format_cell(item.get("why_not") or item.get("lost_because"))


def _format_links(item: rpc.PlanOption | rpc.Instance) -> str:
    """Summarize a ring by its interfaces, lowest bandwidth and longest round trip: `en0,en5 940 Mbit/s 0.4 ms`."""
    links: Sequence[Item] = item.get("links") or ()
    interfaces = [link["interface"] for link in links if link.get("interface")]
    rates = [link["bytes_per_second"] for link in links if link.get("bytes_per_second")]
    rtts = [link["rtt_seconds"] for link in links if link.get("rtt_seconds")]
    parts = list[str]()
    if interfaces:
        parts.append(",".join(dict.fromkeys(interfaces)))
    if rates:
        parts.append(format_bit_rate(min(rates)))
    if rtts:
        parts.append(f"{1000 * max(rtts):.3g} ms")
    return format_cell(" ".join(parts) or None)


def _format_layers(item: rpc.Runner | rpc.NodeFit) -> str:
    return _format_range(item.get("layers"))


def _format_range(layers: object) -> str:
    match layers:
        case [start, end]:
            return f"{start}-{end}"
        case _:
            return "-"


def format_layer_ranges(item: rpc.PlanOption | rpc.Model) -> str:
    """Format an item's layers as comma-separated half-open ranges."""
    return ",".join(map(_format_range, item.get("layers") or ())) or "-"


def _format_engine(item: rpc.Runner | rpc.PlanOption) -> str:
    """Return the engine name without its argument, which may be a long path."""
    return format_cell(item.get("engine")).partition(":")[0]


def _format_rank(item: rpc.Runner) -> str:
    return f"{format_cell(item.get('rank'))}/{format_cell(item.get('world_size'))}"


def format_runner_status(item: rpc.Runner) -> str:
    """Format a runner's reported status, or a parenthesized state if that status is absent or would mislead."""
    if process := item.get("process"):  # Set only if the process is paused, missing or untracked.
        return f"({process})"
    if item.get("status") is None:
        return _format_unreported_status(item)
    has_failed_download = item["status"] == "RunnerIdle" and item.get("cause")  # Nothing else gives it a `cause`.
    if has_failed_download:
        return "(no-files)"
    return format_cell(item["status"])


def _format_unreported_status(item: rpc.Runner) -> str:
    if item.get("pending_reason"):
        return "(pending)"
    if item.get("given_up"):
        return "(failed)"
    return "(restarting)" if item.get("failures") else "(starting)"


NODE = HardwareKind(
    "Node",
    "node",
    "node_id",
    (
        Column("NODE", field_formatter("node_id")),
        Column("NAME", field_formatter("name"), elastic=True),
        Column("STATE", _format_node_state, role=Role.STATUS),
        Column("MASTER", field_formatter("master")),
        Column("VOTER", field_formatter("voter"), wide=True),
        Column("FREE", _format_free_memory),
        Column("DEVICES", _format_devices, elastic=True, hides_if_empty=True),
        Column("BACKENDS", field_formatter("backends"), role=Role.OPTIONAL),
        Column("VERSION", field_formatter("version"), wide=True),
        Column("ADDRESSES", field_formatter("addresses"), wide=True, elastic=True),
        Column("BUILD", field_formatter("build"), wide=True),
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
        Column("RANK", _format_rank, role=Role.OPTIONAL),
        Column("LAYERS", _format_layers, role=Role.OPTIONAL),
        Column("ENGINE", _format_engine, role=Role.OPTIONAL),
        Column("STRATEGY", field_formatter("strategy"), wide=True),
        Column("INSTANCE", field_formatter("instance_id"), wide=True),
        Column("SINCE", field_formatter("since"), wide=True),
        RESERVATIONS,
        Column("ERROR", field_formatter("error"), elastic=True, role=Role.MESSAGE),
        Column("LAST ERROR", field_formatter("last_error"), wide=True, elastic=True),
    ),
)
INSTANCE = HardwareKind(
    "Instance",
    "instance",
    "instance_id",
    (
        Column("INSTANCE", field_formatter("instance_id")),
        Column("STATUS", field_formatter("status"), role=Role.STATUS),
        Column("MODEL", field_formatter("model"), elastic=True, role=Role.MODEL),
        Column("STRATEGY", field_formatter("strategy"), wide=True),
        Column("NODES", field_formatter("nodes"), elastic=True, role=Role.NODE),
        RESERVATIONS,
        Column("PROGRESS", field_formatter("progress"), elastic=True, role=Role.MESSAGE),
        Column("ERROR", field_formatter("error"), elastic=True, role=Role.MESSAGE),
    ),
)


def _format_task_tokens(item: rpc.Task) -> str:
    if "prefilled_tokens" in item:
        return f"{item['prefilled_tokens']}/{item.get('prompt_tokens')}"
    return format_cell(item.get("tokens"))


TASK = Kind(
    "Task",
    "task",
    "task_id",
    (
        Column("TASK", field_formatter("task_id")),
        Column("PHASE", field_formatter("stage")),
        Column("MODEL", field_formatter("model"), elastic=True, role=Role.MODEL),
        Column("NODE", field_formatter("node"), elastic=True),
        Column("TOKENS", _format_task_tokens),
        Column("TOKENS/S", field_formatter("tokens_per_second")),
        Column("AGE", lambda item: f"{item.get('age_seconds') or 0:.0f} s"),
        Column("CLIENT", field_formatter("client"), elastic=True, role=Role.OPTIONAL),
        Column("KIND", field_formatter("kind"), wide=True),
        Column("INSTANCE", field_formatter("instance_id"), wide=True),
    ),
)
NODE_FIT = Kind(
    "NodeFit",
    "node",
    "node_id",
    (
        Column("NODE", field_formatter("node_id"), role=Role.OPTIONAL),
        Column("NAME", field_formatter("name"), elastic=True),
        Column("LAYERS", _format_layers),
        Column("REQUIRED", size_formatter("needed_bytes")),
        Column("USABLE", size_formatter("usable_bytes")),
        Column("FREE", size_formatter("free_bytes")),
        Column("HEADROOM", size_formatter("margin_bytes")),
        Column("RESERVED", size_formatter("reserved_bytes")),
    ),
)
PLACEMENT_OPTION = Kind(
    "PlanOption",
    "strategy",
    "strategy",
    (
        Column("ENGINE", _format_engine, hides_if_empty=True),
        Column("STRATEGY", field_formatter("strategy")),
        Column("NODES", field_formatter("n_nodes"), role=Role.OPTIONAL),
        Column("PLACEMENT", field_formatter("nodes"), elastic=True, role=Role.NODE),
        Column("LAYERS", format_layer_ranges, role=Role.OPTIONAL),
        Column("CONTEXT", field_formatter("context_tokens")),
        Column("REQUIRED", size_formatter("needed_bytes"), role=Role.OPTIONAL),
        Column("TOKENS/S", _format_predicted_speed),
        SPEED_SOURCE,
        Column("LINKS", _format_links, role=Role.OPTIONAL, hides_if_empty=True),
        Column("VERDICT", _format_verdict, elastic=True, role=Role.MESSAGE),
    ),
)


def _is_shown(column: Column, items: Sequence[Item], *, wide: bool, is_piped: bool) -> bool:
    """Return whether a column appears in a table of `items`, given the output format and destination."""
    if column.wide and not wide:
        return False
    if column.hides_if_empty and not is_piped:  # A pipe has a fixed set of columns.
        return any(column.cell(item) != "-" for item in items)
    return True


def build_table(kind: Kind, items: Iterable[Item], *, wide: bool = False, is_piped: bool = False) -> Table:
    """Build a table with the kind's columns and one row per item."""
    items = list(items)
    columns = [column for column in kind.columns if _is_shown(column, items, wide=wide, is_piped=is_piped)]
    return Table(
        headers=tuple(column.header for column in columns),
        rows=tuple(tuple(str(column.cell(item)) for column in columns) for item in items),
        elastic=frozenset(index for index, column in enumerate(columns) if column.elastic and not wide),
        roles={index: column.role for index, column in enumerate(columns) if column.role},
    )


def format_field(key: str, value: object) -> str:
    """Format a field value, using human-readable sizes for keys that end in `_bytes`."""
    if key == "parameters" and isinstance(value, int):
        return f"{value / 1e9:.1f}B" if value >= 1e9 else f"{value / 1e6:.0f}M"
    return format_bytes(value) if key.endswith("_bytes") else format_cell(value)


def build_item_table(item: Item) -> Table:
    """Build a key-value table of one item's fields."""
    rows = [(key, format_field(key, value)) for key, value in item.items() if key != "default_sampling"]
    for name, setting in (item.get("default_sampling") or {}).items():
        values = {mode: f"{round(value, 6)}" for mode, value in setting.items() if mode != "source"}
        text = values["chat"]
        if len(set(values.values())) > 1:
            text = ", ".join(f"{mode} {value}" for mode, value in values.items())
        rows.append((name, f"{text} ({setting['source']})"))
    return Table(("FIELD", "VALUE"), tuple(rows), frozenset({1}))


def format_resource_name(kind: Kind, item: Item) -> str:
    """Return the `kind/ID` name that `-o name` prints and `exo delete` accepts."""
    return f"{kind.name}/{format_cell(item.get(kind.key))}"


def item_document(kind: str, revision: object, item: Item) -> JsonObject:
    """Wrap one item in the JSON output envelope."""
    return {"kind": kind, "schema": 1, "revision": revision, "item": dict(item)}


def format_instance_progress(item: rpc.ProgressItem) -> str:
    """Format an instance's progress: `smollm2: loading, 12 of 30 layers`."""
    subject = format_cell(item.get("model") or item.get("instance_id") or item.get("target"))
    return f"{subject}: {format_phase(format_cell(item.get('status')), item.get('progress'))}"


def format_phase(status: str, progress: str | None) -> str:
    """Join an instance's status and progress text. Routine per-rank steps shorten to "starting" or "warming up"."""
    if not progress or status == "ready":
        return status
    if re.fullmatch(_STARTUP_PROGRESS, progress):
        return "starting"
    is_any_rank_warming_up = re.fullmatch(r"rank \d.* is warming up.*", progress)
    if is_any_rank_warming_up and "failed" not in progress:  # Do not hide the failure of another rank.
        return "warming up"
    if progress.startswith(status):  # Avoid "downloading, downloading 5 %".
        return progress
    return f"{status}, {progress}"


def format_node_exit(temporary: rpc.TemporaryNode) -> str:
    """Format when an on-demand node exits: `exits in 4 min 10 s unless a command uses it`."""
    if temporary["exits_in_seconds"] is not None:
        return f"exits in {format_elapsed(temporary['exits_in_seconds'])} unless a command uses it"
    if not temporary["idle_timeout_seconds"]:
        return "exits with its last command"
    return f"exits {format_elapsed(temporary['idle_timeout_seconds'])} after its last command"


def is_adopted(item: rpc.Instance) -> bool:
    """Return whether another server runs an instance."""
    return item.get("engine", "").startswith("adopted:")


def list_unloadable(reply: rpc.InstanceList) -> list[rpc.Instance]:
    """Return the instances that `exo stop` can unload, and the replicas that are about to be loaded."""
    unplaced = [item for item in reply.get("unloaded", ()) if item.get("status") == "unplaced"]
    return [*(item for item in reply["items"] if not is_adopted(item)), *unplaced]


def format_placement(item: rpc.Instance) -> str:
    """Format an instance's nodes and context length: `smollm2: on n-a, 8192 tokens of context`."""
    model = format_cell(item.get("model"))
    if item.get("pending_reason"):
        return f"{model}: pending ({format_cell(item.get('progress'))})"
    nodes = format_cell(item.get("nodes")) + _format_shares(item)
    if item.get("context_tokens") == UNKNOWN_CONTEXT_TOKENS:
        return f"{model}: on {nodes}, with {format_cell(item.get('engine'))}"
    summary = f"{model}: on {nodes}, {format_cell(item.get('context_tokens'))} tokens of context"
    if original_tokens := item.get("shortened_from_tokens"):
        summary += f" (shortened from {format_cell(original_tokens)} to fit in memory)"
    if item.get("max_concurrent_requests") == 1:
        summary += ", one request at a time"
    return summary


def format_replacement(item: rpc.Instance) -> Iterator[str]:
    """Format why a failed instance was replaced, and the plan of its replacement."""
    yield f"warning: the model was planned again, because {format_cell(item.get('replaced_because'))}"
    yield format_placement(item)
    if reservations := item.get("reservations"):
        yield f"  {format_cell(describe_reservations(reservations))}"


def format_pools(item: rpc.Instance) -> list[str]:
    """Format a line for each memory pool (a GPU or the RAM) of a placement: `  gpu0 (RTX 3060): 10 GiB, 48 layers`."""
    lines = []
    pools = [pool for node in item.get("memory") or () for pool in node.get("pools", ())]
    for pool in pools:
        parts = [format_bytes(pool["needed_bytes"])]
        if pool["n_layers"]:
            parts.append(format_count(pool["n_layers"], "layer"))
        if pool["n_expert_layers"]:
            parts.append(f"the experts of {format_count(pool['n_expert_layers'], 'layer')}")
        if cache_bytes := pool.get("expert_cache_bytes"):
            parts.append(f"a cache of {format_bytes(cache_bytes)} for experts")
        name = f"{pool['device_id']} ({pool['name']})" if pool["device_id"] else pool["name"]
        lines.append(f"  {format_cell(name)}: {', '.join(parts)}")
    return lines


def _format_shares(item: rpc.Instance) -> str:
    """Format the shares of an uneven tensor split: ` (71%, 29%)`."""
    shares = item.get("shares") or []
    if len(set(shares)) <= 1:
        return ""
    percentages = ", ".join(f"{share / sum(shares):.0%}" for share in shares)
    return f" ({percentages})"


def format_dry_run(item: rpc.Instance, revision: object) -> str:
    """Summarize a placement dry run in one line: nodes, memory, predicted speed, links, and whether it is placed."""
    status = f"already placed as {item.get('instance_id')}" if item.get("changed") == "unchanged" else "not placed"
    summary = f"{format_placement(item)}, {format_bytes(item.get('needed_bytes'))} of memory"
    if item.get("tokens_per_second"):
        summary += f", about {item['tokens_per_second']:g} tokens/s{_format_speed_basis(item)}"
    if item.get("links"):
        summary += f", over {_format_links(item)}"
    return f"{summary}; {status} (revision {revision})"


def _format_speed_basis(item: rpc.Instance) -> str:
    """Format ` (STRATEGY, SPEED_SOURCE)` for a predicted speed. The strategy appears only if the model is split."""
    nodes_with_layers = [node for node in item.get("memory") or () if node.get("layers")]
    strategy = item.get("strategy") if len(nodes_with_layers) > 1 else None
    notes = ", ".join(format_cell(note) for note in (strategy, item.get("speed_source")) if note)
    return f" ({notes})" if notes else ""


def format_model_warning(item: rpc.Instance | rpc.Model | rpc.GenerationEvent) -> str:
    """Format the warning about a model that may be corrupt."""
    return f"warning: {item.get('model')} {item.get('warning')}"


def format_placement_warnings(item: rpc.Instance) -> Iterator[str]:
    """Format what a placement evicts, and all warnings about it."""
    for instance_id in item.get("evicted") or ():
        yield f"evicting idle instance {instance_id}"
    if missing_bytes := item.get("missing_bytes"):  # It was placed with --force.
        excess = f"exceeds available memory by {format_bytes(missing_bytes)}"
        yield f"warning: {format_cell(item.get('model'))} {excess}: it may be slow or get killed"
    for warning in filter(None, (item.get("prefix_warning"), item.get("conversion_warning"), item.get("mmap_warning"))):
        yield f"warning: {format_cell(warning)}"
    yield from format_hardware_warnings(item)


def format_hardware_warnings(item: rpc.Instance) -> Iterator[str]:
    """Format the warnings about a placement's disk, unmeasured or impaired nodes, idle GPUs and fallbacks."""
    if storage_warning := item.get("storage_warning"):
        yield f"warning: {format_cell(storage_warning)}"
    if names := item.get("unmeasured_nodes"):
        yield f"warning: the plan uses estimated speeds for {format_cell(names)} (`exo models fit` names any failure)"
    yield from (f"warning: {format_cell(condition)}" for condition in item.get("health_warnings") or ())
    for warning in item.get("gpu_warnings") or ():
        yield f"warning: {warning['message']}"
        yield from (line for hint in warning["hints"] for line in format_hint(hint))
    yield from format_fallback_warnings(item.get("fallbacks") or ())


def format_fallback_warnings(fallbacks: Iterable[rpc.Fallback]) -> Iterator[str]:
    """Format a warning and a hint for each fallback of a runner."""
    for fallback in fallbacks:
        yield f"warning: {format_fallback(fallback)}"
        yield from format_hint(fallback["remedy"])


def format_fallback(fallback: rpc.Fallback) -> str:
    """Format a runner's fallback with its cause and its cost."""
    return f"{fallback['message']}: {fallback['cause']}; {fallback['cost']}"


def format_fault(fault: rpc.Fault) -> str:
    """Format a health problem. The text of one with a `kind` already names its host."""
    what = format_cell(fault.get("what"))
    subject = fault.get("host", fault["id"]) if fault["id"].startswith("n-") else fault["id"]
    return what if "kind" in fault else f"{format_cell(subject)} {what}"


def format_chat_stats(item: rpc.Completion) -> str:
    """Format response statistics: `16 tokens, 41.0 tokens/s, first token after 0.21 s, prompt 35 tokens, seed 7`."""
    usage = item.get("usage") or cast("rpc.Usage", {})
    tokens = usage.get("tokens", 0)
    ttft_seconds = usage.get("first_token_seconds")
    seconds = usage.get("seconds", 0)
    parts = [f"{tokens} tokens"]
    if ttft_seconds is not None and tokens > 1 and seconds > ttft_seconds:
        decode_rate = (tokens - 1) / (seconds - ttft_seconds)  # The first token belongs to the prefill.
        parts.append(f"{decode_rate:.1f} tokens/s")
    if ttft_seconds is not None:
        parts.append(f"first token after {ttft_seconds:.2f} s")
    parts.append(f"prompt {usage.get('prompt_tokens', 0)} tokens")
    if draft_tokens := usage.get("draft_tokens"):
        acceptance_rate = usage.get("accepted_draft_tokens", 0) / draft_tokens
        parts.append(f"{acceptance_rate:.0%} of {draft_tokens} draft tokens accepted")
    if item.get("seed") is not None:
        parts.append(f"seed {item['seed']}")
    return ", ".join(parts)


MODEL = Kind(
    "Model",
    "model",
    "model",
    (
        Column("MODEL", field_formatter("model"), elastic=True, role=Role.MODEL),
        Column("STATUS", field_formatter("state"), role=Role.STATUS),
        Column("LAYERS", format_layer_ranges),
        Column("ON DISK", size_formatter("on_disk_bytes")),
        Column("TOTAL", size_formatter("total_bytes"), role=Role.OPTIONAL),
        Column("SOURCE", field_formatter("source")),
        Column("MODIFIED", lambda item: format_cell(item.get("modified_at"))[:10]),
        Column("INSTANCES", field_formatter("instances"), wide=True),
        Column("COMMIT", field_formatter("commit"), wide=True),
        Column("FROM", field_formatter("from"), wide=True),
        Column("CONTEXT", field_formatter("context_tokens"), wide=True),
        Column("SAMPLING", field_formatter("sampling"), wide=True),
        Column("PATH", field_formatter("path"), elastic=True, role=Role.OPTIONAL),
        Column("CAPABILITIES", field_formatter("capabilities"), wide=True),
    ),
)
NODE_MODEL = Kind(
    "NodeModel",
    "model",
    "model",
    (
        Column("NODE", lambda item: format_cell(item.get("node") or item.get("node_id")), elastic=True),
        Column("MODEL", field_formatter("model"), elastic=True, role=Role.MODEL),
        Column("STATUS", field_formatter("state"), role=Role.STATUS),
        Column("PROGRESS", field_formatter("progress")),
        Column("ON DISK", size_formatter("on_disk_bytes")),
        Column("TOTAL", size_formatter("total_bytes")),
        Column("SOURCE", field_formatter("source"), wide=True),
        Column("INSTANCES", field_formatter("instances"), wide=True),
        Column("ERROR", field_formatter("error"), elastic=True, role=Role.MESSAGE),
        Column("PATH", field_formatter("path"), wide=True),
    ),
)
MODEL_SEARCH_RESULT = Kind(
    "SearchResult",
    "model",
    "model",
    (
        Column("MODEL", lambda item: format_cell(item.get("name") or item.get("model")), elastic=True),
        Column("SIZE", size_formatter("total_bytes")),
        Column("BITS", field_formatter("bits")),
        Column("CONTEXT", field_formatter("context_tokens")),
        Column("DOWNLOADS", field_formatter("downloads")),
        Column("LOCAL", field_formatter("local")),
        Column("RELEASED", field_formatter("released")),
        Column("PURPOSES", field_formatter("purposes"), role=Role.OPTIONAL),
        Column("GATED", field_formatter("gated"), wide=True),
        Column("REPOSITORY", field_formatter("model"), elastic=True, role=Role.OPTIONAL),
    ),
)
MODEL_FIT = Kind(
    "ModelFit",
    "model",
    "model",
    (
        Column("MODEL", lambda item: format_cell(item.get("name") or item.get("model")), elastic=True),
        Column("SIZE", size_formatter("total_bytes")),
        Column("REQUIRED", size_formatter("needed_bytes")),
        Column("USABLE", size_formatter("usable_bytes")),
        Column("NODES", field_formatter("n_nodes")),
        Column("CONTEXT", field_formatter("context_tokens")),
        Column("TOKENS/S", field_formatter("tokens_per_second")),
        SPEED_SOURCE,
        Column("RELEASED", field_formatter("released"), role=Role.OPTIONAL),
        Column("PURPOSES", field_formatter("purposes"), role=Role.OPTIONAL),
        Column("BLOCKER", field_formatter("why_not"), elastic=True, role=Role.MESSAGE),
        Column("REPOSITORY", field_formatter("model"), wide=True, elastic=True),
    ),
)
