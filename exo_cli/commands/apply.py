"""`exo apply`: apply a placement file to the cluster."""

import time
from contextlib import suppress
from typing import Annotated

import typer

from exo_cli.api import Client, EndpointOption, Host, InfeasibleError, NotFoundError, OutputOption
from exo_cli.desired_state import CHANGE, Change, FileOption, PruneOption, declared_in, differences
from exo_cli.engine.client.endpoint import Message
from exo_cli.ui.console import MACHINE, Format, visible

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def apply(
    ctx: typer.Context,
    file: FileOption,
    prune: PruneOption = False,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait for completion; --no-wait deletes old instances at once.")
    ] = True,
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="Maximum total time to wait.", show_default="10m")
    ] = 600.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Apply a placement file to the cluster.

    Reports each instance as created, changed, unchanged or deleted. Applying the same file again changes nothing.

    The file is TOML with one table per model, such as [models.smollm2]. Its keys are replicas (default 1) and the exo
    place options keep-alive, nodes, min-nodes, strategy, engine and context.

    Old instances are deleted once the new ones are ready, or first if there is not enough memory for both.
    """
    host, specs = Host.of(ctx), declared_in(file)
    with host.connect() as client:
        changes = differences(client, specs, prune=prune)
        applier = Applying(host, client, changes, time.monotonic() + timeout if wait else None)
        applier.run()
    if host.format in MACHINE:
        host.show_list(CHANGE, {"items": [change.item for change in changes]})


class Applying:
    """Executes planned changes: creations and updates first, then deletions."""

    def __init__(self, host: Host, client: Client, changes: list[Change], end: float | None) -> None:
        """Prepare the changes. `deadline` is a monotonic time, or None to skip waiting."""
        self._host, self._client, self._changes, self._end = host, client, changes, end
        self._going = [change for change in changes if change.action == "deleted"]

    def run(self) -> None:
        """Apply all changes. Stop at the first failure, skipping the remaining deletions."""
        desired = [change for change in self._changes if change.action != "deleted"]
        for change in desired:
            if change.instance_id is None:
                change.instance_id = str(self._placed(change)["instance_id"])
            elif change.asked:
                params = {"instance_id": change.instance_id, **change.asked}
                self._client.call("keep", **params, **self._host.command())
            self._say(change)
        for change in desired:
            if self._end is not None:
                self._host.bring_up(self._client, {"instance_id": change.instance_id}, self._left())
        self._delete()

    def _placed(self, change: Change) -> Message:
        try:
            return self._place(change)
        except InfeasibleError:
            if not self._going:
                raise
        self._delete()
        return self._place(change)

    def _place(self, change: Change) -> Message:
        item: Message = self._client.call("place", deadline_seconds=60, **change.asked, **self._host.command())["item"]
        return item

    def _delete(self) -> None:
        deletes, self._going = self._going, []
        for change in deletes:
            with suppress(NotFoundError):  # already deleted
                self._client.call("delete", instance_id=change.instance_id, **self._host.command())
        for change in deletes:
            if self._end is not None:
                with suppress(NotFoundError):
                    self._host.wait_instance(self._client, str(change.instance_id), "deleted", self._left())
            self._say(change)

    def _left(self) -> float:
        assert self._end is not None, "only called when waiting"
        return max(0.001, self._end - time.monotonic())

    def _say(self, change: Change) -> None:
        name = visible(str(change.instance_id))
        if self._host.format is Format.NAME:
            self._host.console.data(f"instance/{name}")
        elif self._host.format not in MACHINE:
            self._host.console.data(f"{change.action} {name} {visible(change.model)}")
