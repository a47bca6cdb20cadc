"""`exo plugin`: list, check and run command plugins."""

import json
import subprocess
import sys
from typing import Annotated

import typer

from exo_cli.api import HeadersOption, Host, OutputOption, PluginInfo
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import InternalError, NotFoundError
from exo_cli.ui import views

app = typer.Typer(
    help="List, check and run plugins.",
    rich_markup_mode=None,
    add_completion=False,
    no_args_is_help=True,
)
IMPORT_TIMEOUT_SECONDS = 10.0
SLOW_IMPORT_MS = 200.0


def _column(header: str, key: str, *, wide: bool = False) -> views.Column:
    return views.Column(header, lambda item: views.format_cell(item.get(key)), wide=wide, elastic=key == "summary")


COLUMNS = (
    _column("PLUGIN", "name"),
    views.Column(
        "STANDING",
        views.field_formatter("standing"),
        label="STATUS",
        value_labels={"runs": "active", "not a command's name": "invalid name"},
    ),
    _column("SOURCE", "source"),
    _column("PACKAGE", "dist"),
    _column("VERSION", "version"),
    _column("TARGET", "target", wide=True),
    _column("SUMMARY", "summary"),
)
PLUGIN = views.Kind("Plugin", "plugin", "name", COLUMNS)
PLUGIN_HEALTH = views.Kind(
    "Plugin",
    "plugin",
    "name",
    (
        *COLUMNS[:4],
        _column("IMPORT", "import_said"),
        views.Column(
            "HEALTH", views.field_formatter("health"), value_labels={"well": "ok", "not looked into": "not checked"}
        ),
    ),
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
    items = [_check_plugin(plugin) for plugin in plugins]
    traces = [item.pop("trace", "") for item in items]
    for line in "".join(traces).splitlines() if name else ():
        host.console.info(line)
    host.show_list(PLUGIN_HEALTH, {"items": items}, "no plugins")
    if failed := [item["name"] for item in items if item["error"]]:
        raise InternalError(f"cannot load plugins: {', '.join(failed)}", "exo plugin list -o wide", code="plugin")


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
    matches = sorted(
        (plugin for plugin in host.plugins() if plugin.name == name), key=lambda plugin: plugin.standing == "runs"
    )
    if not matches:
        raise _unknown_plugin_error(name)
    raise typer.Exit(matches[0].run(host, words or []))


def _unknown_plugin_error(name: str) -> NotFoundError:
    return NotFoundError(f"unknown plugin {name!a}", "exo plugin list")


def _plugin_item(plugin: PluginInfo) -> Message:
    keys = ("name", "standing", "source", "dist", "version", "target", "summary")
    return {key: getattr(plugin, key) or None for key in keys}


def _check_plugin(plugin: PluginInfo) -> Message:
    result: Message = {"import_ms": None, "error": None}
    if plugin.source == "entry point":
        result |= _probe_import(plugin)
    milliseconds, error = result["import_ms"], result["error"]
    health = (
        "not looked into" if milliseconds is None else "slow to import" if milliseconds > SLOW_IMPORT_MS else "well"
    )
    return {
        **_plugin_item(plugin),
        **result,
        "import_said": "-" if milliseconds is None else f"{milliseconds:.0f} ms",
        "health": error or health,
    }


def _probe_import(plugin: PluginInfo) -> Message:
    try:
        process = subprocess.run(
            [sys.executable, "-P", "-m", "exo_cli.plugins.loader", plugin.name, plugin.target],
            capture_output=True,
            stdin=subprocess.DEVNULL,
            timeout=IMPORT_TIMEOUT_SECONDS,
            check=False,
        )
        result: Message = json.loads(process.stdout.splitlines()[-1])
    except subprocess.TimeoutExpired:
        return {"error": f"import timed out after {IMPORT_TIMEOUT_SECONDS:.0f} s"}
    except (ValueError, IndexError):
        return {"error": f"import exited with code {process.returncode}"}
    return result
