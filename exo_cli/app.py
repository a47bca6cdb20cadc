"""Runs one command line and turns every end of it into one exit.

An error becomes `error:` and `hint:` lines (one line of JSON for machines) and its exit code; Ctrl-C and a reader that
went away end the process by the signal itself, so that a shell's loop stops too; a bug leaves a file, not a traceback.

The tree of commands: the root's options, and the commands below it, of which only the one that runs is imported.

How words become values without pydantic, whose import would double the start of a short command.

typer turns every option into its type through pydantic, those that were not given too. Texts, plain numbers and fixed
words need none of it; whatever else there is, and every value that does not fit, is left to typer and its complaints.
An option that takes a TIME is given `90s` or `10m` as well as seconds.
"""

import enum
import errno
import fcntl
import importlib
import math
import os
import re
import shlex
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, Literal, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

from exo_cli import __version__
from exo_cli.api import EndpointOption, FieldsOption, HeadersOption, Host, OutputOption, PluginFacts
from exo_cli.commands import TABLE
from exo_cli.engine.core.errors import ExoError, FailedError, InternalError, UsageError
from exo_cli.engine.core.lib.units import seconds_of
from exo_cli.engine.system.paths import find_paths
from exo_cli.settings import check, configure, forgive, source_of
from exo_cli.ui.console import Console

UNSURE = object()


def lighten(command: Any) -> Any:
    """The command, with its parameters and those below it read the light way where there is one."""
    for parameter in command.params:
        _lighten(parameter)
    for child in getattr(command, "commands", {}).values():
        lighten(child)
    return command


def _lighten(parameter: Any) -> None:
    by_typer = parameter.process_value

    def process_value(ctx: Any, given: Any) -> Any:
        value = light_value(parameter, given)
        if value is UNSURE:
            return by_typer(ctx, given)
        return value if parameter.callback is None else parameter.callback(ctx, parameter, value)

    parameter.process_value = process_value


def light_value(parameter: Any, given: Any) -> Any:
    """The value of what was given, or UNSURE."""
    if given is None:
        return UNSURE if parameter.required else () if _takes_many(parameter) else None
    kind = parameter.type_descriptor.annotation
    if _takes_many(parameter):
        return tuple(given) if kind == list[str] and given and not isinstance(given, str) else UNSURE
    if kind is str or kind is bool:
        return given if isinstance(given, kind) else UNSURE
    if kind is int or kind is float:
        return _number(kind, given, parameter)
    return _word(given, parameter.type_descriptor.choices or ())


def _takes_many(parameter: Any) -> bool:
    return bool(getattr(parameter, "multiple", False)) or parameter.nargs != 1


def _number(kind: type[int] | type[float], given: Any, parameter: Any) -> Any:
    if parameter.metavar == "TIME":
        return _seconds(str(given))
    try:
        number = kind(given)
    except (TypeError, ValueError):
        return UNSURE
    if kind is float and not math.isfinite(number):
        raise typer.BadParameter("a number with an end is needed")
    if parameter.min is not None and not number >= parameter.min:
        return UNSURE
    return UNSURE if parameter.max is not None and not number <= parameter.max else number


def _seconds(given: str) -> float:
    seconds = float(given) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,3})?", given) else seconds_of(given)
    if seconds is None:
        raise typer.BadParameter(f"{given!a} is no time like 90s, 5m or 1h")
    return seconds


def _word(given: Any, choices: tuple[Any, ...]) -> Any:
    for choice in choices:
        if given == (choice.value if isinstance(choice, enum.Enum) else choice):
            return choice
    return UNSURE


BUILTIN = {row.name: row for row in TABLE}
# Those that only look: they take `--fields`.
READING = frozenset(
    {
        "cluster show", "config explain", "diff", "doctor", "doctor network", "models", "models fit", "models list",
        "models search", "models show", "node list", "node logs", "node show", "plugin doctor", "plugin list",
        "runners", "runners list", "runners why", "status", "tasks", "tasks list", "tasks show",
    }
)  # fmt: skip
ColorWord = Literal["auto", "always", "never"]


def _set_color(ctx: typer.Context, value: ColorWord | None) -> None:
    if value is not None:
        Host.of(ctx).console.color = value


ColorOption = Annotated[
    ColorWord | None, typer.Option("--color", help="Whether to use colour.", show_default="auto", callback=_set_color)
]


def _set_verbose(ctx: typer.Context, value: bool) -> None:
    if value:
        Host.of(ctx).console.verbose = True


VerboseOption = Annotated[
    bool, typer.Option("--verbose", "-v", help="Say of an error what caused it.", callback=_set_verbose)
]


def _answer_help(ctx: typer.Context, value: bool) -> None:
    if value:
        Host.of(ctx).console.data(ctx.get_help())
        raise typer.Exit


# typer's own is made too late for its value to be read the light way.
HelpOption = Annotated[
    bool,
    typer.Option("--help", "-h", help="Show this message and exit.", is_eager=True, callback=_answer_help),
]


def _common(
    fields: FieldsOption = None,
    color: ColorOption = None,
    verbose: VerboseOption = False,
    help: HelpOption = False,  # noqa: A002 - the option's name
) -> None:
    """Carry the options that every command has, and before them that of those that read. Each works by its callback."""


def load(name: str) -> Any:
    """A built-in command, imported now, with the common options on each of its leaves."""
    module, _, attribute = BUILTIN[name].target.partition(":")
    command = typer.main.get_command(getattr(importlib.import_module(module), attribute))
    command.name = name
    _add_common(command)
    return configure(lighten(command))


def _add_common(command: Any) -> None:
    carrying = typer.Typer(rich_markup_mode=None, add_completion=False)
    carrying.command()(_common)
    parameters = typer.main.get_command(carrying).params
    for parameter in parameters:
        parameter.expose_value = False

    def visit(each: Any, path: str) -> None:
        each.params.extend(parameters if path in READING else parameters[1:])
        for name, child in getattr(each, "commands", {}).items():
            visit(child, f"{path} {name}")

    visit(command, command.name)


class Stub(TyperCommand):
    """Stands in help for a command that is not imported: its name and one line."""


class LazyGroup(TyperGroup):
    """The root: the table and the plugins by name; only the one that runs is imported."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Built-in commands in the order of the table, then those of plugins."""
        return [*BUILTIN, *(plugin.name for plugin in _running(ctx))]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """A stub for help."""
        if cmd_name in BUILTIN:
            return Stub(cmd_name, help=BUILTIN[cmd_name].summary, rich_markup_mode=None)
        summaries = (plugin.summary for plugin in _running(ctx) if plugin.name == cmd_name)
        return next((Stub(cmd_name, help=summary, rich_markup_mode=None) for summary in summaries), None)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Import the command that is meant."""
        name, rest = args[0], args[1:]
        check(ctx, name, rest)
        if name in BUILTIN:
            return name, load(name), rest
        for plugin in _running(ctx):
            if plugin.name == name:
                return name, Foreign(plugin), rest
        raise _unknown(name, rest, self.list_commands(ctx))


class Foreign(TyperCommand):
    """A plugin as a command: every word is its own, and it is imported when it is invoked."""

    def __init__(self, plugin: PluginFacts) -> None:
        """Stand for a plugin."""
        super().__init__(plugin.name, rich_markup_mode=None)
        self.plugin = plugin

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Leave the words as they are, `--` and `--help` too."""
        ctx.args = list(args)
        return args

    def invoke(self, ctx: Any) -> NoReturn:
        """Run it, to its own exit code."""
        raise typer.Exit(self.plugin.run(Host.of(ctx), list(ctx.args)))


def _running(ctx: Any) -> list[PluginFacts]:
    """The plugins that run under their name; none without a host (the pages are made without)."""
    host: Host | None = ctx.find_object(Host)
    return [] if host is None else [plugin for plugin in host.plugins() if plugin.standing == "runs"]


def _unknown(name: str, rest: Sequence[str], known: Sequence[str]) -> UsageError:
    from difflib import get_close_matches

    from exo_cli._command_table import TABLE as TREE

    near = [f"exo {each} --help" for each in get_close_matches(name, known, n=2)]
    below = [f"exo {group} {name} --help" for group, each in TREE["commands"].items() if name in each["commands"]]
    said = _ELSEWHERE.get(name, "")
    hints = [f"exo {said.replace('MODEL', shlex.join(rest) or 'MODEL')}"] if said else below[:2] or near
    return UsageError(f"there is no command {name!a}", *hints or ["exo --help"])


_ELSEWHERE = {
    "create": "place MODEL",
    "describe": "runners why",
    "get": "runners  # or: exo node list, exo tasks",
    "instances": "runners",
    "kill": "delete MODEL",
    "list": "models list",
    "logs": "runners logs RUNNER",
    "ls": "models list",
    "nodes": "node list",
    "ps": "runners",
    "pull": "models pull MODEL",
    "rm": "delete MODEL  # or, its files: exo models rm MODEL",
    "run": "chat -m MODEL",
    "start": "node start --detach",
    "stop": "delete MODEL  # or: exo node stop",
}
"""What people type who come from ollama, docker or kubectl."""


app = typer.Typer(
    name="exo",
    cls=LazyGroup,
    add_completion=False,
    rich_markup_mode=None,
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _set_plugins(ctx: typer.Context, value: bool) -> None:
    if not value:
        Host.of(ctx).plugins = tuple


def _answer_version(value: bool) -> None:
    if value:
        Console().data(f"exo {__version__}")
        raise typer.Exit


@app.callback()
def root(
    output: OutputOption = None,
    endpoint: EndpointOption = None,
    headers: HeadersOption = True,
    color: ColorOption = None,
    verbose: VerboseOption = False,
    plugins: Annotated[
        bool,
        typer.Option(
            "--plugins/--no-plugins",
            help="Whether commands of other packages are looked for.",
            is_eager=True,
            callback=_set_plugins,
        ),
    ] = True,
    version: Annotated[
        bool, typer.Option("--version", help="Print the version.", is_eager=True, callback=_answer_version)
    ] = False,
    help: HelpOption = False,  # noqa: A002 - the option's name
) -> None:
    """Run large language models on the machines you have."""


REPORTS_KEPT = 10
# typer's own complaints: the class is private where it stands, public as an ancestor of one that is exported.
Complaint: Any = typer.BadParameter.mro()[2]


def new_host() -> Host:
    """A host on this process's streams, with the plugins of this environment."""

    @cache  # help asks again for each of them
    def offered() -> Sequence[PluginFacts]:
        from exo_cli import plugins

        return plugins.offered()

    host = Host(Console())
    host.plugins = offered
    return host


def main(argv: list[str]) -> int:
    """Run one command line; the exit code. Signals end the process itself."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    host = new_host()
    host.machine = _asks_for_json(argv)
    try:
        return run(host, argv)
    except KeyboardInterrupt:
        # A second one while the first is being reported ends at once.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        with suppress(OSError):
            host.console.end_progress()
            host.console.say(host.interrupted)
        die_of(signal.SIGINT)
    except BrokenPipeError:
        die_of(signal.SIGPIPE)
    except InternalError as error:
        return _end(host, kept(error, error.__cause__ or error))
    except OSError as error:
        if _is_adrift():
            return _end(host, FailedError("the folder that you are in is gone", "cd ~"))
        if (hint := _how_to_write(error, argv)) is None:
            return _end(host, kept(InternalError(_bug(error)), error))
        _drop_output()
        what = "the answer" if error.filename is None else str(error.filename)
        return _end(host, FailedError(f"{what} cannot be written: {error.strerror}", hint))
    except ExoError as error:
        return _end(host, error)
    except Exception as error:
        return _end(host, kept(InternalError(_bug(error)), error))


def _bug(error: Exception) -> str:
    return f"this is a bug in exo: {type(error).__name__}: {error}"


def run(host: Host, argv: list[str]) -> int:
    """Parse and run; typer's complaints become usage errors of ours."""
    command = forgive(configure(lighten(typer.main.get_command(app))))
    try:
        with command.make_context("exo", list(argv), obj=host) as ctx:
            command.invoke(ctx)
        sys.stdout.flush()
    except typer.Exit as end:
        sys.stdout.flush()
        return end.exit_code
    except Complaint as complaint:
        raise usage_error(complaint, argv) from None
    return 0


def usage_error(complaint: Any, argv: Sequence[str]) -> ExoError:
    """What typer complained of, in our words."""
    context: Any = getattr(complaint, "ctx", None)
    text = complaint.format_message()
    path = context.command_path if context else _command_in(argv)
    if text.startswith("Usage:"):
        text = "A command is missing"
    text = text.replace("Value error, ", "").replace("Input should be ", "should be ")
    parameter = getattr(complaint, "param", None)
    source = source_of(context, parameter.name) if context and parameter else None
    said = text[:1].lower() + text[1:].rstrip(".")
    if source:
        return UsageError(f"{said} (from {source})", "exo config explain", f"{path} --help")
    return UsageError(said, f"{path} --help")


def _command_in(argv: Sequence[str]) -> str:
    """The command that is meant, where the parser has not said it."""
    from exo_cli._command_table import TABLE

    path, found = "exo", TABLE
    for word in argv:
        if word not in found["commands"]:
            break
        path, found = f"{path} {word}", found["commands"][word]
    return path


def _asks_for_json(argv: Sequence[str]) -> bool:
    """Whether errors are to be JSON, known before anything is parsed: the parser's own complaints are errors too."""
    for number, word in enumerate(argv):
        if word == "--":
            return False
        value = argv[number + 1] if word in {"-o", "--output"} and number + 1 < len(argv) else None
        if value in {"json", "jsonl"} or word in {"-ojson", "-ojsonl", "--output=json", "--output=jsonl"}:
            return True
    return False


def _end(host: Host, error: ExoError) -> int:
    try:
        host.console.error(error, machine=host.machine)
        sys.stdout.flush()
    except BrokenPipeError:
        die_of(signal.SIGPIPE)
    return int(error.exit_code)


def kept(error: InternalError, cause: BaseException) -> InternalError:
    """Keep the traceback in a file, and have the error name it."""
    import traceback

    report = [f"exo {__version__}, Python {sys.version}, {sys.platform}\n", *traceback.format_exception(cause)]
    try:
        folder = find_paths().state
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = folder / f"crash-{os.getpid()}.log"
        path.touch(mode=0o600)
        path.write_text("".join(report), errors="backslashreplace")
        for old in sorted(folder.glob("crash-*.log"), key=lambda each: each.stat().st_mtime)[:-REPORTS_KEPT]:
            old.unlink()
    except (OSError, ExoError) as reason:
        error.message += f"\nno report could be written: {reason}"
    else:
        error.message += f"\nthe report is in {path}"
        error.hints = error.hints or (f"cat {path}",)
    return error


def _how_to_write(error: OSError, argv: Sequence[str]) -> str | None:
    """What helps when stdout does not take an answer; None when this error is not about that."""
    if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EIO}:
        return "df -h"
    with suppress(OSError, ValueError):
        access = fcntl.fcntl(sys.stdout.fileno(), fcntl.F_GETFL) & os.O_ACCMODE
        if error.errno == errno.EBADF and access == os.O_RDONLY:
            return f"{shlex.join(['exo', *argv])} > answer.txt"
    return None


def _is_adrift() -> bool:
    """Whether somebody removed the folder in which this was called: then no path can be made whole."""
    try:
        os.getcwd()  # noqa: PTH109 - pathlib is slow to import
    except FileNotFoundError:
        return True
    return False


def _drop_output() -> None:
    """What is left in stdout's buffer, or comes yet, goes nowhere."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def die_of(number: signal.Signals) -> NoReturn:
    """End by the signal itself, quietly: what is left in the streams' buffers goes nowhere."""
    with suppress(OSError, ValueError):
        if number == signal.SIGPIPE:
            _drop_output()
        sys.stdout.flush()
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    signal.pause()
    raise AssertionError("the signal ends the process")
