"""Inspect another program's server and place one of its models, for `exo adopt` and `exo apply`."""

import re
from contextlib import suppress
from typing import TYPE_CHECKING, cast
from urllib.parse import urlsplit

from exo_cli.api import Client, Host
from exo_cli.config.input_files import read_text
from exo_cli.engine.core.errors import AuthError, ConflictError, ExoError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.protocol import rpc

if TYPE_CHECKING:
    from exo_cli.engine.system.remote_server import RemoteServer

_ROUTE = re.compile(
    r"(?:/v1|(?<=/api)/v0)(?:/(?:chat/completions|chat|completions|messages|models|responses))?$"
    r"|(?<=/api)/(?:chat|generate|ps|tags|version)$|/chat/completions$|/ui(?:/models)?$"
)
_OPEN_WEBUI_TOKENS = 10_000
"""Its built-in tools alone take about 7,000."""
_TOOL_REMEDIES = {
    "vllm": "start vLLM with --enable-auto-tool-choice and --tool-call-parser",
    "sglang": "start SGLang with --tool-call-parser",
}


def adopt_model(host: Host, client: Client, server: RemoteServer, name: str | None) -> rpc.Instance:
    """Adopt `server.model`, or else the server's only model, under `name`. Return its ready instance."""
    server, matches = find_models(server)
    if len(matches) > 1:
        command = _format_command(server)
        raise UsageError(f"NAME is missing: {_format_listing(server, matches)}", f"{command} NAME", f"{command} --all")
    server = inspect_model(host, server.amend(model=matches[0]), requires_context=True)
    return place_model(host, client, server, name)


def find_models(server: RemoteServer) -> tuple[RemoteServer, list[str]]:
    """Return the server's base address, and its names for `server.model` or for all models. Raises NotFoundError."""
    model = server.model
    server, names = _list_models(server.amend(model=""))
    matches = [each for each in names if not model or model in {each, each.removesuffix(":latest")}]
    if not matches:
        raise NotFoundError(f"model not found: {_format_listing(server, names)}", f"{_format_command(server)} NAME")
    return server, matches


def _format_listing(server: RemoteServer, names: list[str]) -> str:
    return f"{server.url} has {', '.join(map(ascii, names[:20])) or 'no models'}"


def place_model(host: Host, client: Client, server: RemoteServer, name: str | None) -> rpc.Instance:
    """Record a server on the node, replace any outdated instance of its model, and return the ready one."""
    model_id = name or derive_name(server.url, server.model)
    placed = client.call(rpc.instances(model=model_id))
    node_id = client.call(rpc.node())["item"]["node_id"]  # On another node, the same URL may be another server.
    former = [item for item in placed["items"] if item["engine"] == server.engine and node_id in item["nodes"]]
    replicas = [item for item in placed["items"] if item["instance_id"] in placed["matches"] and item not in former]
    if replicas and name is None:
        raise ConflictError(f"a model named {model_id} is already placed", f"{_format_command(server)} --as NAME")
    if replicas:
        model_id = replicas[0]["model"]

    is_unchanged = False
    with suppress(NotFoundError):
        is_unchanged = server.load(host.paths, server.engine) == server
    server.save(host.paths)
    is_current = any(item["status"] == "ready" and item["instance_id"] in placed["matches"] for item in former)
    params = {"model": model_id, "engine": server.engine, "new": not (is_unchanged and is_current)}
    instance = host.place(client, cast("rpc.PlaceParams", params))
    for item in former:
        if item["instance_id"] != instance["instance_id"]:
            client.call(rpc.delete(instance_id=item["instance_id"], **host.command_metadata()))
    instance = host.wait_until_ready(client, instance, None)
    host.console.info(f"adopted as {instance['model']}")
    return instance


def read_key(file: str | None) -> str | None:
    """Return the API key in a file, or None without one. Raises UsageError if it is malformed."""
    if file is None:
        return None
    key = read_text(file, "--api-key-file").strip()
    if not re.fullmatch(r"[!-~]{1,4096}", key):
        raise UsageError("--api-key-file: expected one key, in ASCII and without spaces", "exo adopt --help")
    return key


def parse_url(text: str) -> str:
    """Return a server's base URL, without a route. The error does not repeat it, since it may hold a password."""
    text = text.strip().partition("#/")[0]
    with suppress(ValueError):
        url = urlsplit(text if "://" in text else f"http://{text}")
        has_host = (url.hostname or "").encode("idna") and url.port != 0
        if url.scheme in {"http", "https"} and has_host and re.fullmatch(r"[\w.:/~%\[\]-]{1,1024}", text, re.ASCII):
            return url._replace(path=_ROUTE.sub("", url.path.rstrip("/"))).geturl()
    message = "URL must be http[s]://HOST[:PORT][/PATH], without a password or a query"
    raise UsageError(message, Hint("exo adopt http://pc:11434", "a key goes in --api-key-file"))


def _list_models(server: RemoteServer) -> tuple[RemoteServer, list[str]]:
    """Return `server` with its base URL, and its models' names. A final `/api` is a proxy's prefix, or else a route."""
    from exo_cli.engine.system.server_probe import list_models

    try:
        return server, list(list_models(server))
    except OSError as error:
        failure = _explain_failure(server, error)
        if urlsplit(server.url).path.endswith("/api") and not isinstance(failure, AuthError):
            return _list_models(server.amend(url=server.url.removesuffix("/api")))
        raise failure from None


def inspect_model(host: Host, server: RemoteServer, *, requires_context: bool) -> RemoteServer:
    """Return `server` with its kind and its model's limits and features, and warn about those that hinder clients."""
    from exo_cli.engine.core.placement.workloads import AGENT_CONTEXT_TOKENS
    from exo_cli.engine.system.server_probe import identify_server, run_model, take_turn

    wanted_tokens = server.context_tokens
    try:
        server = identify_server(server)
        host.console.info(f"asking the server ({server.name}) to run {server.model!a}")
        with take_turn(host.paths, server):
            server = run_model(server)
    except OSError as error:
        raise _explain_failure(server, error) from None

    n_tokens = server.context_tokens
    if n_tokens is None:
        raise UsageError("the server does not report its context", f"{_format_command(server)} --context TOKENS")
    if wanted_tokens and n_tokens < wanted_tokens and requires_context:
        message = f"--context: the server runs this model with {n_tokens} tokens, got {wanted_tokens}"
        raise UsageError(message, f"{_format_command(server)} --context {n_tokens}")
    if wanted_tokens and n_tokens != wanted_tokens:
        host.console.info(f"warning: ignoring --context: the server runs this model with {n_tokens} tokens")
    if n_tokens < AGENT_CONTEXT_TOKENS:
        clients = "coding agents and Open WebUI's tools" if n_tokens < _OPEN_WEBUI_TOKENS else "coding agents"
        remedy = "use --context 64k" if server.kind == "ollama" else "raise it on the server"
        host.console.info(f"warning: a context of {n_tokens} tokens is too small for {clients}; if possible, {remedy}")
    if "tools" in server.lacks:
        remedy = _TOOL_REMEDIES.get(server.name, "prefer a model that was trained for tools")
        host.console.info(
            f"warning: the server parses no tool calls, so exo uses its generic format; for agents, {remedy}"
        )
    return server


def _explain_failure(server: RemoteServer, error: OSError) -> ExoError:
    from ssl import SSLCertVerificationError, SSLError

    from exo_cli.engine.system.remote_server import StatusError
    from exo_cli.engine.system.server_probe import ExoServerError, NotChatModelError

    url = urlsplit(server.url)
    message = f"cannot adopt {server.url}: {error.strerror or error}"
    if isinstance(error, NotChatModelError):
        hint = Hint("exo place MODEL", "exo's own engines run embedding models")
        return UnavailableError(f"{server.model!a} is not a chat model", hint, code="unsupported")
    if isinstance(error, StatusError):
        message += f": {error.detail!a}" if error.detail else ""
        if error.status in {401, 403}:
            return AuthError(message, f"{_format_command(server)} --api-key-file FILE")
    if isinstance(error, ExoServerError):
        hint = Hint("exo cluster init", "prints the command that joins that machine to this one")
    elif server.model:  # The server has listed its models, so the address is right.
        hint = Hint.advice("the server's log may show why")
    elif isinstance(error, SSLCertVerificationError):
        hint = Hint.advice(
            "add the server's certificate to a copy of your CA bundle, and name that in SSL_CERT_FILE, for the node too"
        )
    elif url.port is None:
        ports = "Ollama's port; LM Studio has 1234, llama-server 8080, vLLM 8000 and SGLang 30000"
        hint = Hint(f"exo adopt {quote(f'http://{url.netloc}:11434')}", ports)
    elif isinstance(error, SSLError):
        hint = Hint(f"exo adopt {quote(url._replace(scheme='http').geturl())}", "if the server does not use TLS")
    elif url.path and isinstance(error, StatusError):
        hint = Hint(f"exo adopt {quote(url._replace(path='').geturl())}", "without the path")
    else:
        hint = Hint(f"curl {quote(server.url + '/v1/models')}", "the server and its firewall must admit this machine")
    return UnavailableError(message, hint)


def derive_name(url: str, model: str) -> str:
    """Return `HOST/NAME[:TAG]`. The server's name for a model may be a path, also one of Windows."""
    name, _, tag = re.split(r"[/\\]", model)[-1].removesuffix(".gguf").removesuffix(":latest").partition(":")
    parts = (urlsplit(url).hostname or "", name, tag)
    hostname, name, tag = ("-".join(re.findall(r"\w+(?:\.\w+)*", part[:64], re.ASCII)) for part in parts)
    return f"{hostname}/{name or 'model'}:{tag}".removesuffix(":")


def _format_command(server: RemoteServer) -> str:
    return " ".join(["exo adopt", *map(quote, filter(None, (server.url, server.model)))])
