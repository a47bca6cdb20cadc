"""The model store: resolve names to files, check completeness and download what is missing.

A name is a catalog short name, a hub `org/name[:TAG][@revision]` or URL, a preset, the name of a GGUF file in a search
path, or an absolute or ./relative path to an mlx-lm directory or GGUF file. Models given by path are never modified.
Hub requests run in a subprocess so that a hung download can be killed.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import (
    PERMANENT,
    AuthError,
    BadDataError,
    ConflictError,
    ExoError,
    NotFoundError,
    UnavailableError,
    UsageError,
)
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.models.hub_names import normalize_hub_name, parse_hub_name
from exo_cli.engine.core.models.weight_files import (
    TRUST_REMOTE_CODE_FLAG,
    FileSelection,
    LayerRanges,
    format_remote_code_error,
)
from exo_cli.engine.store import integrity, inventory, legacy_imports
from exo_cli.engine.store.catalogue import load_catalog, resolve_short_name, suggest_model_names
from exo_cli.engine.store.checksums import ChecksumCache
from exo_cli.engine.store.conversions import ConversionCache, conversion_names
from exo_cli.engine.store.diagnosis import MODEL_NAME_HINT, diagnose_folder
from exo_cli.engine.store.files import is_weight_file, missing_files
from exo_cli.engine.store.hub import client
from exo_cli.engine.store.inventory import StoredModel, Verification
from exo_cli.engine.store.locations import (
    choose_download_folder,
    find_gguf_file,
    find_model_folders,
    load_path,
    model_locations,
    read_commit,
    writable_folders,
)
from exo_cli.engine.store.manifest import (
    Manifest,
    count_downloaded_bytes,
    read_manifest,
    runnable_layers,
    total_weight_bytes,
)
from exo_cli.engine.store.model_check import ModelChecker
from exo_cli.engine.store.pinned import PinnedModels, stored_name
from exo_cli.engine.store.presets import PresetStore
from exo_cli.engine.system.files import quote_path

OFFLINE_VARIABLES = ("EXO_OFFLINE", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE")
SKIP_CHECK_VARIABLE = "EXO_SKIP_MODEL_CHECK"
HASH_WAIT_SECONDS = 10.0
_LOG = logging.getLogger(__name__)
_MAX_PATH_LENGTH = 4096


class ModelStore:
    """The on-disk implementation of `ports.Store`. Several nodes may share one models directory."""

    def __init__(
        self,
        models: Path,
        environment: Mapping[str, str] | None = None,
        *,
        trusts_code: bool = False,
        conversions: Path | None = None,
    ) -> None:
        """Store downloads in `models`. `environment` defaults to `os.environ`.

        Models with remote code are rejected unless `trusts_code` is set. `conversions` is the directory where runners
        cache converted GGUF files.

        Raises:
            UsageError: a search path variable contains a relative path.
        """
        self._environment, self._trusts_code = os.environ if environment is None else environment, trusts_code
        self._locations = model_locations(models, self._environment)
        self.presets = PresetStore.in_model_directory(models)
        self.conversions = ConversionCache(conversions)
        self.checksums = ChecksumCache(models / ".checksums")
        self.pinned = PinnedModels(self._locations, self.checksums)
        self._checker = ModelChecker(models / ".checked", self._environment)
        self._hub_commits = set[str | None]()
        self._last_hub_lookup: tuple[ModelCard, list[Header]] | None = None

    # Store interface

    async def resolve(self, name: str) -> ModelCard:
        """Return a model's card from its local files, falling back to the hub."""
        card = await self._load_card(name)
        self._check_remote_code(card)
        return card

    async def _load_card(self, name: str) -> ModelCard:
        name = await trio.to_thread.run_sync(self._resolve_preset, name)
        if _is_path(name):
            return await trio.to_thread.run_sync(inventory.card_from_path, Path(name))
        self._check_name(name)
        if card := await trio.to_thread.run_sync(self.stored_card, name):
            return card
        # Catalogs may differ between nodes, so the cluster always uses the full repository name.
        name = self._expand_name(name)
        try:
            return await self._remote_card(name)
        except (AuthError, NotFoundError, UnavailableError) as error:
            # A replica is the last resort, because its original may have changed.
            if error.code != "hashing" and (card := await trio.to_thread.run_sync(self.pinned.replica_card, name)):
                return card
            if error.details.get("permanent") and (cause := await trio.to_thread.run_sync(self._diagnose_copy, name)):
                raise cause from None
            raise

    def _diagnose_copy(self, name: str) -> ExoError | None:
        """Explain why a model that was copied into a models directory by hand is unusable."""
        flat = [location for location in self._locations if location.layout == "flat"]
        copies = (folder for folder in find_model_folders(flat, name) if not read_manifest(folder))
        return next((diagnose_folder(folder) for folder in copies if any(folder.glob("[!.]*"))), None)

    def stored_card(self, name: str) -> ModelCard | None:
        """Return the card of the model that this machine stores as `name`, if any. Blocks on disk I/O."""
        if name in self.pinned.list_replicas(name):
            return self.pinned.replica_card(name)
        if file := find_gguf_file(self._locations, name):
            return inventory.card_from_gguf_file(file, name)
        return self._local_card(self._expand_name(name))

    async def _remote_card(self, name: str) -> ModelCard:
        if "/" not in name:
            raise await trio.to_thread.run_sync(self._unknown_model_error, name)
        return (await self._look_up_on_hub(name, name))[0]

    async def _look_up_on_hub(self, name: str, reference: str) -> tuple[ModelCard, list[Header]]:
        self._require_online(name)
        metadata = await client.call_hub("config", reference, self._environment, "--gguf")
        self._last_hub_lookup = await trio.to_thread.run_sync(inventory.card_from_hub_metadata, metadata, name)
        self._hub_commits.add(self._last_hub_lookup[0].commit)
        return self._last_hub_lookup

    async def check_model(self, card: ModelCard) -> ModelCard:
        """Check that the mlx engine can load a safetensors language model. Returns and raises as `ModelChecker.check`.

        A model that this node neither has nor found on the hub, such as one from a peer, is left to the loader.
        """
        is_skipped = _is_truthy(self._environment.get(SKIP_CHECK_VARIABLE))
        if is_skipped or card.source not in {"hub", "folder"} or not card.supports("completion"):
            return card
        folder = await trio.to_thread.run_sync(self.find, card)
        return await self._checker.check(card, folder) if folder or card.commit in self._hub_commits else card

    async def gguf_headers(self, card: ModelCard) -> list[Header]:
        """Return the headers of a GGUF model's parts, downloaded or not, or an empty list for any other model."""
        if card.source != "gguf":
            return []
        if card.digest:
            await self.check_files(card, lambda _read_bytes, _total_bytes: None)
            file: Path | None = await trio.to_thread.run_sync(self.model_path, card)
        else:
            file = Path(card.path) if card.path else await trio.to_thread.run_sync(self.find, card)
        if file:
            return (await trio.to_thread.run_sync(inventory.read_gguf, file, card.model_id))[1]
        if self._last_hub_lookup and self._last_hub_lookup[0] == card:
            return self._last_hub_lookup[1]
        return (await self._look_up_on_hub(card.model_id, f"{card.model_id.partition('@')[0]}@{card.commit}"))[1]

    def find(self, card: ModelCard, layers: range | None = None) -> Path | None:
        """Return the path with all files needed for `layers` (default: all), or None. Blocks on disk I/O."""
        if card.digest:
            return self.pinned.find(card, file_selection(card, layers))
        if is_hub_model(card):
            paths, selection = self._find_folders(card.model_id, card.commit), file_selection(card, layers)
            complete = (folder for folder in paths if not missing_files(folder, selection))
            return next((load_path(folder) for folder in complete if _folder_matches_card(folder, card)), None)
        path = Path(card.path) if card.path else None
        if card.source == "gguf":
            # The card may come from a node that has the same file at a different path.
            files = (path if path and path.is_absolute() else None, find_gguf_file(self._locations, card.model_id))
            return next((file for file in files if file and inventory.gguf_matches_card(file, card)), None)
        return None if path is None or not path.is_absolute() or missing_files(path) else path

    async def corruption_warning(self, card: ModelCard) -> str | None:
        """Return a warning if the local copy of a model may be a corrupt GGUF import."""
        if card.family != "llama" or card.commit or card.source not in {"hub", "folder"}:
            return None

        def is_suspect() -> bool:
            folder = self.find(card)
            return folder is not None and legacy_imports.may_be_corrupt(folder)

        return legacy_imports.WARNING if await trio.to_thread.run_sync(is_suspect) else None

    def local_layers(self, card: ModelCard) -> LayerRanges | None:
        """Return the runnable layers of a partial download, or None for a complete model. Blocks on disk I/O."""
        if card.digest:
            return None if self.find(card) else self.pinned.replica_layers(card)
        return runnable_layers(self.download_folder(card)) if is_hub_model(card) and self.find(card) is None else None

    def download_progress(self, card: ModelCard, layers: range | None = None) -> tuple[int, int]:
        """Return the downloaded and total bytes of the files needed for `layers`. Blocks on disk I/O."""
        complete = self.find(card, layers)
        folder = complete or (self.download_folder(card) if card.revision else None)
        if folder and (manifest := read_manifest(folder)) and manifest.commit == card.revision:
            required = manifest.select(file_selection(card, layers))
            return count_downloaded_bytes(folder, required), required.total_bytes
        return (card.storage_bytes, card.storage_bytes) if complete else (0, 0)

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the files needed for `layers`, resuming any partial download, and return the model path."""
        self._check_remote_code(card)
        if path := await trio.to_thread.run_sync(self.find, card, layers):
            on_progress(*await trio.to_thread.run_sync(self.download_progress, card, layers))
            return path
        if card.digest:
            return await self._fetch_pinned(card, on_progress, layers)
        if is_hub_model(card):
            name = self._expand_name(card.model_id)
            import_hint = f"exo models import PATH {name}  # on this machine too"
            if card.commit is None and "/" not in name:
                message = f"{name} is a local model of another machine"
                raise NotFoundError(message, import_hint, details=PERMANENT)
            self._require_online(card.model_id)
            folder = self.download_folder(card)
            copies = [candidate for candidate in self._find_folders(card.model_id, card.commit) if candidate != folder]
            if card.source == "gguf":  # another tag, or none, may have selected the same files
                repository = parse_hub_name(name).repository
                tagged = folder.parent.glob(f"{repository.replace('/', '--')}--*")
                copies += [
                    other for other in (*self._find_folders(repository, card.commit), *tagged) if other != folder
                ]
            if card.commit:
                name = f"{name.partition('@')[0]}@{card.commit}"
            arguments: list[str | Path] = [file_selection(card, layers).argument, folder, *copies]
            try:
                await client.call_hub(
                    "files", name, self._environment, *arguments, on_progress=client.monotonic_progress(on_progress)
                )
            except (AuthError, NotFoundError) as error:
                if card.commit:
                    raise
                # Converted and imported models have no commit, but may be named like a repository.
                message = f"{name} is a local model of another machine; tried the hub: {error.message}"
                raise type(error)(message, import_hint, *error.hints, details=error.details) from None
            if not await trio.to_thread.run_sync(self.find, card, layers):
                # Possible only for a card without a commit, built from another program's copy.
                message = f"the hub's weights for {card.model_id} differ from the copy that was placed"
                raise BadDataError(message, "copy the directory to each machine and place its path", details=PERMANENT)
        return await trio.to_thread.run_sync(self.model_path, card, layers)

    async def _fetch_pinned(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None
    ) -> Path:
        """Try the hub for a pinned model that no peer supplied: it may be another program's copy of a repository."""
        has_replica = (await trio.to_thread.run_sync(self.pinned.replica, card))[1] is not None
        transient_error = None
        if card.source == "hub" and "/" in card.model_id and not has_replica:
            try:
                await self.fetch(card.unpinned(), on_progress)
            except (AuthError, BadDataError, NotFoundError, UnavailableError) as error:
                _LOG.info("the hub cannot supply %s: %s", card.model_id, error.message)
                transient_error = error if error.details.get("permanent") is False else None
        await self.check_files(card, lambda _read_bytes, _total_bytes: None, layers)
        if path := await trio.to_thread.run_sync(self.find, card, layers):
            return path
        differing = next(iter(await trio.to_thread.run_sync(self.pinned.candidates, card)), None)
        problem = f"{differing} differs from the model that was placed" if differing else f"{card.model_id} is missing"
        reason, hint, permanent = await self._explain_no_source(card)
        if transient_error:
            reason, permanent = f"{reason}; tried the hub: {transient_error.message}", False
        raise UnavailableError(f"{problem}, and {reason}", hint, details={"permanent": permanent})

    async def _explain_no_source(self, card: ModelCard) -> tuple[str, str, bool]:
        """Return why peers did not supply a pinned model, a hint, and whether retrying is pointless."""
        return "this node was started with --no-share", manual_copy_hint(card), True

    # Integrity

    async def pin(self, card: ModelCard) -> ModelCard:
        """Return the card of a local model with the digest of its files, and any other card unchanged.

        Raises:
            UnavailableError: with code `hashing` after `HASH_WAIT_SECONDS`. Hashing continues, so call again.
            BadDataError: a file is unreadable or is being written.
        """
        if card.revision:
            return card
        path, percent = await trio.to_thread.run_sync(self.model_path, card), 0

        def on_progress(read_bytes: int, total_bytes: int) -> None:
            nonlocal percent
            percent = 100 * read_bytes // max(1, total_bytes)

        hint = f"ls -l {quote_path(path)}"
        try:
            files = await trio.to_thread.run_sync(lambda: integrity.list_model_files(path, code=bool(card.own_code)))
            with trio.fail_after(HASH_WAIT_SECONDS):
                await integrity.hash_files(self.checksums, files.values(), on_progress)
        except trio.TooSlowError:
            raise hashing_error(f"hashing {card.model_id}: {percent} %") from None
        except (OSError, ValueError) as error:
            raise BadDataError(f"cannot hash {card.model_id}: {error}", hint) from None
        if (manifest := await trio.to_thread.run_sync(self.pinned.describe, card, files)) is None:
            raise BadDataError(f"{path} changed while it was read", hint)
        return card.model_copy(update={"digest": manifest.commit})

    async def check_files(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> None:
        """Hash the files for `layers` that are new or changed, and delete the damaged ones that exo downloaded.

        Raises:
            BadDataError: a file in another program's directory is damaged.
        """
        if card.digest:
            if await trio.to_thread.run_sync(self.find, card, layers):
                return
            if await self._hash_originals(card, on_progress):
                return
        if (copy := await trio.to_thread.run_sync(self.describe_copy, card, layers)) is None:
            return
        folder, manifest = copy
        names = manifest.select(file_selection(card, layers)).files
        # Users do edit the config of a hub model, which is fine if they do so on every rank.
        files = [folder / name for name in names if card.digest or is_weight_file(name)]
        await integrity.hash_files(self.checksums, files, on_progress)

        def repair() -> None:
            damaged = integrity.find_damaged(self.checksums, folder, manifest, files)
            if folder in self.own_folders(stored_name(card)) and read_manifest(folder):
                integrity.discard_damaged(damaged)
                integrity.fill_checksums(self.checksums, folder, manifest, save=True)
            elif damaged:
                hint = f"delete {quote_path(damaged[0].resolve())} and place the model again"
                raise BadDataError(f"{damaged[0]} does not match its checksum", hint, details=PERMANENT)

        await trio.to_thread.run_sync(repair)

    async def _hash_originals(self, card: ModelCard, on_progress: Callable[[int, int], None]) -> bool:
        """Hash the possible originals of a pinned model until one matches, and return whether one did."""
        for path, files in (await trio.to_thread.run_sync(self.pinned.candidates, card)).items():
            with suppress(PermissionError):
                await integrity.hash_files(self.checksums, files.values(), on_progress)
            if await trio.to_thread.run_sync(self.pinned.find_original, card):
                return True
            _LOG.warning("not using %s: it differs from the model that was placed", path)
        return False

    async def compare_ranks(self, instance: Instance) -> None:
        """Check this node's files against those of the other ranks. A store that does not share has no peers to ask."""

    def describe_copy(self, card: ModelCard, layers: range | None) -> tuple[Path, Manifest] | None:
        """Return the directory that `layers` are loaded from or downloaded to, and its manifest. Blocks on disk I/O."""
        if card.digest:
            folder, manifest = self.pinned.replica(card)
        elif (path := self.find(card, layers)) and path.is_dir():
            return path, integrity.describe_folder(path, card.model_id, card.commit or "")
        else:
            manifest = read_manifest(folder := path.parent if path else self.download_folder(card))
        return (folder, manifest) if manifest and manifest.commit == card.revision else None

    # Peer transfer (blocking)

    def own_folders(self, name: str) -> list[Path]:
        """Return the directories that exo may have downloaded a model to."""
        folders = writable_folders(self._locations, self._expand_name(name))
        return [folder for folder in folders if not folder.is_symlink()]

    def complete_folder(self, name: str, commit: str) -> Path | None:
        """Return a directory in any location that has all files of a hub commit."""
        folders = self._find_folders(name, commit)
        return next((folder for folder in folders if read_commit(folder) == commit and not missing_files(folder)), None)

    def download_folder(self, card: ModelCard) -> Path:
        return choose_download_folder(self._locations, self._expand_name(stored_name(card)), card.storage_bytes)

    @property
    def is_offline(self) -> bool:
        return self._offline_variable() is not None

    # Model management (blocking)

    def model_path(self, card: ModelCard, layers: range | None = None) -> Path:
        """Return the directory or GGUF file that a runner loads.

        Raises:
            NotFoundError: required files are missing.
        """
        if path := self.find(card, layers):
            return path
        if is_hub_model(card):
            location, hint = self._format_search_paths(), f"exo place {card.model_id}  # downloads it"
        else:
            location, hint = str(card.path), "copy it to the same path on each machine that runs a shard"
            if card.source == "gguf":
                hint += f", or run there: exo models import FILE {card.model_id}"
        raise NotFoundError(f"{card.model_id} is not in {location}", hint, details=PERMANENT)

    def models(self, name: str | None = None) -> list[StoredModel]:
        """List the local copies of a model in order of precedence, or all models if `name` is None."""
        requested, name = name, name and self._resolve_preset(name)
        # Inspect only paths from presets, which were validated as models; callers must not probe arbitrary paths.
        if name and name != requested and _is_path(name):
            return [inventory.inspect_path(Path(name))] if Path(name).exists() else []
        stored = list(inventory.scan_models(self._locations))
        if name is None:
            return stored
        if by_path := [model for model in stored if str(model.folder) == name]:
            return by_path[:1]
        paths = {find_gguf_file(self._locations, name), *self._find_folders(name)}
        matches = [model for model in stored if model.folder in paths]
        if not any(model.is_complete for model in matches):
            paths.update(self.pinned.list_replicas(name).values())
            matches = [model for model in stored if model.folder in paths]
        matches.sort(key=lambda model: model.name != name)  # Ollama's tags share blobs
        return sorted(matches, key=inventory.precedence_key)

    def names(self) -> set[str]:
        return {
            *load_catalog(),
            *self.presets.names(),
            *(name for location in self._locations for name, _ in location.models()),
        }

    async def search(self, query: str) -> list[Mapping[str, object]]:
        """Search the hub for MLX models. Each result has `repository`, `bytes`, `downloads` and `gated`.

        Raises:
            ExoError: the node is offline or the request failed.
        """
        if variable := self._offline_variable():
            raise UnavailableError("offline", f"unset {variable}", details=PERMANENT)
        result = await client.call_hub("search", query, self._environment)
        models = cast("list[Mapping[str, object]]", result["models"])
        return [candidate for candidate in models if not validate_model_name(str(candidate["repository"]))]

    def verify(self, name: str, on_progress: Callable[[int, int], None]) -> Verification:
        """Verify the checksums of a local model, calling `on_progress(read_bytes, total_bytes)`.

        Raises:
            NotFoundError: the model is not on this machine.
        """
        if not (copies := self.models(name)):
            raise inventory.not_stored_error(name)
        return inventory.verify_checksums(copies[0], on_progress)

    def new_folder(self, name: str, needed_bytes: int) -> Path:
        """Return the directory for a newly imported or converted model. Raises as `check_name_available`."""
        self.check_name_available(name)
        return choose_download_folder(self._locations, name, needed_bytes)

    def check_name_available(self, name: str) -> None:
        """Check that `name` can be given to a new model or preset.

        Raises:
            UsageError: the name is invalid or is a catalog short name.
            ConflictError: the name is taken.
        """
        self._check_name(name)
        if ":" in name:
            raise UsageError(f"{name!a} has a tag, which only hub models can have", details=PERMANENT)
        if preset := self.presets.get(name):
            raise ConflictError(f"{name} is a preset for {preset.model}", f"exo models rm {name}", details=PERMANENT)
        if (repository := resolve_short_name(name)) != name:
            raise UsageError(f"{name} is the short name of {repository}", "exo models search", details=PERMANENT)
        if existing := find_gguf_file(self._locations, name) or next(self._find_folders(name), None):
            raise ConflictError(f"{name} already exists in {existing}", f"exo models rm {name}", details=PERMANENT)

    def is_download(self, name: str) -> bool:
        """Return whether `remove` would delete something, and only files that the hub can supply again."""
        self._check_name(name)
        name = self._expand_name(name)
        folders = [folder for folder in writable_folders(self._locations, name) if folder.exists()]
        return bool(folders) and all(inventory.is_hub_download(folder, name) for folder in folders)

    def remove(self, name: str) -> list[Path]:
        """Delete a model from the writable locations and return the deleted paths. Symlink targets are kept.

        A GGUF model is deleted with its cached conversion. `name` may also be that of a conversion.

        Raises:
            NotFoundError: the model is in no writable location.
            ConflictError: the model is being downloaded.
        """
        if deleted := self.conversions.remove(name):
            return deleted
        self._check_name(name)
        writable = [location for location in self._locations if location.is_writable]
        paths = map(load_path, writable_folders(writable, self._expand_name(name)))
        cached = conversion_names(
            find_gguf_file(writable, self._expand_name(name)) or next(filter(Path.is_file, paths), None)
        )
        if deleted := inventory.remove_model(self._locations, self._expand_name(name)):
            return deleted + [folder for conversion in cached for folder in self.conversions.remove(conversion)]
        if replicas := self.pinned.list_replicas(name):
            return [folder for replica in replicas for folder in self.remove(replica)]
        raise inventory.not_stored_error(name, self.models(name))

    # Helpers

    def _resolve_preset(self, name: str) -> str:
        """Return the model of the preset called `name`, else `name` with any hub URL or tag normalized."""
        preset = self.presets.get(name)
        return preset.model if preset else normalize_hub_name(name)

    def _expand_name(self, name: str) -> str:
        """Expand a short name, unless a local model had that name before the catalog did."""
        expanded = resolve_short_name(name)
        flat = [location for location in self._locations if location.layout == "flat"]
        return name if expanded != name and "/" not in name and any(find_model_folders(flat, name)) else expanded

    def _check_name(self, name: str) -> None:
        """Raise UsageError for an invalid model name. Valid names cannot traverse out of a directory."""
        if _is_path(name):
            hint = f"exo models import {quote_path(name)}"
            raise UsageError(f"{name!a} is a path, not a model name", "exo models", hint, details=PERMANENT)
        if error := validate_model_name(name):
            suggestions = suggest_model_names(name, load_catalog())[:1]
            hint = f"exo place {name}/" if name in {".", ".."} else MODEL_NAME_HINT
            raise UsageError(
                error, *[f"exo place {candidate}" for candidate in suggestions] or [hint], details=PERMANENT
            )

    def _unknown_model_error(self, name: str) -> NotFoundError:
        """Build the error for an unknown name without an organization, which therefore cannot be on the hub."""
        suggestions = [f"exo place {candidate}" for candidate in suggest_model_names(name, self.names())]
        return NotFoundError(
            f"unknown model {name!a}", *suggestions or [f"exo models search {name}"], details=PERMANENT
        )

    def _check_remote_code(self, card: ModelCard) -> None:
        """Reject remote code unless the node trusts it: it would give the model's author control of this machine."""
        if card.own_code and not self._trusts_code:
            raise UsageError(
                format_remote_code_error(card.model_id), f"exo node start {TRUST_REMOTE_CODE_FLAG}", details=PERMANENT
            )

    def _find_folders(self, name: str, commit: str | None = None) -> Iterator[Path]:
        self._check_name(name)
        return find_model_folders(self._locations, self._expand_name(name), commit)

    def _local_card(self, name: str) -> ModelCard | None:
        """Build a card from a complete local copy, else from a partial one whose layers can be placed offline."""
        paths = list(self._find_folders(name))
        complete = (folder for folder in paths if not missing_files(folder))
        folder = next(complete, None) or next(filter(runnable_layers, paths), None)
        return inventory.card_from_folder(folder, name, "hub") if folder else None

    def _format_search_paths(self) -> str:
        return ", ".join(
            str(location.root)
            for location in self._locations
            if location.is_writable or os.access(location.root, os.R_OK)
        )

    def _offline_variable(self) -> str | None:
        return next((variable for variable in OFFLINE_VARIABLES if _is_truthy(self._environment.get(variable))), None)

    def _require_online(self, name: str) -> None:
        if (variable := self._offline_variable()) is None:
            return
        folder = choose_download_folder(self._locations, self._expand_name(name), 0)
        missing = ", ".join(missing_files(folder)[:3])
        reason = (
            f"{folder} is missing {missing}" if folder.is_dir() else f"{name} is not in {self._format_search_paths()}"
        )
        raise UnavailableError(f"offline, and {reason}", f"unset {variable}", details=PERMANENT)


def is_hub_model(card: ModelCard) -> bool:
    """Return whether a model is stored under its name and can be downloaded. Only hub GGUF models have a commit."""
    return card.source == "hub" or (card.source == "gguf" and card.commit is not None)


def file_selection(card: ModelCard, layers: range | None = None) -> FileSelection:
    """Return the selection of files needed to run `layers` of a model (default: all)."""
    return FileSelection(layers, code=bool(card.own_code))


def hashing_error(message: str) -> UnavailableError:
    """Build the error that asks a client to repeat its request while a model is hashed."""
    return UnavailableError(message, "run the command again; hashing continues in the background", code="hashing")


def manual_copy_hint(card: ModelCard) -> str:
    """Return the hint for a local model that peers cannot transfer."""
    return f"copy the model to that machine and run there: exo models import PATH {card.model_id}"


def _folder_matches_card(folder: Path, card: ModelCard) -> bool:
    """Return whether a directory has the card's commit, comparing weight sizes if either commit is unknown."""
    if card.commit and (commit := read_commit(folder)):
        return commit == card.commit
    return card.source != "gguf" and total_weight_bytes(folder) == card.storage_bytes


def _is_path(name: str) -> bool:
    return name.startswith(("/", "./")) and name.isprintable() and len(name) <= _MAX_PATH_LENGTH


def _is_truthy(value: str | None) -> bool:
    return (value or "").strip().lower() in ("1", "true", "yes", "on")
