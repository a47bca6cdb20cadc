"""Serve the OpenAI, Anthropic and Ollama APIs over HTTP.

This package is a command plugin. Like any third-party plugin, it depends only on `exo_cli.api`.
"""

from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import (
    EndpointOption,
    FailedError,
    Host,
    UsageError,
    check_pinned_version,
    install_command,
    is_loopback,
    normalize_model_name,
    quote,
    require_serve_scheme,
)

app = typer.Typer(rich_markup_mode=None, add_completion=False)
DEFAULT_LISTEN = "127.0.0.1:8000"


@app.command()
def serve(
    ctx: typer.Context,
    listen: Annotated[
        str,
        typer.Option(
            metavar="PORT|URL", help="Loopback port, or https://HOST:PORT or http://HOST:PORT; 0 picks a free port."
        ),
    ] = DEFAULT_LISTEN,
    api_key_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Require an API key from FILE (one per line, mode 600).")
    ] = None,
    tls_cert: Annotated[
        Path | None, typer.Option(metavar="FILE", help="PEM certificate chain for https://.", show_default="generated")
    ] = None,
    tls_key: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Private key of --tls-cert.", show_default="in that file")
    ] = None,
    allow_origin: Annotated[
        list[str] | None, typer.Option(metavar="URL", help="Allowed CORS origin, or * for any; repeatable.")
    ] = None,
    alias: Annotated[
        list[str] | None, typer.Option(metavar="NAME=MODEL", help="Define an alias for a placed model; repeatable.")
    ] = None,
    auto_place: Annotated[
        bool | None,
        typer.Option(
            "--auto-place/--no-auto-place",
            help="Let clients load, unload, pull, create and delete models.",
            show_default="on in a node's server, and without keys or origins",
        ),
    ] = None,
    endpoint: EndpointOption = None,
    supervised: Annotated[bool, typer.Option("--supervised", hidden=True)] = False,
    start: Annotated[
        bool | None,
        typer.Option(
            "--start/--no-start",
            help="Start a node on demand if none is running.",
            show_default="unless the node is a service",
        ),
    ] = None,
) -> None:
    """Serve the OpenAI, Anthropic and Ollama APIs over HTTP.

    Clients can use any placed model. With --auto-place, stored models are listed too and placed on first request, and
    Ollama clients can pull, create, copy, stop and delete models. Ctrl-C stops the server and ends running requests
    with an error.

    A non-loopback address requires API keys, and either https:// or the unencrypted http://. A guest can only run
    stored models. Guests are the keys that the file lists as guest:KEY, or without keys, this machine's other users
    and the visitors of a proxy.

    To keep a server running in the background, use exo node start --serve.
    """
    host = Host.of(ctx)
    host.interrupt_message = "stopped"
    require_server_packages("--serve" if supervised else "exo serve")
    from exo_serve.auth import AccessPolicy, load_or_create_secret, read_keys
    from exo_serve.context import ServerContext
    from exo_serve.server import parse_listen_address, run_server, run_supervised_server
    from exo_serve.tls import load_certificates

    listen = require_serve_scheme(ctx, "listen", listen)
    address = parse_listen_address(listen)
    keys = read_keys(api_key_file) if api_key_file is not None else ()
    if not keys and not is_loopback(address.host):
        raise _missing_keys_error(listen, supervised=supervised)
    aliases = dict(_parse_alias(entry) for entry in alias or ())
    directory = host.paths.data / "server"
    owner_key_file = directory / "owner-key"
    owner_key = None if keys else load_or_create_secret(owner_key_file)
    salt = load_or_create_secret(directory / "salt")
    policy = AccessPolicy(keys, frozenset(allow_origin or ()), owner_key, salt, owner_key_file)
    create_tls_context, hints = None, list[str]()
    if address.scheme == "https":
        create_tls_context, hints = load_certificates(directory, address.host, tls_cert, tls_key)
    if start is None:  # At boot, the server may come before the node's service, which would then have to take over.
        start = not host.has_node_service()
    if start and not supervised and host.selected_endpoint is None:
        # Beside a running node, the server may be a background job, so it must not ask about the GPU.
        connect = host.connect_or_start if host.paths.control_socket.exists() else host.connect_and_set_up
        ctx.with_resource(connect("server"))
    if auto_place is None:
        admits_others = bool(keys or allow_origin)
        auto_place = supervised or not admits_others
    context = ServerContext(host.async_client(), policy, aliases, auto_place, back_up_preset=host.back_up_preset)
    context.create_tls_context = create_tls_context
    if supervised:
        run_supervised_server(host, listen, context, hints, api_key_file)
    else:
        run_server(host, listen, context, hints)


def require_server_packages(command: str) -> None:
    """Raise FailedError unless the optional dependencies are installed."""
    try:
        import h11  # noqa: F401
        import hypercorn  # noqa: F401
        import prometheus_client  # noqa: F401
        import python_multipart  # noqa: F401
        import starlette  # noqa: F401
    except ImportError as error:
        raise FailedError(
            f"{command} requires {error.name}, which is not installed", install_command("serve")
        ) from None
    check_pinned_version("hypercorn")


def _missing_keys_error(listen: str, *, supervised: bool) -> UsageError:
    command = f"exo node start --serve {quote(listen)}" if supervised else "exo serve"
    return UsageError(f"listening on non-loopback address {listen} requires API keys", f"{command} --api-key-file FILE")


def _parse_alias(alias: str) -> tuple[str, str]:
    name, _, model = alias.partition("=")
    if not name or not model:
        raise UsageError(f"invalid --alias {alias!a}: expected NAME=MODEL", "exo serve --alias gpt=smollm2")
    return name, normalize_model_name(model)
