"""Which hosted server gets a model. A declared server is the default, until it loses a race in `exo bench --tune`."""

from collections.abc import Collection, Mapping

from exo_cli.engine.core.adoption import ForeignServer
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.desired_state import iter_replicas
from exo_cli.engine.core.engines import ADOPTED_CARD, engine_profile, server_engine
from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.limits import UNKNOWN_CONTEXT_TOKENS
from exo_cli.engine.core.placement_options import InstanceOptions, PlacementOptions, options_of
from exo_cli.engine.core.state import State

NATIVE_ONLY_KEYS = (*options_of(InstanceOptions), "context_tokens", "min_nodes")
"""The placement options that only exo's own engines can apply. A server's command sets its own."""


def list_servers(state: State, model_ids: Collection[str], nodes: Collection[str] = ()) -> list[HostedServer]:
    """Return the servers that are declared as any of the models, on any of `nodes` (IDs or names) or else anywhere."""
    hosts = (node.facts for key, node in state.nodes.items() if not nodes or key in nodes or node.facts.name in nodes)
    return [server for facts in hosts for server in facts.servers if not {*server.model_ids}.isdisjoint(model_ids)]


def has_lost_race(state: State, server: HostedServer) -> bool:
    """Return whether an engine that is still there has beaten a server."""
    declared = {server_engine(each) for each in list_servers(state, server.model_ids)}
    for tuning in state.tunings:
        winner = tuning.faster_engine
        is_about_server = tuning.engine == server_engine(server) and tuning.model_id in server.model_ids
        if is_about_server and winner and (winner in declared or engine_profile(winner).memory != "budget"):
            return True
    return False


def has_replica(state: State, server: HostedServer) -> bool:
    """Return whether the owner has already placed a server, loaded or not."""
    return any(view.spec.engine == server_engine(server) and view.is_declared for view in iter_replicas(state))


def find_unusable_flag(options: Mapping[str, object]) -> str | None:
    """Return a flag among some placement options that only exo's own engines can apply."""
    declared = options_of(PlacementOptions)
    for key in NATIVE_ONLY_KEYS:
        if key in options and declared[key].is_set(options[key]):
            return declared[key].flag
    return None


def build_server_card(server: HostedServer, model_id: str) -> ModelCard:
    """Return a card that stands for a server until its runner has reported on it."""
    return copy_with(
        ADOPTED_CARD,
        {
            "model_id": model_id,
            "context_length": server.context_tokens or UNKNOWN_CONTEXT_TOKENS,
            "server": ForeignServer(kind="openai", n_slots=1),
        },
    )
