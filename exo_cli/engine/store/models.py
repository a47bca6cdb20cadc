"""Model files on this machine: which files a name means, whether all of them are here, and how they get here.

A name is a short one of the catalogue, `org/name[@revision]` of the hub, or a path: an absolute or ./relative folder in
the layout of mlx-lm, or a GGUF file; that of a preset stands for the model that it names, and a folder of GGUF files
gives them their names. Paths are read and never written; whatever is fetched goes into one of our own folders. The
hub's library is never imported here: a child process speaks with the hub, so that a fetch which hangs can be killed.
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
    """A `ports.Store`. Several nodes may share one models folder."""

    def __init__(
        self,
        models: Path,
        environment: Mapping[str, str] | None = None,
        *,
        trusts_code: bool = False,
        conversions: Path | None = None,
    ) -> None:
        """Keep fetched models in `models`. `environment` is where the variables come from (None: our own).

        Models that bring code of their own are refused, unless the node `trusts_code`. `conversions` is the folder
        where runners cache converted GGUF files.

        Raises:
            UsageError: a variable names a folder by a relative path.
        """
        self._environment, self._trusts_code = os.environ if environment is None else environment, trusts_code
        self._places = places(models, self._environment)
        self.presets = Presets(models / ".presets")
        self.conversions = ConversionCache(conversions)

    # For the node ----------------------------------------------------------------------------------------------------

    async def resolve(self, name: str) -> ModelCard:
        """The card of a model, from its own files; from the hub only when they are not here."""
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
        # Other nodes may have another catalogue: what the cluster hears is the name that is the same for all.
        name = repository_of(name)
        if card := await trio.to_thread.run_sync(self._local_card, name):
            return card
        if "/" not in name:
            raise await trio.to_thread.run_sync(self._unknown, name)
        self._refuse_offline(name)
        return inventory.card_of_facts(await client.ask("config", repository_of(name), self._environment), name)

    def find(self, card: ModelCard, layers: range | None = None) -> Path | None:
        """Where the complete files of a card lie, or of some of its layers; else None. Waits for the disk."""
        if card.source == "hub":
            found, need = self._folders(card.model_id, card.commit), need_of(card, layers)
            return next((each for each in found if not missing_files(each, need) and _is_of(each, card)), None)
        path = Path(card.path) if card.path else None
        if card.source == "gguf":
            # The same file may lie elsewhere on this machine than where the card was made.
            files = (path if path and path.is_absolute() else None, file_of(self._places, card.model_id))
            return next((file for file in files if file and inventory.is_the_one(file, card)), None)
        return None if path is None or not path.is_absolute() or missing_files(path) else path

    def layers(self, card: ModelCard) -> Runs | None:
        """The layers that are here of a model that is not whole; None of one that is. Waits for the disk."""
        return layers_in(self.folder_for(card)) if card.source == "hub" and self.find(card) is None else None

    def here(self, card: ModelCard, layers: range | None = None) -> tuple[int, int]:
        """How many bytes of the files that some layers need have come, and of how many. Waits for the disk."""
        whole = self.find(card, layers)
        folder = whole or (target(self._places, repository_of(card.model_id), 0) if card.source == "hub" else None)
        if folder and (begun := read_manifest(folder)) and begun.commit == card.commit:
            wanted = begun.part(need_of(card, layers))
            return bytes_here(folder, wanted), wanted.total_bytes
        return (card.storage_bytes, card.storage_bytes) if whole else (0, 0)

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Bring the files of a card that some layers need; what a fetch that was cut short left is gone on with."""
        self._refuse_code(card)
        if found := await trio.to_thread.run_sync(self.find, card, layers):
            on_progress(*await trio.to_thread.run_sync(self.here, card, layers))
            return found
        if card.source == "hub":
            name = repository_of(card.model_id)
            if card.commit is None and "/" not in name:
                line = f"{name} is a name that another machine gave to files of its own"
                raise NotFoundError(line, f"exo models import PATH {name}  # on this machine too", details=_PERMANENT)
            self._refuse_offline(card.model_id)
            folder = self.folder_for(card)
            copies = [each for each in self._folders(card.model_id, card.commit) if each != folder]
            if card.commit:
                name = f"{name.partition('@')[0]}@{card.commit}"
            which: list[str | Path] = [need_of(card, layers).word, folder, *copies]
            await client.ask("files", name, self._environment, *which, on_progress=client.rising(on_progress))
            if not await trio.to_thread.run_sync(self.find, card, layers):
                # Only where nobody knew the commit: the card is of another program's copy.
                line = f"the hub has other weights of {card.model_id} than the copy that was placed"
                raise BadDataError(line, "copy the same folder to each machine, and place its path", details=_PERMANENT)
        return await trio.to_thread.run_sync(self.model_path, card, layers)

    # For other nodes; waits for the disk ----------------------------------------------------------------------------

    def parts(self, name: str, commit: str) -> Parts | None:
        """What one of our own folders has of a model at a commit; None when that was never begun here."""
        folders = (folder for folder in own_folders(self._places, repository_of(name)) if not folder.is_symlink())
        begun = (Parts(folder, manifest) for folder in folders if (manifest := read_manifest(folder)))
        return next((parts for parts in begun if parts.manifest.commit == commit), None)

    def folder_for(self, card: ModelCard) -> Path:
        """Where the files of a card are fetched to."""
        return target(self._places, repository_of(card.model_id), card.storage_bytes)

    @property
    def is_offline(self) -> bool:
        """Whether the hub is not to be asked."""
        return self._offline_switch() is not None

    # For people; all of it waits for the disk ------------------------------------------------------------------------

    def model_path(self, card: ModelCard, layers: range | None = None) -> Path:
        """What a runner loads: a folder or a GGUF file.

        Raises:
            NotFoundError: the files are not here, or not all of them.
        """
        if found := self.find(card, layers):
            return found
        if card.source == "hub":
            place, hint = self._looked_in(), f"exo place {card.model_id}  # fetches it"
        else:
            place, hint = str(card.path), "copy it to the same path on each machine that runs a part of it"
            if card.source == "gguf":
                hint += f", or there: exo models import FILE {card.model_id}"
        raise NotFoundError(f"{card.model_id} is not in {place}", hint, details=_PERMANENT)

    def models(self, name: str | None = None) -> list[StoredModel]:
        """The copies of a model on this machine, ours or another program's, in the order of their use; None: of all."""
        asked, name = name, name and self._meant(name)
        # A preset was made of what is a model; any other path is nobody's business.
        if name and name != asked and _is_path(name):
            return [inventory.model_at(Path(name))] if Path(name).exists() else []
        stored = inventory.stored_models(self._places)
        found = None if name is None else {file_of(self._places, name), *self._folders(name)}
        wanted = (each for each in stored if found is None or each.folder in found)
        return list(wanted) if name is None else sorted(wanted, key=inventory.order_of_use)

    def names(self) -> set[str]:
        """What can be placed without a network, or nearly."""
        return {*catalogue(), *self.presets.names(), *(name for place in self._places for name, _ in place.models())}

    async def search(self, words: str) -> list[Mapping[str, object]]:
        """What the hub has in the format of mlx: `repository`, `bytes`, `downloads`, `gated`.

        Raises:
            ExoError: it cannot be asked.
        """
        if switch := self._offline_switch():
            raise UnavailableError("offline", f"unset {switch}", details=_PERMANENT)
        answer = await client.ask("search", words, self._environment)
        models = cast("list[Mapping[str, object]]", answer["models"])
        return [each for each in models if not model_name_fault(str(each["repository"]))]

    def verify(self, name: str, on_progress: Callable[[int, int], None]) -> Verification:
        """Read the files of a model that is here, and compare them with their hashes; `on_progress(read, total)`.

        Raises:
            NotFoundError: it is not here.
        """
        if not (copies := self.models(name)):
            raise inventory.not_here(name)
        return inventory.verified(copies[0], on_progress)

    def new_folder(self, name: str, needed_bytes: int) -> Path:
        """Where a model that is made here under a new name is to lie. Raises as `check_new`."""
        self.check_new(name)
        return target(self._places, name, needed_bytes)

    def check_new(self, name: str) -> None:
        """Judge a name for something new.

        Raises:
            UsageError: it is no name, or means another model.
            ConflictError: there is one of that name.
        """
        self._judge(name)
        if preset := self.presets.get(name):
            raise ConflictError(f"{name} is a name for {preset.model}", f"exo models rm {name}", details=_PERMANENT)
        if (repository := repository_of(name)) != name:
            raise UsageError(f"{name} is the short name of {repository}", "exo models search", details=_PERMANENT)
        if there := file_of(self._places, name) or next(self._folders(name), None):
            raise ConflictError(f"{name} is there already, in {there}", f"exo models rm {name}", details=_PERMANENT)

    def remove(self, name: str) -> list[Path]:
        """Delete a model from our own folders, whole or not; which were deleted. Links go, what they point to stays.

        An imported GGUF is deleted with its cached conversion. `name` may also be that of a conversion.

        Raises:
            NotFoundError: it is in none of them.
            ConflictError: it is being fetched.
        """
        if deleted := self.conversions.remove(name):
            return deleted
        self._judge(name)
        cached = conversion_names(file_of([place for place in self._places if place.is_ours], repository_of(name)))
        if deleted := inventory.remove(self._places, repository_of(name)):
            return deleted + [folder for each in cached for folder in self.conversions.remove(each)]
        raise inventory.not_here(name, self.models(name))

    # -----------------------------------------------------------------------------------------------------------------

    def _meant(self, name: str) -> str:
        """The model that a name stands for: a preset's is another's."""
        preset = self.presets.get(name)
        return preset.model if preset else name

    def _judge(self, name: str) -> None:
        """A judged name has no part of dots and one slash at most: it cannot leave a folder."""
        if fault := model_name_fault(name):
            short = [each.name for each in catalogue().values()]
            near = get_close_matches(name.replace(":", "-"), short, n=1)
            meant = f"exo place {name}/" if name in {".", ".."} else inventory.NAMES
            raise UsageError(fault, *[f"exo place {each}" for each in near] or [meant], details=_PERMANENT)

    def _unknown(self, name: str) -> NotFoundError:
        """Everything on the hub is somebody's."""
        near = [f"exo place {each}" for each in get_close_matches(name, sorted(self.names() - {name}), n=2)]
        return NotFoundError(f"there is no model {name!a}", *near or [f"exo models search {name}"], details=_PERMANENT)

    def _refuse_code(self, card: ModelCard) -> None:
        """Whoever wrote a model that has its own code run would own this machine."""
        if card.own_code and not self._trusts_code:
            raise UsageError(own_code_refused(card.model_id), f"exo node start {TRUST}", details=_PERMANENT)

    def _folders(self, name: str, commit: str | None = None) -> Iterator[Path]:
        self._judge(name)
        return folders_of(self._places, repository_of(name), commit)

    def _local_card(self, name: str) -> ModelCard | None:
        """Of a whole copy, else of one that has whole layers: without a network those can still be placed."""
        found = list(self._folders(name))
        whole = (folder for folder in found if not missing_files(folder))
        folder = next(whole, None) or next(filter(layers_in, found), None)
        return inventory.card_of_folder(folder, name, "hub") if folder else None

    def _looked_in(self) -> str:
        """The folders in which a model was looked for, for people."""
        return ", ".join(str(place.root) for place in self._places if place.is_ours or place.root.is_dir())

    def _offline_switch(self) -> str | None:
        """The variable that keeps us from the network."""
        return next((variable for variable in OFFLINE_VARIABLES if _is_on(self._environment.get(variable))), None)

    def _refuse_offline(self, name: str) -> None:
        if (switch := self._offline_switch()) is None:
            return
        folder = target(self._places, repository_of(name), 0)
        lacking = ", ".join(missing_files(folder)[:3])
        what = f"{folder} lacks {lacking}" if folder.is_dir() else f"{name} is not in {self._looked_in()}"
        raise UnavailableError(f"offline, and {what}", f"unset {switch}", details=_PERMANENT)


def need_of(card: ModelCard, layers: range | None = None) -> Need:
    """What a node needs to run a model, or some of its layers."""
    return Need(layers, code=bool(card.own_code))


def _is_of(folder: Path, card: ModelCard) -> bool:
    """Whether a whole folder holds the commit of a card; where nobody knows, whether its weights are as long."""
    if card.commit and (known := commit_of(folder)):
        return known == card.commit
    return weight_bytes(folder) == card.storage_bytes


def _is_path(name: str) -> bool:
    return name.startswith(("/", "./")) and name.isprintable() and len(name) <= _PATH_LENGTH


def _is_on(value: str | None) -> bool:
    return (value or "").strip().lower() in ("1", "true", "yes", "on")
