"""Identify what produces an answer and what ends it, so that a client can tell when its saved answers are stale."""

from contextlib import suppress
from typing import cast

import psutil
import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.chunks import Finish
from exo_cli.engine.core.errors import ConflictError, ExoError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.limits import REASONING_CUT_WARNING
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.peers import PEER_TIMEOUT_SECONDS, call_peer, peer_address
from exo_cli.engine.store.pinned import list_pinned_files
from exo_cli.engine.system.remote_server import RemoteServer
from exo_cli.engine.system.server_probe import poll_model

_START_TIME_ERROR_SECONDS = 2


async def identify_weights(node: RpcContext, instance: Instance) -> str:
    """Return the digest, or the name and commit, of an instance's model and of any adapter.

    Raises:
        UnavailableError: with code `hashing`. Hashing continues, so call again.
        ConflictError: a local model's files are no longer those that were loaded.
    """
    now = node.now().at.timestamp()
    parts = []
    for card in filter(None, (instance.model_card, instance.adapter)):
        digest = card.digest
        # A local model that runs only here is loaded as its files are, whatever they were at placement.
        if card.origin == node.node_id and instance.node_ids == (node.node_id,):
            pid = node.runner_pids.get(instance.runner_ids[0])
            if pid and await trio.to_thread.run_sync(_has_changed_since_start, node, card.unpinned(), pid, now):
                hint = Hint(f"exo stop {quote(instance.served_card.model_id)}", "then run the command again")
                raise ConflictError(f"the files of {card.model_id} changed after it was loaded", hint)
            digest = (await node.store.pin(card.unpinned())).digest
        parts.append(digest or f"{card.model_id}@{card.commit or ''}")
    return "+".join(parts)


async def fetch_adopted_digests(node: RpcContext, replicas: list[Instance], *, may_ask_peers: bool) -> list[str]:
    """Return what the Ollama tags of a model's replicas point to now. Silent servers and nodes are left out."""
    digests = list[object]()
    asked_node_ids = set[str]()
    for instance in replicas:
        server = instance.model_card.server
        if not server or server.kind != "ollama" or server.node_id in asked_node_ids:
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
    if finish.reason == "length":
        return "max_tokens" if max_tokens and finish.usage.tokens >= max_tokens else "context"
    return None


def _has_changed_since_start(node: RpcContext, card: ModelCard, pid: int, now: float) -> bool:
    with suppress(psutil.Error, OSError, ValueError):  # Hashing reports an unreadable file.
        started_at = psutil.Process(pid).create_time() + _START_TIME_ERROR_SECONDS
        files = list_pinned_files(card, node.store.model_path(card)).values()
        return any(started_at < file.stat().st_mtime <= now for file in files)
    return False
