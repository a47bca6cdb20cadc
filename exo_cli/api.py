"""The stable surface for commands, ours and those of other packages: everything else may change between versions.

A command gets a `Host`: the terminal, the options that every command shares, a client for the node, and the ways to
show an answer. A plugin is a `typer.Typer` or a callable `(argv, host) -> int` in the entry-point group
`exo.commands.v1`; it raises the errors named here, and they end as every command's do.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn, Protocol

import typer

from exo_cli import __version__
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Answering, Endpoint, Message, local_endpoint
from exo_cli.engine.client.watch import Keeping
from exo_cli.engine.core.errors import (
    AuthError,
    BadDataError,
    BadStateError,
    ConflictError,
    ExitCode,
    ExoError,
    FailedError,
    InfeasibleError,
    InternalError,
    NotFoundError,
    UnavailableError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.core.lib.units import seconds_of
from exo_cli.engine.system.installation import install_command
from exo_cli.engine.system.paths import Paths, find_paths
from exo_cli.settings import source_of
from exo_cli.ui import views
from exo_cli.ui.chat_output import AnswerFormat, AnswerWriter
from exo_cli.ui.console import Console, Format
from exo_cli.ui.output import Showing

if TYPE_CHECKING:
    # Offered too, but as a type alone: whoever has a Host gets one from it, and trio is not imported before.
    from exo_cli.engine.client.async_client import AsyncClient as AsyncClient

__all__ = [
    "AnswerFormat", "AnswerWriter", "AuthError", "BadDataError", "BadStateError", "Client", "ConflictError", "Console",
    "Endpoint", "EndpointOption", "ExitCode", "ExoError", "FailedError", "FieldsOption", "Format", "HeadersOption",
    "Host", "InfeasibleError", "InternalError", "NotFoundError", "OutputOption", "Paths", "PluginFacts",
    "UnavailableError", "UsageError", "WaitTimeoutError", "install_command",
]  # fmt: skip

API_VERSION = 1
PRODUCT = f"exo/{__version__}"
# Which failure a command with several targets ends with: the first of these that occurred.
PRECEDENCE = (70, 5, 4, 7, 9, 11, 6, 3, 2, 1)


class PluginFacts(Protocol):
    """What is known of a plugin without importing it, and how to run it. `standing` is `runs`, or why it does not."""

    name: str
    source: str
    target: str
    dist: str
    version: str
    summary: str
    standing: str

    def run(self, host: "Host", arguments: list[str]) -> int: ...


class Host(Showing):
    """What a command runs in. `plugins` lists what other packages offer; the app fills it in."""

    def __init__(self, console: Console) -> None:
        """Start with nothing chosen: formats and colour by the streams, this home's own node."""
        super().__init__(console)
        self.chosen: Endpoint | None = None
        self.machine = False
        self.interrupted = "interrupted"
        self.plugins: Callable[[], Sequence[PluginFacts]] = tuple

    @staticmethod
    def of(ctx: typer.Context) -> "Host":
        """The host of a running command."""
        host = ctx.find_object(Host)
        assert host is not None, "commands run under the app, which puts a Host into the context"
        return host

    @property
    def config(self) -> Paths:
        """The folders of this environment."""
        return find_paths()

    @property
    def endpoint(self) -> Endpoint:
        """The node that was chosen, else the one of this home."""
        return self.chosen or local_endpoint()

    def connect(self) -> Client:
        """A connection to the node; the caller closes it."""
        return Client(self.endpoint)

    def asynchronous(self) -> "AsyncClient":
        """The node for a program on trio, which asks for many things at once."""
        from exo_cli.engine.client.async_client import AsyncClient

        return AsyncClient(self.endpoint)

    def port_holder(self, port: int) -> str | None:
        """Who listens on a TCP port of this machine, as `pid 123 (name)`; None when the system does not tell."""
        from exo_cli.engine.net.addresses import port_holder

        return port_holder(port)

    def command(self) -> dict[str, Any]:
        """What goes with a wish: an id, so that a repetition on the way is harmless, and who asks."""
        import getpass

        try:
            user = getpass.getuser()
        except (OSError, KeyError):
            user = None
        return {"command_id": f"c-{os.urandom(8).hex()}", "client": PRODUCT, "user": user}

    # -- waiting ------------------------------------------------------------------------------------------------------

    def wait_instance(self, client: Client, instance_id: str, goal: str, timeout_seconds: float) -> Message:
        """Wait until an instance is `ready` or `deleted`, with its progress on stderr; the item as it is then."""
        wanted: Message = {"instance_id": instance_id, "for": goal, "timeout_seconds": timeout_seconds}
        waiting = Keeping(client, self.console.say).stream("wait", **wanted)
        return self.follow(waiting).get("item") or {}

    def bring_up(self, client: Client, item: Message, timeout_seconds: float) -> Message:
        """Wait until a placed instance is ready, with its progress on stderr; the item as it is then."""
        instance_id, before = str(item["instance_id"]), self.interrupted
        if not client.hello.get("solo"):  # such a node goes with who asked it, and all that it has
            left = f"{instance_id} is still being placed (exo delete {instance_id} takes it off)"
            self.interrupted = f"interrupted; {left}"
        try:
            ready = self.wait_instance(client, instance_id, "ready", timeout_seconds)
        except ExoError as error:
            if not error.hints:
                error.hints = ("exo runners", f"exo delete {instance_id}")
            raise
        self.interrupted = before
        self.console.progress(views.progress_line(ready))
        self.console.end_progress()
        return {**item, **ready}

    def follow(self, waiting: Answering, hear: Callable[[Message], None] | None = None) -> Message:
        """Show the progress events of something that is waited for, or have them heard; its result."""
        try:
            while True:
                (hear or self.hear)(next(waiting))
        except StopIteration as end:
            result: Message = end.value
            return result
        finally:
            waiting.close()
            self.console.end_progress()

    def hear(self, event: Message) -> None:
        """Show an event, if it is one of progress."""
        if event.get("type") == "progress":
            self.console.progress(views.progress_line(event.get("item") or {}))

    def fail_all(self, errors: Sequence[ExoError]) -> NoReturn:
        """Name every failure of a command with several targets, and end with the most telling one's code."""
        for error in errors:
            self.console.error(error, machine=self.machine)
        codes = {int(error.exit_code) for error in errors}
        raise typer.Exit(next((code for code in PRECEDENCE if code in codes), 1))


# -- options that several commands share; each works before and after the command's name -------------------------------


def model_name(given: str) -> str:
    """A model as the node takes it: a path is the person's, so it is made whole here, where it was typed."""
    name = given.removeprefix("model/")
    return os.path.abspath(Path(name).expanduser()) if name.startswith(("./", "../", "~/")) else name  # noqa: PTH100


def keep_alive_seconds(given: str | None) -> int | None:
    """`--keep-alive` in seconds, 0 for ever; None when it is not given. Raises UsageError."""
    if given is None or given == "forever":
        return None if given is None else 0
    if (seconds := seconds_of(given)) is None:
        raise UsageError(
            f"--keep-alive: {given!a} is neither a time like 90s, 10m or 1h nor 'forever'", "exo place --help"
        )
    return seconds


def _set_output(ctx: typer.Context, value: str | None) -> None:
    host = Host.of(ctx)
    if value is None:
        if host.path and not hasattr(ctx.command, "commands"):  # it stood before the command's name
            _check_fields(ctx, host, "output", [host.path])
        return
    name, _, path = value.partition("=")
    if name not in set(Format) or bool(path) is not (name == Format.VALUE):
        known = ", ".join(f"{each}=PATH" if each is Format.VALUE else each for each in Format)
        raise typer.BadParameter(f"{value!a} is not one of {known}")
    host.output, host.path = Format(name), path.removeprefix(".")
    host.machine = host.output in {Format.JSON, Format.JSONL}
    _check_fields(ctx, host, "output", [host.path] if path else [])


def _set_fields(ctx: typer.Context, value: str | None) -> None:
    if value is None:
        return
    host = Host.of(ctx)
    if value == "help":
        for name in _fields_of(ctx):
            host.console.data(name)
        raise typer.Exit
    host.fields = tuple(each.strip().removeprefix(".") for each in value.split(","))
    _check_fields(ctx, host, "fields", host.fields)


def _check_fields(ctx: typer.Context, host: "Host", option: str, paths: Sequence[str]) -> None:
    """Raises UsageError: what is printed has no such fields, or has all of them anyway."""
    if paths:
        from exo_cli.ui.output import check

        command, source = _command(ctx), source_of(ctx, option)
        listed = f"exo {command} --fields help" if any(each.name == "fields" for each in ctx.command.params) else ""
        hint = "exo config explain" if source else listed or f"exo help {command}"
        check(paths, _fields_of(ctx), hint, f" (from {source})" if source else "")
    if host.fields and host.output in {Format.JSON, Format.NAME, Format.VALUE}:
        raise UsageError(f"--fields goes with tables and -o jsonl, not with -o {host.output}", "exo help output")


def _fields_of(ctx: typer.Context) -> tuple[str, ...]:
    from exo_cli.schemas import fields_of

    return fields_of(_command(ctx))


def _command(ctx: typer.Context) -> str:
    return ctx.command_path.partition(" ")[2]


def _set_endpoint(ctx: typer.Context, value: str | None) -> None:
    if value is None:
        return
    named = source_of(ctx, "endpoint") or "--endpoint"
    if named == "EXO_ENDPOINT" and Host.of(ctx).chosen is not None:
        return  # the option stood before the command's name
    address = f"unix:{value}" if value.startswith("/") else value
    host, _, port = address.rpartition(":")
    if not address.startswith("unix:/") and not (host and port.isdecimal() and int(port) < 65536):
        raise UsageError(f"{value!a} (from {named}) is neither HOST:PORT nor unix:/PATH", "exo node show")
    Host.of(ctx).chosen = Endpoint(address, named)


def _set_headers(ctx: typer.Context, value: bool) -> None:
    if not value:
        Host.of(ctx).headers = False


OutputOption = Annotated[
    str | None,
    typer.Option(
        "--output",
        "-o",
        metavar="FORMAT",
        help="table, plain, wide, json, jsonl, name or value=PATH.",
        show_default="table on a terminal, else plain",
        callback=_set_output,
    ),
]
FieldsOption = Annotated[
    str | None,
    typer.Option(
        "--fields",
        metavar="FIELD,...",
        help="Only these, in tables and jsonl; help lists them.",
        show_default="those that people look for",
        callback=_set_fields,
    ),
]
EndpointOption = Annotated[
    str | None,
    typer.Option(
        "--endpoint",
        metavar="ADDRESS",
        envvar="EXO_ENDPOINT",
        help="The node to talk to: HOST:PORT or unix:/PATH.",
        show_default="this machine's",
        callback=_set_endpoint,
    ),
]
HeadersOption = Annotated[
    bool, typer.Option("--headers/--no-headers", help="Whether tables have a header.", callback=_set_headers)
]
