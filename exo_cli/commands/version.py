"""`exo version`: print version information."""

import platform
import sys

import typer

from exo_cli import __version__
from exo_cli.api import Host, OutputOption
from exo_cli.schemas import documents
from exo_cli.ui import views

app = typer.Typer(rich_markup_mode=None, add_completion=False)
VERSION = views.Kind("Version", "version", "version", ())


@app.command()
def version(ctx: typer.Context, output: OutputOption = None) -> None:
    """Print the version. JSON output adds the Python version and platform."""
    host = Host.of(ctx)
    item: documents.Version = {
        "version": __version__,
        "python": platform.python_version(),
        "platform": f"{sys.platform}-{platform.machine()}",
    }
    host.show_outcome(VERSION, {"item": item}, f"exo {__version__}")
