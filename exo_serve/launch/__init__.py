"""`exo launch`: run an installed coding agent, or any other program, against a model on the cluster."""

import secrets
import shlex
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from urllib.parse import urlsplit

import typer
from typer.core import TyperCommand

from exo_cli.api import (
    Client,
    EndpointOption,
    ExoError,
    Hint,
    Host,
    NotFoundError,
    UnavailableError,
    UsageError,
    chat_options,
    find_context_length,
    find_preset,
    normalize_model_name,
    quote,
    rpc,
)
from exo_serve import DEFAULT_LISTEN, require_server_packages
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.command import describe_command
from exo_serve.launch.placement import ModelRequest, find_instances, get_kv_bits, no_model_error, prepare_instance
from exo_serve.launch.script import format_script
from exo_serve.launch.settings import LOOPBACK, AgentSettings, Backend

app = typer.Typer(rich_markup_mode=None, add_completion=False)


class _LaunchCommand(TyperCommand):
    """Records how many words follow `--`, which the parser drops, in `ctx.meta["n_words_after_dashes"]`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta["n_words_after_dashes"] = len(args) - args.index("--") - 1 if "--" in args else 0
        return super().parse_args(ctx, args)


@app.command(cls=_LaunchCommand)
def launch(
    ctx: typer.Context,
    agent: Annotated[
        str, typer.Argument(metavar="AGENT", help="claude, codex, opencode or aider; or, after --, any program.")
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARG...]", help="Arguments for the agent.", show_default="none")
    ] = None,
    model: Annotated[
        str | None,
        typer.Option("--model", "-m", metavar="MODEL", help="Model to use.", show_default="the placed one, else ask"),
    ] = None,
    context_tokens: Annotated[
        int | None,
        typer.Option(
            "--context",
            metavar="TOKENS",
            min=1,
            help="Minimum context length.",
            show_default="65536, or the most that fits",
        ),
    ] = None,
    kv_bits: Annotated[
        int | None,
        typer.Option(
            metavar="BITS", help="Quantize the KV cache to 8 or 4 bits.", show_default="8 if memory is short, else none"
        ),
    ] = None,
    print_only: Annotated[
        bool, typer.Option("--print", help="Print the settings for the node's server as a shell script; start nothing.")
    ] = False,
    api_key_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="With --print, use the first API key in FILE.")
    ] = None,
    endpoint: EndpointOption = None,
) -> None:
    """Run a coding agent or any program with a model.

    Starts a node if none is running, places the model unless an instance has enough context, and serves it on a
    loopback port, to you alone, until the agent exits. The agent must be installed. Variables, arguments and
    temporary files override its saved server and model; its config files do not change. Exits with its exit code.

    exo launch -- COMMAND runs any program with the URL, key and model variables of the OpenAI, Anthropic and Ollama
    APIs, and its limits in EXO_CONTEXT_TOKENS and EXO_OUTPUT_TOKENS. On exit, a launch prints how long its requests
    took, and what cache misses cost.
    """
    host = Host.of(ctx)
    if kv_bits not in (None, 4, 8):
        raise UsageError(f"--kv-bits: expected 8 or 4, got {kv_bits}", "exo launch --help")
    if api_key_file is not None and not print_only:
        raise UsageError("--api-key-file requires --print, since a launch generates its own key", "exo launch --help")
    request = ModelRequest(
        agent=describe_command(agent),
        model=normalize_model_name(model) if model else "",  # If this is empty, the model is chosen later.
        context_tokens=context_tokens,
        kv_bits=kv_bits,
        other_options=_list_options_for_hints(host, print_only, api_key_file),  # Suggested commands repeat these.
        arguments=tuple(arguments or ()),
        configured_keys=frozenset(chat_options.list_configured_keys(ctx)),
    )
    is_after_dashes = ctx.meta["n_words_after_dashes"] > len(request.arguments)
    if agent not in AGENTS and not is_after_dashes:
        hints = "exo launch claude -m MODEL", Hint(request.format_command(), "runs any other program")
        raise UsageError(f"unknown agent {agent!a}: expected one of {', '.join(AGENTS)}", *hints)
    request.agent.check_managed_settings()
    if print_only:
        _print_script(host, request, api_key_file)
    else:
        raise typer.Exit(_run_session(host, request))


def _list_options_for_hints(host: Host, print_only: bool, api_key_file: Path | None) -> tuple[str, ...]:
    """Rebuild the command-line options that do not affect placement, so that suggested commands can repeat them."""
    options = ["--print"] if print_only else []
    if api_key_file is not None:
        options += ["--api-key-file", str(api_key_file)]
    if host.endpoint.source == "--endpoint":
        options += ["--endpoint", host.endpoint.address]
    return tuple(options)


def _run_session(host: Host, request: ModelRequest) -> int:
    """Start a node and place the model if needed, run the agent against a private server, and return its exit code."""
    agent, arguments = request.agent, request.arguments
    program = shutil.which(agent.name)
    if program is None:
        problem = "is not an executable file" if "/" in agent.name else "is not installed, or not on PATH"
        raise NotFoundError(f"{agent.name} {problem}", agent.install_command)
    # A dry run with a dummy backend reports invalid settings before a model is downloaded and loaded.
    agent.configure(Backend(url="", model=request.model, context_tokens=request.wanted_tokens), arguments, Path())
    require_server_packages("exo launch")
    from exo_serve.auth import AccessPolicy
    from exo_serve.launch.session import SessionContext, run_agent

    # This connection keeps an on-demand node running, however long the agent is silent.
    with _connect(host, request, start=True) as client:
        if not request.model:
            request = _ask_for_model(host, client, request)
        request = request.with_preset(find_preset(host, request.model, client))
        model, instances = find_instances(client, request)
        instance = prepare_instance(host, client, replace(request, model=model), instances)
        context_tokens = instance["context_tokens"]
        # The agent's requests name the model by `alias`, and the server maps `alias` back to `model`.
        alias = _choose_alias(model, instance, instances)
        backend = _describe_backend(host, alias, context_tokens, _fetch_model_info(client, model, instance))
        # Every request asks for what the agent was told, since an idle model may be evicted or get a shorter context.
        placement = {"context_tokens": context_tokens, "kv_bits": get_kv_bits(instance)}
        key = secrets.token_hex()
        policy = AccessPolicy(owner_key=key, admits_guests=False)
        server_state = SessionContext(
            host.async_client(),
            policy,
            {alias: model},
            model=alias,
            placement=placement,
            has_vision=backend.has_vision,
            is_agent=Path(agent.name).name in AGENTS,
        )

        def configure(url: str, directory: Path) -> AgentSettings:
            return agent.configure(replace(backend, url=url, api_key=key), arguments, directory)

        exit_code = run_agent(host, server_state, program, configure)
        _mention_saved_prefixes(host, client)  # Only now, because an agent may clear the screen when it starts.
        return exit_code


def _choose_alias(model: str, instance: rpc.Instance, listed: list[rpc.Instance]) -> str:
    """Return the model name for the agent: `model` if it is a preset or a `listed` short name, else the ID."""
    is_preset = model == instance.get("preset") or any(model in item.get("presets", ()) for item in listed)
    return model if is_preset else instance["model"]


def _ask_for_model(host: Host, client: Client, request: ModelRequest) -> ModelRequest:
    """Let the user pick a model, and return the request with it, or unchanged if no question was asked.

    The model's recommended options apply unless `--context` or `--kv-bits` was given.
    """
    choice = host.offer_model(client, "agent")
    if not choice:
        return request
    has_explicit_options = request.context_tokens or request.kv_bits
    if choice.options and not has_explicit_options:
        request = replace(request, **choice.options)
    return replace(request, model=choice.name)


def _mention_saved_prefixes(host: Host, client: Client) -> None:
    """Suggest `--save-prefixes` (a prefix cache on disk) unless the node has it. A marker file prevents repeats."""
    marker = host.paths.state / "save-prefixes-mentioned"
    with suppress(ExoError, OSError):
        if marker.exists() or "--save-prefixes" in client.call(rpc.node())["item"].get("options", ""):
            return
        marker.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        marker.touch()
        command = "exo node restart --save-prefixes 20GB"
        if "on_demand" in client.hello:
            command = "exo config set node.start.save-prefixes 20GB"
        explanation = "keep conversations on disk, so that they are not prefilled again after a reload"
        host.console.hint(Hint(command, explanation))


class _NodeReport(NamedTuple):
    """What the node knows about a launch. `instance` and `server` are None if there is no usable one."""

    model: str
    instance: rpc.Instance | None
    model_info: rpc.ModelInfo
    server: rpc.Server | None


def _query_node(host: Host, request: ModelRequest) -> _NodeReport:
    """Return the resolved name of the model and, if available, its instance, its info and the local server."""
    instance = None
    info = rpc.ModelInfo()
    server = None
    try:
        with _connect(host, request, start=False) as client:
            model, instances = find_instances(client, request)
            request = replace(request, model=model)
            instance = request.select_instance(instances)
            info = _fetch_model_info(client, model, instance)
            if host.endpoint.socket_path:  # The node is local.
                server = client.call(rpc.node())["item"].get("server")
    except UnavailableError:
        if not request.model:  # With a model name, the script can be written without a node.
            raise
    return _NodeReport(request.model, instance, info, server)


def _print_script(host: Host, request: ModelRequest, api_key_file: Path | None) -> None:
    """Print a shell script that runs the agent against the local node's HTTP server, or else `exo serve`.

    Nothing is started. If the server or the model is not running, tell the user which commands would start them.
    """
    request = request.with_preset(find_preset(host, request.model))
    report = _query_node(host, request)
    request = replace(request, model=report.model)  # Without --model, this fills in the placed model.
    api_key = _read_first_key(api_key_file) if api_key_file else None
    if report.server is None:
        url = f"http://{DEFAULT_LISTEN}"
    else:
        url = _get_local_url(report.server)
        api_key = api_key or _read_full_key(host, report.server)
        if url.startswith("https:"):  # The agent must trust the server's certificate.
            for hint in report.server.get("hints", ()):
                host.console.hint(hint)

    setup_commands = list[str]()
    if report.instance is None and report.model_info.get("format") == "hosted":
        place = shlex.join(["exo", "place", request.model])
        if (context_tokens := report.model_info.get("context_length", 0)) == 0:
            raise UsageError(f"the context of {request.model} is unknown until its server runs", place)
        request.check_context(context_tokens)
        setup_commands.append(place)
    elif report.instance is None:
        context_tokens = _choose_context_tokens(host, request, report.model_info)
        kv_option = ("--kv-bits", str(request.kv_bits)) if request.kv_bits else ()
        setup_commands.append(shlex.join(["exo", "place", request.model, "--context", str(context_tokens), *kv_option]))
    else:
        context_tokens = report.instance["context_tokens"]
    if report.server is None:
        key_option = ("--api-key-file", str(api_key_file)) if api_key_file else ()
        setup_commands.append(shlex.join(["exo", "serve", *key_option]))

    backend = _describe_backend(host, request.model, context_tokens, report.model_info)
    backend = replace(backend, url=url, api_key=api_key or backend.api_key)
    lines = format_script(request.agent, backend, request.arguments)
    if setup_commands:
        host.console.info(f"these settings need: {' && '.join(setup_commands)}")
    for line in lines:
        host.console.data(line)


def _choose_context_tokens(host: Host, request: ModelRequest, model_info: rpc.ModelInfo) -> int:
    """Return the wanted context length, capped at the model's maximum if that is known.

    Raises UsageError if the model's maximum, the agent's minimum and `--context` conflict.
    """
    model_max_tokens = model_info.get("context_length") or find_context_length(host, request.model)
    request.check_context(model_max_tokens)
    return min(request.wanted_tokens, model_max_tokens) if model_max_tokens else request.wanted_tokens


def _read_first_key(api_key_file: Path) -> str:
    require_server_packages("--api-key-file")
    from exo_serve.auth import GUEST_PREFIX, read_keys

    return GUEST_PREFIX.sub("", read_keys(api_key_file)[0])


def _get_local_url(server: rpc.Server) -> str:
    """Return the URL at which this machine reaches its node's server. Raises UnavailableError."""
    if "url" not in server:
        reason = f"is down: {server['error']}" if "error" in server else "is still starting"
        raise UnavailableError(f"the node's HTTP server {reason}", *server.get("hints", ()), "exo status --wait 1m")
    url = urlsplit(server["url"])
    host = {"0.0.0.0": LOOPBACK, "::": "[::1]"}.get(url.hostname or "")
    return f"http://{host}:{url.port}" if host else server["url"]  # An HTTPS server also takes HTTP on loopback.


def _read_full_key(host: Host, server: rpc.Server) -> str | None:
    """Return the server's first key that is no guest's, since a guest would share the agent's prefix cache."""
    if "api_key_file" not in server:
        return None
    from exo_serve.auth import GUEST_PREFIX, read_keys

    path = Path(server["api_key_file"])
    for key in read_keys(path):
        if not GUEST_PREFIX.match(key):
            host.console.info(f"these settings contain the first full API key in {path}")
            return key
    raise UsageError(f"{path} has only guest keys", f"openssl rand -hex 24 >> {quote(path)} && exo node restart")


def _connect(host: Host, request: ModelRequest, *, start: bool) -> Client:
    """Connect to the node. If no node is running, `start` allows starting one.

    If the request names no model and no node is running or started, raise the UsageError that asks for `--model`.
    """
    # A new node has no model yet, so start a node only if the user has named a model or can be asked for one.
    may_start = start and (bool(request.model) or host.console.can_ask)
    try:
        if may_start:
            return host.connect_and_set_up("session")
        return host.connect_or_start("session", start=False) if start else host.connect()
    except UnavailableError as error:
        if not request.model and error.details.get("reason") == "absent":  # No node is running.
            raise no_model_error(request) from None
        raise


def _fetch_model_info(client: Client, model: str, item: rpc.Instance | None) -> rpc.ModelInfo:
    """Return a model's size and capabilities, or {} if it is neither placed nor stored."""
    with suppress(ExoError):
        target = item.get("placement_id", item["model"]) if item else model
        return client.call(rpc.model_info(model=target), deadline_seconds=120)["item"]
    return {}


def _describe_backend(host: Host, name: str, context_tokens: int, info: rpc.ModelInfo) -> Backend:
    """Describe the model for an agent, leaving the URL empty. Print its effort, and warn of guessed capabilities."""
    capabilities = info.get("capabilities", [])
    has_template = "tools" in capabilities  # Every model whose chat template could be read has tools.
    if not has_template:
        vision_caveat = "" if capabilities else " and cannot see images"
        host.console.info(f"warning: cannot read the chat template of {name}; assuming that it reasons{vision_caveat}")
    efforts, default_effort = tuple(info.get("efforts", ())), info.get("default_effort")
    if default_effort:
        host.console.info(f"reasoning effort: {default_effort}, unless the agent picks another of {', '.join(efforts)}")
    return Backend(
        url="",
        model=name,
        context_tokens=context_tokens,
        has_vision="vision" in capabilities,
        can_reason="thinking" in capabilities or not has_template,
        efforts=efforts,
        default_effort=default_effort,
        n_parameters=info.get("parameters"),
    )
