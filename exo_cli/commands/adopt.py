"""`exo adopt`: add a model that another program already serves."""

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, cast
from urllib.parse import urlsplit

import typer

from exo_cli.api import Host, OutputOption
from exo_cli.config.input_files import read_text
from exo_cli.engine.core.errors import AuthError, ConflictError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.hints import Hint, quote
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
) -> None:
    """Add a model that Ollama or another server runs.

    Prints the instance ID. This machine's node forwards requests to Ollama, LM Studio, llama-server or vLLM, and
    reserves no memory. Adopting a model again replaces its options. To remove it, use exo delete.
    """
    from exo_cli.engine.core.ids import validate_model_name
    from exo_cli.engine.system.remote_server import RemoteServer

    host = Host.of(ctx)
    if name is not None and (problem := validate_model_name(name)):
        raise UsageError(f"--as: {problem}", "exo adopt --help")
    server = RemoteServer(url=_parse_url(url), key=_read_key(api_key_file), model=model or "", context_tokens=context)
    with host.connect() as client:
        server = _inspect_server(host, server)
        server = server.model_copy(update={"n_slots": parallel or server.n_slots})

        model_id = name or _derive_name(server)
        placed = client.call(rpc.instances(model=model_id))
        former = [item for item in placed["items"] if item["engine"] == server.engine]
        replicas = [item for item in placed["items"] if item["instance_id"] in placed["matches"] and item not in former]
        if replicas and name is None:
            raise ConflictError(f"a model named {model_id} is already placed", f"{_format_command(server)} --as NAME")
        if replicas:
            model_id = replicas[0]["model"]

        is_unchanged = False
        with suppress(NotFoundError):
            is_unchanged = RemoteServer.load(host.paths, server.engine) == server
        server.save(host.paths)
        is_current = any(item["status"] == "ready" and item["instance_id"] in placed["matches"] for item in former)
        params = {"model": model_id, "engine": server.engine, "new": not (is_unchanged and is_current)}
        instance = host.place(client, cast("rpc.PlaceParams", params))
        for item in former:
            if item["instance_id"] != instance["instance_id"]:
                client.call(rpc.delete(instance_id=item["instance_id"], **host.command_metadata()))
        instance = host.wait_until_ready(client, instance, None)
        revision = client.call(rpc.instances())["revision"]
    host.show_field(views.INSTANCE, {"revision": revision, "item": instance}, "instance_id")


def _read_key(file: str | None) -> str | None:
    if file is None:
        return None
    key = read_text(file, "--api-key-file").strip()
    if not re.fullmatch(r"[!-~]{1,4096}", key):
        raise UsageError("--api-key-file: expected one key, in ASCII and without spaces", "exo adopt --help")
    return key


def _parse_url(text: str) -> str:
    """Return a server's base URL, without `/v1`. The error does not repeat it, since it may hold a password."""
    with suppress(ValueError):
        url = urlsplit(text if "://" in text else f"http://{text}")
        has_host = (url.hostname or "").encode("idna") and url.port != 0
        if url.scheme in {"http", "https"} and has_host and re.fullmatch(r"[\w.:/~%\[\]-]{1,1024}", text, re.ASCII):
            return url.geturl().rstrip("/").removesuffix("/v1")
    message = "URL must be http[s]://HOST[:PORT][/PATH], without a password or a query"
    raise UsageError(message, Hint("exo adopt http://pc:11434", "a key goes in --api-key-file"))


def _inspect_server(host: Host, server: "RemoteServer") -> "RemoteServer":
    """Return `server` with its kind, the full name of its model, and that model's limits."""
    from exo_cli.engine.system.remote_server import StatusError
    from exo_cli.engine.system.server_probe import detect_kind, list_models, read_limits

    wanted_tokens = server.context_tokens
    try:
        names = list(list_models(server))
        matches = [name for name in names if server.model in {"", name, name.removesuffix(":latest")}]
        if len(matches) != 1:
            listing = f"{server.url} has {', '.join(map(ascii, names[:20])) or 'no models'}"
            hint = f"exo adopt {quote(server.url)} NAME"
            if matches:
                raise UsageError(f"NAME is missing: {listing}", hint)
            raise NotFoundError(f"model not found: {listing}", hint)
        server = server.model_copy(update={"model": matches[0]})
        server = server.model_copy(update={"kind": detect_kind(server)})
        host.console.info(f"asking the server ({server.kind}) to run {server.model!a}")
        server = read_limits(server)
    except StatusError as error:
        message = f"cannot adopt {server.url}: {error}" + (f": {error.detail!a}" if error.detail else "")
        if error.status in {401, 403}:
            raise AuthError(message, f"{_format_command(server)} --api-key-file FILE") from None
        raise UnavailableError(message, Hint(_format_command(server), "first check the server's log")) from None
    except OSError as error:
        hint = Hint(f"curl {quote(server.url + '/v1/models')}", "the server and its firewall must admit this machine")
        raise UnavailableError(f"cannot adopt {server.url}: {error.strerror or error}", hint) from None

    n_tokens = server.context_tokens or wanted_tokens
    if n_tokens is None:
        raise UsageError("the server does not report its context", f"{_format_command(server)} --context TOKENS")
    if wanted_tokens and n_tokens < wanted_tokens:
        message = f"--context: the server runs this model with {n_tokens} tokens, got {wanted_tokens}"
        raise UsageError(message, f"{_format_command(server)} --context {n_tokens}")
    if wanted_tokens and n_tokens > wanted_tokens:
        host.console.info(f"warning: ignoring --context: the server runs this model with {n_tokens} tokens")
    return server.model_copy(update={"context_tokens": n_tokens})


def _derive_name(server: "RemoteServer") -> str:
    """Return `HOST/NAME[:TAG]`. The server's name for a model may be a path, also one of Windows."""
    name, _, tag = re.split(r"[/\\]", server.model)[-1].removesuffix(".gguf").removesuffix(":latest").partition(":")
    parts = (urlsplit(server.url).hostname or "", name, tag)
    hostname, name, tag = ("-".join(re.findall(r"\w+(?:\.\w+)*", part[:64], re.ASCII)) for part in parts)
    return f"{hostname}/{name or 'model'}:{tag}".removesuffix(":")


def _format_command(server: "RemoteServer") -> str:
    return " ".join(["exo adopt", *map(quote, filter(None, (server.url, server.model)))])
