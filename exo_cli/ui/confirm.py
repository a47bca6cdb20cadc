"""Confirmation prompt for irreversible actions."""

import sys

import typer

from exo_cli.engine.core.errors import UsageError
from exo_cli.ui.console import Console


def require_confirmation(console: Console, question: str, *, subject: str, hint: str) -> None:
    """Prompt with `question` and return only if the user confirms.

    Without a terminal, `subject` completes "cannot confirm whether ..." and `hint` is the command that skips the
    prompt.

    Raises:
        UsageError: stdin is not a terminal.
        typer.Exit: the user declined.
    """
    if not console.stdin_is_tty:
        raise UsageError(f"stdin is not a terminal: cannot confirm whether {subject}", hint)
    console.info(f"{question} [y/N]")
    if sys.stdin.readline().strip().lower() not in {"y", "yes"}:
        console.info("nothing was changed")
        raise typer.Exit(1)
