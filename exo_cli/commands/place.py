"""`exo place`: place a model on the cluster and wait until every runner is ready."""

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Any, cast

import typer

from exo_cli.api import (
    BadDataError,
    BadStateError,
    EndpointOption,
    ExitCode,
    Host,
    OutputOption,
    UsageError,
    chat_options,
    find_preset,
    normalize_model_name,
)
from exo_cli.cmdutil.option_flags import parse_option_flags
from exo_cli.cmdutil.rollouts import wait_for_rollouts
from exo_cli.cmdutil.watch_option import TimeoutOption
from exo_cli.config.flag_parameters import with_option_flags
from exo_cli.config.input_files import load_json
from exo_cli.config.settings import implicit_options
from exo_cli.engine.client import Client
from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import PlacementOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views

_HELP_HINT = "exo place --help"
_OPTIONS = options_of(PlacementOptions)


def build_place_params(
    model: str | None, plan: str | None, flags: JsonObject, implicit: Collection[str] = ()
) -> JsonObject:
    """Build the parameters of the `place` RPC from a model or plan file, and the values of the other flags.

    `implicit` names the flags that were not typed, such as config defaults. In a conflict, these are ignored.

    Raises:
        UsageError: an option is invalid or conflicts with another.
        NotFoundError: the plan file does not exist.
        BadDataError: the plan file is invalid.
    """
    flags = _drop_conflicts(model, plan, flags, implicit)
    dry_run_params: JsonObject = {"dry_run": flags["dry_run"]}
    if flags["every"]:  # --all
        if not flags["dry_run"]:
            raise UsageError("--all requires --dry-run", "exo place MODEL --dry-run --all")
        dry_run_params["all"] = True
    if plan:
        return load_plan(plan) | dry_run_params
    if not model:
        raise UsageError("MODEL is missing", "exo place smollm2")
    return {"model": normalize_model_name(model), **parse_option_flags(flags), **dry_run_params}


def _drop_conflicts(model: str | None, plan: str | None, values: JsonObject, implicit: Collection[str]) -> JsonObject:
    """Return the option `values`, with None for each option that conflicts with --plan or --layers.

    `implicit` names the options that are not on the command line. A conflict with any other option raises UsageError.
    """
    flag_by_option = _map_set_options_to_flags(model, values)  # such as {"model": "MODEL", "min_nodes": "--min-nodes"}
    if plan:  # A plan fixes every option.
        overriding_flag = "--plan"
        conflicts = list(flag_by_option)
    elif "layers" in flag_by_option:  # Layers fix the choice of nodes.
        overriding_flag = flag_by_option["layers"]
        conflicts = [option for option in flag_by_option if option in {"nodes", "min_nodes"}]
    else:
        return values
    for option in conflicts:
        if option not in implicit:
            raise UsageError(f"{flag_by_option[option]} cannot be used with {overriding_flag}", _HELP_HINT)
    return values | dict.fromkeys(conflicts, None)


def _map_set_options_to_flags(model: str | None, flags: JsonObject) -> dict[str, str]:
    """Map the name of each option that is set to its spelling on the command line."""
    spellings = {"model": "MODEL"} if model else {}
    for name, option in _OPTIONS.items():
        if option.is_set(flags[name]):
            spellings[name] = option.flag_for(flags[name])
    if flags["every"]:
        spellings["every"] = "--all"
    return spellings


def load_plan(file: str) -> JsonObject:
    """Load `place` parameters from saved `exo place --dry-run -o json` output (`-` for stdin).

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable or is not a plan.
    """
    hint = "exo place MODEL --dry-run -o json > plan.json"
    match load_json(file, "--plan", hint):
        case {"revision": int(revision), "item": {"request": {"model": str()} as params}}:
            return {**cast("Mapping[str, object]", params), "planned_at": revision}
        case {"revision": int(revision), "item": {"wish": {"model": str()} as params}}:  # Saved by an early release.
            return {**cast("Mapping[str, object]", params), "planned_at": revision}
        case _:
            raise BadDataError(f"--plan: {file} is not a placement plan", hint)


ModelArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="MODEL",
        help="Short name (smollm2, qwen3-4b), directory, GGUF file, or Hugging Face ID (org/name[:Q4_K_M]) or URL.",
        show_default="the model in --plan",
    ),
]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show the placement plan without applying it.")]
AllPlansOption = Annotated[bool, typer.Option("--all", help="With --dry-run, list every candidate, and why it lost.")]
PlanFileOption = Annotated[
    str | None,
    typer.Option("--plan", metavar="FILE", help="Apply a plan from --dry-run -o json if still valid; - reads stdin."),
]
WaitOption = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the instance is ready.")]


app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
@with_option_flags(PlacementOptions)
def place(
    ctx: typer.Context,
    model: ModelArgument = None,
    dry_run: DryRunOption = False,
    every: AllPlansOption = False,
    plan: PlanFileOption = None,
    wait: WaitOption = True,
    timeout: TimeoutOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
    **flags: Any,
) -> None:
    """Place a model on the cluster and wait until it is ready.

    Prints the instance ID. For a model that is already placed, the options that you give change and the others stay.
    Only --new adds a replica. If the model does not fit, nothing changes, and the error shows the closest alternative.

    On a machine outside a cluster, this starts the node if necessary, and keeps it running.
    """
    host = Host.of(ctx)
    params = build_place_params(model, plan, flags | {"dry_run": dry_run, "every": every}, implicit_options(ctx))
    if not plan:
        params = _mark_typed_options(params, flags, implicit_options(ctx))
    with host.connect_as_owner() as client:
        if not plan and (configured_keys := chat_options.list_configured_keys(ctx)):
            preset = find_preset(host, str(params["model"]), client)
            for key in configured_keys & chat_options.list_preset_keys(preset):
                params.pop(key, None)
        if dry_run:
            reply = host.send_place(client, rpc.place(**params))
            if (candidates := reply.get("items")) is not None:  # --all
                _show_candidates(host, reply, candidates)
            else:
                _show_chosen_plan(host, reply)
            return
        host.keep_node(client, rpc.place(**{**params, "dry_run": True}))
        try:
            reply = host.send_place(client, rpc.place(**params, **host.command_metadata()))
        except InfeasibleError as refusal:
            if host.prints_items or not host.offer_overcommit(refusal):
                raise
            params["overcommit"] = True
            reply = host.send_place(client, rpc.place(**params, **host.command_metadata()))
        _report_and_wait(host, client, reply, timeout, wait=wait)


def _mark_typed_options(params: JsonObject, flags: JsonObject, implicit: Collection[str]) -> JsonObject:
    """Add the options that were typed with their default values, and name those that come from the config."""
    typed = {key: flags[key] for key, option in _OPTIONS.items() if key not in implicit and option.default is not None}
    typed_keys = {"nodes"} if "layers" in params and "layers" not in implicit else set()  # Layers name their nodes.
    configured = [key for key in params if key in _OPTIONS and key in implicit and key not in typed_keys]
    return typed | params | ({"defaults": configured} if configured else {})


def _show_candidates(host: Host, reply: rpc.Placement, candidates: Sequence[rpc.PlanOption]) -> None:
    """Print the candidate plans of a dry run with --all, and exit with INFEASIBLE if none fits."""
    _print_warnings(host, cast("rpc.Instance", reply))
    host.show_list(views.PLACEMENT_OPTION, reply)
    is_feasible = any(candidate.get("why_not") is None for candidate in candidates)
    if not is_feasible:
        raise typer.Exit(ExitCode.INFEASIBLE)


def _show_chosen_plan(host: Host, reply: rpc.Placement) -> None:
    item = reply["item"]
    _print_warnings(host, item)
    if host.prints_items:
        host.show_item(views.INSTANCE, reply)
    else:
        host.show_list(views.NODE_FIT, {"items": item.get("memory")})
        host.console.info(views.format_dry_run(host.with_names(item), reply.get("revision")))
        _print_pools(host, item)


def _report_and_wait(host: Host, client: Client, reply: rpc.Placement, timeout: float | None, *, wait: bool) -> None:
    """Report a placement. With `wait`, wait until its instance is ready, and update `reply` with that instance."""
    instance = reply["item"]
    awaits_rollout = wait and "replaced" in instance
    if not host.prints_items and not awaits_rollout:  # Text output prints the instance ID before the wait.
        host.show_field(views.INSTANCE, reply, "instance_id")
    _print_warnings(host, instance)
    host.console.step(views.format_placement(host.with_names(instance)))
    _print_pools(host, instance)
    if awaits_rollout:
        reply["item"] = _wait_for_successor(host, client, instance, timeout)
        if not host.prints_items:
            host.show_field(views.INSTANCE, reply, "instance_id")
    elif wait and instance.get("status") != "ready":
        reply["item"] = host.wait_until_ready(client, instance, timeout)
    if host.prints_items:  # A format such as JSON prints the whole reply after the wait.
        host.show_item(views.INSTANCE, reply)


def _wait_for_successor(host: Host, client: Client, planned: rpc.Instance, timeout: float | None) -> rpc.Instance:
    """Wait until a rollout has replaced the old instances, and return the new one. It may differ from the plan."""
    if replaced_ids := planned.get("replaced"):
        host.console.step(f"replacing {', '.join(replaced_ids)}")
    wait_for_rollouts(host, client, [planned["model"]], timeout)
    items = [item for item in client.call(rpc.instances())["items"] if item["model"] == planned["model"]]
    successor = min(items, key=lambda item: item.get("placement_id") != planned["instance_id"], default=None)
    if successor is None:
        raise BadStateError(f"{planned['model']} was unloaded or deleted meanwhile", "exo apply --history")
    return {**planned, **successor}


def _print_pools(host: Host, item: rpc.Instance) -> None:
    for line in views.format_pools(item):
        host.console.step(line)


def _print_warnings(host: Host, item: rpc.Instance) -> None:
    if (is_encrypted := item.get("encrypted")) is not None:
        host.console.info(f"activations between nodes are {'encrypted (TLS)' if is_encrypted else 'unencrypted'}")
    for line in views.format_placement_warnings(item):
        host.console.info(line)
    if item.get("warning"):
        host.console.info(views.format_model_warning(item))
