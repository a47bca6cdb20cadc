"""Hash a model's files, to identify a local model and to find damage before a model loads.

A model that has no hub commit is *pinned* by a digest of its files in its card. An *original* is a copy with that
digest that this machine already had, and a *replica* is one that peers transferred.
"""

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import PERMANENT, BadDataError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.store import integrity
from exo_cli.engine.store.files import is_weight_file, relative_name
from exo_cli.engine.store.lookup import ModelLookup, file_selection
from exo_cli.engine.store.manifest import clear_path, read_manifest
from exo_cli.engine.store.pinned import list_pinned_files, stored_name
from exo_cli.engine.store.progress import run_with_progress
from exo_cli.engine.system.filesystem.files import quote_path

_LOG = logging.getLogger(__name__)


async def add_digest(lookup: ModelLookup, card: ModelCard) -> ModelCard:
    """Hash a local model's files and return its card with their digest. A card that has a revision is unchanged.

    If the call is cancelled, hashing continues in the background.

    Raises:
        BadDataError: a file is unreadable or is being written.
    """
    if card.revision:
        return card
    path = await trio.to_thread.run_sync(lookup.model_path, card)
    percent = 0

    def on_progress(read_bytes: int, total_bytes: int) -> None:
        nonlocal percent
        percent = 100 * read_bytes // max(1, total_bytes)

    hint = f"ls -l {quote_path(path)}"
    try:
        files = await trio.to_thread.run_sync(list_pinned_files, card, path)
        hash_files = partial(integrity.hash_files, lookup.checksums, files.values(), on_progress)
        await run_with_progress(hash_files, lambda: f"hashing {card.model_id}: {percent} %")
    except (OSError, ValueError) as error:
        raise BadDataError(f"cannot hash {card.model_id}: {error}", hint) from None
    manifest = await trio.to_thread.run_sync(lookup.pinned.describe, card, files)
    if manifest is None:
        raise BadDataError(f"{path} changed while it was read", hint)
    return card.model_copy(update={"digest": manifest.commit})


async def check_files(
    lookup: ModelLookup, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
) -> None:
    """Hash the files for `layers` that are new or changed, and set aside the damaged ones of a download.

    For exo's own downloads, also save the checksums that the manifest lacked.

    Raises:
        BadDataError: a file in another program's directory is damaged.
    """
    is_pinned = bool(card.digest)
    if is_pinned:  # Any copy that has the card's digest is intact, and needs no further check.
        verified_path = await trio.to_thread.run_sync(lookup.find, card, layers)  # Uses only cached checksums.
        if verified_path or await _has_original(lookup, card, on_progress):
            return

    folder_and_manifest = await trio.to_thread.run_sync(lookup.describe_copy, card, layers)
    if folder_and_manifest is None:  # There is no manifest to check against yet.
        return
    folder, manifest = folder_and_manifest
    names = manifest.select(file_selection(card, layers)).files
    # For a hub model, check only the weights: users may edit its config, provided that they do so on every rank.
    files = [folder / name for name in names if is_pinned or is_weight_file(name)]
    await integrity.hash_files(lookup.checksums, files, on_progress)

    def act_on_checksums() -> None:
        damaged = integrity.find_damaged(lookup.checksums, folder, manifest, files)
        is_own_download = folder in lookup.own_folders(stored_name(card)) and read_manifest(folder) is not None
        if is_own_download:
            for file in damaged:
                clear_path(folder, relative_name(folder, file), manifest)
            integrity.fill_checksums(lookup.checksums, folder, manifest, save=True)
        elif damaged:
            hint = Hint(_suggest_removal(damaged[0]), "then place the model again")
            raise BadDataError(f"{damaged[0]} does not match its checksum", hint, details=PERMANENT)

    await trio.to_thread.run_sync(act_on_checksums)


def _suggest_removal(file: Path) -> str:
    """Return the command that takes another program's file out of a model.

    Only a blob of the Hugging Face cache is deleted. Any other file may be the user's only copy of edited weights, or a
    link to those of another model.
    """
    target = file.resolve()
    if target.parent.name == "blobs" and target.parent.parent.name.startswith("models--"):
        return f"rm {quote_path(target)}"
    return f"mv -i {quote_path(file)} {quote_path(f'{file}.damaged')}"


async def _has_original(lookup: ModelLookup, card: ModelCard, on_progress: Callable[[int, int], None]) -> bool:
    """Return whether this machine has an original: a preexisting copy whose files match the card's digest.

    Hash the candidate copies one at a time until one matches.
    """
    candidates = await trio.to_thread.run_sync(lookup.pinned.candidates, card)
    for path, files in candidates.items():
        try:
            await integrity.hash_files(lookup.checksums, files.values(), on_progress)
        except PermissionError as error:
            _LOG.warning("not using %s: cannot read %s: %s", path, error.filename or path, error.strerror)
            continue
        # `find_original` compares the digest with the checksums that `hash_files` has just put in `lookup.checksums`.
        if await trio.to_thread.run_sync(lookup.pinned.find_original, card):
            return True
        _LOG.warning("not using %s: it differs from the model that was placed", path)
    return False
