"""The model store: resolve names to files, check completeness and download what is missing.

A name is a catalog short name, a hub `org/name[@revision]`, a preset, the name of a GGUF file in a search path, or an
absolute or ./relative path to an mlx-lm directory or GGUF file. Models given by path are never modified. Hub requests
run in a subprocess so that a hung download can be killed.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import BadDataError, ConflictError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.ids import model_name_fault
from exo_cli.engine.core.models.weight_files import TRUST, Need, Runs, own_code_refused
from exo_cli.engine.store import inventory
from exo_cli.engine.store.catalogue import catalogue, repository_of
from exo_cli.engine.store.conversions import ConversionCache, conversion_names
from exo_cli.engine.store.files import missing_files
from exo_cli.engine.store.hub import client
from exo_cli.engine.store.inventory import StoredModel, Verification
from exo_cli.engine.store.locations import commit_of, file_of, folders_of, own_folders, places, target
from exo_cli.engine.store.manifest import bytes_here, layers_in, read_manifest, weight_bytes
from exo_cli.engine.store.peer_transfer import Parts
from exo_cli.engine.store.presets import Presets

OFFLINE_VARIABLES = ("EXO_OFFLINE", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE")
_PATH_LENGTH = 4096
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
        self._places = places(models, self._environment)
        self.presets = Presets(models / ".presets")
        self.conversions = ConversionCache(conversions)

    # Store interface

    async def resolve(self, name: str) -> ModelCard:
        """Return a model's card from its local files, falling back to the hub."""
        card = await self._card(name)
        self._refuse_code(card)
        return card

    async def _card(self, name: str) -> ModelCard:
        name = await trio.to_thread.run_sync(self._meant, name)
        if _is_path(name):
            return await trio.to_thread.run_sync(inventory.card_of_path, Path(name))
        self._judge(name)
        if file := await trio.to_thread.run_sync(file_of, self._places, name):
            return await trio.to_thread.run_sync(inventory.card_of_file, file, name)
        # Catalogs may differ between nodes, so the cluster always uses the full repository name.
        name = repository_of(name)
        if card := await trio.to_thread.run_sync(self._local_card, name):
            return card
        if "/" not in name:
            raise await trio.to_thread.run_sync(self._unknown, name)
        self._refuse_offline(name)
        return inventory.card_of_facts(await client.ask("config", repository_of(name), self._environment), name)

    def find(self, card: ModelCard, layers: range | None = None) -> Path | None:
        """Return the path with all files needed for `layers` (default: all), or None. Blocks on disk I/O."""
        if card.source == "hub":
            paths, selection = self._folders(card.model_id, card.commit), need_of(card, layers)
            return next(
                (
                    candidate
                    for candidate in paths
                    if not missing_files(candidate, selection) and _is_of(candidate, card)
                ),
                None,
            )
        path = Path(card.path) if card.path else None
        if card.source == "gguf":
            # The card may come from a node that has the same file at a different path.
            files = (path if path and path.is_absolute() else None, file_of(self._places, card.model_id))
            return next((file for file in files if file and inventory.is_the_one(file, card)), None)
        return None if path is None or not path.is_absolute() or missing_files(path) else path

    def layers(self, card: ModelCard) -> Runs | None:
        """Return the runnable layers of a partial download, or None for a complete model. Blocks on disk I/O."""
        return layers_in(self.folder_for(card)) if card.source == "hub" and self.find(card) is None else None

    def here(self, card: ModelCard, layers: range | None = None) -> tuple[int, int]:
        """Return the downloaded and total bytes of the files needed for `layers`. Blocks on disk I/O."""
        complete = self.find(card, layers)
        folder = complete or (target(self._places, repository_of(card.model_id), 0) if card.source == "hub" else None)
        if folder and (manifest := read_manifest(folder)) and manifest.commit == card.commit:
            required = manifest.part(need_of(card, layers))
            return bytes_here(folder, required), required.total_bytes
        return (card.storage_bytes, card.storage_bytes) if complete else (0, 0)

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the files needed for `layers`, resuming any partial download, and return the model path."""
        self._refuse_code(card)
        if path := await trio.to_thread.run_sync(self.find, card, layers):
            on_progress(*await trio.to_thread.run_sync(self.here, card, layers))
            return path
        if card.source == "hub":
            name = repository_of(card.model_id)
            if card.commit is None and "/" not in name:
                message = f"{name} is a local model of another machine"
                raise NotFoundError(
                    message, f"exo models import PATH {name}  # on this machine too", details=_PERMANENT
                )
            self._refuse_offline(card.model_id)
            folder = self.folder_for(card)
            copies = [candidate for candidate in self._folders(card.model_id, card.commit) if candidate != folder]
            if card.commit:
                name = f"{name.partition('@')[0]}@{card.commit}"
            arguments: list[str | Path] = [need_of(card, layers).word, folder, *copies]
            await client.ask("files", name, self._environment, *arguments, on_progress=client.rising(on_progress))
            if not await trio.to_thread.run_sync(self.find, card, layers):
                # Possible only for a card without a commit, built from another program's copy.
                message = f"the hub's weights for {card.model_id} differ from the copy that was placed"
                raise BadDataError(message, "copy the directory to each machine and place its path", details=_PERMANENT)
        return await trio.to_thread.run_sync(self.model_path, card, layers)

    # Peer transfer (blocking)

    def parts(self, name: str, commit: str) -> Parts | None:
        """Return a reader that serves a model's files to peers, or None if no download of `commit` was started."""
        folders = (folder for folder in own_folders(self._places, repository_of(name)) if not folder.is_symlink())
        sources = (Parts(folder, manifest) for folder in folders if (manifest := read_manifest(folder)))
        return next((source for source in sources if source.manifest.commit == commit), None)

    def folder_for(self, card: ModelCard) -> Path:
        """Return the directory that a model is downloaded to."""
        return target(self._places, repository_of(card.model_id), card.storage_bytes)

    @property
    def is_offline(self) -> bool:
        """Whether hub access is disabled."""
        return self._offline_switch() is not None

    # Model management (blocking)

    def model_path(self, card: ModelCard, layers: range | None = None) -> Path:
        """Return the directory or GGUF file that a runner loads.

        Raises:
            NotFoundError: required files are missing.
        """
        if path := self.find(card, layers):
            return path
        if card.source == "hub":
            location, hint = self._looked_in(), f"exo place {card.model_id}  # downloads it"
        else:
            location, hint = str(card.path), "copy it to the same path on each machine that runs a shard"
            if card.source == "gguf":
                hint += f", or run there: exo models import FILE {card.model_id}"
        raise NotFoundError(f"{card.model_id} is not in {location}", hint, details=_PERMANENT)

    def models(self, name: str | None = None) -> list[StoredModel]:
        """List the local copies of a model in order of precedence, or all models if `name` is None."""
        requested, name = name, name and self._meant(name)
        # Inspect only paths from presets, which were validated as models; callers must not probe arbitrary paths.
        if name and name != requested and _is_path(name):
            return [inventory.model_at(Path(name))] if Path(name).exists() else []
        stored = inventory.stored_models(self._places)
        paths = None if name is None else {file_of(self._places, name), *self._folders(name)}
        matches = (model for model in stored if paths is None or model.folder in paths)
        return list(matches) if name is None else sorted(matches, key=inventory.order_of_use)

    def names(self) -> set[str]:
        """Return the names of all catalog entries, presets and local models."""
        return {
            *catalogue(),
            *self.presets.names(),
            *(name for location in self._places for name, _ in location.models()),
        }

    async def search(self, words: str) -> list[Mapping[str, object]]:
        """Search the hub for MLX models. Each result has `repository`, `bytes`, `downloads` and `gated`.

        Raises:
            ExoError: the node is offline or the request failed.
        """
        if variable := self._offline_switch():
            raise UnavailableError("offline", f"unset {variable}", details=_PERMANENT)
        result = await client.ask("search", words, self._environment)
        models = cast("list[Mapping[str, object]]", result["models"])
        return [candidate for candidate in models if not model_name_fault(str(candidate["repository"]))]

    def verify(self, name: str, on_progress: Callable[[int, int], None]) -> Verification:
        """Verify the checksums of a local model, calling `on_progress(read_bytes, total_bytes)`.

        Raises:
            NotFoundError: the model is not on this machine.
        """
        if not (copies := self.models(name)):
            raise inventory.not_here(name)
        return inventory.verified(copies[0], on_progress)

    def new_folder(self, name: str, needed_bytes: int) -> Path:
        """Return the directory for a newly imported or converted model. Raises as `check_name_available`."""
        self.check_new(name)
        return target(self._places, name, needed_bytes)

    def check_new(self, name: str) -> None:
        """Check that `name` can be given to a new model or preset.

        Raises:
            UsageError: the name is invalid or is a catalog short name.
            ConflictError: the name is taken.
        """
        self._judge(name)
        if preset := self.presets.get(name):
            raise ConflictError(f"{name} is a preset for {preset.model}", f"exo models rm {name}", details=_PERMANENT)
        if (repository := repository_of(name)) != name:
            raise UsageError(f"{name} is the short name of {repository}", "exo models search", details=_PERMANENT)
        if existing := file_of(self._places, name) or next(self._folders(name), None):
            raise ConflictError(f"{name} already exists in {existing}", f"exo models rm {name}", details=_PERMANENT)

    def remove(self, name: str) -> list[Path]:
        """Delete a model from the writable locations and return the deleted paths. Symlink targets are kept.

        An imported GGUF is deleted with its cached conversion. `name` may also be that of a conversion.

        Raises:
            NotFoundError: the model is in no writable location.
            ConflictError: the model is being downloaded.
        """
        if deleted := self.conversions.remove(name):
            return deleted
        self._judge(name)
        cached = conversion_names(
            file_of([location for location in self._places if location.is_ours], repository_of(name))
        )
        if deleted := inventory.remove(self._places, repository_of(name)):
            return deleted + [folder for conversion in cached for folder in self.conversions.remove(conversion)]
        raise inventory.not_here(name, self.models(name))

    # Helpers

    def _meant(self, name: str) -> str:
        """Return the model of the preset called `name`, or `name` itself if it is not a preset."""
        preset = self.presets.get(name)
        return preset.model if preset else name

    def _judge(self, name: str) -> None:
        """Raise UsageError for an invalid model name. Valid names cannot traverse out of a directory."""
        if error := model_name_fault(name):
            aliases = [candidate.name for candidate in catalogue().values()]
            suggestions = get_close_matches(name.replace(":", "-"), aliases, n=1)
            hint = f"exo place {name}/" if name in {".", ".."} else inventory.NAMES
            raise UsageError(
                error, *[f"exo place {candidate}" for candidate in suggestions] or [hint], details=_PERMANENT
            )

    def _unknown(self, name: str) -> NotFoundError:
        """Build the error for an unknown name without an organization, which therefore cannot be on the hub."""
        suggestions = [
            f"exo place {candidate}" for candidate in get_close_matches(name, sorted(self.names() - {name}), n=2)
        ]
        return NotFoundError(
            f"unknown model {name!a}", *suggestions or [f"exo models search {name}"], details=_PERMANENT
        )

    def _refuse_code(self, card: ModelCard) -> None:
        """Reject remote code unless the node trusts it: it would give the model's author control of this machine."""
        if card.own_code and not self._trusts_code:
            raise UsageError(own_code_refused(card.model_id), f"exo node start {TRUST}", details=_PERMANENT)

    def _folders(self, name: str, commit: str | None = None) -> Iterator[Path]:
        self._judge(name)
        return folders_of(self._places, repository_of(name), commit)

    def _local_card(self, name: str) -> ModelCard | None:
        """Build a card from a complete local copy, else from a partial one whose layers can be placed offline."""
        paths = list(self._folders(name))
        complete = (folder for folder in paths if not missing_files(folder))
        folder = next(complete, None) or next(filter(layers_in, paths), None)
        return inventory.card_of_folder(folder, name, "hub") if folder else None

    def _looked_in(self) -> str:
        return ", ".join(str(location.root) for location in self._places if location.is_ours or location.root.is_dir())

    def _offline_switch(self) -> str | None:
        """Return the environment variable that enables offline mode, if any."""
        return next((variable for variable in OFFLINE_VARIABLES if _is_on(self._environment.get(variable))), None)

    def _refuse_offline(self, name: str) -> None:
        if (variable := self._offline_switch()) is None:
            return
        folder = target(self._places, repository_of(name), 0)
        missing = ", ".join(missing_files(folder)[:3])
        reason = f"{folder} is missing {missing}" if folder.is_dir() else f"{name} is not in {self._looked_in()}"
        raise UnavailableError(f"offline, and {reason}", f"unset {variable}", details=_PERMANENT)


def need_of(card: ModelCard, layers: range | None = None) -> Need:
    """Return the selection of files needed to run `layers` of a model (default: all)."""
    return Need(layers, code=bool(card.own_code))


def _is_of(folder: Path, card: ModelCard) -> bool:
    """Return whether a directory has the card's commit, comparing weight sizes if either commit is unknown."""
    if card.commit and (commit := commit_of(folder)):
        return commit == card.commit
    return weight_bytes(folder) == card.storage_bytes


def _is_path(name: str) -> bool:
    return name.startswith(("/", "./")) and name.isprintable() and len(name) <= _PATH_LENGTH


def _is_on(value: str | None) -> bool:
    return (value or "").strip().lower() in ("1", "true", "yes", "on")
