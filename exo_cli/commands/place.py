"""`exo place MODEL`: put a model on machines; done when every runner is ready.

The options of `exo place`: what each is called, and what its help says.

What `exo place` was told, as a request to the node: each option judged as far as that can be done without one.
"""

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
    keep_alive_seconds,
    model_name,
)
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.strategies import STRATEGIES
from exo_cli.input_files import document_in
from exo_cli.settings import untyped
from exo_cli.ui import views
from exo_cli.ui.console import MACHINE

_HELP = "exo place --help"


def request(options: Mapping[str, Any], untyped: Collection[str] = ()) -> Message:
    """The params of `place`, from the options by the names that people know them by.

    `untyped`: those that come from settings, and say nothing beside one that knows better.

    Raises:
        UsageError: one makes no sense, or not beside another.
        NotFoundError: there is no such file with a plan.
        BadDataError: it holds none.
    """
    for option, others in _ALONE.items():
        if not options[option]:
            continue
        if beside := [name for name in others if options[name] and name not in untyped]:
            raise UsageError(f"{beside[0]} cannot be given with {option}, which says it already", _HELP)
        options = {**options, **dict.fromkeys(others)}
    if options["--all"] and not options["--dry-run"]:
        raise UsageError("--all goes with --dry-run", "exo place smollm2 --dry-run --all")
    asked: Message = {"dry_run": options["--dry-run"], **({"all": True} if options["--all"] else {})}
    if options["--plan"]:
        return plan_of(options["--plan"]) | asked
    if not options["MODEL"]:
        raise UsageError("MODEL is missing", "exo place smollm2")
    asked |= {
        "model": model_name(options["MODEL"]),
        "strategy": options["--strategy"],
        "min_nodes": options["--min-nodes"] or 1,
        "nodes": names_of(options["--nodes"]) if options["--nodes"] is not None else [],
        "context_tokens": options["--context"],
        "new": options["--new"],
        "force": options["--force"],
    }
    asked |= {"evict": True} if options["--evict"] else {}
    asked |= {"engine": options["--engine"]} if options["--engine"] else {}
    kept_seconds = keep_alive_seconds(options["--keep-alive"])
    asked |= {} if kept_seconds is None else {"keep_alive_seconds": kept_seconds}
    return asked | (shares_of(options["--layers"]) if options["--layers"] is not None else {})


_ALONE = {
    "--plan": (
        "MODEL", "--min-nodes", "--strategy", "--nodes", "--layers", "--context", "--new", "--force", "--all",
        "--evict", "--keep-alive", "--engine",
    ),
    "--layers": ("--nodes", "--min-nodes"),
}  # fmt: skip


def names_of(nodes: str) -> list[str]:
    """`a,node/b` as names or ids of nodes. Raises UsageError."""
    names = [each.strip().removeprefix("node/") for each in nodes.split(",")]
    if not all(names):
        raise UsageError(f"--nodes: {nodes!a} has an empty name", _HELP)
    if twice := [name for name in names if names.count(name) > 1]:
        raise UsageError(f"--nodes: {twice[0]!a} is named twice", _HELP)
    return names


def shares_of(layers: str) -> Message:
    """`a=2,b=38` as nodes and the layers of each. Raises UsageError."""
    shares: dict[str, int] = {}
    for each in layers.split(","):
        name, _, count = each.strip().removeprefix("node/").partition("=")
        if not name or not re.fullmatch(r"0*[1-9][0-9]{0,3}", count):
            raise UsageError(f"--layers: {each!a} is not NODE=LAYERS with at least one layer", _HELP)
        if name in shares:
            raise UsageError(f"--layers: {name!a} is named twice", _HELP)
        shares[name] = int(count)
    return {"nodes": list(shares), "layers": list(shares.values())}


def plan_of(file: str) -> Message:
    """What carries out the plan in a file (`-`: stdin), as `exo place --dry-run -o json` wrote it.

    Raises:
        NotFoundError: there is no such file.
        BadDataError: it cannot be read, or holds no plan.
    """
    write_one = "exo place MODEL --dry-run -o json > plan.json"
    match document_in(file, "--plan", write_one):
        case {"revision": int(revision), "item": {"wish": {"model": str()} as wish}}:
            return {**cast("Mapping[str, object]", wish), "planned_at": revision}
        case _:
            raise BadDataError(f"--plan: {file} holds no plan", write_one)


Strategy = StrEnum("Strategy", [(name.upper(), name) for name in STRATEGIES])  # type: ignore[misc]  # from the table


Model = Annotated[
    str | None,
    typer.Argument(
        metavar="MODEL",
        help="A short name (smollm2, qwen3-4b), a folder, a GGUF file, or a Hugging Face id (org/name).",
        show_default="that of --plan",
    ),
]
MinNodes = Annotated[int, typer.Option(min=1, max=1024, metavar="N", help="The least number of nodes to use.")]
How = Annotated[Strategy | None, typer.Option("--strategy", help="How the model is cut.", show_default="pipeline")]
Engine = Annotated[
    str | None,
    typer.Option(
        "--engine",
        metavar="NAME",
        help="What runs it: mlx, or llamacpp for a GGUF file on one node.",
        show_default="the node's, else auto",
    ),
]
Nodes = Annotated[str | None, typer.Option(metavar="NODE,NODE", help="Only these nodes, in this order of preference.")]
Layers = Annotated[
    str | None, typer.Option(metavar="NODE=N,...", help="Exactly these nodes, each with so many layers.")
]
Context = Annotated[
    int | None,
    typer.Option(
        min=1, metavar="TOKENS", help="Room for a conversation, in tokens.", show_default="what fits, up to 8192"
    ),
]
New = Annotated[bool, typer.Option("--new", help="Another instance, even where one is placed already.")]
Force = Annotated[bool, typer.Option("--force", help="Place even where memory is too small, with a warning.")]
Evict = Annotated[
    bool, typer.Option("--evict", help="Delete idle instances for it where memory is short, the least used first.")
]
KeepAlive = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="Unload it after so long without a chat: 90s, 10m, 1h or forever.",
        show_default="the node's, else forever",
    ),
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would be placed; change nothing.")]
Every = Annotated[bool, typer.Option("--all", help="Of --dry-run: every kind of plan, and why not.")]
PlanFile = Annotated[
    str | None,
    typer.Option(
        "--plan", metavar="FILE", help="Carry out what --dry-run -o json wrote, if it still holds; - is stdin."
    ),
]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Whether to wait until it is ready.")]
Timeout = Annotated[float, typer.Option(metavar="TIME", help="How long to wait, as 90s, 5m or 1h.", show_default="10m")]


app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def place(
    ctx: typer.Context,
    model: Model = None,
    min_nodes: MinNodes = 1,
    strategy: How = None,
    engine: Engine = None,
    nodes: Nodes = None,
    layers: Layers = None,
    context: Context = None,
    new: New = False,
    force: Force = False,
    evict: Evict = False,
    keep_alive: KeepAlive = None,
    dry_run: DryRun = False,
    every: Every = False,
    plan: PlanFile = None,
    wait: Wait = True,
    timeout: Timeout = 600.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Put a model on machines and wait until it is ready.

    Prints the id of the instance. Asking twice for the same is one instance, unless --new is given. What does not fit
    is refused with the figures, and with the nearest thing that would work.
    """
    host = Host.of(ctx)
    asked = request(
        {
            "MODEL": model,
            "--min-nodes": min_nodes if min_nodes > 1 else None,
            "--strategy": strategy,
            "--engine": engine,
            "--nodes": nodes,
            "--layers": layers,
            "--context": context,
            "--new": new,
            "--force": force,
            "--evict": evict,
            "--keep-alive": keep_alive,
            "--dry-run": dry_run,
            "--all": every,
            "--plan": plan,
        },
        [each for words in untyped(ctx).values() for each in words],
    )
    with host.connect() as client:
        if dry_run:
            _show_plans(host, client.call("place", deadline_seconds=60, **asked))
        else:
            reply = client.call("place", deadline_seconds=60, **asked, **host.command())
            _see_through(host, client, reply, timeout if wait else None)


def _show_plans(host: Host, reply: Message) -> None:
    """A plan as its nodes, or every kind of plan; documents have all figures."""
    if (items := reply.get("items")) is not None:
        host.show_list(views.KIND_OF_PLAN, reply)
        if not any(each.get("why_not") is None for each in items):
            raise typer.Exit(ExitCode.INFEASIBLE)
        return
    item: Message = reply["item"]
    _warn(host, item)
    if host.format in MACHINE:
        host.show_item(views.INSTANCE, reply)
    else:
        host.show_list(views.NODE_FIT, {"items": item.get("memory")})
        host.console.say(views.plan_line(item, reply.get("revision")))


def _see_through(host: Host, client: Client, reply: Message, timeout: float | None) -> None:
    """Name the instance, and wait until it is ready unless there is no `timeout`."""
    item: Message = reply["item"]
    if host.format not in MACHINE:
        host.show_word(views.INSTANCE, reply, "instance_id")
    _warn(host, item)
    if item.get("context_tokens"):
        host.console.say(views.place_line(item))
    if timeout is not None and item.get("status") != "ready":
        reply["item"] = host.bring_up(client, item, timeout)
    if host.format in MACHINE:
        host.show_word(views.INSTANCE, reply, "instance_id")


def _warn(host: Host, item: Message) -> None:
    for instance_id in item.get("evicted") or ():
        host.console.say(f"{instance_id} is idle, and goes for it")
    if item.get("missing_bytes"):
        host.console.say(views.force_line(item))
