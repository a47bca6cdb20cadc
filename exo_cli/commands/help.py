"""`exo help`: show a manual page, through `man` on a terminal and as plain text otherwise."""

import shutil
import subprocess
import sysconfig
from collections.abc import Iterable
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import FailedError, Host, NotFoundError, UsageError
from exo_cli.commands import ALIASES
from exo_cli.engine.system.software.installation import reinstall_command
from exo_cli.ui.roff import roff_to_text

app = typer.Typer(rich_markup_mode=None, add_completion=False)
# The source checkout, then the wheel's install location.
MAN_DIRS = (Path(__file__).parents[2] / "man", Path(sysconfig.get_path("data")) / "share/man")


@app.command("help")
def show_help(
    ctx: typer.Context,
    about: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="TOPIC|COMMAND",
            help="Topic or command, e.g. output or node start.",
            show_default="a list of commands and topics",
        ),
    ] = None,
    install: Annotated[
        bool, typer.Option("--install", help="Link the pages into ~/.local/share/man, for man.")
    ] = False,
) -> None:
    """Show the manual page for a command or topic."""
    host = Host.of(ctx)
    pages = _find_man_pages()
    if install:
        if about:
            raise UsageError("--install takes no topic", "exo help --install")
        _link_pages(host, pages.values())
        return
    pages = {name: page for name, page in pages.items() if name not in ALIASES}  # An alias gets its command's page.
    if not about:
        topics = sorted(name for name, page in pages.items() if page.suffix != ".1")  # Section 1 has the commands.
        host.console.data(f"{ctx.find_root().get_help()}\n\nTopics:\n  {'  '.join(topics)}")
        return
    name = "-".join(about).removeprefix("exo-")
    is_alias = name in ALIASES and all(plugin.name != name for plugin in host.plugins())  # A plugin shadows an alias.
    if is_alias:
        name = ALIASES[name].replace(" ", "-")
    if (page := pages.get(name)) is None:
        raise NotFoundError(f"no manual page for {name!a}", *_suggest_help(host, name, pages))
    if host.console.on_terminal and (man := shutil.which("man")):
        raise typer.Exit(subprocess.run([man, str(page)], check=False).returncode)
    host.console.text(roff_to_text(page.read_text(encoding="utf-8")))


def _link_pages(host: Host, pages: Iterable[Path]) -> None:
    """Link the pages to where `man` looks if ~/.local/bin is on the PATH. Unlike pipx, uv does not."""
    directory = Path.home() / ".local/share/man"
    try:
        for page in pages:
            link = directory / page.parent.name / page.name
            link.parent.mkdir(parents=True, exist_ok=True)
            if link.is_symlink() and (not link.exists() or b'"exo Manual"' in link.read_bytes()):  # Not another exo.
                link.unlink()
            if not link.exists():
                link.symlink_to(page)
    except OSError as error:
        raise FailedError(f"cannot write to {directory}: {error.strerror}", "exo help") from None
    host.console.info(f"linked the manual pages into {directory}")


def _suggest_help(host: Host, name: str, pages: dict[str, Path]) -> list[str]:
    """Suggest the --help of a plugin called `name`, or else pages with a similar name, or else the list of topics."""
    spelling_hints = [f"exo help {candidate}" for candidate in get_close_matches(name, pages, n=2)]
    plugin_hints = [f"exo {plugin.name} --help" for plugin in host.plugins() if plugin.name == name]
    return plugin_hints or spelling_hints or ["exo help"]


def _find_man_pages() -> dict[str, Path]:
    directory = next((path for path in MAN_DIRS if (path / "man1/exo.1").is_file()), None)
    if directory is None:
        raise NotFoundError("the manual pages are missing from this installation", reinstall_command())
    return {page.stem.removeprefix("exo-"): page for page in sorted(directory.glob("man[157]/exo*.[157]"))}
