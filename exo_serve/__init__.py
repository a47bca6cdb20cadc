"""Answer clients of OpenAI, Anthropic and Ollama over HTTP.

The models of the cluster behind HTTP. It is the first plugin: it uses what every other package can use, `exo_cli.api`,
and nothing else of exo.
"""

from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import EndpointOption, FailedError, Host, UsageError, install_command

app = typer.Typer(rich_markup_mode=None, add_completion=False)
LISTEN = "127.0.0.1:8000"


@app.command()
def serve(
    ctx: typer.Context,
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Where to listen; port 0 takes a free one.")
    ] = LISTEN,
    api_key_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Keys that clients have to send, one a line; mode 600.")
    ] = None,
    allow_origin: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="Pages of a browser that may ask; repeatable; * for all.")
    ] = None,
    alias: Annotated[
        list[str] | None, typer.Option(metavar="NAME=MODEL", help="Another name for a placed model; repeatable.")
    ] = None,
    auto_place: Annotated[bool, typer.Option("--auto-place", help="Place a model when it is first asked for.")] = False,
    endpoint: EndpointOption = None,
) -> None:
    """Answer clients of OpenAI, Anthropic and Ollama over HTTP.

    They get the models that are placed; with --auto-place any other one is placed when it is first asked for, as exo
    chat does it. It listens on this machine only, unless there are keys. It ends with Ctrl-C; answers that are open are
    told so.
    """
    host = Host.of(ctx)
    host.interrupted = "stopped"
    try:
        # Only to see whether they are there.
        import h11  # noqa: F401
        import prometheus_client  # noqa: F401
    except ImportError as error:
        raise FailedError(f"exo serve needs {error.name}, which is not there", install_command("serve")) from None
    from exo_serve.auth import Gate, read_keys
    from exo_serve.context import Desk
    from exo_serve.server import run

    keys = read_keys(api_key_file) if api_key_file is not None else ()
    names = dict(_pair(each) for each in alias or ())
    desk = Desk(host.asynchronous(), Gate(keys, frozenset(allow_origin or ())), names, places=auto_place)
    run(host, listen, desk)


def _pair(alias: str) -> tuple[str, str]:
    name, _, model = alias.partition("=")
    if not name or not model:
        raise UsageError(f"--alias {alias!a} is not NAME=MODEL", "exo serve --alias gpt=smollm2")
    return name, model
