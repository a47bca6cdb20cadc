"""Decide whether a request to place a model goes to a hosted server."""

from collections.abc import Sequence
from typing import NamedTuple, cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.desired_state import iter_replicas
from exo_cli.engine.core.engines import HOSTED, engine_name, server_engine
from exo_cli.engine.core.errors import ExoError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.core.placement.engines import AUTO
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.server_choice import (
    build_server_card,
    find_unusable_flag,
    has_lost_race,
    has_replica,
    list_servers,
)
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.catalog_names import choose_default_id
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.store.catalogue import list_model_ids
from exo_cli.engine.system.server_file import format_edit_hint, mentions_model


class ServerChoice(NamedTuple):
    """The engine and the card of a server's instance, and the request's parameters as they apply to it."""

    engine: str
    card: ModelCard
    params: rpc.PlaceParams


async def choose_server(node: RpcContext, name: str, params: rpc.PlaceParams) -> ServerChoice | None:
    """Return the server for a request, or None if it is for exo's own engines.

    Raises ExoError if its entry in `servers.toml` is invalid, or if it names a server that cannot take it.
    """
    engine = node.engine_name(params.get("engine"))
    if engine != AUTO and engine_name(engine) != HOSTED:
        return None
    try:
        await node.publish_servers()
    except ExoError:  # A mistake in the file must not hold up the models that it does not concern.
        if engine != AUTO or await trio.to_thread.run_sync(mentions_model, node.paths.servers_file, name):
            raise
    state = node.state
    placed_from_path = (view.served_card.model_id for view in iter_replicas(state) if view.served_card.path == name)
    model_ids = [*list_model_ids(name), *placed_from_path]
    without_context = cast("rpc.PlaceParams", {key: value for key, value in params.items() if key != "context_tokens"})
    # The context that an inference request asks for does not rule out a server.
    unusable_flag = find_unusable_flag(without_context if params.get("again") else params)
    if engine == AUTO:
        servers = _list_default_servers(state, model_ids, params)
        if not servers or unusable_flag:
            return None
    else:
        servers = _list_named_servers(state, model_ids, engine, params)
        if not servers:
            hint = Hint(format_edit_hint(node.paths.servers_file), "on the machine that has the server")
            raise NotFoundError(f"no node's servers.toml declares {engine!a} as {name!a}", hint)
        if unusable_flag and params.get("planned_at") is None:  # A saved plan states the context that it had.
            hint = Hint(f"exo place {quote(name)} --engine {HOSTED}", "its command in servers.toml sets its options")
            raise UsageError(f"{unusable_flag} does not apply to a hosted server", hint)
    server = servers[0]
    card = build_server_card(server, await _choose_model_id(node, name, model_ids, server))
    return ServerChoice(server_engine(server), card, without_context)


def _list_named_servers(
    state: State, model_ids: Sequence[str], engine: str, params: rpc.PlaceParams
) -> list[HostedServer]:
    """Return the servers that `--engine` can mean. If the requested nodes have none, placement says so."""
    declared = list_servers(state, model_ids, params.get("nodes") or ()) or list_servers(state, model_ids)
    return [each for each in declared if engine in {HOSTED, server_engine(each)}]


def _list_default_servers(state: State, model_ids: Sequence[str], params: rpc.PlaceParams) -> list[HostedServer]:
    """Return the servers that may take a request which names no engine."""
    if params.get("capability") not in {None, "completion"}:
        return []
    servers = list_servers(state, model_ids, params.get("nodes") or ())
    if params.get("new"):
        servers = [each for each in servers if not has_replica(state, each)]
    return [each for each in servers if not has_lost_race(state, each)]


async def _choose_model_id(node: RpcContext, name: str, model_ids: Sequence[str], server: HostedServer) -> str:
    """Return the format of a catalog name that the model's other replicas have, or would get."""
    candidates = [model_id for model_id in model_ids if model_id in server.model_ids]
    for view in iter_replicas(node.state):
        if view.served_card.model_id in candidates:
            return view.served_card.model_id
    default_id = await choose_default_id(node, name)
    return default_id if default_id in candidates else candidates[0]
