"""Runs a plugin so that a broken one breaks nothing else: whatever it raises is an error with its package's name.

As a program (`python -m exo_cli.plugins.loader NAME TARGET`) it imports one plugin and says how that went.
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
    """Run a plugin with the words that follow its name; its exit code. A program takes this process's place."""
    if plugin.source == PROGRAM:
        _become(host, plugin, arguments)
    target = load(plugin)
    try:
        if not _is_typer(target):
            return _seen(int(target(arguments, host) or 0))
        mounted = mount(target)
        how = {"obj": host, "help_option_names": ["-h", "--help"]}
        with mounted.make_context(f"exo {plugin.name}", arguments, **how) as context:
            mounted.invoke(context)
    except SystemExit as end:
        if isinstance(end.code, int) or end.code is None:
            return _seen(end.code or 0)
        host.console.say(str(end.code))
        return 1
    except BaseException as error:
        if _is_ours(error):
            raise
        raise broken(plugin, "raised", error) from error
    return 0


def _seen(code: int) -> int:
    """An exit code as the shell sees it: of eight bits, where 256 would look as if all was well."""
    return code & 0xFF or int(code != 0)


def mount(target: typer.Typer) -> Any:
    """A plugin's app as a command, without typer's own completion: that is for programs, and `exo` has its own."""
    command = _plain(typer.main.get_command(target))
    command.params = [each for each in command.params if each.name not in {"install_completion", "show_completion"}]
    return configure(command)


def own_plugins() -> dict[str, Any]:
    """The commands that this distribution offers as every other one can, by name."""
    return {plugin.name: mount(load(plugin)) for plugin in scan(sys.path) if plugin.dist == "exo-cli"}


def _plain(command: Any) -> Any:
    """Its help, as that of every command: no boxes, nothing that a pipe would choke on."""
    command.rich_markup_mode = None
    for child in getattr(command, "commands", {}).values():
        _plain(child)
    return command


def load(plugin: PluginFacts) -> Any:
    """What the entry point names. Whatever goes wrong in there, an exit too, is that plugin's error."""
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
        reason = TypeError(f"it offers {kind}; exo takes a typer.Typer or a callable (argv, host)")
        raise broken(plugin, "cannot be used", reason) from reason
    return target


def broken(plugin: PluginFacts, how: str, error: BaseException) -> InternalError:
    """A plugin's failure, with whose it is and how to be rid of it."""
    summary = " ".join(f"{type(error).__name__}: {error}".split())[:300]
    hints = [f"exo plugin doctor {plugin.name}"]
    if plugin.dist and plugin.dist != PACKAGE:
        hints.append(pip_command("uninstall", plugin.dist))
    return InternalError(f"the plugin {plugin} {how}: {summary}", *hints, code="plugin", details={"dist": plugin.dist})


def _is_typer(target: object) -> bool:
    return isinstance(target, typer.Typer)


def _is_ours(error: BaseException) -> bool:
    """Errors with a meaning of their own: ours, and typer's complaints about what was typed."""
    ours = ExoError | typer.Exit | typer.Abort | typer.BadParameter.mro()[2] | BrokenPipeError | KeyboardInterrupt
    return isinstance(error, ours)


def _become(host: Host, plugin: PluginFacts, arguments: list[str]) -> NoReturn:
    # One that another hides is not what the name finds.
    found = _program_for([plugin.name, *arguments]) if plugin.standing == RUNS else None
    path, taken = found or (plugin.target, 1)
    environment = dict(os.environ, EXO_PLUGIN_API="1", EXO_BIN=sys.argv[0], EXO_COLOR=host.console.color)
    if host.chosen is not None:
        environment["EXO_ENDPOINT"] = host.chosen.address
    if host.output is not None:
        environment["EXO_OUTPUT"] = f"value=.{host.path}" if host.path else host.output.value
    sys.stdout.flush()
    for each in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and what it becomes would too
        signal.signal(each, signal.SIG_DFL)
    try:
        os.execve(path, [path, *arguments[taken - 1 :]], environment)
    except OSError as error:
        is_lost = isinstance(error, FileNotFoundError)  # it was found: what its first line names was not
        why = "what its first line names is not there" if is_lost else error.strerror
        code = cast("ExitCode", 127 if is_lost else 126)  # those of a shell
        raise FailedError(f"{path} cannot be run: {why}", f"head -n 1 {path}", exit_code=code) from None


def _program_for(words: list[str]) -> tuple[str, int] | None:
    """The program whose name takes the most of these words (`exo-foo-bar` for `foo bar`), and how many it takes."""
    plain = list(itertools.takewhile(lambda word: word.isascii() and word.isalnum(), words))
    if not plain or not is_allowed(plain[0]):
        return None
    folders = search_path()
    for count in range(len(plain), 0, -1):
        paths = (f"{folder}/exo-{'-'.join(plain[:count])}" for folder in folders)
        if path := next(filter(may_run, paths), None):
            return path, count
    return None


def probe(name: str, target: str) -> int:
    """Import one plugin and say how that went, as JSON on stdout: what `plugin doctor` runs in a process of its own."""
    plugin = next(each for each in entry_points() if (each.name, each.target) == (name, target))
    import traceback

    began, error, trace = time.perf_counter(), None, ""
    try:
        load(plugin)
    except InternalError as reason:
        error, trace = reason.message, "".join(traceback.format_exception(reason.__cause__))
    found = {"import_ms": (time.perf_counter() - began) * 1000, "error": error, "trace": trace}
    sys.stdout.write("\n" + json.dumps(found) + "\n")
    return 0


if __name__ == "__main__":
    raise SystemExit(probe(*sys.argv[1:]))
