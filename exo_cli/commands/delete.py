"""`exo delete`: delete instances and wait for their runners to exit."""

import time
from contextlib import suppress
from typing import Annotated

import typer

from exo_cli.api import EndpointOption, Host, OutputOption, normalize_model_name
from exo_cli.config.input_files import read_text
from exo_cli.engine.client import Client
from exo_cli.engine.core.errors import ExoError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.random_ids import random_id
from exo_cli.ui import confirm, views
from exo_cli.ui.console import Format, error_to_dict, sanitize
from exo_cli.ui.display_names import shorten_model_name

app = typer.Typer(rich_markup_mode=None, add_completion=False)


class Deletion:
    """Progress and outcome of deleting one instance."""

    def __init__(self, selector: str) -> None:
        """Track the instance selected by an ID, ID prefix or model name."""
        self.item: rpc.Instance = {"instance_id": selector}
        self.selector = selector
        self.deleted = False
        self.absent = False  # The instance was not found, and `missing_ok` allowed that.
        self.error: ExoError | None = None

    @property
    def instance_id(self) -> str:
        """The full instance ID, once the node has resolved the selector."""
        return self.item["instance_id"]

    def submit(self, host: Host, client: Client, params: rpc.InstanceParams, *, missing_ok: bool, wait: bool) -> None:
        """Send the delete command and store any failure in `error`. `missing_ok` tolerates an unknown instance."""
        try:
            request: rpc.InstanceParams = {**params, **host.command_metadata(), "instance_id": self.selector}
            self.item |= client.call(rpc.delete(**request))["item"]
            if not (wait and host.console.on_terminal):
                host.console.step(f"{'unloading' if params.get('unload') else 'deleting'} {self.instance_id}")
        except NotFoundError as error:
            if missing_ok:
                self.absent = True
                host.console.info(f"{sanitize(self.selector)} not found")
            else:
                self.error = error
        except ExoError as error:
            candidates = error.details.get("candidates")  # the matches of an ambiguous selector
            if isinstance(candidates, list):
                error.hints = (Hint(f"exo delete {' '.join(map(quote, candidates))}", "all of them"),)
            self.error = error

    def expand(self) -> list[Deletion]:
        """Return this deletion, and one for each other instance that its model's name has selected."""
        others = [Deletion(instance_id) for instance_id in self.item.pop("other_instances", ())]
        for other in others:
            other.item |= {"model": self.item["model"], "status": "deleting", "changed": self.item["changed"]}
        return [self, *others]

    def wait(self, host: Host, client: Client, deadline: float) -> None:
        """Wait for the instance's runners to exit, until the monotonic `deadline`."""
        try:
            host.wait_instance(client, self.instance_id, "deleted", max(0.0, deadline - time.monotonic()))
            self.deleted = True
        except NotFoundError:
            self.deleted = True
        except ExoError as error:
            self.error = error

    def to_item(self) -> rpc.Instance:
        error = None if self.error is None else error_to_dict(self.error)
        item: rpc.Instance = {**self.item, "deleted": self.deleted, "error": error}
        if self.deleted:
            item["status"] = "deleted"
        return item


@app.command()
def delete(
    ctx: typer.Context,
    instances: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="INSTANCE", help="Models, paths, instance IDs or ID prefixes; - reads stdin.", show_default="none"
        ),
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="Delete all instances.")] = False,
    unload: Annotated[bool, typer.Option("--unload", help="Only unload, and keep the declaration.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt for --all.")] = False,
    ignore_not_found: Annotated[
        bool, typer.Option("--ignore-not-found", help="Treat a missing instance as success.")
    ] = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait for the runners to exit.")] = True,
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="Maximum total time to wait.", show_default="1m")
    ] = 60.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Delete models or single replicas, and cancel their running requests.

    A model's name deletes all its replicas, loaded or not, with its path and options. A later request gets the
    defaults. An instance's ID deletes one replica. exo apply --undo takes the deletion back.
    """
    host = Host.of(ctx)
    selectors = _parse_selectors(instances or [], delete_all=every)
    with host.connect_to_latest_log() as client:
        if every:
            selectors = _confirm_delete_all(host, client, yes=yes, unload=unload)
        deletions = [Deletion(selector) for selector in selectors]
        # Submit all deletions first so that they run concurrently under one deadline.
        params: rpc.InstanceParams = {"unload": True, "cancel": True} if unload else {"batch_id": random_id("c")}
        for deletion in deletions:
            deletion.submit(host, client, params, missing_ok=ignore_not_found or every, wait=wait)
        deletions = [each for deletion in deletions for each in deletion.expand()]
        if wait:
            _wait_and_print(host, client, deletions, timeout, "stopped" if unload else "deleted")
        if not unload:
            _warn_of_kept_declarations(host, client, deletions)
        revision = None
        if host.format is Format.JSON:
            with suppress(ExoError):  # The outcomes are printed even if the node is gone.
                revision = client.call(rpc.nodes()).get("revision")
    if host.prints_items:
        host.show_list(views.INSTANCE, {"revision": revision, "items": [deletion.to_item() for deletion in deletions]})
    if failures := [deletion.error for deletion in deletions if deletion.error is not None]:
        host.fail_all(failures)


def _wait_and_print(host: Host, client: Client, deletions: list[Deletion], timeout_seconds: float, verb: str) -> None:
    deadline = time.monotonic() + timeout_seconds
    for deletion in deletions:
        if not deletion.absent and deletion.error is None:
            deletion.wait(host, client, deadline)
        if deletion.deleted and not host.prints_items:
            _print_deleted(host, deletion, verb)


def _warn_of_kept_declarations(host: Host, client: Client, deletions: list[Deletion]) -> None:
    """Name the models that a separate node has only unloaded, because their declarations belong to the cluster."""
    if "on_demand" not in client.hello or not client.hello["on_demand"]["is_separate"]:
        return
    models = {deletion.item.get("model") for deletion in deletions if deletion.error is None}
    for item in client.call(rpc.instances()).get("unloaded", []):
        if item["model"] in models:
            host.console.warning(f"{item['model']} stays declared, because this machine's cluster node is not running")


def _print_deleted(host: Host, target: Deletion, verb: str) -> None:
    name = sanitize(target.instance_id)
    if host.format is Format.NAME:
        host.console.data(f"instance/{name}")
    elif host.console.on_terminal and (model := target.item.get("model")):
        host.console.data(f"{verb} {sanitize(shorten_model_name(model))}")
    else:
        host.console.data(f"deleted {name}")


def _confirm_delete_all(host: Host, client: Client, *, yes: bool, unload: bool) -> list[str]:
    """Return the selectors of all models, after asking for confirmation unless `yes` is set."""
    reply = client.call(rpc.instances())
    items = views.list_unloadable(reply) if unload else reply["items"] + reply.get("unloaded", [])
    if not items:
        host.console.info("no instances")
    elif not yes:
        names = ", ".join(f"{item['instance_id']} ({views.format_cell(item.get('model'))})" for item in items)
        question = f"This {'unloads' if unload else 'deletes'} {names} and cancels their requests. Continue?"
        confirm.require_confirmation(
            host.console,
            question,
            subject=f"all instances will be {'unloaded' if unload else 'deleted'}",
            hint="exo stop --all --yes" if unload else "exo delete --all --yes",
        )
    adopted_ids = [item["instance_id"] for item in items if views.is_adopted(item)]  # These would share a name.
    return [*adopted_ids, *dict.fromkeys(item["model"] for item in items if not views.is_adopted(item))]


def _parse_selectors(args: list[str], *, delete_all: bool) -> list[str]:
    """Return the distinct instance selectors in the arguments, reading stdin for `-`. Raises UsageError."""
    if delete_all and args:
        raise UsageError("INSTANCE cannot be used with --all", "exo delete --help")
    if not delete_all and not args:
        raise UsageError("missing argument 'INSTANCE'", "exo delete --help")
    selectors: list[str] = []
    for arg in dict.fromkeys(args):  # stdin can be read only once
        selectors += read_text(arg, option="").split() if arg == "-" else [arg]
    for selector in selectors:
        if selector.startswith(("runner/", "node/", "task/")):
            raise UsageError(f"{selector!a} is not an instance", "exo runners -o value=.instance_id | exo delete -")
    normalized = [normalize_model_name(selector.removeprefix("instance/")) for selector in selectors]
    if "" in normalized:
        raise UsageError("instance ID is empty", "exo runners")
    return list(dict.fromkeys(normalized))
