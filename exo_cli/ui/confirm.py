"""Consent: a question before something that cannot be taken back."""

import sys

import typer

from exo_cli.engine.core.errors import UsageError
from exo_cli.ui.console import Console


def ask(console: Console, question: str, *, about: str, unasked: str) -> None:
    """Go on only if a person says yes; `about` names the matter, `unasked` is the command that does without.

    Raises:
        UsageError: nobody is there to be asked.
        typer.Exit: they said no.
    """
    if not console.is_typed:
        raise UsageError(f"nobody can be asked whether {about}", unasked)
    console.say(f"{question} [y/N]")
    if sys.stdin.readline().strip().lower() not in {"y", "yes"}:
        console.say("nothing was changed")
        raise typer.Exit(1)
