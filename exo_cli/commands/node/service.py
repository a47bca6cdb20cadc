"""`exo node service`: have the system start this machine's node, and start it again when it fails."""

import inspect
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Annotated

import typer

from exo_cli.api import Host
from exo_cli.commands.node.options import given
from exo_cli.engine.client.background import check_none_runs
from exo_cli.engine.client.service import Service, install, service_of, uninstall, wanted

PrintOption = Annotated[bool, typer.Option("--print", help="Print the file that would be written, and do nothing.")]
_OTHERS = {"ctx", "detach", "solo", "output", "chaos"}  # faults are for an hour, a service is for good


def group(start: Callable[..., None]) -> typer.Typer:
    """The commands. `start`: whose options a service takes too."""
    app = typer.Typer(
        help="Have the system run this machine's node.",
        rich_markup_mode=None,
        add_completion=False,
        no_args_is_help=True,
    )
    own, theirs = inspect.signature(_install).parameters, inspect.signature(start).parameters
    shared = [each for name, each in theirs.items() if name not in _OTHERS]

    def command(ctx: typer.Context, show: PrintOption = False, **_: object) -> None:
        _install(ctx, show)

    command.__doc__ = _install.__doc__
    command.__signature__ = inspect.Signature([*own.values(), *shared])  # type: ignore[attr-defined]
    app.command("install")(command)
    app.command("uninstall")(_uninstall)
    return app


def _install(ctx: typer.Context, show: PrintOption = False) -> None:
    """Have the system start the node, now and at each login, with the options of exo node start.

    Given again it changes the options. No root is needed.
    """
    host, options = Host.of(ctx), given(ctx.params)
    if options.record is not None:  # the system starts it in another folder
        options = replace(options, record=options.record.absolute())
    service = _service(host, options.words)
    if show:
        host.console.text(service.text.decode())
        return
    if not service.file.exists():
        check_none_runs()  # one that was started by hand has the folders
    is_new = install(service)
    host.console.say(f"the node {'runs' if is_new else 'ran already'} as a service; its file is {service.file}")
    for hint in service.hints:
        host.console.say(f"hint: {hint}")
    host.console.data(service.wanted.name)


def _uninstall(ctx: typer.Context) -> None:
    """End the node, and have the system start it no more."""
    host = Host.of(ctx)
    service = _service(host, ())
    was_there = uninstall(service)
    host.console.say(f"{service.file} is gone" if was_there else "no service is installed")


def _service(host: Host, words: Sequence[str]) -> Service:
    return service_of(sys.platform, wanted(host.config, words, os.environ), os.environ)
