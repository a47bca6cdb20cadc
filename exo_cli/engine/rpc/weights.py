"""Identify what produces an answer and what ends it, and find the instances whose files have changed."""

import hashlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.chunks import Finish
from exo_cli.engine.core.errors import ConflictError, ExoError
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.limits import REASONING_CUT_WARNING
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.request_routing import reload_failed_error
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.peers import PEER_TIMEOUT_SECONDS, call_peer, gather_items, peer_address
from exo_cli.engine.store.progress import report_progress
from exo_cli.engine.store.stamps import read_version
from exo_cli.engine.system.remote_server import RemoteServer
from exo_cli.engine.system.server_probe import poll_model

POLL_SECONDS = 0.5


async def check_weights(
    node: RpcContext, instances: Iterable[Instance], *, keeps_errors: bool = False
) -> dict[str, rpc.Fault]:
    """Return the instances whose files have changed, by ID, and have them reloaded. They must get no new request.

    The nodes that stamped the cards are asked. One that does not respond cannot supply newer files either.
    With `keeps_errors`, a failed reload counts as failed while it is tried again.
    """
    instance_ids = list[str]()
    holder_ids = set[str | None]()
    for instance in instances:
        instance_ids.append(instance.instance_id)
        for card in _list_cards(instance):
            # A hub model is rarely pulled again, so its requests do not wait for a node that they would not involve.
            if not card.commit or _find_holder(card) in {node.node_id, *instance.node_ids}:
                holder_ids.add(_find_holder(card))
    params: rpc.WeightsParams = {"instance_ids": instance_ids, "keeps_errors": keeps_errors}
    request = rpc.check_weights(**params)
    faults = list[rpc.Fault]()
    if node.node_id in holder_ids:
        faults += (await check_local_weights(node, params, None))["items"]
    if peer_ids := holder_ids - {None, node.node_id}:
        peers = [peer for peer in node_items(node) if peer["node_id"] in peer_ids and peer["state"] == "alive"]
        for items in (await gather_items(node, peers, request, partial(check_local_weights, node), rpc.Fault)).values():
            faults += items
    return {fault["id"]: fault for fault in faults}


async def check_local_weights(node: RpcContext, params: rpc.WeightsParams, _emit: object) -> rpc.ListResult[rpc.Fault]:
    """List those of `instance_ids` whose files have changed on this node, and begin to reload them."""
    faults = list[rpc.Fault]()
    for instance_id in params.get("instance_ids", ()):
        if instance := node.state.instances.get(instance_id):
            if changes := await find_changes(node, instance):
                faults.append(node.reloader.start(instance, changes, keeps_error=bool(params.get("keeps_errors"))))
        elif (ending := node.state.endings.get(instance_id)) and ending.reason is DeleteReason.MOVED:
            # The caller has yet to learn of a reload.
            faults.append({"id": instance_id, "what": f"({ending.model_id}) is being replaced", "fatal": False})
    return {"revision": node.state.index, "items": faults}


async def wait_for_reloads(node: RpcContext, list_instances: Callable[[], Iterable[Instance]]) -> bool:
    """Wait until none of `list_instances()` has changed files, and return whether one had. Reports progress.

    Raises:
        BadStateError: a reload has failed.
    """
    has_waited = False
    while faults := await check_weights(node, list_instances()):
        for fault in faults.values():
            if fault["fatal"]:
                raise reload_failed_error(fault)
            await report_progress(f"{fault['id']} {fault['what']}")
        await trio.sleep(POLL_SECONDS)
        has_waited = True
    return has_waited


async def find_changes(node: RpcContext, instance: Instance) -> dict[ModelCard, str]:
    """Return the current version of each of an instance's models that has changed on this node.

    A model that is gone has not changed, and neither has one on a disk that does not respond.
    """
    changes = dict[ModelCard, str]()
    for card in _list_cards(instance):
        if _find_holder(card) != node.node_id:
            continue
        with trio.move_on_after(PEER_TIMEOUT_SECONDS):
            version = await trio.to_thread.run_sync(read_version, node.store.locations, card, abandon_on_cancel=True)
            if version and not (card.stamp and card.stamp.value == version):
                changes[card] = version
    return changes


def _list_cards(instance: Instance) -> list[ModelCard]:
    return [component.model_card for component in instance.components]


def _find_holder(card: ModelCard) -> str | None:
    """Return the node that can tell whether a model has changed. Cards from before format 9 have only an origin."""
    return card.stamp.node_id if card.stamp else card.origin


async def identify_weights(node: RpcContext, instance: Instance) -> str:
    """Return the digest, or the name and commit, of an instance's model, its own settings and any adapter.

    Raises:
        ConflictError: a local model's files are no longer those that were loaded.
    """
    if await find_changes(node, instance):
        raise ConflictError(f"the files of {instance.served_card.model_id} changed after it was loaded")
    parts = []
    for card in filter(None, (instance.model_card, instance.adapter)):
        digest = card.digest
        if card.origin and not digest:  # A node without peers places a local model without hashing it.
            digest = (await node.store.add_digest(card)).digest
        parts.append(digest or f"{card.model_id}@{card.commit or ''}")
        if card.preset:
            parts.append(hashlib.sha256(card.preset.encode()).hexdigest())
    return "+".join(parts)


async def fetch_adopted_digests(node: RpcContext, replicas: list[Instance], *, may_ask_peers: bool) -> list[str]:
    """Return what the Ollama tags of a model's replicas point to now. Silent servers and nodes are left out."""
    digests = list[object]()
    asked_node_ids = set[str]()
    for instance in replicas:
        server = instance.model_card.server
        if not server or not server.node_id or server.kind != "ollama" or server.node_id in asked_node_ids:
            continue
        with suppress(ExoError, OSError), trio.move_on_after(PEER_TIMEOUT_SECONDS / len(replicas)):
            if server.node_id == node.node_id:
                record = await trio.to_thread.run_sync(RemoteServer.load, node.paths, instance.engine)
                digests.append((await trio.to_thread.run_sync(poll_model, record, abandon_on_cancel=True)).digest)
            elif may_ask_peers:
                asked_node_ids.add(server.node_id)
                request = rpc.instances(model=instance.model_card.model_id, details=True, local=True)
                match cast("object", await call_peer(node, peer_address(node, server.node_id), request)):
                    case {"adopted_digests": list(peer_digests)}:
                        digests += peer_digests
                    case _:
                        pass
    return [digest for digest in digests if isinstance(digest, str)]


def describe_source(instance: Instance) -> rpc.AnswerSource:
    """Return what an instance's answers depend on besides its weights."""
    return {
        "context_tokens": instance.context_tokens,
        "kv_bits": instance.kv_bits,
        "adopted_model": instance.engine.partition("#")[2] if instance.is_adopted else None,
    }


def find_cut_cause(finish: Finish, max_tokens: int | None, context_tokens: int) -> str | None:
    """Return the `cut_by` of a finished request, or None if it is whole."""
    if finish.embeddings and finish.embeddings.truncated:
        return "context"
    if finish.usage.warning == REASONING_CUT_WARNING:  # The tighter of the two sets the reasoning budget.
        return "max_tokens" if max_tokens and finish.usage.prompt_tokens + max_tokens <= context_tokens else "context"
    if finish.usage.loop == "answer":
        return "loop"
    if finish.reason == "length":
        return "max_tokens" if max_tokens and finish.usage.tokens >= max_tokens else "context"
    return None
