"""`exo plugin`: list, check and run command plugins."""

import json
import subprocess
import sys
from typing import Annotated

import typer

from exo_cli.api import HeadersOption, Host, OutputOption, PluginInfo
from exo_cli.engine.core.errors import InternalError, NotFoundError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.system.waits import waiting_for
from exo_cli.schemas.documents import Plugin
from exo_cli.ui import views

app = typer.Typer(
    help="List, check and run plugins.",
    rich_markup_mode=None,
    add_completion=False,
    no_args_is_help=True,
)
IMPORT_TIMEOUT_SECONDS = 10.0
SLOW_IMPORT_MS = 200.0


def _column(header: str, key: str, *, wide: bool = False, may_wrap: bool = False) -> views.Column:
    return views.Column(header, views.field_formatter(key), wide=wide, elastic=may_wrap)


COLUMNS = (
    _column("PLUGIN", "name"),
    _column("STATUS", "status"),
    _column("SOURCE", "source"),
    _column("PACKAGE", "dist"),
    _column("VERSION", "version"),
    _column("TARGET", "target", wide=True),
    _column("SUMMARY", "summary", may_wrap=True),
)
PLUGIN = views.Kind("Plugin", "plugin", "name", COLUMNS)
PLUGIN_HEALTH = views.Kind(
    "Plugin", "plugin", "name", (*COLUMNS[:4], _column("IMPORT", "import_time"), _column("HEALTH", "import_status"))
)


@app.command("list")
def list_plugins(ctx: typer.Context, output: OutputOption = None, headers: HeadersOption = True) -> None:
    """List installed plugins, including shadowed ones."""
    host = Host.of(ctx)
    host.show_list(PLUGIN, {"items": [_plugin_item(plugin) for plugin in host.plugins()]}, "no plugins")


@app.command()
def doctor(
    ctx: typer.Context,
    name: Annotated[str | None, typer.Argument(metavar="PLUGIN", help="Plugin to check.", show_default="all")] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Check that each plugin can be imported.

    Each import runs in a separate process. Name a plugin to see its traceback.
    """
    host = Host.of(ctx)
    plugins = [plugin for plugin in host.plugins() if name in {None, plugin.name}]
    if name is not None and not plugins:
        raise _unknown_plugin_error(name)
    # Only an entry point is a Python module that can be imported.
    import_results = [_probe_import(plugin) if plugin.source == "entry point" else {} for plugin in plugins]
    if name:
        tracebacks = "".join(result.get("trace", "") for result in import_results)
        for line in tracebacks.splitlines():
            host.console.info(line)
    items = list(map(_health_item, plugins, import_results))
    host.show_list(PLUGIN_HEALTH, {"items": items}, "no plugins")
    if failed_names := [item["name"] for item in items if item["error"]]:
        raise InternalError(f"cannot load plugins: {', '.join(failed_names)}", "exo plugin list -o wide", code="plugin")


@app.command("exec", context_settings={"allow_interspersed_args": False})
def execute(
    ctx: typer.Context,
    name: Annotated[str, typer.Argument(metavar="PLUGIN", help="Plugin name, as shown by exo plugin list.")],
    words: Annotated[list[str] | None, typer.Argument(metavar="WORD", help="Arguments for the plugin.")] = None,
) -> None:
    """Run a plugin, even if another command shadows it.

    If several plugins share the name, runs the first shadowed one.
    """
    host = Host.of(ctx)
    matches = [plugin for plugin in host.plugins() if plugin.name == name]
    matches.sort(key=lambda plugin: plugin.status == "active")  # shadowed ones first
    if not matches:
        raise _unknown_plugin_error(name)
    raise typer.Exit(matches[0].run(host, words or []))


def _unknown_plugin_error(name: str) -> NotFoundError:
    return NotFoundError(f"unknown plugin {name!a}", "exo plugin list")


def _plugin_item(plugin: PluginInfo) -> Plugin:
    return {
        "name": plugin.name,
        "status": plugin.status,
        "source": plugin.source,
        "dist": plugin.dist or None,
        "version": plugin.version or None,
        "target": plugin.target,
        "summary": plugin.summary or None,
    }


def _health_item(plugin: PluginInfo, import_result: JsonObject) -> Plugin:
    """Build a row of `exo plugin doctor` from the result of `_probe_import`, which is empty if that was skipped."""
    milliseconds = import_result.get("import_ms")
    error = import_result.get("error")
    if milliseconds is None:
        status = "not checked"
    elif milliseconds > SLOW_IMPORT_MS:
        status = "slow to import"
    else:
        status = "ok"
    return {
        **_plugin_item(plugin),
        "import_ms": milliseconds,
        "error": error,
        "import_time": "-" if milliseconds is None else f"{milliseconds:.0f} ms",
        "import_status": error or status,
    }


@waiting_for("a plugin to load")
def _probe_import(plugin: PluginInfo) -> JsonObject:
    """Import a plugin in a subprocess. Return `import_ms`, `error` and `trace`; on a crash or timeout, only `error`."""
    try:
        process = subprocess.run(
            [sys.executable, "-P", "-m", "exo_cli.plugins.loader", plugin.name, plugin.target],
            capture_output=True,
            stdin=subprocess.DEVNULL,
            timeout=IMPORT_TIMEOUT_SECONDS,
            check=False,
        )
        result: JsonObject = json.loads(process.stdout.splitlines()[-1])
    except subprocess.TimeoutExpired:
        return {"error": f"import timed out after {IMPORT_TIMEOUT_SECONDS:.0f} s"}
    except ValueError, IndexError:
        return {"error": f"import exited with code {process.returncode}"}
    return result
