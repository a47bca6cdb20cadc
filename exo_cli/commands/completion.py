"""`exo completion`: print or install shell completion scripts.

The scripts query exo for every completion, so they never go stale.
"""

import os
import sysconfig
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import FailedError, Host, NotFoundError, UsageError
from exo_cli.completion.table import load_command_table
from exo_cli.config.settings import option_source
from exo_cli.engine.core.hints import quote
from exo_cli.engine.system.filesystem.files import check_replaceable
from exo_cli.engine.system.software.installation import reinstall_command

app = typer.Typer(
    help="Print or install shell completion scripts.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)


class Shell(StrEnum):
    """Shells with completion support."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


# Per shell: the file name in completions/, the install path under share/, and the rc line that loads it. fish needs no
# rc line; zsh may need compinit first.
SHELL_SCRIPTS = {
    Shell.BASH: ("exo.bash", "bash-completion/completions/exo", "source {}"),
    Shell.ZSH: (
        "_exo",
        "zsh/site-functions/_exo",
        "(( $+functions[compdef] )) || {{ autoload -Uz compinit; compinit }}; source {}",
    ),
    Shell.FISH: ("exo.fish", "fish/vendor_completions.d/exo.fish", ""),
}


def _read_script(shell: Shell) -> str:
    """Return a shell's completion script, from the source checkout or else the wheel's installed data."""
    name, install_path, _ = SHELL_SCRIPTS[shell]
    checkout = Path(__file__).parents[2] / "completions"
    for path in (checkout / name, Path(sysconfig.get_path("data")) / "share" / install_path):
        if path.is_file():
            return path.read_text()
    raise NotFoundError(f"the {shell} completion script is missing from this installation", reinstall_command())


def _make_print_command(shell: Shell) -> Callable[[typer.Context], None]:
    def print_script(ctx: typer.Context) -> None:
        Host.of(ctx).console.text(_read_script(shell))

    return print_script


for _shell in Shell:
    app.command(_shell.value, help=f"Print the {_shell} completion script.")(_make_print_command(_shell))


@app.command()
def install(
    ctx: typer.Context,
    shell: Annotated[Shell | None, typer.Option("--shell", help="The same as the argument.")] = None,
    target: Annotated[Shell | None, typer.Argument(help="Target shell.", show_default="$SHELL")] = None,
) -> None:
    """Install the completion script for this user and print the line that loads it.

    Shell startup files are not modified. Add the line yourself, e.g. exo completion install >> ~/.bashrc.
    """
    host = Host.of(ctx)
    if target and shell not in (None, target) and not option_source(ctx, "shell"):
        raise UsageError(f"{target} cannot be used with --shell {shell}", f"exo completion install {target}")
    shell = target or shell or _detect_shell()
    _, install_path, rc_line = SHELL_SCRIPTS[shell]
    data_home = os.environ.get("XDG_DATA_HOME", "")
    # The XDG specification says to ignore relative paths.
    data_dir = Path(data_home) if data_home.startswith("/") else Path.home() / ".local/share"
    path = data_dir / install_path
    script = _read_script(shell)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        check_replaceable(path, script.encode().splitlines(keepends=True)[0])
        path.write_text(script)
    except OSError as error:
        raise FailedError(f"cannot write {path}: {error.strerror}", f"exo completion {shell}") from None
    load_command_table()  # Generate it now, so that the first Tab is fast.
    host.console.info(f"wrote {path}")
    if rc_line:
        host.console.info(f"add this line to {'~/.zshrc' if shell is Shell.ZSH else '~/.bashrc'}:")
        host.console.data(rc_line.format(quote(path)))


def _detect_shell() -> Shell:
    name = Path(os.environ.get("SHELL", "")).name
    if name not in set(Shell):
        message = f"{name!a} is not one of {', '.join(Shell)}" if name else "cannot detect the shell: SHELL is not set"
        raise UsageError(message, "exo completion install --shell bash")
    return Shell(name)
