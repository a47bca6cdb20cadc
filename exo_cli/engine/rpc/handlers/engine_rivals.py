"""The other engines against which `exo bench --tune` races an instance: hosted servers, and exo's own."""

from contextlib import suppress
from typing import NamedTuple

import trio

from exo_cli.engine.core.desired_state import list_model_instances
from exo_cli.engine.core.engines import server_engine
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, choose_plan, without_instances
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.engines import AUTO
from exo_cli.engine.core.placement_options import PlacementOptions, option_values
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.model_specs import widen_spec
from exo_cli.engine.core.scheduler.placement_request import choose_variant
from exo_cli.engine.core.scheduler.server_choice import find_unusable_flag, list_servers
from exo_cli.engine.core.scheduler.tuning import Rival, build_rival
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.instances import cards_without_digest
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver, ResolvedPlacement, plan_in_thread


class EngineRival(NamedTuple):
    """A rival, and the command that declares its engine."""

    rival: Rival
    command: PlaceInstance


async def list_engine_rivals(node: RpcContext, instance: Instance) -> list[EngineRival]:
    """Return the engines that could replace a model's only replica, within what its owner has declared."""
    await node.publish_servers()
    model_id = instance.served_card.model_id
    spec = widen_spec(node.state, instance)
    is_free = "engine" not in spec.stated and not find_unusable_flag(option_values(spec, PlacementOptions))
    is_alone = len(list_model_instances(node.state, model_id)) == 1
    if not is_free or not is_alone or instance.is_adopted or instance.placement.is_resized:
        return []
    resolver = PlacementResolver(node)
    # Other engines are planned while this one still holds the memory.
    params: rpc.PlaceParams = {"model": model_id, "nodes": list(spec.nodes), "force": True}
    engines = dict.fromkeys(map(server_engine, list_servers(node.state, [model_id], spec.nodes)))
    requests = [await resolver.resolve({**params, "engine": each}) for each in engines if each != instance.engine]
    if instance.is_foreign:
        with suppress(ExoError):  # Only the server has a model of this name.
            requests.append(await resolver.resolve_native(model_id, {**params, "engine": AUTO}))
    rivals = list[EngineRival]()
    for resolved in requests:
        command = await plan_in_thread(node, _choose_command, instance, resolved)
        command = await resolver.check_models(command)
        if len(node.state.nodes) > 1:  # Peers fetch a local model by its digest.
            hashed = {key: await node.store.add_digest(card) for key, card in cards_without_digest(command).items()}
            command = copy_with(command, hashed)
        rival = await plan_in_thread(node, _plan_rival, instance, command)
        if rival is None:
            continue
        may_be_stored = rival.download_bytes > 0 and rival.instance.node_ids == (node.node_id,)
        path = await trio.to_thread.run_sync(node.store.find, command.model_card, None) if may_be_stored else None
        if path:
            rival = rival._replace(download_bytes=0)  # The log knows only the files that an instance has used.
        rivals.append(EngineRival(rival, command))
    return rivals


def _choose_command(state: State, instance: Instance, resolved: ResolvedPlacement) -> PlaceInstance:
    request = resolved.request.amend(force=False)
    return choose_variant(without_instances(state, [instance]), request).command


def _plan_rival(state: State, instance: Instance, command: PlaceInstance) -> Rival | None:
    state = without_instances(state, [instance])
    plan = choose_plan(state, command)
    if not isinstance(plan, Plan) or command.model_card.model_id != instance.model_card.model_id:
        return None
    return build_rival(state, instance, default_context_plan(plan))
