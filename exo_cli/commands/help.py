"""`exo help [TOPIC|COMMAND]`: the page about it, by `man` on a terminal, else as text."""

import shutil
import subprocess
import sysconfig
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import Host, NotFoundError
from exo_cli.engine.system.installation import reinstall_command
from exo_cli.ui.roff import plain

app = typer.Typer(rich_markup_mode=None, add_completion=False)
# In a checkout, and where the wheel puts them.
FOLDERS = (Path(__file__).parents[2] / "man", Path(sysconfig.get_path("data")) / "share/man")


@app.command("help")
def show_help(
    ctx: typer.Context,
    about: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="TOPIC|COMMAND",
            help="output, config, node start, ...",
            show_default="a list of commands and topics",
        ),
    ] = None,
) -> None:
    """Show the page about a command, or about what all commands have in common."""
    host, pages = Host.of(ctx), _pages()
    if not about:
        topics = sorted(name for name, page in pages.items() if page.suffix != ".1")
        host.console.data(f"{ctx.find_root().get_help()}\n\nTopics:\n  {'  '.join(topics)}")
        return
    name = "-".join(about).removeprefix("exo-")
    if (page := pages.get(name)) is None:
        near = [f"exo help {each}" for each in get_close_matches(name, pages, n=2)]
        itself = [f"exo {each.name} --help" for each in host.plugins() if each.name == name]
        raise NotFoundError(f"there is no page about {name!a}", *(itself or near or ["exo help"]))
    if host.console.on_terminal and (man := shutil.which("man")):
        raise typer.Exit(subprocess.run([man, str(page)], check=False).returncode)
    host.console.text(plain(page.read_text(encoding="utf-8")))


def _pages() -> dict[str, Path]:
    """Every page of this program, by its name without `exo-`."""
    folder = next((each for each in FOLDERS if (each / "man1/exo.1").is_file()), None)
    if folder is None:
        raise NotFoundError("the pages are not installed beside this program", reinstall_command())
    return {page.stem.removeprefix("exo-"): page for page in sorted(folder.glob("man[157]/exo*.[157]"))}
