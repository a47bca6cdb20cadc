"""`exo schema`: print the JSON Schema of `-o json` output."""

from difflib import get_close_matches
from typing import Annotated

import typer

from exo_cli import schemas
from exo_cli.api import Host, NotFoundError

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def schema(
    ctx: typer.Context,
    kind: Annotated[
        str | None,
        typer.Argument(metavar="KIND", help="Value of the document's kind field.", show_default="list all kinds"),
    ] = None,
) -> None:
    """Print the JSON Schema of an output document, or list the document kinds."""
    host = Host.of(ctx)
    by_lowercase = {name.lower(): name for name in schemas.list_kinds()}
    if kind is None:
        for candidate in by_lowercase.values():
            host.console.data(candidate)
    elif (name := by_lowercase.get(kind.lower())) is not None:
        host.console.text(schemas.read_schema(name))
    else:
        similar = [f"exo schema {by_lowercase[match]}" for match in get_close_matches(kind.lower(), by_lowercase, n=2)]
        raise NotFoundError(f"unknown kind {kind!a}", *(similar or ["exo schema"]))
