"""Root command: parses the command line, imports the selected subcommand and maps its outcome to an exit code.

Errors print as `error:` and `hint:` lines, or as one JSON line. Ctrl-C and a broken pipe terminate the process by
signal, so that shell loops stop too. Unexpected exceptions write a crash report instead of a traceback.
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
from exo_cli.api import EndpointOption, HeadersOption, Host, OutputOption, PluginInfo
from exo_cli.api.commands import add_fields_option, build_shared_options
from exo_cli.cmdutil.repeated_options import install_repeat_check
from exo_cli.commands import ALIASES, COMMANDS
from exo_cli.config.settings import (
    CONFIG_EXEMPT_COMMANDS,
    apply_settings,
    check_settings,
    defer_setting_errors,
    get_settings,
    option_source,
)
from exo_cli.engine.core.errors import BadStateError, ExoError, FailedError, InfeasibleError, InternalError, UsageError
from exo_cli.engine.core.hints import Hint, quote, split_hint
from exo_cli.engine.core.lib.units import parse_duration, parse_token_count
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.waits import set_wait_listener
from exo_cli.ui.console import Console
from exo_cli.ui.help import format_welcome, install_help

DEFER_TO_TYPER = object()


def install_fast_conversion(command: Any) -> Any:
    """Make a command tree convert simple parameter values without pydantic, and return the command.

    typer converts every option through pydantic, even omitted ones, and importing it would double the startup time of
    short commands. Strings, numbers and choices are converted here; other types and invalid values fall back to typer.
    TIME options accept durations such as `90s` or `10m` as well as seconds, and TOKENS options `32k`.
    """
    for parameter in command.params:
        _install_fast_converter(parameter)
    for child in getattr(command, "commands", {}).values():
        install_fast_conversion(child)
    return command


def _install_fast_converter(parameter: Any) -> None:
    typer_process_value = parameter.process_value

    def process_value(ctx: Any, raw: Any) -> Any:
        value = convert_value(parameter, raw)
        if value is DEFER_TO_TYPER:
            return typer_process_value(ctx, raw)
        if parameter.callback is None:
            return value
        return parameter.callback(ctx, parameter, value)

    parameter.process_value = process_value


def convert_value(parameter: Any, raw: Any) -> Any:
    """Convert a raw value to the parameter's type, or return `DEFER_TO_TYPER` for typer to convert or reject it."""
    if raw is None:
        return DEFER_TO_TYPER if parameter.required else None
    value_type = parameter.type_descriptor.annotation
    if _is_variadic(parameter):
        has_items = bool(raw) and not isinstance(raw, str)
        return list(raw) if value_type == list[str] and has_items else DEFER_TO_TYPER
    if value_type is str or value_type is bool:
        return raw if isinstance(raw, value_type) else DEFER_TO_TYPER
    if value_type is int or value_type is float:
        return _parse_number(value_type, raw, parameter)
    return _parse_choice(raw, parameter.type_descriptor.choices or ())


def _is_variadic(parameter: Any) -> bool:
    return bool(getattr(parameter, "multiple", False)) or parameter.nargs != 1


def _parse_number(value_type: type[int] | type[float], raw: Any, parameter: Any) -> Any:
    """Parse a number, duration or token count. Return `DEFER_TO_TYPER` if it is out of range, for typer's message."""
    if parameter.metavar == "TIME":
        return _parse_seconds(str(raw))
    if parameter.metavar == "TOKENS":
        raw = parse_token_count(raw)
    try:
        number = value_type(raw)
    except TypeError, ValueError:
        expected = "an integer" if value_type is int else "a number"
        raise typer.BadParameter(f"{raw!a:.60} is not {expected}") from None
    if value_type is float and not math.isfinite(number):
        raise typer.BadParameter("must be a finite number")
    if parameter.min is not None and number < parameter.min:
        return DEFER_TO_TYPER
    if parameter.max is not None and number > parameter.max:
        return DEFER_TO_TYPER
    return number


def _parse_seconds(raw: str) -> float:
    seconds = float(raw) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,3})?", raw) else parse_duration(raw)
    if seconds is None:
        raise typer.BadParameter(f"{raw!a} is not a duration (e.g. 90s, 5m or 1h)")
    return seconds


def _parse_choice(raw: Any, choices: tuple[Any, ...]) -> Any:
    for choice in choices:
        if raw == (choice.value if isinstance(choice, enum.Enum) else choice):
            return choice
    return DEFER_TO_TYPER


BUILTIN_COMMANDS = {row.name: row for row in COMMANDS}
ColorMode = Literal["auto", "always", "never"]


def _set_color(ctx: typer.Context, value: ColorMode | None) -> None:
    if value is not None:
        Host.of(ctx).console.color = value


ColorOption = Annotated[
    ColorMode | None, typer.Option("--color", help="When to use color.", show_default="auto", callback=_set_color)
]


def _set_verbose(ctx: typer.Context, value: bool) -> None:
    if value:
        Host.of(ctx).console.verbose = True


VerboseOption = Annotated[
    bool, typer.Option("--verbose", "-v", help="Show the underlying cause of errors.", callback=_set_verbose)
]


def _print_help(ctx: typer.Context, value: bool) -> None:
    if value:
        Host.of(ctx).console.data(ctx.get_help())
        raise typer.Exit


# typer creates its own --help too late for `install_fast_conversion`.
HelpOption = Annotated[
    bool, typer.Option("--help", "-h", help="Show help; -h is shorter.", is_eager=True, callback=_print_help)
]


def _declare_common_options(
    color: ColorOption = None,
    verbose: VerboseOption = False,
    help: HelpOption = False,  # noqa: A002 - the option's name
) -> None:
    """Declare the shared options, by this signature alone. Each option takes effect through its own callback."""


@cache
def load_builtin_command(name: str, target: str | None = None) -> Any:
    """Import a built-in command and add the common options. `target` overrides its `module:attribute`."""
    module, _, attribute = (target or BUILTIN_COMMANDS[name].target).partition(":")
    command = typer.main.get_command(getattr(importlib.import_module(module), attribute))
    command.name = name
    add_fields_option(command)
    _add_common_options(command)
    install_repeat_check(command, is_builtin=True)
    install_help(command, name)
    return apply_settings(install_fast_conversion(command))


def _add_common_options(command: Any) -> None:
    """Add the options of `_declare_common_options` to every command of a tree."""
    command.params.extend(build_shared_options(_declare_common_options))
    if isinstance(command, TyperGroup):
        vars(command)["resolve_command"] = _resolve_subcommand
        for child in command.commands.values():
            _add_common_options(child)


def _resolve_subcommand(ctx: Any, args: list[str]) -> Any:
    """Look up `args[0]` in a built-in group, where `ls` stands for `list`."""
    name = "list" if args[0] == "ls" else args[0]
    if name not in ctx.command.commands:
        raise _unknown_command_error(ctx, args)
    return name, ctx.command.commands[name], args[1:]


def _unknown_command_error(ctx: Any, args: list[str]) -> UsageError:
    from exo_cli.cmdutil.suggestions import suggest_commands

    hints = suggest_commands(ctx.command_path.split()[1:], args, ctx.command.list_commands(ctx))
    return UsageError(f"unknown command {args[0]!a}", *hints, f"{ctx.command_path} --help")


class HelpStub(TyperCommand):
    """Placeholder that lists a command's name and summary in help without importing it."""


class LazyGroup(TyperGroup):
    """Root group of built-in and plugin commands that imports only the one being run."""

    alias_names = tuple(ALIASES)

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the built-in command names in table order, followed by the plugin names."""
        return [*BUILTIN_COMMANDS, *(plugin.name for plugin in _active_plugins(ctx))]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name in BUILTIN_COMMANDS:
            return HelpStub(cmd_name, help=BUILTIN_COMMANDS[cmd_name].summary, rich_markup_mode=None)
        for plugin in _active_plugins(ctx):
            if plugin.name == cmd_name:
                return HelpStub(cmd_name, help=plugin.summary, rich_markup_mode=None)
        return None

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Check the settings, then look up `args[0]` as a built-in command, a plugin, then an Ollama alias."""
        name = args[0]
        rest = args[1:]
        check_settings(ctx, name, rest)
        # `doctor` runs despite a broken config, like the other exempt commands, but is meant to report problems.
        warns_of_unknown_settings = name == "doctor" or name not in CONFIG_EXEMPT_COMMANDS
        if warns_of_unknown_settings:
            warnings = get_settings(ctx).format_warnings(lambda: [plugin.name for plugin in _active_plugins(ctx)])
            for warning in warnings:
                Host.of(ctx).console.info(warning)

        if name in BUILTIN_COMMANDS:
            return name, load_builtin_command(name), rest
        for plugin in _active_plugins(ctx):
            if plugin.name == name:
                return name, PluginCommand(plugin), rest
        if name == "ps":  # Unlike the aliases, this Ollama command has its own implementation.
            return name, load_builtin_command(name, "exo_cli.commands.ollama.ps:app"), rest
        if name in ALIASES:
            return name, AliasCommand(name, rich_markup_mode=None), rest
        raise _unknown_command_error(ctx, args)

    def check_setting(self, ctx: Any, key: str, value: str) -> None:
        """Raise UsageError if the option behind a setting, such as `chat.top-p`, would refuse `value`."""
        from exo_cli.plugins.loader import load_bundled_plugins

        name, *subcommands, option = key.split(".")
        command = load_builtin_command(name) if name in BUILTIN_COMMANDS else load_bundled_plugins()[name]
        for subcommand in subcommands:
            command = command.commands[subcommand]
        parameter = next(each for each in command.params if f"--{option}" in each.opts)
        try:
            parameter.process_value(ctx, [value] if _is_variadic(parameter) else value)
        except typer.BadParameter as error:
            error.param_hint = key
            hint = " ".join(["exo", name, *subcommands, "--help"])
            raise UsageError(to_usage_error(error, []).message, hint) from None


class UnparsedCommand(TyperCommand):
    """Command that leaves all its arguments in `ctx.args`, including `--` and `--help`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.args = list(args)
        return args


class AliasCommand(UnparsedCommand):
    """One of Ollama's commands, which runs built-in commands."""

    def invoke(self, ctx: Any) -> None:
        """Run the alias, and complete an error's hints with the arguments of the built-in command."""
        from exo_cli.cmdutil.typed_arguments import complete_hints
        from exo_cli.commands.ollama import run_alias

        def run_builtin(name: str, *args: str) -> None:
            command = load_builtin_command(name)
            try:
                with command.make_context(name, list(args), parent=ctx.parent) as command_ctx:
                    command.invoke(command_ctx)
            except ExoError as error:
                error.hints = complete_hints(error, [name, *args])
                raise

        run_alias(ctx, run_builtin)


class PluginCommand(UnparsedCommand):
    """Command that imports a plugin on invocation and passes it all arguments."""

    def __init__(self, plugin: PluginInfo) -> None:
        super().__init__(plugin.name, rich_markup_mode=None)
        self.plugin = plugin

    def invoke(self, ctx: Any) -> NoReturn:
        raise typer.Exit(self.plugin.run(Host.of(ctx), list(ctx.args)))


def _active_plugins(ctx: Any) -> list[PluginInfo]:
    """Return the plugins that can run by name. There are none without a host, as when generating man pages."""
    host: Host | None = ctx.find_object(Host)
    return [] if host is None else [plugin for plugin in host.plugins() if plugin.status == "active"]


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


def _print_version(value: bool) -> None:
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
        typer.Option("--plugins/--no-plugins", help="Discover plugin commands.", is_eager=True, callback=_set_plugins),
    ] = True,
    version: Annotated[
        bool, typer.Option("--version", help="Print the version.", is_eager=True, callback=_print_version)
    ] = False,
    help: HelpOption = False,  # noqa: A002 - the option's name
) -> None:
    """Run large language models on the machines you have."""


MAX_CRASH_REPORTS = 10
# typer does not export its usage error class, so reach it through an exported subclass.
TyperUsageError: Any = typer.BadParameter.mro()[2]


def create_host() -> Host:
    """Create a host with the standard streams and lazy plugin discovery."""

    @cache  # help calls this once per plugin
    def list_plugins() -> Sequence[PluginInfo]:
        from exo_cli import plugins

        return plugins.discover_plugins()

    def offer_gpu_setup(*, expects_peers: bool) -> bool:
        from exo_cli.commands.engine.first_run import GpuSetup

        return GpuSetup(host, expects_peers=expects_peers).run()

    host = Host(Console())
    host.offer_gpu_setup = offer_gpu_setup
    host.plugins = list_plugins
    return host


def main(argv: list[str]) -> int:
    """Run a command line, report any error and return the exit code. SIGINT and SIGPIPE terminate the process."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # `__main__` removed the handler during imports.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    host = create_host()
    host.json_output = _wants_json(argv)
    set_wait_listener(host.console.wait_notice.set_subject if host.console.can_redraw else None)
    try:
        return _run_and_offer_upgrade(host, argv)
    except KeyboardInterrupt:
        # A second Ctrl-C terminates immediately.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        with suppress(OSError):
            host.console.end_progress()
            host.console.info(host.interrupt_message)
        exit_by_signal(signal.SIGINT)
    except BrokenPipeError:
        exit_by_signal(signal.SIGPIPE)
    except InternalError as error:
        return _report_error(host, attach_crash_report(error, error.__cause__ or error))
    except OSError as error:
        return _report_error(host, _convert_os_error(error, argv))
    except ExoError as error:
        from exo_cli.cmdutil.typed_arguments import complete_hints

        with suppress(InternalError, OSError):  # Without the command table, still report the original error.
            error.hints = complete_hints(error, argv)
        return _report_error(host, error)
    except Exception as error:
        return _report_error(host, _convert_missing_library(error) or _record_bug(error))


def _run_and_offer_upgrade(host: Host, argv: list[str]) -> int:
    """Like `run_command`. If a model needs llama.cpp or a newer one, report that on a terminal and offer a build."""
    try:
        return run_command(host, argv)
    except (BadStateError, InfeasibleError) as error:
        from exo_cli.engine.core.failure_causes import NEEDS_NEWER_LLAMACPP

        commands = [split_hint(hint)[0] for hint in error.hints]
        needs_build = NEEDS_NEWER_LLAMACPP in error.message or "exo engine install" in commands
        if not needs_build or not host.is_interactive or host.selected_endpoint is not None:
            raise
        from exo_cli.commands.engine.first_run import GpuSetup

        exit_code = _report_error(host, error)
        GpuSetup(host, expects_peers=False).offer_newer_build()
        return exit_code


def _convert_os_error(error: OSError, argv: Sequence[str]) -> ExoError:
    """Return the error to report for a deleted working directory or a failed write. Any other OSError is a bug."""
    if _is_cwd_deleted():
        return FailedError("the current directory no longer exists", "cd ~")
    hint = _write_error_hint(error, argv)
    if hint is None:
        return _record_bug(error)
    _discard_stdout()  # Flushing its buffer could fail again.
    target = "output" if error.filename is None else str(error.filename)
    return FailedError(f"cannot write {target}: {error.strerror}", hint)


def _convert_missing_library(error: Exception) -> FailedError | None:
    """Return the error to report if an import failed for lack of a system library, as pynng does without libatomic."""
    if isinstance(error, ImportError) and (match := re.match(r"(lib\S+)\.so\.(\d+): cannot open", str(error))):
        library, version = match.groups()
        hint = Hint(f"sudo apt install {library.lower()}{version}", "or your system's package for it")
        return FailedError(f"the system library {library}.so.{version} is missing", hint)
    return None


def _record_bug(error: Exception) -> InternalError:
    return attach_crash_report(InternalError(f"this is a bug in exo: {type(error).__name__}: {error}"), error)


@cache
def _load_root_command() -> Any:
    command = install_fast_conversion(typer.main.get_command(app))
    apply_settings(command)
    defer_setting_errors(command)
    install_repeat_check(command, is_builtin=True)
    return install_help(command, "")


def run_command(host: Host, argv: list[str]) -> int:
    """Parse and invoke a command line, and return its exit code. Parse errors raise UsageError."""
    is_at_terminal = host.console.on_terminal and host.console.stdin_is_tty and not host.json_output
    if not argv and is_at_terminal:
        host.console.data(format_welcome())
        return 0
    command = _load_root_command()
    try:
        with command.make_context("exo", list(argv), obj=host) as ctx:
            command.invoke(ctx)
        sys.stdout.flush()
    except typer.Exit as exit_request:
        sys.stdout.flush()
        return exit_request.exit_code
    except TyperUsageError as error:
        if _is_bare_group(error) and is_at_terminal:
            host.console.data(error.format_message())
            return 0
        raise to_usage_error(error, argv) from None
    return 0


def to_usage_error(error: Any, argv: Sequence[str]) -> ExoError:
    """Convert a typer parse error to a UsageError, naming the config source of the value if it has one."""
    from exo_cli.cmdutil.suggestions import suggest_options, translate_command
    from exo_cli.completion.command_line import CommandLine

    context: Any = getattr(error, "ctx", None)
    message = "missing command" if _is_bare_group(error) else error.format_message()
    message = message.replace("Value error, ", "").replace("Input should be ", "should be ")  # pydantic's phrasing
    message = message[:1].lower() + message[1:].rstrip(".")
    command_path = context.command_path if context else " ".join(["exo", *CommandLine(argv).path])
    parameter = getattr(error, "param", None)
    setting_source = option_source(context, parameter.name) if context and parameter else None

    is_unknown_option = hasattr(error, "possibilities")  # Only NoSuchOption has this attribute.
    if context and is_unknown_option:
        hints = suggest_options(context, error.option_name, argv)
        return UsageError(f"no such option: {error.option_name}", *hints, f"{command_path} --help")
    if extra := re.fullmatch(r"got unexpected extra argument\(s\) \((.*)\)", message):
        hints = translate_command([*command_path.split()[1:], extra[1]])
        return UsageError(f"unexpected argument: {extra[1]}", *hints, f"{command_path} --help")
    if list(argv) == ["-v"]:  # In Ollama, this prints the version.
        return UsageError(message, "exo --version", "exo --help")
    if setting_source:
        return UsageError(f"{message} (from {setting_source})", "exo config explain", f"{command_path} --help")
    return UsageError(message, f"{command_path} --help")


def _is_bare_group(error: Any) -> bool:
    """Return whether a group got no subcommand. typer then reports the group's help as the error."""
    return bool(error.format_message().startswith("Usage:"))


def _wants_json(argv: Sequence[str]) -> bool:
    """Return whether argv requests JSON output. Runs before parsing so that parse errors are JSON too."""
    for index, arg in enumerate(argv):
        if arg == "--":
            return False
        next_arg = argv[index + 1] if index + 1 < len(argv) else None
        if arg in {"-o", "--output"} and next_arg in {"json", "jsonl"}:
            return True
        if arg in {"-ojson", "-ojsonl", "--output=json", "--output=jsonl"}:
            return True
    return False


def _report_error(host: Host, error: ExoError) -> int:
    try:
        host.console.error(error, as_json=host.json_output)
        sys.stdout.flush()
    except BrokenPipeError:
        exit_by_signal(signal.SIGPIPE)
    return int(error.exit_code)


def attach_crash_report(error: InternalError, cause: BaseException) -> InternalError:
    """Write the traceback of `cause` to a crash report, delete the oldest reports, and add the path to `error`."""
    import traceback

    report = [f"exo {__version__}, Python {sys.version}, {sys.platform}\n", *traceback.format_exception(cause)]
    try:
        directory = find_paths().state
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = directory / f"crash-{os.getpid()}.log"
        path.touch(mode=0o600)
        path.write_text("".join(report), errors="backslashreplace")
        oldest_first = sorted(directory.glob("crash-[0-9]*.log"), key=lambda file: file.stat().st_mtime)
        for old_report in oldest_first[:-MAX_CRASH_REPORTS]:
            old_report.unlink()
    except (OSError, ExoError) as write_error:
        error.message += f"\ncannot write crash report: {write_error}"
    else:
        error.message += f"\ncrash report written to {path}"
        error.hints = error.hints or (f"cat {quote(path)}",)
    return error


def _write_error_hint(error: OSError, argv: Sequence[str]) -> str | None:
    """Return a hint if `error` comes from a full or failing disk or an unwritable stdout, and otherwise None."""
    if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EIO}:
        return "df -h"
    with suppress(OSError, ValueError):
        stdout_mode = fcntl.fcntl(sys.stdout.fileno(), fcntl.F_GETFL) & os.O_ACCMODE
        if error.errno == errno.EBADF and stdout_mode == os.O_RDONLY:  # `__main__` reopens a closed stdout read-only.
            return f"{shlex.join(['exo', *argv])} > output.txt"
    return None


def _is_cwd_deleted() -> bool:
    """Return whether the working directory was deleted, which breaks relative path resolution."""
    try:
        os.getcwd()  # noqa: PTH109 - pathlib is slow to import
    except FileNotFoundError:
        return True
    return False


def _discard_stdout() -> None:
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def exit_by_signal(signum: signal.Signals) -> NoReturn:
    """Terminate the process with a signal's default action. Flush stdout first, or discard it for SIGPIPE."""
    with suppress(OSError, ValueError):
        if signum == signal.SIGPIPE:
            _discard_stdout()
        sys.stdout.flush()
    signal.signal(signum, signal.SIG_DFL)
    os.kill(os.getpid(), signum)
    signal.pause()
    raise AssertionError("the signal ends the process")
