"""`exo launch`: run an installed coding agent against a model on the cluster."""

import shlex
import shutil
from typing import Annotated

import typer

from exo_cli.api import (
    Client,
    EndpointOption,
    Host,
    InfeasibleError,
    NotFoundError,
    UnavailableError,
    UsageError,
    normalize_model_name,
    rpc,
)
from exo_serve import DEFAULT_LISTEN, require_server_packages
from exo_serve.launch.agents import AGENTS, Backend

app = typer.Typer(rich_markup_mode=None, add_completion=False)
DEFAULT_CONTEXT_TOKENS = 65_536
"""With 32,768 tokens, Claude Code compacts after every tool call and soon gives up."""


@app.command()
def launch(
    ctx: typer.Context,
    agent: Annotated[str, typer.Argument(metavar="AGENT", help="claude, codex, opencode or aider.")],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARG...]", help="Arguments for the agent.", show_default="none")
    ] = None,
    model: Annotated[
        str | None,
        typer.Option("--model", "-m", metavar="MODEL", help="Model to use.", show_default="the only placed model"),
    ] = None,
    context: Annotated[
        int | None,
        typer.Option(
            metavar="TOKENS", min=1, help="Minimum context length.", show_default="65536, or the model's maximum"
        ),
    ] = None,
    print_only: Annotated[
        bool, typer.Option("--print", help="Print the settings for exo serve as a shell script, and start nothing.")
    ] = False,
    endpoint: EndpointOption = None,
) -> None:
    """Run a coding agent with a model on the cluster.

    Starts a node if none is running, places the model unless an instance has enough context, and serves it on a
    private loopback port until the agent exits. The agent must be installed. It is configured through variables and
    arguments only, so its config files do not change. Exits with the agent's exit code.
    """
    host = Host.of(ctx)
    if agent not in AGENTS:
        raise UsageError(f"unknown agent {agent!a}: expected one of {', '.join(AGENTS)}", "exo launch claude -m MODEL")
    model = normalize_model_name(model) if model else None
    if print_only:
        settings = AGENTS[agent].configure(_predict_backend(host, agent, model, context))
        for name, value in settings.variables.items():
            host.console.data(f"export {name}={shlex.quote(value)}")
        host.console.data(shlex.join([agent, *settings.arguments, *(arguments or ())]))
        return
    if (program := shutil.which(agent)) is None:
        raise NotFoundError(f"{agent} is not installed, or not on PATH", AGENTS[agent].install_command)
    require_server_packages("exo launch")
    from exo_serve.launch.session import SessionContext, run_agent

    # A node that is started here exits when this connection closes.
    with _connect(host, agent, model) as client:
        name, context_tokens = _prepare_model(host, client, agent, model, context)
        minimum = min(context_tokens, context or DEFAULT_CONTEXT_TOKENS)
        server = SessionContext(host.async_client(), aliases={name: model or name}, model=name, context_tokens=minimum)
        code = run_agent(
            host,
            server,
            program,
            arguments or (),
            lambda url: AGENTS[agent].configure(Backend(url, name, context_tokens)),
        )
    raise typer.Exit(code)


def _connect(host: Host, agent: str, model: str | None, *, start: bool = True) -> Client:
    try:
        return host.connect_or_start("session", start=start and model is not None)
    except UnavailableError as error:
        if model is None and error.details.get("reason") == "absent":
            raise _no_model_error(agent) from None
        raise


def _no_model_error(agent: str) -> UsageError:
    return UsageError("no model is placed, so --model is required", f"exo launch {agent} -m MODEL", "exo models fit")


def _find_instances(client: Client, agent: str, model: str | None) -> tuple[str, list[rpc.Instance]]:
    """Return the model to use and its instances, longest context first."""
    reply = client.call(rpc.instances(model=model) if model else rpc.instances())
    if model is None:
        instances = [item for item in reply["items"] if "completion" in item.get("capabilities", ["completion"])]
        names = sorted({item["model"] for item in instances})
        if not names:
            raise _no_model_error(agent)
        if len(names) > 1:
            hint = f"exo launch {agent} -m {shlex.quote(names[0])}"
            raise UsageError(f"multiple models are placed: {', '.join(names)}", hint, code="several_models")
        model = names[0]
    else:
        instances = [item for item in reply["items"] if item["instance_id"] in reply.get("matches", ())]
    return model, sorted(instances, key=lambda item: -item["context_tokens"])


def _predict_backend(host: Host, agent: str, model: str | None, context: int | None) -> Backend:
    """Describe what `exo serve` would offer on its default address."""
    instances = list[rpc.Instance]()
    try:
        with _connect(host, agent, model, start=False) as client:
            model, instances = _find_instances(client, agent, model)
    except UnavailableError:
        if model is None:
            raise
    placed_tokens = instances[0]["context_tokens"] if instances else 0
    context_tokens = max(placed_tokens, context or 0) or DEFAULT_CONTEXT_TOKENS
    place = "" if placed_tokens == context_tokens else f"exo place {shlex.quote(model)} --context {context_tokens} && "
    host.console.info(f"these settings need: {place}exo serve")
    return Backend(f"http://{DEFAULT_LISTEN}", model, context_tokens)


def _prepare_model(host: Host, client: Client, agent: str, model: str | None, context: int | None) -> tuple[str, int]:
    """Wait for an instance with enough context, placing one if needed. Return its served name and context length."""
    model, instances = _find_instances(client, agent, model)
    wanted_tokens = context or DEFAULT_CONTEXT_TOKENS
    try:
        item = _find_or_place(host, client, agent, model, instances, wanted_tokens)
    except UsageError as error:
        if context or not isinstance(max_tokens := error.details.get("context_length"), int):
            raise
        host.console.info(f"warning: {model} supports only {max_tokens} tokens of context; agents need {wanted_tokens}")
        item = _find_or_place(host, client, agent, model, instances, max_tokens)
    if "completion" not in item.get("capabilities", ["completion"]):
        raise UsageError(f"{model} is not a chat model", "exo models search instruct")
    if item.get("status") != "ready":
        item = host.wait_until_ready(client, item, None)
    is_preset = model == item.get("preset") or model in item.get("presets", ())
    return model if is_preset else item["model"], item["context_tokens"]


def _find_or_place(
    host: Host, client: Client, agent: str, model: str, instances: list[rpc.Instance], context_tokens: int
) -> rpc.Instance:
    if instances and instances[0]["context_tokens"] >= context_tokens:
        return instances[0]
    try:
        return host.place(client, {"model": model, "context_tokens": context_tokens, "evict": True})
    except InfeasibleError as error:
        hints = [
            f"exo delete {item['instance_id']}  # its context is only {item['context_tokens']}" for item in instances
        ]
        shorter = instances[0]["context_tokens"] if instances else context_tokens // 2
        error.hints = (*hints, f"exo launch {agent} -m {shlex.quote(model)} --context {shorter}", *error.hints)
        raise
