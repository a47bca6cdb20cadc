"""`exo completion`: print a shell's completion script, or put it where that shell finds it.

The scripts hold no knowledge of commands: they ask the program at every TAB, so they never grow old.
"""

import os
import shlex
import sysconfig
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import FailedError, Host, NotFoundError, UsageError
from exo_cli.engine.system.installation import reinstall_command

app = typer.Typer(
    help="Print the completion script of a shell, or install it.",
    rich_markup_mode=None,
    add_completion=False,
    no_args_is_help=True,
)


class Shell(StrEnum):
    """The shells that have a script."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


# The script in the checkout's completions/, where the wheel puts it below the prefix's share/ and we below the user's,
# and the line that has a shell read it from there; fish needs none. zsh's own completion may not be on yet.
PLACES = {
    Shell.BASH: ("exo.bash", "bash-completion/completions/exo", "source {}"),
    Shell.ZSH: (
        "_exo",
        "zsh/site-functions/_exo",
        "(( $+functions[compdef] )) || {{ autoload -Uz compinit; compinit }}; source {}",
    ),
    Shell.FISH: ("exo.fish", "fish/vendor_completions.d/exo.fish", ""),
}


def _script(shell: Shell) -> str:
    name, place, _ = PLACES[shell]
    checkout = Path(__file__).parents[2] / "completions"
    for path in (checkout / name, Path(sysconfig.get_path("data")) / "share" / place):
        if path.is_file():
            return path.read_text()
    raise NotFoundError(f"the script for {shell} is not installed beside this program", reinstall_command())


def _printing(shell: Shell) -> Callable[[typer.Context], None]:
    def print_script(ctx: typer.Context) -> None:
        Host.of(ctx).console.text(_script(shell))

    return print_script


for each in Shell:
    app.command(each.value, help=f"Print the script for {each}.")(_printing(each))


@app.command()
def install(
    ctx: typer.Context,
    shell: Annotated[Shell | None, typer.Option("--shell", help="For which shell.", show_default="yours")] = None,
) -> None:
    """Write the script into a folder of yours, and print the line that has your shell read it.

    No other file is touched: the line is yours to add, as with exo completion install >> ~/.bashrc.
    """
    host = Host.of(ctx)
    shell = shell or _own_shell()
    _, place, line = PLACES[shell]
    shares = os.environ.get("XDG_DATA_HOME", "")
    # A relative one is to be ignored, says the specification.
    path = (Path(shares) if shares.startswith("/") else Path.home() / ".local/share") / place
    text = _script(shell)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    except OSError as error:
        raise FailedError(f"{path} cannot be written: {error.strerror}", f"exo completion {shell}") from None
    host.console.say(f"written: {path}")
    if line:
        host.console.say(f"this line in {'~/.zshrc' if shell is Shell.ZSH else '~/.bashrc'} has {shell} read it:")
        host.console.data(line.format(shlex.quote(str(path))))


def _own_shell() -> Shell:
    name = Path(os.environ.get("SHELL", "")).name
    if name not in set(Shell):
        what = f"{name!a} is none of {', '.join(Shell)}" if name else "SHELL does not say which shell is yours"
        raise UsageError(what, "exo completion install --shell bash")
    return Shell(name)
