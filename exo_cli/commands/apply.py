"""`exo apply -f FILE`: make what is placed as a file says."""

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
        bool, typer.Option("--wait/--no-wait", help="Whether to wait until all is so; else what goes does so at once.")
    ] = True,
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="How long to wait, for all together.", show_default="10m")
    ] = 600.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Make what is placed as a file says, and say of each instance whether it was created, changed, unchanged or
    deleted.

    The file is TOML. Each model has a table, as [models.smollm2], in which may stand: replicas (1), keep-alive,
    nodes, min-nodes, strategy, engine and context, each as exo place takes it.

    What has to go for it goes when the rest is ready, or before, where there is no room for both. Given twice, the
    same file changes nothing.
    """
    host, wanted = Host.of(ctx), declared_in(file)
    with host.connect() as client:
        changes = differences(client, wanted, prune=prune)
        applying = Applying(host, client, changes, time.monotonic() + timeout if wait else None)
        applying.run()
    if host.format in MACHINE:
        host.show_list(CHANGE, {"items": [each.item for each in changes]})


class Applying:
    """The changes on their way: what comes, then what goes."""

    def __init__(self, host: Host, client: Client, changes: list[Change], end: float | None) -> None:
        """`end` (monotonic) is when waiting is over; None does not wait."""
        self._host, self._client, self._changes, self._end = host, client, changes, end
        self._going = [each for each in changes if each.action == "deleted"]

    def run(self) -> None:
        """Carry all out. What fails ends it: then nothing more is deleted."""
        staying = [each for each in self._changes if each.action != "deleted"]
        for each in staying:
            if each.instance_id is None:
                each.instance_id = str(self._placed(each)["instance_id"])
            elif each.asked:
                wish = {"instance_id": each.instance_id, **each.asked}
                self._client.call("keep", **wish, **self._host.command())
            self._say(each)
        for each in staying:
            if self._end is not None:
                self._host.bring_up(self._client, {"instance_id": each.instance_id}, self._left())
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
        going, self._going = self._going, []
        for each in going:
            with suppress(NotFoundError):  # it went by itself
                self._client.call("delete", instance_id=each.instance_id, **self._host.command())
        for each in going:
            if self._end is not None:
                with suppress(NotFoundError):
                    self._host.wait_instance(self._client, str(each.instance_id), "deleted", self._left())
            self._say(each)

    def _left(self) -> float:
        assert self._end is not None, "who does not wait has no time left over"
        return max(0.001, self._end - time.monotonic())

    def _say(self, change: Change) -> None:
        name = visible(str(change.instance_id))
        if self._host.format is Format.NAME:
            self._host.console.data(f"instance/{name}")
        elif self._host.format not in MACHINE:
            self._host.console.data(f"{change.action} {name} {visible(change.model)}")
