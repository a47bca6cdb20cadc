"""Resolve a catalog name to one of its formats, the MLX conversion or the GGUF file. The planner makes the choice.

A catalog entry has the model ID of its MLX conversion in `repository`, and that of its GGUF file in `gguf`. Other code
takes a catalog name to mean the MLX conversion, so choosing the GGUF file means replacing the name with the file's ID.
"""

import logging
import re
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.engines import engine_name
from exo_cli.engine.core.errors import AuthError, ExoError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.placement import without_instances
from exo_cli.engine.core.placement.engines import AUTO
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat
from exo_cli.engine.core.scheduler.placement_request import (
    PlacementRequest,
    find_placed_variant,
    list_variants,
    plan_variants,
)
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.store.catalogue import CatalogEntry, load_catalog
from exo_cli.engine.store.locations import find_gguf_file

_LOG = logging.getLogger(__name__)
_PRECISION_SUFFIX = re.compile(r"-(\d+bit|bf16|fp16)$")


class FormatChoice(NamedTuple):
    """The chosen format, the `reason` if it is the GGUF file, and the format to use if it cannot be obtained."""

    model_id: str
    reason: str | None = None
    fallback_id: str | None = None


class ResolvedName(NamedTuple):
    """A name that means one model, and what to tell the user about the choice."""

    name: str
    note: str | None = None


async def find_entry(node: ModelHost, name: str) -> CatalogEntry | None:
    """Return the catalog entry `name` if it has both an MLX and a GGUF format, and no local model has that name."""
    entry = load_catalog().get(name)
    if entry is None or entry.gguf is None:
        return None

    def is_local() -> bool:
        # `expand_name` turns a catalog name into a repository ID, but keeps the name if a local folder has that name.
        is_local_folder = node.store.expand_name(name) == name
        return is_local_folder or bool(find_gguf_file(node.store.locations, name))

    return None if await trio.to_thread.run_sync(is_local) else entry


def list_entry_formats(entry: CatalogEntry, stored_ids: Collection[str] = ()) -> list[ModelFormat]:
    """Return the catalog's estimates of an entry's formats, which need no request to the hub."""
    cards = filter(None, (entry.card, entry.prefer_stored(stored_ids).gguf_card))
    return [ModelFormat(card, is_stored=card.model_id in stored_ids) for card in cards]


def build_default_command(entry: CatalogEntry, engine: str) -> PlaceInstance:
    """Return the command that `exo place` would plan for a catalog model, given no other option."""
    return PlaceInstance(model_card=entry.card, engine=engine, strategy=AUTO_STRATEGY)


def build_entry_request(entry: CatalogEntry, command: PlaceInstance, stored_ids: Collection[str]) -> PlacementRequest:
    """Return the request for an entry in any of its formats, with the options of a command."""
    return PlacementRequest(command, list_entry_formats(entry, stored_ids))


def choose_entry_format(
    state: State, entry: CatalogEntry, command: PlaceInstance, stored_ids: Collection[str]
) -> FormatChoice:
    """Choose between an entry's MLX conversion and its GGUF file.

    A format that is already placed wins. Otherwise both formats are planned, the better plan wins, and the loser may
    become the fallback. Users expect the MLX conversion, so only the choice of the GGUF file comes with a reason.
    """
    entry = entry.prefer_stored(stored_ids)
    mlx_id = entry.repository
    request = build_entry_request(entry, command, stored_ids)
    if placed := find_placed_variant(state, list_variants(state, request)):
        model_id = placed.format.card.model_id
        return FormatChoice(model_id, reason="it is already placed" if model_id == entry.gguf else None)
    winner, *losers = plan_variants(state, request)
    model_id = winner.variant.format.card.model_id
    if not losers:  # Only one format was a candidate.
        reason = f"the {engine_name(winner.variant.command.engine)} engine runs only GGUF files"
        return FormatChoice(model_id, reason=reason if model_id == entry.gguf else None)
    [loser] = losers
    if model_id == mlx_id:  # The GGUF file is the fallback only if it is already stored.
        return FormatChoice(model_id, fallback_id=entry.gguf if loser.variant.format.is_stored else None)
    # GGUF won. The MLX conversion is the fallback only if it fits.
    reason = f"the MLX conversion {loser.explain_loss(winner)}"
    return FormatChoice(model_id, reason=reason, fallback_id=mlx_id if loser.fitting_plan else None)


def _choose_default_format(state: State, entry: CatalogEntry, engine: str, stored_ids: Collection[str]) -> FormatChoice:
    """Choose a format outside of a placement, e.g. to download it. Other models' instances must not sway the choice."""
    command = build_default_command(entry, engine)
    return choose_entry_format(without_other_models(state, entry.model_ids), entry, command, stored_ids)


async def choose_default_id(node: ModelHost, name: str) -> str:
    """Return the ID of the format that a catalog name would get on exo's own engines, without asking the hub."""
    if (entry := await find_entry(node, name)) is None:
        return name
    stored_ids = await list_available(node, entry)
    choice = await trio.to_thread.run_sync(_choose_default_format, node.state.copy(), entry, AUTO, stored_ids)
    return choice.model_id


def without_other_models(state: State, model_ids: Collection[str]) -> State:
    """Return the state as it would be once the instances of all other models were evicted."""
    others = [each for each in state.instances.values() if each.model_card.model_id not in model_ids]
    return without_instances(state, [each for each in others if not each.is_pinned])


async def add_related_formats(node: ModelHost, name: str, request: PlacementRequest) -> PlacementRequest:
    """Add a model's other format (MLX or GGUF) and its smaller quantizations to a request that has a single format.

    The planner chooses among a request's `formats`. Its `substitutes` are only suggested if the model does not fit.
    `name` is what the user typed: a catalog name, which allows either format, or the ID or path of one format.
    """
    [requested_format] = request.formats
    model_id = requested_format.card.model_id
    entry = next((entry for entry in load_catalog().values() if model_id in entry.model_ids), None)
    if entry is None:  # The model is not in the catalog.
        return request
    stored_ids = await list_available(node, entry)
    requested_format = replace(requested_format, is_stored=model_id in stored_ids)
    entry_formats = list_entry_formats(entry, stored_ids)
    is_mlx = model_id == entry.repository
    other_formats = [each for each in entry_formats if (each.card.model_id == entry.repository) != is_mlx]
    smaller_formats = [each for smaller in _list_smaller_entries(entry) for each in list_entry_formats(smaller)]
    user_allows_either_format = await find_entry(node, name) is not None
    if user_allows_either_format:
        return replace(request, formats=[requested_format, *other_formats], name=name, substitutes=smaller_formats)
    return replace(request, formats=[requested_format], substitutes=[*other_formats, *smaller_formats])


def _list_smaller_entries(entry: CatalogEntry) -> list[CatalogEntry]:
    """Return the catalog's smaller quantizations of the same model, largest first."""
    base_name = _PRECISION_SUFFIX.sub("", entry.name)
    relatives = (each for each in load_catalog().values() if _PRECISION_SUFFIX.sub("", each.name) == base_name)
    smaller = (each for each in relatives if each.storage_bytes < entry.storage_bytes)
    return sorted(smaller, key=lambda each: -each.storage_bytes)


async def list_available(node: ModelHost, entry: CatalogEntry) -> list[str]:
    """Return an entry's formats that need no download from the hub, because this node has them or they are placed."""
    return [*await _list_stored(node, entry), *list_placed_ids(node.state)]


def list_placed_ids(state: State) -> set[str]:
    """Return the models whose files some node has, or is fetching."""
    return {instance.model_card.model_id for instance in desired_instances(state)}


async def resolve_catalog_name(
    node: ModelHost,
    name: str,
    build_command: Callable[[ModelCard], Awaitable[PlaceInstance]] | None = None,
    *,
    can_wait: bool = False,
) -> ResolvedName:
    """Choose the format for a catalog name. Return the name to use for it, and an optional note for the user.

    The returned name is the GGUF file's ID if that format is chosen, and otherwise `name`. The note says why the GGUF
    file was chosen, or that the better format could not be obtained.

    Args:
        build_command: Builds the user's placement command for a model card. Without it, the choice assumes default
            options and a cluster that runs no other models.
        can_wait: Whether that command would wait for other models to be evicted. It needs `build_command`.
    """
    if (entry := await find_entry(node, name)) is None:
        return ResolvedName(name)
    state = node.state.copy()
    stored_ids = await list_available(node, entry)
    if build_command is None:
        default_engine = node.engine_name(None)  # None means that the user requested no engine.
        choice = await trio.to_thread.run_sync(_choose_default_format, state, entry, default_engine, stored_ids)
    else:
        command = await build_command(entry.card)
        if can_wait:
            state = without_other_models(state, entry.model_ids)
        choice = await trio.to_thread.run_sync(choose_entry_format, state, entry, command, stored_ids)
    return await _resolve_with_fallback(node, entry, choice, stored_ids)


async def _resolve_with_fallback(
    node: ModelHost, entry: CatalogEntry, choice: FormatChoice, stored_ids: Collection[str]
) -> ResolvedName:
    """Return the chosen format's name and a note for the user. If the format is unavailable, use its fallback."""
    model_id = choice.model_id
    note = choice.reason and f"{entry.name} is {model_id} here, because {choice.reason}"
    if choice.fallback_id and model_id not in stored_ids:
        error = await _probe_availability(node, model_id)
        if error:
            if choice.fallback_id not in stored_ids and not await _may_download(node, choice.fallback_id, error):
                raise error  # Neither format can be used, so report the chosen one's error.
            model_id = choice.fallback_id
            caveat = f", although {choice.reason}" if choice.reason else ""
            note = f"warning: using {model_id} instead of {choice.model_id}{caveat}: {error.message}"
    if note:
        _LOG.info("%s", note)  # The clients of `exo serve` do not see it.
    is_mlx = model_id == entry.repository  # The MLX conversion goes by the catalog name, the GGUF file by its ID.
    return ResolvedName(entry.name if is_mlx else model_id, note)


async def _may_download(node: ModelHost, fallback_id: str, chosen_format_error: ExoError) -> bool:
    if isinstance(chosen_format_error, UnavailableError):
        return False  # A brief outage must not cause the download of a worse format.
    return await _probe_availability(node, fallback_id) is None


async def _probe_availability(node: ModelHost, model_id: str) -> ExoError | None:
    """Return why neither the hub nor a peer supplies a model, or None if one does."""
    try:
        await node.store.resolve(model_id)
    except (AuthError, NotFoundError, UnavailableError) as error:
        return error
    return None


async def resolve_stored_name(node: ModelHost, name: str) -> str:
    """Choose among a catalog name's stored formats, even partial ones. Return the GGUF ID if it wins, else `name`."""
    if (entry := await find_entry(node, name)) is None:
        return name
    stored_ids = await _list_stored(node, entry, with_partial=True)
    if not stored_ids:
        return name
    if len(stored_ids) == 1:
        chosen_id = stored_ids[0]
    else:
        state = node.state.copy()
        default_engine = node.engine_name(None)  # None means that the user requested no engine.
        choice = await trio.to_thread.run_sync(_choose_default_format, state, entry, default_engine, stored_ids)
        chosen_id = choice.model_id
    is_mlx = chosen_id == entry.repository
    return name if is_mlx else chosen_id


async def require_stored(node: ModelHost, name: str) -> str:
    """Return a name that means only the completely stored format of a model. Raises NotFoundError if there is none."""
    name = await resolve_stored_name(node, name)
    entry = await find_entry(node, name)
    exact_name = entry.repository if entry else name
    copies = await trio.to_thread.run_sync(node.store.models, exact_name) if name else []
    if copies and not any(copy.is_complete for copy in copies):
        await node.store.list_snapshots(copies[0].name)
        copies = await trio.to_thread.run_sync(node.store.models, exact_name)
    if not any(copy.is_complete for copy in copies):
        raise NotFoundError(f"model {name!a} is neither placed nor stored on this node", "exo models")
    return exact_name


async def resolve_removed_name(node: ModelHost, name: str) -> str:
    """Resolve the name given to `exo models rm`: to the GGUF file's ID if exo downloaded that file, else to `name`.

    Raises:
        UsageError: exo has downloaded both the MLX conversion and the GGUF file.
    """
    if (entry := await find_entry(node, name)) is None:
        return name

    def is_downloaded(model_id: str) -> bool:
        return any(folder.exists() for folder in node.store.own_folders(model_id))

    downloaded_ids = await trio.to_thread.run_sync(lambda: list(filter(is_downloaded, entry.model_ids)))
    if len(downloaded_ids) > 1:
        hints = (f"exo models rm {quote(model_id)}" for model_id in downloaded_ids)
        raise UsageError(
            f"{name} is stored in two formats", *hints, code="ambiguous", details={"candidates": downloaded_ids}
        )
    mlx_id = entry.repository
    if downloaded_ids and downloaded_ids[0] != mlx_id:
        return downloaded_ids[0]
    return name


async def _list_stored(node: ModelHost, entry: CatalogEntry, *, with_partial: bool = False) -> list[str]:
    def is_stored(model_id: str) -> bool:
        with suppress(OSError):  # Another program's directory may be unreadable.
            return any(with_partial or copy.is_complete for copy in node.store.models(model_id))
        return False

    return await trio.to_thread.run_sync(lambda: list(filter(is_stored, entry.model_ids)))
