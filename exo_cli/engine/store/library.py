"""List, verify, name and delete the models on this machine, as `exo models` does."""

import os
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.errors import PERMANENT, ConflictError, ExoError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.models.adapter_config import ADAPTER_CONFIG
from exo_cli.engine.store import inventory
from exo_cli.engine.store.catalogue import load_catalog, resolve_short_name
from exo_cli.engine.store.conversions import ConversionCache, conversion_names
from exo_cli.engine.store.inventory import StoredModel, Verification
from exo_cli.engine.store.locations import (
    choose_download_folder,
    find_gguf_file,
    find_sole_gguf,
    load_path,
    writable_folders,
)
from exo_cli.engine.store.lookup import ModelLookup, is_path
from exo_cli.engine.store.removal import remove_model
from exo_cli.engine.system.filesystem.files import list_staging_dirs


def _validate_and_inspect_path(path: str) -> StoredModel:
    """Describe the model at a path. Raises UsageError if there is none."""
    try:
        card = inventory.card_from_path(Path(path))
    except ExoError:
        hint = Hint(f"exo place {quote(path)} --dry-run", "says what is wrong with it")
        raise UsageError(f"{path!a} is neither a model name nor a model's path", hint, details=PERMANENT) from None
    return inventory.inspect_path(Path(card.path or path))


class ModelLibrary(ModelLookup):
    """Manages the local models. Its methods block on disk I/O.

    A replica is a copy of another node's local model that peers transferred here. `self.pinned` manages the replicas.
    """

    def __init__(self, models: Path, environment: Mapping[str, str], conversions: Path | None = None) -> None:
        """`conversions` is the directory where runners cache converted GGUF files."""
        super().__init__(models, environment)
        self.conversions = ConversionCache(conversions)

    def models(self, name: str | None = None) -> list[StoredModel]:
        """Scan the disk for the copies of a model (by name, preset or path), best first, or for all models if None."""
        if name is None:
            return list(inventory.scan_models(self.locations))
        name_or_path = self.resolve_preset(name)
        is_preset_for_path = name_or_path != name and is_path(name_or_path)
        if is_preset_for_path:  # The path was validated as a model when the preset was created.
            return [inventory.inspect_path(Path(name_or_path))] if Path(name_or_path).exists() else []
        stored = list(inventory.scan_models(self.locations))
        for model in stored:  # Look the path up before validating it, because an incomplete download is not valid yet.
            if str(model.folder) == name_or_path:
                return [model]
        if is_path(name_or_path):
            return [_validate_and_inspect_path(name_or_path)]  # Raises UsageError if the path holds no model.
        return self._select_copies(name_or_path, stored)

    def _select_copies(self, name: str, stored: list[StoredModel]) -> list[StoredModel]:
        """Return the copies of `name` in `stored`, best first. Replicas count only if no other copy is complete."""
        paths = {find_gguf_file(self.locations, name), *self.find_folders(name)}
        matches = [model for model in stored if model.folder in paths]  # The `folder` of a GGUF model is its file.
        if not any(model.is_complete for model in matches):
            paths.update(self.pinned.list_replicas(name).values())
            matches = [model for model in stored if model.folder in paths]
        # Ollama's tags share blobs, so break ties in favor of the entry with the requested name.
        return sorted(matches, key=lambda model: (inventory.precedence_key(model), model.name != name))

    def names(self) -> set[str]:
        return {*load_catalog(), *self.local_names()}

    def local_names(self) -> set[str]:
        """Return the names of the presets and of the models that have files on this machine."""
        return {*self.presets.names(), *(name for location in self.locations for name, _ in location.models())}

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
        return choose_download_folder(self.locations, name, needed_bytes)

    def check_name_available(self, name: str) -> None:
        """Check that `name` can be given to a new model or preset.

        Raises:
            UsageError: the name is invalid or is a catalog short name.
            ConflictError: the name is taken.
        """
        if ":" in name:
            raise UsageError(f"{name!a} has a tag, which only hub models can have", details=PERMANENT)
        self.check_name(name)
        rename_hint = Hint.advice("choose another name")
        if preset := self.presets.get(name):
            raise ConflictError(f"{name} is a preset for {preset.model}", rename_hint, details=PERMANENT)
        if (repository := resolve_short_name(name)) != name:
            raise UsageError(f"{name} is the short name of {repository}", "exo models search", details=PERMANENT)
        paths = [find_gguf_file(self.locations, name), *self.find_folders(name)]
        paths += writable_folders(self.locations, name)  # A file or a broken link may be in the way.
        if existing := next((path for path in paths if path and os.path.lexists(path)), None):
            hints = (rename_hint, f"ls -l {quote(existing)}")
            raise ConflictError(f"{name} already exists in {existing}", *hints, details=PERMANENT)

    def is_download(self, name: str) -> bool:
        """Return whether the model has writable copies, and all are hub downloads that could be fetched again."""
        self.check_name(name)
        name = self.expand_name(name)
        folders = [folder for folder in writable_folders(self.locations, name) if folder.exists()]
        return bool(folders) and all(inventory.is_hub_download(folder, name) for folder in folders)

    def find_dependents(self, name: str) -> list[str]:
        """Return the presets and stored adapters that `remove(name)` would leave without files that they need.

        Raises:
            NotFoundError: there is nothing to remove.
        """
        if self.conversions.entries(name):  # A conversion is made again on demand.
            return []
        self.check_name(name)
        folders = writable_folders(self.locations, self.expand_name(name))
        folders = [folder for folder in folders if os.path.lexists(folder) or list_staging_dirs(folder)]
        folders = folders or list(self.pinned.list_replicas(name).values())
        if not folders:
            raise inventory.not_stored_error(name, self.models(name))
        folders += [folder.resolve() for folder in folders if not folder.is_symlink()]

        def is_removed(copy: StoredModel) -> bool:
            paths = (copy.folder, copy.folder.resolve())
            return any(path.is_relative_to(folder) for path in paths for folder in folders)

        def loses_files(copies: list[StoredModel]) -> bool:
            has_spare = any(copy.is_complete and not is_removed(copy) for copy in copies)
            return any(map(is_removed, copies)) and not has_spare

        def loses_base(copy: StoredModel) -> bool:
            with suppress(ExoError, OSError):  # A damaged adapter cannot run anyway.
                if (copy.folder / ADAPTER_CONFIG).exists():
                    lora = inventory.card_from_path(copy.folder).lora
                    return bool(lora and lora.base_model and loses_files(self.models(lora.base_model)))
            return False

        dependents = {copy.name for copy in self.models() if not is_removed(copy) and loses_base(copy)}
        for preset in self.presets.all():
            for part in filter(None, (preset.model, preset.adapter, preset.draft)):
                with suppress(ExoError, OSError):  # Its path may be gone.
                    copies = self.models(part)
                    if loses_files(copies) or (part == preset.model and any(map(loses_base, copies))):
                        dependents.add(preset.name)
        return sorted(dependents)

    def remove(self, name: str, confirmed: Collection[Path] = ()) -> list[Path]:
        """Delete a model from the writable locations. Returns and raises as `remove_model`.

        A GGUF model is deleted with its cached conversion. `name` may also be that of a conversion.

        Raises:
            NotFoundError: the model is in no writable location.
        """
        if deleted := self.conversions.remove(name):
            return deleted

        self.check_name(name)
        folders = writable_folders(self.locations, self.expand_name(name))
        replicas = [path for each in self.pinned.list_replicas(name) for path in writable_folders(self.locations, each)]
        for copies in (folders, replicas):
            gguf_files = [find_sole_gguf(folder) or load_path(folder) for folder in copies]
            conversions = [each for file in gguf_files for each in conversion_names(file)]  # This needs the files.
            if deleted := remove_model(name, copies, confirmed):
                return deleted + [folder for each in conversions for folder in self.conversions.remove(each)]
        if path := next(filter(os.path.lexists, folders), None):
            raise NotFoundError(f"exo did not store {path}, and does not delete it", f"ls -l {quote(path)}")
        raise inventory.not_stored_error(name, self.models(name))
