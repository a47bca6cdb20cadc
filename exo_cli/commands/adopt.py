"""`exo adopt`: add a model that another program already serves."""

from typing import TYPE_CHECKING, Annotated

import typer

from exo_cli.api import Client, Host, OutputOption
from exo_cli.cmdutil.adoption import adopt_model, find_models, inspect_model, parse_url, place_model, read_key
from exo_cli.engine.core.errors import ExoError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views

if TYPE_CHECKING:
    from exo_cli.engine.system.remote_server import RemoteServer

UrlArgument = Annotated[str, typer.Argument(metavar="URL", help="Address of the server, e.g. http://pc:11434.")]
ModelArgument = Annotated[
    str | None, typer.Argument(metavar="NAME", help="The model's name on the server.", show_default="its only model")
]
NameOption = Annotated[
    str | None,
    typer.Option(
        "--as",
        metavar="MODEL",
        help="Name in the cluster. The name of another model makes it a replica of that one.",
        show_default="HOST/NAME",
    ),
]
ContextOption = Annotated[
    int | None,
    typer.Option(
        "--context",
        metavar="TOKENS",
        min=1,
        max=1_000_000_000,
        help="Context length to ask of Ollama, or that of a server that reports none.",
        show_default="the server's",
    ),
]
ParallelOption = Annotated[
    int | None,
    typer.Option(metavar="N", min=1, max=1024, help="Requests to send at once.", show_default="the server's, else 1"),
]
KeyFileOption = Annotated[
    str | None, typer.Option(metavar="FILE", help="Read the server's API key from FILE (- for stdin).")
]
AllOption = Annotated[bool, typer.Option("--all", help="Adopt every chat model of the server.")]

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def adopt(
    ctx: typer.Context,
    url: UrlArgument,
    model: ModelArgument = None,
    name: NameOption = None,
    context: ContextOption = None,
    parallel: ParallelOption = None,
    api_key_file: KeyFileOption = None,
    output: OutputOption = None,
    adopts_all: AllOption = False,
) -> None:
    """Add a model that Ollama or another server runs.

    Prints the instance ID. This machine's node forwards requests to Ollama, LM Studio, llama-server, llama-swap, vLLM
    or SGLang, and reserves no memory. Adopting a model again replaces its options. To remove it, use exo delete.
    """
    from exo_cli.engine.core.ids import validate_model_name
    from exo_cli.engine.system.remote_server import RemoteServer

    host = Host.of(ctx)
    if name is not None and (problem := validate_model_name(name)):
        raise UsageError(f"--as: {problem}", "exo adopt --help")
    if adopts_all and (model or name):
        raise UsageError("--all cannot be combined with NAME or --as", "exo adopt --help")
    server = RemoteServer(url=parse_url(url), key=read_key(api_key_file), context_tokens=context)
    server = server.amend(n_slots=parallel or 1, has_fixed_slots=parallel is not None)
    with host.connect() as client:
        if adopts_all:
            _adopt_all(host, client, server)
            return
        instance = adopt_model(host, client, server.amend(model=model or ""), name)
        revision = client.call(rpc.instances())["revision"]
    host.show_field(views.INSTANCE, {"revision": revision, "item": instance}, "instance_id")


def _adopt_all(host: Host, client: Client, server: RemoteServer) -> None:
    """Adopt and print each chat model that works. Then raise the error of the first that does not."""
    server, names = find_models(server)
    instances, errors = list[rpc.Instance](), list[ExoError]()
    for name in names:
        try:
            inspected = inspect_model(host, server.amend(model=name), requires_context=False)
            instances.append(place_model(host, client, inspected, None))
        except ExoError as error:
            if error.code == "unsupported":
                host.console.info(error.message)
            else:
                host.console.info(f"warning: skipping {name!a}: {error.message}")
                errors.append(error)
    if not instances and not errors:
        raise NotFoundError(f"{server.url} has no chat model", Hint.advice("download one on the server"))
    if host.prints_default_table:
        for instance in instances:
            host.console.data(instance["instance_id"])
    else:
        host.show_list(views.INSTANCE, {"revision": client.call(rpc.instances())["revision"], "items": instances})
    if errors:
        raise errors[0]
