"""RPC handlers that search the catalog and the hub, and estimate which models fit the cluster."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import trio

from exo_cli.engine.core.errors import (
    ExoError,
    Rejection,
    UnavailableError,
    rejection_to_error,
)
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement import Plan, choose_plan, estimate_tokens_per_second
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.throughput import DecodeModel
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.catalog_names import choose_entry_format
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.store.catalogue import CatalogEntry, list_model_ids, load_catalog


class ModelSearchHandlers:
    """Handlers that find available models and check which fit the cluster."""

    def __init__(self, node: ModelHost) -> None:
        self._node = node

    async def search_models(self, params: rpc.SearchParams, _emit: object) -> rpc.ListResult[rpc.SearchResult]:
        """Search the catalog, then the hub, for `words`; without them, list the whole catalog.

        If the hub search fails, `note` gives the reason.
        """
        query = params.get("words") or ""
        local_names = await self._list_stored()
        items = {
            entry.repository: _catalog_item(entry) for entry in load_catalog().values() if _matches_query(entry, query)
        }
        response: rpc.ListResult[rpc.SearchResult] = {"revision": self._node.state.index, "items": []}
        if query:
            try:
                hits: Sequence[Mapping[str, Any]] = await self._node.store.search(query)
                for hit in hits:
                    item = items.setdefault(hit["repository"], _hub_item(hit["repository"], hit["bytes"]))
                    item |= {"downloads": hit["downloads"], "gated": hit["gated"]}
            except ExoError as error:
                response["note"] = f"only the built-in catalog was searched ({error.message})"
        for name, item in items.items():
            item["local"] = not local_names.isdisjoint((item["name"], *list_model_ids(item["name"] or name)))
        return {**response, "items": list(items.values())}

    async def fit_models(self, params: rpc.SearchParams, _emit: object) -> rpc.ListResult[rpc.ModelFit]:
        """List the catalog models that fit the cluster now, largest first.

        With `words`, list all matching models, with `why_not` for those that do not fit.

        Raises:
            InfeasibleError: no node can run any of the models.
            UnavailableError: this node has not joined a cluster.
        """
        if not self._node.state.nodes:
            raise UnavailableError("this node has not joined a cluster yet", "exo node show")
        query = params.get("words") or ""
        matches = (entry for entry in load_catalog().values() if _matches_query(entry, query))
        entries = sorted(matches, key=lambda entry: -entry.card.storage_bytes)
        # Plan on a copy: the state keeps changing while the thread runs.
        state, engine = self._node.state.copy(), self._node.engine_name(None)
        items = await trio.to_thread.run_sync(_fit_items, state, entries, engine, await self._list_stored())
        items = [item for item in items if query or not item["why_not"]]
        response: rpc.ListResult[rpc.ModelFit] = {"revision": state.index, "items": items}
        if n_gguf := sum(":" in item["model"] for item in items):
            response["note"] = f"GGUF files, with estimated sizes: {n_gguf} of {len(items)} (-o wide names them)"
        return response

    async def _list_stored(self) -> set[str]:
        stored = await trio.to_thread.run_sync(self._node.store.models)
        return {model.name for model in stored if model.is_complete}


def _plan_entry(state: State, entry: CatalogEntry, engine: str, stored_ids: set[str]) -> Plan | Rejection:
    """Plan an entry in the format that its name means."""
    choice = choose_entry_format(state, entry, PlaceInstance(model_card=entry.card, engine=engine), stored_ids)
    if entry.gguf_card and choice.model_id == entry.gguf:
        return choose_plan(state, PlaceInstance(model_card=entry.gguf_card, engine="llamacpp"))
    return choose_plan(state, PlaceInstance(model_card=entry.card))


def _fit_items(state: State, entries: Sequence[CatalogEntry], engine: str, stored_ids: set[str]) -> list[rpc.ModelFit]:
    plans = [(entry, _plan_entry(state, entry, engine, stored_ids)) for entry in entries]
    rejections = [plan for _, plan in plans if isinstance(plan, Rejection)]
    if rejections and len(rejections) == len(plans):
        raise rejection_to_error(rejections[0])
    items = [_fit_item(entry, plan) for entry, plan in plans]
    return sorted(items, key=lambda item: item["why_not"] is not None)


def _fit_item(entry: CatalogEntry, plan: Plan | Rejection) -> rpc.ModelFit:
    item: rpc.ModelFit = {
        "model": entry.repository, "name": entry.name, "total_bytes": entry.card.storage_bytes, "needed_bytes": None,
        "usable_bytes": None, "n_nodes": None, "context_tokens": None, "tokens_per_second": None, "why_not": None,
    }  # fmt: skip
    if isinstance(plan, Rejection):
        return {**item, "why_not": plan.reason}
    plan = default_context_plan(plan)
    problem, layers = plan.problem, [shard.layers for shard in plan.shards]
    shortfall, speed = plan.missing_bytes, None
    if not problem.is_offloaded:  # Nothing measures llama.cpp's speed.
        predicted = DecodeModel(problem.state, problem.command).tokens_per_second(plan.node_ids, layers, plan.shares)
        speed = predicted or estimate_tokens_per_second(plan, entry.active_fraction)
    return {
        **item,
        "model": problem.card.model_id,
        "total_bytes": problem.card.storage_bytes,
        "needed_bytes": sum(part.memory_bytes for part in plan.shards),
        "usable_bytes": sum(plan.problem.memory[part.node_id].usable_bytes for part in plan.shards),
        "n_nodes": len(plan.shards),
        "context_tokens": plan.context_tokens,
        "tokens_per_second": round(speed, 1) if speed and not shortfall else None,
        "why_not": f"needs {format_bytes(shortfall)} more memory" if shortfall else None,
    }


def _matches_query(entry: CatalogEntry, query: str) -> bool:
    """Return whether every query term occurs in the entry's name, repository or architecture."""
    names = f"{entry.name} {entry.repository} {entry.card.family}".lower()
    return all(_term_pattern(term).search(names) for term in query.lower().split())


def _term_pattern(term: str) -> re.Pattern[str]:
    """Compile a search term so that `8b` does not match 8bit, 1.8b or 48b."""
    return re.compile((r"(?<![\d.])" if term[0].isdigit() else "") + re.escape(term) + "(?!it)")


def _catalog_item(entry: CatalogEntry) -> rpc.SearchResult:
    card = entry.card
    item = _hub_item(entry.repository, card.storage_bytes)
    return {**item, "name": entry.name, "bits": card.bits or 16, "context_tokens": card.context_length}


def _hub_item(repository: str, total_bytes: int | None) -> rpc.SearchResult:
    return {
        "model": repository, "name": None, "total_bytes": total_bytes, "bits": None, "context_tokens": None,
        "downloads": None, "gated": None, "local": False,
    }  # fmt: skip
