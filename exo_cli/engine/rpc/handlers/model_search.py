"""RPC handlers that search the catalog and the hub, and estimate which models fit the cluster."""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import trio

from exo_cli.engine.core.errors import ExoError, UnavailableError, UsageError
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.other_programs import describe_other_programs, without_other_programs
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.placement_request import Outcome, plan_request, plan_variants
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.catalog_names import build_default_command, build_entry_request, list_placed_ids
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.rpc.recommendations import PURPOSES, Recommender
from exo_cli.engine.store.catalogue import CatalogEntry, list_model_ids, load_catalog, shorten_model_name
from exo_cli.engine.store.name_suggestions import resolve_tagged_name

HUB_SEARCH_SECONDS = 15
MeasureSpeeds = Callable[[], Awaitable[Mapping[str, str]]]
"""Brings the speeds in the state up to date, and returns any problems by node name."""


class ModelSearchHandlers:
    """Handlers that find available models and check which fit the cluster."""

    def __init__(self, node: ModelHost, measure_speeds: MeasureSpeeds | None = None) -> None:
        self._node = node
        self._measure_speeds = measure_speeds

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
        if query and not params.get("catalog_only"):
            try:
                for hit in await self._search_hub(query):
                    repository = hit["repository"]
                    item = items.get(repository) or _hub_item(repository, hit["bytes"])  # Prefer the catalog's data.
                    bits = item["bits"] or hit["bits"]
                    items[repository] = {**item, "downloads": hit["downloads"], "gated": hit["gated"], "bits": bits}
            except ExoError as error:
                response["note"] = f"only the built-in catalog was searched ({error.message})"
        for repository, item in items.items():
            catalog_name = item["name"]  # None for a model that only the hub has.
            model_ids = list_model_ids(catalog_name or repository)
            item["local"] = any(name in local_names for name in (catalog_name, *model_ids))
        return {**response, "items": list(items.values())}

    async def _search_hub(self, query: str) -> Sequence[Mapping[str, Any]]:
        with trio.move_on_after(HUB_SEARCH_SECONDS):
            return await self._node.store.search(query.replace(":latest", "").replace(":", " "))
        raise UnavailableError(f"Hugging Face did not answer within {HUB_SEARCH_SECONDS} s")

    async def fit_models(self, params: rpc.SearchParams, _emit: object) -> rpc.ListResult[rpc.ModelFit]:
        """List the catalog models that fit the cluster now, largest first.

        With `words`, list all matching models, with `why_not` for those that do not fit.

        Raises:
            InfeasibleError: no node can run any of the models.
            UnavailableError: this node has not joined a cluster.
        """
        query = params.get("words") or ""
        matches = (entry for entry in load_catalog().values() if _matches_query(entry, query))
        entries = sorted(matches, key=lambda entry: -entry.card.storage_bytes)
        notes = await self._measure(params) if entries else []
        state = self._copy_state()
        engine = self._node.engine_name(None)
        stored_ids = await self._list_stored() | list_placed_ids(state)
        items = await trio.to_thread.run_sync(_fit_items, state, entries, engine, stored_ids)
        refused_names = {item["name"] for item in items if item["why_not"]}
        refused = [entry for entry in entries if entry.name in refused_names]
        if blame := await trio.to_thread.run_sync(_blame_other_programs, state, refused, engine):
            notes.append(f"warning: {blame}")
        if not query:
            items = [item for item in items if not item["why_not"]]
        n_gguf = sum(":" in item["model"] for item in items)  # A GGUF file's ID is REPOSITORY:TAG.
        if n_gguf:
            notes.append(f"GGUF files, with estimated sizes: {n_gguf} of {len(items)} (-o wide names them)")
        response: rpc.ListResult[rpc.ModelFit] = {"revision": state.index, "items": items}
        return {**response, "note": "\n".join(notes)} if notes else response

    async def recommend_models(self, params: rpc.RecommendParams, _emit: object) -> rpc.ListResult[rpc.Recommendation]:
        """List the best model for each purpose and what another machine would add, or the choices for `purpose`."""
        purpose = params.get("purpose")
        if purpose is not None and purpose not in PURPOSES:
            raise UsageError(f"unknown purpose {purpose!a}: expected one of {', '.join(PURPOSES)}")
        notes = await self._measure(params)
        state = self._copy_state()
        recommender = Recommender.for_idle_cluster(state, self._node.engine_name(None), await self._list_stored())
        blame = await trio.to_thread.run_sync(recommender.blame_other_programs, [purpose] if purpose else [*PURPOSES])
        notes.append(blame or "")
        if purpose is not None:
            items = await trio.to_thread.run_sync(recommender.list_choices, purpose)
        else:
            items, recommender_note = await trio.to_thread.run_sync(recommender.recommend_all)
            notes.append(recommender_note or "")
            notes += await trio.to_thread.run_sync(lambda: list(recommender.describe_alternatives()))
            notes += await trio.to_thread.run_sync(lambda: list(recommender.describe_second_machine()))
            if state.instances:
                notes.append("these figures assume that the placed models are deleted first")
            notes += await trio.to_thread.run_sync(lambda: list(recommender.describe_unused_cards()))
        response: rpc.ListResult[rpc.Recommendation] = {"revision": state.index, "items": items}
        if lines := list(filter(None, notes)):
            response["note"] = "\n".join(lines)
        return response

    async def _measure(self, params: rpc.SearchParams | rpc.RecommendParams) -> list[str]:
        """Measure the unknown speeds, and return a note for each node on which some remain estimates."""
        problems = await self._measure_speeds() if self._measure_speeds and params.get("measure_speeds") else {}
        return [f"warning: speeds on {name} are estimated: {problem}" for name, problem in problems.items()]

    def _copy_state(self) -> State:
        """Return a state to plan on in a thread, while the node's keeps changing."""
        if not self._node.state.nodes:
            raise UnavailableError("this node has not joined a cluster yet", "exo node show")
        return self._node.state.copy()

    async def _list_stored(self) -> set[str]:
        stored = await trio.to_thread.run_sync(self._node.store.models)
        return {model.name for model in stored if model.is_complete}


def _fit_items(state: State, entries: Sequence[CatalogEntry], engine: str, stored_ids: set[str]) -> list[rpc.ModelFit]:
    """Describe each entry's best plan, listing those that fit first. If none can be planned, raise the first error."""
    best_outcomes = list[Outcome]()
    for entry in entries:
        request = build_entry_request(entry, build_default_command(entry, engine), stored_ids)
        best_outcomes.append(plan_variants(state, request)[0])
    errors = [outcome.error for outcome in best_outcomes if outcome.error]
    if errors and len(errors) == len(best_outcomes):
        raise errors[0]
    return sorted(map(_fit_item, entries, best_outcomes), key=lambda item: item["why_not"] is not None)


def _blame_other_programs(state: State, refused: Sequence[CatalogEntry], engine: str) -> str | None:
    """Say how much RAM other programs use, and name the first refused entry that would fit without them, if any."""
    if usage := describe_other_programs(state):
        emptied = without_other_programs(state)
        for entry in refused:
            if plan_request(emptied, build_entry_request(entry, build_default_command(entry, engine), ())):
                return f"{usage}; without them, models up to {entry.name} would fit"
    return None


def _fit_item(entry: CatalogEntry, outcome: Outcome) -> rpc.ModelFit:
    """Describe an entry's plan at its default context. `why_not` has the error or the missing memory, if any."""
    item: rpc.ModelFit = {
        "model": entry.repository, "name": entry.name, "total_bytes": entry.card.storage_bytes, "needed_bytes": None,
        "usable_bytes": None, "n_nodes": None, "context_tokens": None, "tokens_per_second": None, "why_not": None,
        "released": entry.released, "purposes": list(entry.purposes), "speed_source": None,
    }  # fmt: skip
    if error := outcome.error:
        return {**item, "why_not": error.message}
    assert outcome.candidate is not None, "an outcome has a plan or an error"
    plan = default_context_plan(outcome.candidate.plan)
    problem = plan.problem
    shortfall = plan.missing_bytes
    return {
        **item,
        "model": problem.card.model_id,
        "total_bytes": problem.card.storage_bytes,
        "needed_bytes": sum(part.memory_bytes for part in plan.shards),
        "usable_bytes": sum(problem.memory[part.node_id].usable_bytes for part in plan.shards),
        "n_nodes": len(plan.shards),
        "context_tokens": plan.context_tokens,
        "tokens_per_second": plan.tokens_per_second,
        "speed_source": plan.speed_source if plan.tokens_per_second else None,
        "why_not": f"needs {format_bytes(shortfall)} more memory" if shortfall else None,
    }


def _matches_query(entry: CatalogEntry, query: str) -> bool:
    """Return whether every query term occurs in the entry's name, repository, architecture or purposes."""
    names = " ".join((entry.name, entry.repository, str(entry.config["model_type"]), *entry.purposes)).lower()
    return all(_term_pattern(_normalize_term(term)).search(names) for term in query.split())


def _normalize_term(term: str) -> str:
    """Translate a name that other commands accept, such as a tag or a URL, or a purpose, to the catalog's word."""
    name = shorten_model_name(normalize_hub_name(term.removeprefix("model/"))).lower()
    return resolve_tagged_name(name) or rpc.PURPOSE_SYNONYMS.get(name) or name.removesuffix(":latest").replace(":", "-")


def _term_pattern(term: str) -> re.Pattern[str]:
    """Compile a search term so that `8b` does not match 8bit, 1.8b or 48b."""
    return re.compile((r"(?<![\d.])" if term[:1].isdigit() else "") + re.escape(term) + "(?!it)")


def _catalog_item(entry: CatalogEntry) -> rpc.SearchResult:
    card = entry.card
    item = _hub_item(entry.repository, card.storage_bytes)
    item |= {"name": entry.name, "bits": card.bits or 16, "context_tokens": card.context_length}
    return {**item, "released": entry.released, "purposes": list(entry.purposes)}


def _hub_item(repository: str, total_bytes: int | None) -> rpc.SearchResult:
    return {
        "model": repository, "name": None, "total_bytes": total_bytes, "bits": None, "context_tokens": None,
        "downloads": None, "gated": None, "local": False,
    }  # fmt: skip
