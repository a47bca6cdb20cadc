"""The RPC handler that reports a model's size and capabilities."""

import json
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.limits import UNKNOWN_CONTEXT_TOKENS
from exo_cli.engine.core.models.capabilities import TEXT_ONLY
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.eligibility import idle_since
from exo_cli.engine.core.placement.engines import runs_on_cpu
from exo_cli.engine.core.placement.memory import estimate_parameter_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.rpc.catalog_names import require_stored
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.hosted_models import choose_server
from exo_cli.engine.rpc.names import find_named_replica, resolve_model_name, serves_model
from exo_cli.engine.rpc.peers import call_peer, peer_address
from exo_cli.engine.runner.launch import RUNNER_ARGV
from exo_cli.engine.system.hardware import PROBE_TIMEOUT_SECONDS


def _name_format(card: ModelCard) -> str:
    if card.server:
        return "adopted" if card.is_adopted else "hosted"
    return "gguf" if card.source == "gguf" else "safetensors"


class ModelInfoHandlers:
    """Describes models that are placed in the cluster or stored on this node."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._inspections = dict[Path, tuple[int, rpc.ModelInfo]]()
        self._lock = trio.Lock()

    async def show(self, params: rpc.ModelParams, _emit: object) -> rpc.ItemResult[rpc.ModelInfo]:
        """Describe the size, precision and capabilities of `model`, and its memory and expiry if it is placed.

        `parameters` is an estimate. The capabilities `tools`, `thinking` and `insert` are read from the model's files;
        if those are elsewhere, rank 0's node is asked, unless `local` is set. `brief` omits all capabilities.
        """
        name = await resolve_model_name(self._node, params.get("model") or "")
        instance = next((placed for placed in self._node.state.instances.values() if serves_model(placed, name)), None)
        view = find_named_replica(self._node.state, name)
        spec = view.spec if view else None
        if known := instance or spec:
            card = known.model_card
        else:
            card = await self._read_unplaced_card(name)
        rank0 = instance.shards[0] if instance else None
        base_capabilities = (
            instance_capabilities(self._node.state, instance) if instance else (card.capabilities or TEXT_ONLY)
        )
        is_brief = params.get("brief")
        from_files: rpc.ModelInfo = {}
        if card.server and not is_brief:
            thinking = [] if "reasoning" in card.server.lacks else ["thinking"]
            from_files = {"capabilities": ["completion", "tools", *thinking]}
        elif "completion" in base_capabilities and not is_brief:
            from_files = await self._find_file_info(card, rank0, may_ask_peer=not params.get("local"))
        item: rpc.ModelInfo = {
            **from_files,
            "format": _name_format(card),
            "pin": instance.is_pinned if instance else bool(spec and spec.pin),
            "storage_bytes": card.storage_bytes,
            "bits": card.bits,
            "family": card.family,
            "context_length": card.context_length,
            "parameters": estimate_parameter_count(card),
        }
        if card.context_length == UNKNOWN_CONTEXT_TOKENS:
            del item["context_length"]
        if not is_brief:
            file_capabilities = from_files.get("capabilities", ())
            item["capabilities"] = list(dict.fromkeys([*file_capabilities, *base_capabilities]))  # deduplicated
        if instance:
            item = {**item, **describe_residency(self._node, instance)}
        return {"item": item}

    async def _read_unplaced_card(self, name: str) -> ModelCard:
        if choice := await choose_server(self._node, name, {}):
            return choice.card
        stored_name = await require_stored(self._node, name)
        return await self._node.store.resolve(stored_name)

    async def _find_file_info(self, card: ModelCard, rank0: Shard | None, *, may_ask_peer: bool) -> rpc.ModelInfo:
        """Return what a model's files show, on this node or else on that of rank 0."""
        info = await self._inspect_files(card, rank0.layers if rank0 else None)
        if info is not None:
            return info
        if may_ask_peer and rank0 and rank0.node_id != self._node.node_id:
            return await self._query_peer(rank0.node_id, card) or {}
        return {}

    async def _inspect_files(self, card: ModelCard, layers: range | None) -> rpc.ModelInfo | None:
        """Inspect a model's files in a subprocess, and cache the result until they change. Return None on failure."""
        if card.source == "scripted":  # There are no files.
            return {"capabilities": ["completion", "tools", "thinking"]}
        if (path := await trio.to_thread.run_sync(self._node.store.find, card, layers)) is None:
            return None
        with suppress(OSError, ValueError), trio.move_on_after(PROBE_TIMEOUT_SECONDS):
            modified_ns = await trio.to_thread.run_sync(_last_modified_ns, path)
            async with self._lock:
                cached_ns, info = self._inspections.get(path, (None, None))
                if cached_ns != modified_ns:
                    command = [*RUNNER_ARGV, "--inspect", str(path), card.model_id]
                    process = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
                    if process.returncode:
                        return None
                    info = cast("rpc.ModelInfo", json.loads(process.stdout))
                    self._inspections[path] = modified_ns, info
                return info
        return None

    async def _query_peer(self, node_id: str, card: ModelCard) -> rpc.ModelInfo | None:
        """Ask a peer what a model's files show. Return None if it gives no valid answer."""
        with suppress(ExoError):
            request = rpc.model_info(model=card.model_id, local=True)
            response = await call_peer(self._node, peer_address(self._node, node_id), request)
            match cast("object", response):
                case {"item": {"capabilities": list(names), **rest}}:
                    types = {"template": str, "license": str, "sampling": dict, "default_effort": str}
                    fields = {key: rest[key] for key, kind in types.items() if isinstance(rest.get(key), kind)}
                    fields["capabilities"] = [name for name in names if isinstance(name, str)]
                    if isinstance(efforts := rest.get("efforts"), list):
                        fields["efforts"] = [level for level in efforts if isinstance(level, str)]
                    return cast("rpc.ModelInfo", fields)
                case _:
                    pass
        return None


def describe_residency(node: RpcContext, instance: Instance) -> rpc.Residency:
    """Return an instance's memory, and the time at which it expires if it stays idle."""
    state = node.state
    gpu_node_ids = {node_id for node_id, each in state.nodes.items() if not runs_on_cpu(instance.engine, each.facts)}

    def count_gpu_bytes(shard: Shard) -> int:
        if shard.devices or shard.offload:  # A llama.cpp shard (`offload`) without devices is all in RAM.
            return sum(reservation.memory_bytes for reservation in shard.devices)
        if shard.node_id in gpu_node_ids:  # Shards in older logs list no devices.
            return shard.memory_bytes or 0
        return 0

    idle_start = idle_since(state, instance)
    end_times = []
    if idle_start and instance.keep_alive_seconds:
        seconds = min(instance.keep_alive_seconds, 10**9)  # The cap keeps the date in range.
        end_times.append(idle_start + timedelta(seconds=seconds))
    if temporary := node.temporary:
        exit_seconds = temporary["exits_in_seconds"] or temporary["idle_timeout_seconds"]
        end_times.append(node.now().at + timedelta(seconds=min(exit_seconds, 10**9)))
    return {
        "reserved_bytes": sum(shard.memory_bytes or 0 for shard in instance.shards),
        "gpu_bytes": sum(map(count_gpu_bytes, instance.shards)),
        "expires_at": format_rfc3339(min(end_times)) if end_times else None,
    }


def _last_modified_ns(path: Path) -> int:
    return max(file.stat().st_mtime_ns for file in (path, *path.glob("*.json"), *path.glob("*.jinja")))
