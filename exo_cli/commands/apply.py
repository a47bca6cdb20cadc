"""`exo apply`: apply a placement file to the cluster."""

import time
from contextlib import suppress
from typing import Annotated

import typer

from exo_cli.api import Client, EndpointOption, Host, InfeasibleError, NotFoundError, OutputOption
from exo_cli.cmdutil.placement_file import (
    CHANGE,
    FILE_OPTIONS,
    FileOption,
    InstanceChange,
    PruneOption,
    load_model_specs,
    plan_changes,
)
from exo_cli.engine.client.placement import call_place
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import MACHINE_FORMATS, Format, sanitize

app = typer.Typer(rich_markup_mode=None, add_completion=False)
_HELP = f"""Apply a placement file to the cluster.

Reports each instance as created, changed, unchanged or deleted. Applying the same file again changes nothing.

The file is TOML with one table per model, such as [models.smollm2]. Its keys are replicas (default 1) and these exo
place options: {", ".join(FILE_OPTIONS)}.

Old instances are deleted once the new ones are ready, or first if there is not enough memory for both.
"""


@app.command(help=_HELP)
def apply(
    ctx: typer.Context,
    file: FileOption,
    prune: PruneOption = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the changes without applying them.")] = False,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait for completion; --no-wait deletes old instances at once.")
    ] = True,
    timeout: Annotated[
        float | None,
        typer.Option(metavar="TIME", help="Maximum total time to wait.", show_default="10m without progress"),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Apply a placement file to the cluster."""
    host, specs = Host.of(ctx), load_model_specs(file)
    with host.connect() as client:
        changes = plan_changes(client, specs, prune=prune)
        if not dry_run:
            ChangeApplier(host, client, changes, timeout, wait=wait).run()
    if dry_run or host.format in MACHINE_FORMATS:
        host.show_list(CHANGE, {"items": [change.item for change in changes]})


class ChangeApplier:
    """Executes planned changes: creations and updates first, then deletions."""

    def __init__(
        self, host: Host, client: Client, changes: list[InstanceChange], timeout: float | None, *, wait: bool
    ) -> None:
        """Prepare the changes. `timeout` limits all waits together; without it, each ends when progress stops."""
        self._host, self._client, self._changes, self._wait = host, client, changes, wait
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._pending_deletes = [change for change in changes if change.action == "deleted"]

    def run(self) -> None:
        """Apply all changes. Stop at the first failure, skipping the remaining deletions."""
        desired = [change for change in self._changes if change.action != "deleted"]
        for change in desired:
            if change.instance_id is None:
                change.instance_id = self._place_or_free_memory(change)["instance_id"]
            elif change.to_node_request:
                params: JsonObject = {"instance_id": change.instance_id, **change.to_node_request}
                self._client.call(rpc.set_keep_alive(**params, **self._host.command_metadata()))
            self._print_change(change)
        for change in desired:
            if self._wait:
                self._host.wait_until_ready(
                    self._client, {"instance_id": str(change.instance_id)}, self._remaining_seconds()
                )
        self._delete_pending()

    def _place_or_free_memory(self, change: InstanceChange) -> rpc.Instance:
        try:
            return self._place(change)
        except InfeasibleError:
            if not self._pending_deletes:
                raise
        self._delete_pending()
        return self._place(change)

    def _place(self, change: InstanceChange) -> rpc.Instance:
        request = rpc.place(**change.to_node_request, **self._host.command_metadata())
        item = call_place(self._client, request, self._host.console.info)["item"]
        for line in views.format_hardware_warnings(item):
            self._host.console.info(line)
        return item

    def _delete_pending(self) -> None:
        deletes, self._pending_deletes = self._pending_deletes, []
        for change in deletes:
            with suppress(NotFoundError):  # already deleted
                self._client.call(rpc.delete(instance_id=change.instance_id, **self._host.command_metadata()))
        for change in deletes:
            if self._wait:
                with suppress(NotFoundError):
                    self._host.wait_instance(
                        self._client, str(change.instance_id), "deleted", self._remaining_seconds()
                    )
            self._print_change(change)

    def _remaining_seconds(self) -> float | None:
        return None if self._deadline is None else max(0.001, self._deadline - time.monotonic())

    def _print_change(self, change: InstanceChange) -> None:
        name = sanitize(str(change.instance_id))
        if self._host.format is Format.NAME:
            self._host.console.data(f"instance/{name}")
        elif self._host.format not in MACHINE_FORMATS:
            self._host.console.data(f"{change.action} {name} {sanitize(change.model)}")
