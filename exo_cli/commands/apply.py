"""`exo apply`: apply a placement file to the cluster."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Annotated

import typer

from exo_cli.api import Client, ConflictError, EndpointOption, Host, InfeasibleError, NotFoundError, OutputOption
from exo_cli.cmdutil.placement_file import (
    CHANGE,
    FILE_OPTIONS,
    ChangeSet,
    FileOption,
    InstanceChange,
    PruneOption,
    load_model_specs,
    plan_changes,
    retry_while_stale,
    schedule_deletions,
)
from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import MACHINE_FORMATS, Format, sanitize

app = typer.Typer(rich_markup_mode=None, add_completion=False)
_IDLE_DRAIN_SECONDS = 10.0
"""How long --no-wait gives idle instances to go. A busy one keeps draining after the command."""
_HELP = f"""Apply a placement file to the cluster.

Reports each instance as created, changed, unchanged or deleted. Applying the same file again changes nothing, and
concurrent runs converge on it.

The file is TOML with one table per model, such as [models.smollm2]. Its keys are replicas (default 1) and these exo
place options: {", ".join(FILE_OPTIONS)}.

The whole file is planned first. If it does not fit, nothing changes and the exit code is 9, also with --dry-run. An old
instance is drained once the new ones are ready, or earlier if one of them needs its memory: it takes no new requests,
and is deleted when its running ones finish. Finally, replicas that share a host move apart if another host has room.
"""


@app.command(help=_HELP)
def apply(
    ctx: typer.Context,
    file: FileOption,
    prune: PruneOption = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the changes without applying them.")] = False,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait for completion; --no-wait drains old instances at once.")
    ] = True,
    timeout: Annotated[
        float | None,
        typer.Option(metavar="TIME", help="Maximum total time to wait.", show_default="10m without progress"),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Apply a placement file to the cluster."""
    host = Host.of(ctx)
    specs = load_model_specs(file)
    with host.connect() as client:
        make_plan = partial(plan_changes, client, specs, prune=prune)
        if dry_run:
            changes = retry_while_stale(make_plan).changes
        else:
            applier = ChangeApplier(host, client, timeout, wait=wait)
            max_moves = sum(max(0, spec.replicas - 1) for spec in specs) if wait else 0
            changes = retry_while_stale(partial(applier.converge, make_plan, max_moves))
    if dry_run or host.format in MACHINE_FORMATS:
        host.show_list(CHANGE, {"items": [change.item for change in changes]})


class ChangeApplier:
    """Executes planned changes: first creations and updates, then the deletions that were not needed to free memory."""

    def __init__(self, host: Host, client: Client, timeout: float | None, *, wait: bool) -> None:
        """`timeout` limits all waits together, from the first plan on. Without it, a wait ends when progress stops."""
        self._host = host
        self._client = client
        self._timeout = timeout
        self._wait = wait
        self._deadline: float | None = None
        self._reported_changes: dict[str | None, InstanceChange] = {}

    def converge(self, make_plan: Callable[[], ChangeSet], max_moves: int) -> list[InstanceChange]:
        """Apply a plan, and then up to `max_moves` more that spread replicas into the memory that is left."""
        changes = self.run(make_plan())
        for _ in range(max_moves):
            plan = make_plan()
            if not plan.only_spreads:
                break
            changes = self.run(plan)
        return changes

    def run(self, plan: ChangeSet) -> list[InstanceChange]:
        """Apply a plan: create and update instances, wait until they are ready, then delete the old ones.

        The first failure raises and skips the rest. The caller runs a new plan if another client invalidates this one,
        so the result includes the changes made by earlier calls.
        """
        if self._deadline is None and self._timeout is not None:
            self._deadline = time.monotonic() + self._timeout

        self._plan = plan
        self._loading_instance_ids = list[str]()
        self._non_deletions = [change for change in plan.changes if change.action != "deleted"]
        self._pending_deletes = [change for change in plan.changes if change.action == "deleted"]

        for change in self._non_deletions:
            self._create_or_update(change)
            self._report_change(change)

        self._wait_until_ready([str(change.instance_id) for change in self._non_deletions])
        self._delete(self._pending_deletes, must_finish=self._wait)
        return self._list_reported_changes()

    def _create_or_update(self, change: InstanceChange) -> None:
        """Create the instance of `change`, or update it in place. Do nothing for an unchanged instance."""
        if change.instance_id is None:  # The instance does not exist yet.
            instance = self._place_or_free_memory(change)
            change.instance_id = instance["instance_id"]
            # Later requests send `placement_ids` to detect changes by other clients, so record this client's change.
            self._plan.placement_ids[change.instance_id] = instance["placement_id"]
            self._loading_instance_ids.append(change.instance_id)
        elif "amends" in change.to_node_request:
            self._place(change)
        elif change.action == "changed":  # `to_node_request` is a dict that holds the new keep-alive.
            rpc_params: JsonObject = {"instance_id": change.instance_id, **change.to_node_request}
            self._client.call(rpc.set_keep_alive(**rpc_params, **self._host.command_metadata()))

    def _list_reported_changes(self) -> list[InstanceChange]:
        """Return the change that was last reported for each instance.

        If another client interferes, `run` is called again with a new plan. That plan no longer mentions some changed
        instances, such as those that are already deleted. Their changes come first in the result.
        """
        ids_in_plan = [change.instance_id for change in self._plan.changes]
        changes_outside_plan = [
            change
            for instance_id, change in self._reported_changes.items()
            if instance_id not in ids_in_plan and change.action != "unchanged"
        ]
        return changes_outside_plan + [self._reported_changes[instance_id] for instance_id in ids_in_plan]

    def _place_or_free_memory(self, change: InstanceChange) -> rpc.Instance:
        """Place an instance. If it does not fit, delete old instances to make room and try once more."""
        if change.delete_first:
            self._free_memory(change)
        try:
            return self._place(change)
        except InfeasibleError:  # The cluster has changed since the plan.
            has_freed_memory = self._pending_deletes and self._free_memory(change)
            if not has_freed_memory:
                raise
        return self._place(change)

    def _free_memory(self, creation: InstanceChange) -> bool:
        """Delete the old instances whose memory `creation` needs, and return whether there were any."""
        self._wait_until_ready(self._loading_instance_ids)
        self._loading_instance_ids = []
        deletions = self._recompute_deletions(creation)  # The free memory may have changed since the plan was made.
        self._delete(deletions, must_finish=True)
        return bool(deletions)

    def _recompute_deletions(self, creation: InstanceChange) -> list[InstanceChange]:
        """Ask the node which deletions must precede `creation`. Raises InfeasibleError or ConflictError."""
        changes = [*self._non_deletions, *self._pending_deletes]  # `creation` is one of these.
        schedule_deletions(self._client, changes, self._plan.precondition)  # This updates `creation.delete_first`.
        return creation.delete_first

    def _wait_until_ready(self, instance_ids: list[str]) -> None:
        if not self._wait:
            return
        for instance_id in instance_ids:
            self._host.wait_until_ready(self._client, {"instance_id": instance_id}, self._remaining_seconds())

    def _place(self, change: InstanceChange) -> rpc.Instance:
        request = rpc.place(**change.to_node_request, **self._build_command_params())
        item = self._host.send_place(self._client, request)["item"]
        for line in views.format_hardware_warnings(item):
            self._host.console.info(line)
        return item

    def _delete(self, deletes: list[InstanceChange], *, must_finish: bool) -> None:
        """Drain instances, then wait for their runners to exit and report each deletion."""
        self._pending_deletes = [change for change in self._pending_deletes if change not in deletes]
        submitted = list[InstanceChange]()
        try:
            for change in deletes:
                with suppress(NotFoundError):  # already deleted
                    self._client.call(
                        rpc.delete(instance_id=change.instance_id, drain=True, **self._build_command_params())
                    )
                self._plan.placement_ids.pop(str(change.instance_id), None)
                submitted.append(change)
        except ConflictError:  # The plan is stale. Report the deletions so far, which the next plan will not list.
            self._finish_deletions(submitted, must_finish=must_finish)
            raise
        self._finish_deletions(submitted, must_finish=must_finish)

    def _finish_deletions(self, deletes: list[InstanceChange], *, must_finish: bool) -> None:
        """Wait for each submitted deletion and report it. Without `must_finish`, wait only briefly."""
        brief_deadline = time.monotonic() + _IDLE_DRAIN_SECONDS
        for change in deletes:
            seconds = self._remaining_seconds() if must_finish else max(0.001, brief_deadline - time.monotonic())
            try:
                with suppress(NotFoundError):
                    self._host.wait_instance(self._client, str(change.instance_id), "deleted", seconds)
            except WaitTimeoutError:
                if must_finish:
                    raise
                self._host.console.info(f"{sanitize(str(change.instance_id))} is still finishing its requests")
            self._report_change(change)

    def _build_command_params(self) -> JsonObject:
        return {**self._host.command_metadata(), "precondition": self._plan.precondition}

    def _remaining_seconds(self) -> float | None:
        return None if self._deadline is None else max(0.001, self._deadline - time.monotonic())

    def _report_change(self, change: InstanceChange) -> None:
        """Record a change and print it in text output. Skip an unchanged instance that an earlier plan reported."""
        if change.action == "unchanged" and change.instance_id in self._reported_changes:
            return
        self._reported_changes[change.instance_id] = change
        name = sanitize(str(change.instance_id))
        if self._host.format is Format.NAME:
            self._host.console.data(f"instance/{name}")
        elif self._host.format not in MACHINE_FORMATS:
            self._host.console.data(f"{change.action} {name} {sanitize(change.model)}")
