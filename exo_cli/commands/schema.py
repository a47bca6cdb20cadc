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
    # Some kinds were renamed after their release. Accept either name in any case, but print only the current one.
    current_names = {old_name: standard_kind(old_name) for old_name in schemas.list_kinds()}
    by_alias = dict[str, str]()
    for old_name, current_name in current_names.items():
        by_alias[current_name.lower()] = current_name
        by_alias[old_name.lower()] = current_name
    if kind is None:
        for candidate in sorted(current_names.values()):
            host.console.data(candidate)
    elif (name := by_alias.get(kind.lower())) is not None:
        host.console.text(schemas.read_schema(name))
    else:
        similar = [f"exo schema {by_alias[candidate]}" for candidate in get_close_matches(kind.lower(), by_alias, n=2)]
        raise NotFoundError(f"unknown kind {kind!a}", *(similar or ["exo schema"]))
