"""`exo place`: place a model on the cluster and wait until every runner is ready."""

import re
from collections.abc import Collection, Mapping
from enum import StrEnum
from typing import Annotated, Any, cast

import typer

from exo_cli.api import (
    BadDataError,
    EndpointOption,
    ExitCode,
    Host,
    OutputOption,
    UsageError,
    normalize_model_name,
    parse_keep_alive,
)
from exo_cli.cmdutil.engine_options import (
    DraftOption,
    KvBitsOption,
    TransportOption,
    normalize_draft,
    require_option_support,
)
from exo_cli.config.input_files import load_json
from exo_cli.config.settings import implicit_options
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.client.placement import call_place
from exo_cli.engine.core.strategies import AUTO_STRATEGY, STRATEGIES
from exo_cli.ui import views
from exo_cli.ui.console import MACHINE_FORMATS
from exo_cli.ui.output import TABLE_FORMATS

_HELP_HINT = "exo place --help"


def build_place_params(options: Mapping[str, Any], implicit: Collection[str] = ()) -> Message:
    """Validate the options, keyed by flag, and build the parameters of the `place` RPC.

    `implicit` lists flags that were not on the command line. In a conflict they are ignored instead of rejected.

    Raises:
        UsageError: an option is invalid or conflicts with another.
        NotFoundError: the plan file does not exist.
        BadDataError: the plan file is invalid.
    """
    for option, excluded in _CONFLICTING_OPTIONS.items():
        if not options[option]:
            continue
        if conflicts := [name for name in excluded if options.get(name) and name not in implicit]:
            raise UsageError(f"{conflicts[0]} cannot be used with {option}", _HELP_HINT)
        options = {**options, **dict.fromkeys(excluded)}
    if options["--all"] and not options["--dry-run"]:
        raise UsageError("--all requires --dry-run", "exo place smollm2 --dry-run --all")
    params: Message = {"dry_run": options["--dry-run"], **({"all": True} if options["--all"] else {})}
    if options["--plan"]:
        return load_plan(options["--plan"]) | params
    if not options["MODEL"]:
        raise UsageError("MODEL is missing", "exo place smollm2")
    params |= {
        "model": normalize_model_name(options["MODEL"]),
        "strategy": options["--strategy"],
        "min_nodes": options["--min-nodes"] or 1,
        "nodes": parse_node_list(options["--nodes"]) if options["--nodes"] is not None else [],
        "context_tokens": options["--context"],
        "new": options["--new"],
        "force": options["--force"],
    }
    params |= {"evict": True} if options["--evict"] else {}
    params |= {"reschedule": False} if options.get("--no-reschedule") else {}
    params |= {"engine": options["--engine"]} if options["--engine"] else {}
    params |= {"kv_bits": int(options["--kv-bits"])} if options.get("--kv-bits") else {}
    params |= {"draft": normalize_draft(options["--draft"])} if options.get("--draft") is not None else {}
    params |= {"transport": options["--transport"]} if options.get("--transport") else {}
    keep_alive = parse_keep_alive(options["--keep-alive"])
    params |= {} if keep_alive is None else {"keep_alive_seconds": keep_alive}
    return params | (parse_layer_split(options["--layers"]) if options["--layers"] is not None else {})


_CONFLICTING_OPTIONS = {
    "--plan": (
        "MODEL", "--min-nodes", "--strategy", "--nodes", "--layers", "--context", "--new", "--force", "--all",
        "--evict", "--keep-alive", "--engine", "--kv-bits", "--draft", "--transport", "--no-reschedule",
    ),
    "--layers": ("--nodes", "--min-nodes"),
}  # fmt: skip


def parse_node_list(nodes: str) -> list[str]:
    """Parse a list such as `a,node/b` into node names or IDs. Raises UsageError."""
    names = [entry.strip().removeprefix("node/") for entry in nodes.split(",")]
    if not all(names):
        raise UsageError(f"--nodes: {nodes!a} has an empty name", _HELP_HINT)
    if duplicates := [name for name in names if names.count(name) > 1]:
        raise UsageError(f"--nodes: {duplicates[0]!a} is listed twice", _HELP_HINT)
    return names


def parse_layer_split(layers: str) -> Message:
    """Parse a split such as `a=2,b=38` into the `nodes` and `layers` RPC parameters. Raises UsageError."""
    layer_counts: dict[str, int] = {}
    for entry in layers.split(","):
        name, _, count = entry.strip().removeprefix("node/").partition("=")
        if not name or not re.fullmatch(r"0*[1-9][0-9]{0,3}", count):
            raise UsageError(f"--layers: {entry!a} is not NODE=LAYERS with at least one layer", _HELP_HINT)
        if name in layer_counts:
            raise UsageError(f"--layers: {name!a} is listed twice", _HELP_HINT)
        layer_counts[name] = int(count)
    return {"nodes": list(layer_counts), "layers": list(layer_counts.values())}


def load_plan(file: str) -> Message:
    """Load `place` parameters from saved `exo place --dry-run -o json` output (`-` for stdin).

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable or is not a plan.
    """
    hint = "exo place MODEL --dry-run -o json > plan.json"
    match load_json(file, "--plan", hint):
        case {"revision": int(revision), "item": {"wish": {"model": str()} as params}}:
            return {**cast("Mapping[str, object]", params), "planned_at": revision}
        case _:
            raise BadDataError(f"--plan: {file} is not a placement plan", hint)


_STRATEGY_NAMES = (*STRATEGIES, AUTO_STRATEGY)
Strategy = StrEnum("Strategy", [(name.upper(), name) for name in _STRATEGY_NAMES])  # type: ignore[misc]  # dynamic enum


ModelArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="MODEL",
        help="Short name (smollm2, qwen3-4b), directory, GGUF file, or Hugging Face ID (org/name[:Q4_K_M]) or URL.",
        show_default="the model in --plan",
    ),
]
MinNodesOption = Annotated[int, typer.Option(min=1, max=1024, metavar="N", help="Minimum number of nodes to use.")]
StrategyOption = Annotated[
    Strategy | None,
    typer.Option("--strategy", help="Sharding strategy; auto picks the fastest plan.", show_default="pipeline"),
]
EngineOption = Annotated[
    str | None,
    typer.Option(
        "--engine",
        metavar="NAME",
        help="Inference engine: mlx, or llamacpp for a GGUF file on one node.",
        show_default="the node's setting, else auto",
    ),
]
NodesOption = Annotated[str | None, typer.Option(metavar="NODE,NODE", help="Candidate nodes, in order of preference.")]
LayersOption = Annotated[
    str | None, typer.Option(metavar="NODE=N,...", help="Exact nodes and the number of layers on each.")
]
ContextOption = Annotated[
    int | None,
    typer.Option(
        min=1, metavar="TOKENS", help="Context length in tokens.", show_default="the model's, as memory allows"
    ),
]
NewOption = Annotated[bool, typer.Option("--new", help="Create another instance even if one exists.")]
ForceOption = Annotated[bool, typer.Option("--force", help="Place even if memory is insufficient, with a warning.")]
EvictOption = Annotated[
    bool, typer.Option("--evict", help="Evict idle instances if memory is short, least used first.")
]
KeepAliveOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="Idle time before the model is unloaded, e.g. 90s, 10m, 1h or forever.",
        show_default="the node's setting, else forever",
    ),
]
RescheduleOption = Annotated[
    bool, typer.Option("--reschedule/--no-reschedule", help="Place a new instance again after it loses a node.")
]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show the placement plan without applying it.")]
AllPlansOption = Annotated[
    bool, typer.Option("--all", help="With --dry-run, list all plans with their speed or blocker.")
]
PlanFileOption = Annotated[
    str | None,
    typer.Option("--plan", metavar="FILE", help="Apply a plan from --dry-run -o json if still valid; - reads stdin."),
]
WaitOption = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the instance is ready.")]
TimeoutOption = Annotated[
    float | None,
    typer.Option(
        metavar="TIME", help="Maximum total time to wait (e.g. 90s, 5m, 1h).", show_default="10m without progress"
    ),
]


app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def place(
    ctx: typer.Context,
    model: ModelArgument = None,
    min_nodes: MinNodesOption = 1,
    strategy: StrategyOption = None,
    engine: EngineOption = None,
    nodes: NodesOption = None,
    layers: LayersOption = None,
    context: ContextOption = None,
    kv_bits: KvBitsOption = None,
    draft: DraftOption = None,
    transport: TransportOption = None,
    new: NewOption = False,
    force: ForceOption = False,
    evict: EvictOption = False,
    keep_alive: KeepAliveOption = None,
    reschedule: RescheduleOption = True,
    dry_run: DryRunOption = False,
    every: AllPlansOption = False,
    plan: PlanFileOption = None,
    wait: WaitOption = True,
    timeout: TimeoutOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Place a model on the cluster and wait until it is ready.

    Prints the instance ID. A matching instance is reused unless --new is set. If the model does not fit, the error
    shows the memory required and the closest feasible alternative.
    """
    host = Host.of(ctx)
    params = build_place_params(
        {
            "MODEL": model,
            "--min-nodes": min_nodes if min_nodes > 1 else None,
            "--strategy": strategy,
            "--engine": engine,
            "--nodes": nodes,
            "--layers": layers,
            "--context": context,
            "--kv-bits": kv_bits,
            "--draft": draft,
            "--transport": transport,
            "--new": new,
            "--force": force,
            "--evict": evict,
            "--keep-alive": keep_alive,
            "--no-reschedule": not reschedule,
            "--dry-run": dry_run,
            "--all": every,
            "--plan": plan,
        },
        [flag.replace("--reschedule", "--no-reschedule") for flags in implicit_options(ctx).values() for flag in flags],
    )
    with host.connect() as client:
        if params.get("kv_bits") or params.get("draft") or params.get("transport"):
            probe = {**params, "dry_run": True, "all": False, "force": True}
            require_option_support(params, call_place(client, host.console.info, **probe)["item"])
        if dry_run:
            _show_plans(host, call_place(client, host.console.info, **params))
        else:
            reply = call_place(client, host.console.info, **params, **host.command_metadata())
            if not reschedule and reply["item"].get("reschedule"):
                host.console.info("warning: --no-reschedule does not change an existing placement; delete it first")
            _report_and_wait(host, client, reply, timeout, wait=wait)


def _show_plans(host: Host, reply: Message) -> None:
    """Print a dry run: one plan's memory per node, or every candidate plan. JSON output has the full details."""
    if (items := reply.get("items")) is not None:
        _print_warnings(host, reply)
        if host.format in TABLE_FORMATS and not (host.console.on_terminal or host.fields):
            # Scripts expect one row per strategy and node count, and `auto` may add a second one.
            rows: dict[object, Message] = {}
            for entry in items:
                rows.setdefault((entry.get("strategy"), entry.get("n_nodes")), entry)
            reply = {**reply, "items": list(rows.values())}
        host.show_list(views.PLACEMENT_OPTION, reply)
        if not any(entry.get("why_not") is None for entry in items):
            raise typer.Exit(ExitCode.INFEASIBLE)
        return
    item: Message = reply["item"]
    _print_warnings(host, item)
    if host.format in MACHINE_FORMATS:
        host.show_item(views.INSTANCE, reply)
    else:
        host.show_list(views.NODE_FIT, {"items": item.get("memory")})
        host.console.info(views.format_dry_run(host.with_names(item), reply.get("revision")))


def _report_and_wait(host: Host, client: Client, reply: Message, timeout: float | None, *, wait: bool) -> None:
    """Print the instance ID and, if `wait` is set, wait until the instance is ready."""
    item: Message = reply["item"]
    if host.format not in MACHINE_FORMATS:
        host.show_field(views.INSTANCE, reply, "instance_id")
    _print_warnings(host, item)
    if item.get("context_tokens"):
        host.console.info(views.format_placement(host.with_names(item)))
    if item.get("pending_reason"):
        host.console.info(f"to place it with other options, first run: exo delete {item['instance_id']}")
    if wait and item.get("status") != "ready":
        reply["item"] = host.wait_until_ready(client, item, timeout)
    if host.format in MACHINE_FORMATS:
        host.show_field(views.INSTANCE, reply, "instance_id")


def _print_warnings(host: Host, item: Message) -> None:
    for instance_id in item.get("evicted") or ():
        host.console.info(f"evicting idle instance {instance_id}")
    if (is_encrypted := item.get("encrypted")) is not None:
        host.console.info(f"activations between nodes are {'encrypted (TLS)' if is_encrypted else 'unencrypted'}")
    if item.get("missing_bytes"):
        host.console.info(views.format_force_warning(item))
    if names := item.get("unmeasured_nodes"):
        host.console.info(f"warning: cannot measure the speed of {views.format_cell(names)} (busy, or see its log)")
    if item.get("warning"):
        host.console.info(views.format_model_warning(item))
