"""The model store: resolve names to files, check completeness and download what is missing.

A name is a catalog short name, a hub `org/name[:TAG][@revision]` or URL, a preset, the name of a GGUF file in a search
path, or an absolute or ./relative path to an mlx-lm directory or GGUF file. Models given by path are never modified.
Hub requests run in a subprocess so that a hung download can be killed.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import (
    AuthError,
    BadDataError,
    ConflictError,
    NotFoundError,
    UnavailableError,
    UsageError,
)
from exo_cli.engine.core.gguf import Header
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.hub_names import normalize_hub_name, parse_hub_name
from exo_cli.engine.core.models.weight_files import (
    TRUST_REMOTE_CODE_FLAG,
    FileSelection,
    LayerRanges,
    format_remote_code_error,
)
from exo_cli.engine.store import inventory, legacy_imports
from exo_cli.engine.store.catalogue import load_catalog, resolve_short_name
from exo_cli.engine.store.conversions import ConversionCache, conversion_names
from exo_cli.engine.store.files import missing_files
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
from exo_cli.engine.store.manifest import count_downloaded_bytes, read_manifest, runnable_layers, total_weight_bytes
from exo_cli.engine.store.peer_transfer import TransferSource
from exo_cli.engine.store.presets import PresetStore

OFFLINE_VARIABLES = ("EXO_OFFLINE", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE")
_MAX_PATH_LENGTH = 4096
_PERMANENT: dict[str, object] = {"permanent": True}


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
        self.presets = PresetStore(models / ".presets")
        self.conversions = ConversionCache(conversions)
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
        if file := await trio.to_thread.run_sync(find_gguf_file, self._locations, name):
            return await trio.to_thread.run_sync(inventory.card_from_gguf_file, file, name)
        # Catalogs may differ between nodes, so the cluster always uses the full repository name.
        name = resolve_short_name(name)
        if card := await trio.to_thread.run_sync(self._local_card, name):
            return card
        if "/" not in name:
            raise await trio.to_thread.run_sync(self._unknown_model_error, name)
        return (await self._look_up_on_hub(name, name))[0]

    async def _look_up_on_hub(self, name: str, reference: str) -> tuple[ModelCard, list[Header]]:
        self._require_online(name)
        metadata = await client.call_hub("config", reference, self._environment, "--gguf")
        self._last_hub_lookup = await trio.to_thread.run_sync(inventory.card_from_hub_metadata, metadata, name)
        return self._last_hub_lookup

    async def gguf_headers(self, card: ModelCard) -> list[Header]:
        """Return the headers of a GGUF model's parts, downloaded or not, or an empty list for any other model."""
        if card.source != "gguf":
            return []
        if file := card.path or await trio.to_thread.run_sync(self.find, card):
            return (await trio.to_thread.run_sync(inventory.read_gguf, Path(file), card.model_id))[1]
        if self._last_hub_lookup and self._last_hub_lookup[0] == card:
            return self._last_hub_lookup[1]
        return (await self._look_up_on_hub(card.model_id, f"{card.model_id.partition('@')[0]}@{card.commit}"))[1]

    def find(self, card: ModelCard, layers: range | None = None) -> Path | None:
        """Return the path with all files needed for `layers` (default: all), or None. Blocks on disk I/O."""
        if is_hub_model(card):
            paths, selection = self._find_folders(card.model_id, card.commit), file_selection(card, layers)
            return next(
                (
                    load_path(candidate)
                    for candidate in paths
                    if not missing_files(candidate, selection) and _folder_matches_card(candidate, card)
                ),
                None,
            )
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
        return runnable_layers(self.download_folder(card)) if is_hub_model(card) and self.find(card) is None else None

    def download_progress(self, card: ModelCard, layers: range | None = None) -> tuple[int, int]:
        """Return the downloaded and total bytes of the files needed for `layers`. Blocks on disk I/O."""
        complete = self.find(card, layers)
        folder = complete or (
            choose_download_folder(self._locations, resolve_short_name(card.model_id), 0)
            if is_hub_model(card)
            else None
        )
        if folder and (manifest := read_manifest(folder)) and manifest.commit == card.commit:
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
        if is_hub_model(card):
            name = resolve_short_name(card.model_id)
            import_hint = f"exo models import PATH {name}  # on this machine too"
            if card.commit is None and "/" not in name:
                message = f"{name} is a local model of another machine"
                raise NotFoundError(message, import_hint, details=_PERMANENT)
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
                raise BadDataError(message, "copy the directory to each machine and place its path", details=_PERMANENT)
        return await trio.to_thread.run_sync(self.model_path, card, layers)

    # Peer transfer (blocking)

    def transfer_source(self, name: str, commit: str) -> TransferSource | None:
        """Return a reader that serves a model's files to peers, or None if no download of `commit` was started."""
        folders = (
            folder for folder in writable_folders(self._locations, resolve_short_name(name)) if not folder.is_symlink()
        )
        sources = (TransferSource(folder, manifest) for folder in folders if (manifest := read_manifest(folder)))
        return next((source for source in sources if source.manifest.commit == commit), None)

    def download_folder(self, card: ModelCard) -> Path:
        """Return the directory that a model is downloaded to."""
        return choose_download_folder(self._locations, resolve_short_name(card.model_id), card.storage_bytes)

    @property
    def is_offline(self) -> bool:
        """Whether hub access is disabled."""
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
        raise NotFoundError(f"{card.model_id} is not in {location}", hint, details=_PERMANENT)

    def models(self, name: str | None = None) -> list[StoredModel]:
        """List the local copies of a model in order of precedence, or all models if `name` is None."""
        requested, name = name, name and self._resolve_preset(name)
        # Inspect only paths from presets, which were validated as models; callers must not probe arbitrary paths.
        if name and name != requested and _is_path(name):
            return [inventory.inspect_path(Path(name))] if Path(name).exists() else []
        stored = inventory.scan_models(self._locations)
        paths = None if name is None else {find_gguf_file(self._locations, name), *self._find_folders(name)}
        matches = (model for model in stored if paths is None or model.folder in paths)
        return list(matches) if name is None else sorted(matches, key=inventory.precedence_key)

    def names(self) -> set[str]:
        """Return the names of all catalog entries, presets and local models."""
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
            raise UnavailableError("offline", f"unset {variable}", details=_PERMANENT)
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
            raise UsageError(f"{name!a} has a tag, which only hub models can have", details=_PERMANENT)
        if preset := self.presets.get(name):
            raise ConflictError(f"{name} is a preset for {preset.model}", f"exo models rm {name}", details=_PERMANENT)
        if (repository := resolve_short_name(name)) != name:
            raise UsageError(f"{name} is the short name of {repository}", "exo models search", details=_PERMANENT)
        if existing := find_gguf_file(self._locations, name) or next(self._find_folders(name), None):
            raise ConflictError(f"{name} already exists in {existing}", f"exo models rm {name}", details=_PERMANENT)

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
        paths = map(load_path, writable_folders(writable, resolve_short_name(name)))
        cached = conversion_names(
            find_gguf_file(writable, resolve_short_name(name)) or next(filter(Path.is_file, paths), None)
        )
        if deleted := inventory.remove_model(self._locations, resolve_short_name(name)):
            return deleted + [folder for conversion in cached for folder in self.conversions.remove(conversion)]
        raise inventory.not_stored_error(name, self.models(name))

    # Helpers

    def _resolve_preset(self, name: str) -> str:
        """Return the model of the preset called `name`, else `name` with any hub URL or tag normalized."""
        preset = self.presets.get(name)
        return preset.model if preset else normalize_hub_name(name)

    def _check_name(self, name: str) -> None:
        """Raise UsageError for an invalid model name. Valid names cannot traverse out of a directory."""
        if error := validate_model_name(name):
            aliases = [candidate.name for candidate in load_catalog().values()]
            suggestions = get_close_matches(name.replace(":", "-"), aliases, n=1)
            hint = f"exo place {name}/" if name in {".", ".."} else inventory.MODEL_NAME_HINT
            raise UsageError(
                error, *[f"exo place {candidate}" for candidate in suggestions] or [hint], details=_PERMANENT
            )

    def _unknown_model_error(self, name: str) -> NotFoundError:
        """Build the error for an unknown name without an organization, which therefore cannot be on the hub."""
        suggestions = [
            f"exo place {candidate}" for candidate in get_close_matches(name, sorted(self.names() - {name}), n=2)
        ]
        return NotFoundError(
            f"unknown model {name!a}", *suggestions or [f"exo models search {name}"], details=_PERMANENT
        )

    def _check_remote_code(self, card: ModelCard) -> None:
        """Reject remote code unless the node trusts it: it would give the model's author control of this machine."""
        if card.own_code and not self._trusts_code:
            raise UsageError(
                format_remote_code_error(card.model_id), f"exo node start {TRUST_REMOTE_CODE_FLAG}", details=_PERMANENT
            )

    def _find_folders(self, name: str, commit: str | None = None) -> Iterator[Path]:
        self._check_name(name)
        return find_model_folders(self._locations, resolve_short_name(name), commit)

    def _local_card(self, name: str) -> ModelCard | None:
        """Build a card from a complete local copy, else from a partial one whose layers can be placed offline."""
        paths = list(self._find_folders(name))
        complete = (folder for folder in paths if not missing_files(folder))
        folder = next(complete, None) or next(filter(runnable_layers, paths), None)
        return inventory.card_from_folder(folder, name, "hub") if folder else None

    def _format_search_paths(self) -> str:
        return ", ".join(
            str(location.root) for location in self._locations if location.is_writable or location.root.is_dir()
        )

    def _offline_variable(self) -> str | None:
        """Return the environment variable that enables offline mode, if any."""
        return next((variable for variable in OFFLINE_VARIABLES if _is_truthy(self._environment.get(variable))), None)

    def _require_online(self, name: str) -> None:
        if (variable := self._offline_variable()) is None:
            return
        folder = choose_download_folder(self._locations, resolve_short_name(name), 0)
        missing = ", ".join(missing_files(folder)[:3])
        reason = (
            f"{folder} is missing {missing}" if folder.is_dir() else f"{name} is not in {self._format_search_paths()}"
        )
        raise UnavailableError(f"offline, and {reason}", f"unset {variable}", details=_PERMANENT)


def is_hub_model(card: ModelCard) -> bool:
    """Return whether a model is stored under its name and can be downloaded. Only hub GGUF models have a commit."""
    return card.source == "hub" or (card.source == "gguf" and card.commit is not None)


def file_selection(card: ModelCard, layers: range | None = None) -> FileSelection:
    """Return the selection of files needed to run `layers` of a model (default: all)."""
    return FileSelection(layers, code=bool(card.own_code))


def _folder_matches_card(folder: Path, card: ModelCard) -> bool:
    """Return whether a directory has the card's commit, comparing weight sizes if either commit is unknown."""
    if card.commit and (commit := read_commit(folder)):
        return commit == card.commit
    return card.source != "gguf" and total_weight_bytes(folder) == card.storage_bytes


def _is_path(name: str) -> bool:
    return name.startswith(("/", "./")) and name.isprintable() and len(name) <= _MAX_PATH_LENGTH


def _is_truthy(value: str | None) -> bool:
    return (value or "").strip().lower() in ("1", "true", "yes", "on")
