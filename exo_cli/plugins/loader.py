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

from exo_cli.api import Host, PluginFacts
from exo_cli.engine.core.errors import ExoError, FailedError, InternalError
from exo_cli.engine.system.installation import PACKAGE, pip_command
from exo_cli.plugins import PROGRAM, RUNS, entry_points, is_allowed, may_run, scan, search_path
from exo_cli.settings import configure

if TYPE_CHECKING:
    from exo_cli.engine.core.errors import ExitCode


def run(host: Host, plugin: PluginFacts, arguments: list[str]) -> int:
    """Run a plugin and return its exit code. An executable plugin replaces this process."""
    if plugin.source == PROGRAM:
        _become(host, plugin, arguments)
    target = load(plugin)
    try:
        if not _is_typer(target):
            return _seen(int(target(arguments, host) or 0))
        command = mount(target)
        context_args = {"obj": host, "help_option_names": ["-h", "--help"]}
        with command.make_context(f"exo {plugin.name}", arguments, **context_args) as context:
            command.invoke(context)
    except SystemExit as exit_request:
        if isinstance(exit_request.code, int) or exit_request.code is None:
            return _seen(exit_request.code or 0)
        host.console.say(str(exit_request.code))
        return 1
    except BaseException as error:
        if _is_ours(error):
            raise
        raise broken(plugin, "raised", error) from error
    return 0


def _seen(code: int) -> int:
    """Truncate an exit code to 8 bits without turning a failure such as 256 into success."""
    return code & 0xFF or int(code != 0)


def mount(target: typer.Typer) -> Any:
    """Build a command from a plugin's Typer app, dropping typer's completion options in favor of exo's."""
    command = _plain(typer.main.get_command(target))
    command.params = [param for param in command.params if param.name not in {"install_completion", "show_completion"}]
    return configure(command)


def own_plugins() -> dict[str, Any]:
    """Load the plugin commands shipped in this distribution, keyed by name."""
    return {plugin.name: mount(load(plugin)) for plugin in scan(sys.path) if plugin.dist == "exo-cli"}


def _plain(command: Any) -> Any:
    """Switch a command tree to plain-text help, like that of built-in commands."""
    command.rich_markup_mode = None
    for child in getattr(command, "commands", {}).values():
        _plain(child)
    return command


def load(plugin: PluginFacts) -> Any:
    """Import a plugin's entry point. Any failure, including SystemExit, raises InternalError."""
    module, _, attribute = plugin.target.partition(":")
    try:
        target: Any = importlib.import_module(module)
        for part in attribute.split(".") if attribute else ():
            target = getattr(target, part)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        raise broken(plugin, "cannot be loaded", error) from error
    if not _is_typer(target) and (hasattr(target, "make_context") or not callable(target)):
        kind = "a click command" if hasattr(target, "make_context") else f"a {type(target).__name__}"
        reason = TypeError(f"entry point is {kind}; expected a typer.Typer or a callable (argv, host)")
        raise broken(plugin, "cannot be used", reason) from reason
    return target


def broken(plugin: PluginFacts, how: str, error: BaseException) -> InternalError:
    """Build an error that names the failed plugin, with hints to diagnose or uninstall it."""
    summary = " ".join(f"{type(error).__name__}: {error}".split())[:300]
    hints = [f"exo plugin doctor {plugin.name}"]
    if plugin.dist and plugin.dist != PACKAGE:
        hints.append(pip_command("uninstall", plugin.dist))
    return InternalError(f"the plugin {plugin} {how}: {summary}", *hints, code="plugin", details={"dist": plugin.dist})


def _is_typer(target: object) -> bool:
    return isinstance(target, typer.Typer)


def _is_ours(error: BaseException) -> bool:
    """Return whether the app handles this exception itself, rather than treating it as a plugin crash."""
    expected = ExoError | typer.Exit | typer.Abort | typer.BadParameter.mro()[2] | BrokenPipeError | KeyboardInterrupt
    return isinstance(error, expected)


def _become(host: Host, plugin: PluginFacts, arguments: list[str]) -> NoReturn:
    # Looking up a shadowed plugin by name would find the one that shadows it.
    match = _program_for([plugin.name, *arguments]) if plugin.standing == RUNS else None
    path, n_consumed = match or (plugin.target, 1)
    environment = dict(os.environ, EXO_PLUGIN_API="1", EXO_BIN=sys.argv[0], EXO_COLOR=host.console.color)
    if host.chosen is not None:
        environment["EXO_ENDPOINT"] = host.chosen.address
    if host.output is not None:
        environment["EXO_OUTPUT"] = f"value=.{host.path}" if host.path else host.output.value
    sys.stdout.flush()
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and exec would inherit that
        signal.signal(signum, signal.SIG_DFL)
    try:
        os.execve(path, [path, *arguments[n_consumed - 1 :]], environment)
    except OSError as error:
        no_interpreter = isinstance(error, FileNotFoundError)  # the script exists, so its interpreter is missing
        reason = "interpreter not found" if no_interpreter else error.strerror
        code = cast("ExitCode", 127 if no_interpreter else 126)  # shell convention
        raise FailedError(f"cannot run {path}: {reason}", f"head -n 1 {path}", exit_code=code) from None


def _program_for(words: list[str]) -> tuple[str, int] | None:
    """Return the longest-matching executable (`exo-foo-bar` for `foo bar`) and the number of arguments it consumes."""
    name_parts = list(itertools.takewhile(lambda arg: arg.isascii() and arg.isalnum(), words))
    if not name_parts or not is_allowed(name_parts[0]):
        return None
    directories = search_path()
    for count in range(len(name_parts), 0, -1):
        paths = (f"{directory}/exo-{'-'.join(name_parts[:count])}" for directory in directories)
        if path := next(filter(may_run, paths), None):
            return path, count
    return None


def probe(name: str, target: str) -> int:
    """Import one plugin and print the time and any error as JSON. `exo plugin doctor` runs this in a subprocess."""
    plugin = next(candidate for candidate in entry_points() if (candidate.name, candidate.target) == (name, target))
    import traceback

    start, error, trace = time.perf_counter(), None, ""
    try:
        load(plugin)
    except InternalError as reason:
        error, trace = reason.message, "".join(traceback.format_exception(reason.__cause__))
    result = {"import_ms": (time.perf_counter() - start) * 1000, "error": error, "trace": trace}
    sys.stdout.write("\n" + json.dumps(result) + "\n")
    return 0


if __name__ == "__main__":
    raise SystemExit(probe(*sys.argv[1:]))
