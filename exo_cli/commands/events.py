"""`exo events`: the log of the cluster as lines of JSON, and a command that is run for each event."""

import json
import shlex
import shutil
import subprocess
from typing import Annotated, Literal, get_args

import typer

from exo_cli.api import EndpointOption, FailedError, Host, NotFoundError, UsageError
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.client.watch import Keeping
from exo_cli.watch import RECONNECT_SECONDS, ReconnectOption

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def events(
    ctx: typer.Context,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Those to come, until interrupted.")] = False,
    types: Annotated[
        list[str] | None, typer.Option("--type", metavar="TYPE", help="Only events of this type; may be repeated.")
    ] = None,
    after: Annotated[
        int | None,
        typer.Option(
            min=-1,
            metavar="INDEX",
            help="Only those behind this record.",
            show_default="all that the node has; with --follow, none",
        ),
    ] = None,
    command: Annotated[
        str | None,
        typer.Option("--exec", metavar="COMMAND", help="Run this for each, with the event on its stdin; print none."),
    ] = None,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: Annotated[
        Literal["json", "jsonl"], typer.Option("--output", "-o", help="It is always a line of JSON for each.")
    ] = "jsonl",
    endpoint: EndpointOption = None,
) -> None:
    """Print the events of the cluster, one line of JSON each.

    They are the records of its log, without prompts and answers: those are in no log. The words of --exec are taken
    as a shell takes them, but no shell runs them, and nothing of an event is ever among them.
    """
    host = Host.of(ctx)
    _check_types(types or [])
    words = None if command is None else _words(command)
    asked: Message = {"follow": follow, **({} if after is None else {"after": after})}
    if not follow and after is None:
        asked["whole"] = True
    n_failed = 0
    with host.connect() as client:
        for told in Keeping(client, host.console.say, reconnect_timeout).stream("events", **asked):
            if told.get("type") != "record" or (types and told["record"]["event"]["type"] not in types):
                continue
            if words is None:
                host.console.json_line(told["record"])
            else:
                n_failed += not _ran(host, words, told["record"])
    if n_failed:
        raise FailedError(f"{words[0] if words else ''} failed for {n_failed} events", "exo events --help")


def event_types() -> list[str]:
    """What an event can be."""
    from exo_cli.engine.core.events import Event

    return [each.__name__ for each in get_args(get_args(Event)[0])]


def _check_types(types: list[str]) -> None:
    """Raises UsageError: a type that no event has would be waited for in vain."""
    if not types:
        return
    from difflib import get_close_matches

    known = event_types()
    for name in types:
        if name not in known:
            near = get_close_matches(name, known, n=1) or ["RunnerStatusUpdated"]
            raise UsageError(f"no event is of type {name!a}", f"exo events --type {near[0]}")


def _words(command: str) -> list[str]:
    """Raises UsageError, NotFoundError: it is no command, or there is none like it."""
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise UsageError(f"--exec: {command!a} is no command: {str(error).lower()}", "exo events --help") from None
    if not words:
        raise UsageError("--exec: there is no command in it", "exo events --exec 'jq .event'")
    if shutil.which(words[0]) is None:
        raise NotFoundError(f"--exec: there is no program {words[0]!a}", f"command -v {shlex.quote(words[0])}")
    return words


def _ran(host: Host, words: list[str], record: Message) -> bool:
    """Whether the command took the event well; if not, that is said, and the next one is not held up."""
    try:
        done = subprocess.run(words, input=json.dumps(record).encode() + b"\n", check=False)
    except OSError as error:  # a script that does not say what runs it, say
        raise FailedError(f"--exec: {words[0]} cannot be run: {error.strerror}", f"head -1 {words[0]}") from None
    if done.returncode:
        host.console.say(f"{words[0]} ended with {done.returncode} for record {record['index']}")
    return done.returncode == 0
