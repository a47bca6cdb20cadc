"""Load and run plugins, attributing any failure to the plugin's package.

`python -m exo_cli.plugins.loader NAME TARGET` imports one plugin and reports the result.
"""

import importlib
import itertools
import json
import os
import signal
import sys
import time
from typing import TYPE_CHECKING, Any, NoReturn, cast

import typer

from exo_cli.api import Host, PluginInfo
from exo_cli.api.commands import add_fields_option
from exo_cli.cmdutil.repeated_options import install_repeat_check
from exo_cli.config.settings import apply_settings
from exo_cli.engine.core.errors import ExoError, FailedError, InternalError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.system.software.installation import PACKAGE, pip_command
from exo_cli.plugins import (
    ACTIVE,
    PROGRAM,
    find_entry_points,
    is_executable,
    is_valid_command_name,
    scan_entry_points,
    trusted_path_dirs,
)
from exo_cli.ui.help import install_help

if TYPE_CHECKING:
    from exo_cli.engine.core.errors import ExitCode


def run_plugin(host: Host, plugin: PluginInfo, arguments: list[str]) -> int:
    """Run a Typer app or callable plugin and return its exit code. An executable plugin replaces this process."""
    if plugin.source == PROGRAM:
        _exec_plugin(host, plugin, arguments)
    target = load_plugin(plugin)
    try:
        if not _is_typer(target):
            return _to_exit_status(int(target(arguments, host) or 0))
        _run_typer_app(host, plugin, target, arguments)
    except SystemExit as exit_request:
        if isinstance(exit_request.code, int) or exit_request.code is None:
            return _to_exit_status(exit_request.code or 0)
        host.console.info(str(exit_request.code))  # sys.exit("message")
        return 1
    except BaseException as error:
        if _is_expected_error(error):
            raise
        raise plugin_error(plugin, "raised", error) from error
    return 0


def _run_typer_app(host: Host, plugin: PluginInfo, app: typer.Typer, arguments: list[str]) -> None:
    # Another package's plugin must not get the examples of a built-in command with the same name.
    help_path = plugin.name if plugin.dist == PACKAGE else f"{plugin.dist}:{plugin.name}"
    command = install_help(build_plugin_command(app), help_path)
    context_args = {"obj": host, "help_option_names": ["-h", "--help"]}
    with command.make_context(f"exo {plugin.name}", arguments, **context_args) as context:
        command.invoke(context)


def _to_exit_status(code: int) -> int:
    """Truncate an exit code to 8 bits without turning a failure such as 256 into success."""
    return code & 0xFF or int(code != 0)


def build_plugin_command(target: typer.Typer) -> Any:
    """Build a command from a plugin's Typer app, dropping typer's completion options in favor of exo's."""
    command = typer.main.get_command(target)
    command.params = [param for param in command.params if param.name not in {"install_completion", "show_completion"}]
    add_fields_option(command)
    install_repeat_check(command, is_builtin=False)
    return apply_settings(command)


def load_bundled_plugins() -> dict[str, Any]:
    """Load the plugin commands shipped in this distribution, keyed by name."""
    return {
        plugin.name: build_plugin_command(load_plugin(plugin))
        for plugin in scan_entry_points(sys.path)
        if plugin.dist == "exo-cli"
    }


def load_plugin(plugin: PluginInfo) -> Any:
    """Import a plugin's entry point. Any failure, including SystemExit, raises InternalError."""
    module, _, attribute = plugin.target.partition(":")
    try:
        target: Any = importlib.import_module(module)
        if attribute:
            for part in attribute.split("."):
                target = getattr(target, part)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        raise plugin_error(plugin, "cannot be loaded", error) from error
    if _is_typer(target):
        return target
    is_click_command = hasattr(target, "make_context")
    if is_click_command or not callable(target):
        description = "a click command" if is_click_command else f"a {type(target).__name__}"
        reason = TypeError(f"entry point is {description}; expected a typer.Typer or a callable (argv, host)")
        raise plugin_error(plugin, "cannot be used", reason) from reason
    return target


def plugin_error(plugin: PluginInfo, failure: str, error: BaseException) -> InternalError:
    """Build an error that names the failed plugin, with hints to diagnose or uninstall it."""
    summary = " ".join(f"{type(error).__name__}: {error}".split())[:300]
    hints = [f"exo plugin doctor {plugin.name}"]
    if plugin.dist and plugin.dist != PACKAGE:
        hints.append(pip_command("uninstall", plugin.dist))
    return InternalError(
        f"the plugin {plugin} {failure}: {summary}", *hints, code="plugin", details={"dist": plugin.dist}
    )


def _is_typer(target: object) -> bool:
    return isinstance(target, typer.Typer)


def _is_expected_error(error: BaseException) -> bool:
    """Return whether the app handles this exception itself, rather than treating it as a plugin crash."""
    expected = ExoError | typer.Exit | typer.Abort | typer.BadParameter.mro()[2] | BrokenPipeError | KeyboardInterrupt
    return isinstance(error, expected)


def _exec_plugin(host: Host, plugin: PluginInfo, arguments: list[str]) -> NoReturn:
    """Replace this process with an executable plugin, passing the shared options in its environment.

    Leading arguments can select a longer name: `exo foo bar` runs `exo-foo-bar` if that exists.
    """
    words = [plugin.name, *arguments]
    # A plugin that is not active is shadowed. Use its own path, since a lookup would find the one that shadows it.
    match = _find_executable(words) if plugin.status == ACTIVE else None
    path, n_name_words = match or (plugin.target, 1)
    remaining_arguments = words[n_name_words:]

    environment = dict(os.environ, EXO_PLUGIN_API="1", EXO_BIN=sys.argv[0], EXO_COLOR=host.console.color)
    if host.selected_endpoint is not None:
        environment["EXO_ENDPOINT"] = host.selected_endpoint.address
    if host.output is not None:
        environment["EXO_OUTPUT"] = f"value=.{host.path}" if host.path else host.output.value

    sys.stdout.flush()
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and exec would inherit that
        signal.signal(signum, signal.SIG_DFL)
    try:
        os.execve(path, [path, *remaining_arguments], environment)
    except OSError as error:
        no_interpreter = isinstance(error, FileNotFoundError)  # the script exists, so its interpreter is missing
        reason = "interpreter not found" if no_interpreter else error.strerror
        code = cast("ExitCode", 127 if no_interpreter else 126)  # shell convention
        raise FailedError(f"cannot run {path}: {reason}", f"head -n 1 {quote(path)}", exit_code=code) from None


def _find_executable(args: list[str]) -> tuple[str, int] | None:
    """Return the longest-matching executable (`exo-foo-bar` for `foo bar`) and the number of arguments it consumes."""
    name_parts = list(itertools.takewhile(lambda arg: arg.isascii() and arg.isalnum(), args))
    if not name_parts or not is_valid_command_name(name_parts[0]):
        return None
    directories = trusted_path_dirs()
    for count in range(len(name_parts), 0, -1):
        paths = (f"{directory}/exo-{'-'.join(name_parts[:count])}" for directory in directories)
        if path := next(filter(is_executable, paths), None):
            return path, count
    return None


def probe_plugin(name: str, target: str) -> int:
    """Import one plugin and print the time and any error as JSON. `exo plugin doctor` runs this in a subprocess."""
    plugin = next(
        candidate for candidate in find_entry_points() if (candidate.name, candidate.target) == (name, target)
    )
    import traceback

    start = time.perf_counter()
    error_message = None
    trace = ""
    try:
        load_plugin(plugin)
    except InternalError as reason:
        error_message = reason.message
        trace = "".join(traceback.format_exception(reason.__cause__))
    result = {"import_ms": (time.perf_counter() - start) * 1000, "error": error_message, "trace": trace}
    sys.stdout.write("\n" + json.dumps(result) + "\n")  # on its own line, after anything the plugin printed
    return 0


if __name__ == "__main__":
    raise SystemExit(probe_plugin(*sys.argv[1:]))
