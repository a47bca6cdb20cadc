"""`exo schema`: print the JSON Schema of `-o json` output."""

from difflib import get_close_matches
from typing import Annotated

import typer

from exo_cli import schemas
from exo_cli.api import Host, NotFoundError
from exo_cli.engine.core.protocol.rpc.renames import standard_kind

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def schema(
    ctx: typer.Context,
    kind: Annotated[
        str | None,
        typer.Argument(
            metavar="KIND", help="Value of the document's type or kind field.", show_default="list all kinds"
        ),
    ] = None,
) -> None:
    """Print the JSON Schema of an output document, or list the document kinds."""
    host = Host.of(ctx)
    standard_names = {released: standard_kind(released) for released in schemas.list_kinds()}
    kinds = dict[str, str]()  # the standard name, by either name in lowercase
    for released, standard in standard_names.items():
        kinds[standard.lower()] = standard
        kinds[released.lower()] = standard
    if kind is None:
        for candidate in sorted(standard_names.values()):
            host.console.data(candidate)
    elif (name := kinds.get(kind.lower())) is not None:
        host.console.text(schemas.read_schema(name))
    else:
        similar = [f"exo schema {kinds[candidate]}" for candidate in get_close_matches(kind.lower(), kinds, n=2)]
        raise NotFoundError(f"unknown kind {kind!a}", *(similar or ["exo schema"]))
