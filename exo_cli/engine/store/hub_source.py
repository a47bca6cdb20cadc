"""The hub as a source of model cards and files. Requests run in a subprocess, so that a hung one can be killed."""

import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import PERMANENT, AuthError, BadDataError, ExoError, NotFoundError, UnavailableError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.models.hub_names import parse_hub_name
from exo_cli.engine.store import inventory
from exo_cli.engine.store.files import missing_files, missing_snapshot_files, read_chat_templates
from exo_cli.engine.store.hub import client
from exo_cli.engine.store.locations import choose_download_folder
from exo_cli.engine.store.lookup import ModelLookup, file_selection
from exo_cli.engine.store.snapshots import find_repository, read_listing, save_listing

OFFLINE_VARIABLES = ("EXO_OFFLINE", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE")
_MAX_FILES_IN_MESSAGE = 3


class HubSource:
    """Looks up, searches and downloads hub models. Offline, each request raises UnavailableError."""

    def __init__(self, lookup: ModelLookup, environment: Mapping[str, str]) -> None:
        self._lookup = lookup
        self._environment = environment
        self._looked_up_commits = set[str | None]()
        self._last_result: tuple[ModelCard, list[Header]] | None = None

    @property
    def is_offline(self) -> bool:
        return self._offline_variable() is not None

    def has_supplied(self, card: ModelCard) -> bool:
        """Return whether this node has looked up the card's commit on the hub."""
        return card.commit in self._looked_up_commits

    async def read_card(self, name: str) -> ModelCard:
        card, _ = await self._look_up(name, reference=name)
        return card

    async def list_snapshot(self, folder: Path) -> None:
        """Fetch and save the listing of a snapshot in the Hugging Face cache, if only that can show it to be complete.

        After a failure, the snapshot still counts as incomplete.
        """
        if self.is_offline or not await trio.to_thread.run_sync(_needs_listing, folder):
            return
        with suppress(ExoError, OSError):
            metadata = await client.call_hub("config", f"{find_repository(folder)}@{folder.name}", self._environment)
            await trio.to_thread.run_sync(save_listing, folder, cast("list[str]", metadata["files"]))

    async def read_gguf_headers(self, card: ModelCard) -> list[Header]:
        """Return the headers of a GGUF model's parts, reusing those of the last lookup if it gave this card."""
        if self._last_result:
            last_card, last_headers = self._last_result
            if (last_card.model_id, last_card.commit) == (card.model_id, card.commit):
                return last_headers
        repository = card.model_id.partition("@")[0]
        _, headers = await self._look_up(card.model_id, f"{repository}@{card.commit}")
        return headers

    async def read_chat_templates(self, card: ModelCard) -> str:
        """Return the chat templates of a safetensors model that is not downloaded."""
        self._require_online(card.model_id)
        with tempfile.TemporaryDirectory(prefix="exo-") as folder:
            reference = f"{card.model_id.partition('@')[0]}@{card.commit}"
            await client.call_hub("skeleton", reference, self._environment, folder)
            return await trio.to_thread.run_sync(read_chat_templates, Path(folder))

    async def _look_up(self, model_id: str, reference: str) -> tuple[ModelCard, list[Header]]:
        """Fetch the card and any GGUF headers of the hub repository `reference`. The card's ID will be `model_id`."""
        self._require_online(model_id)
        metadata = await client.call_hub("config", reference, self._environment)
        card, headers = await trio.to_thread.run_sync(inventory.card_from_hub_metadata, metadata, model_id)
        self._last_result = card, headers  # This saves `read_gguf_headers` a second request.
        self._looked_up_commits.add(card.commit)  # `has_supplied` tells from this set which cards came from the hub.
        return card, headers

    async def search(self, query: str) -> list[Mapping[str, object]]:
        """Search the hub for MLX and GGUF models. Each has `repository`, `bytes`, `bits`, `downloads` and `gated`.

        Raises:
            ExoError: the node is offline or the request failed.
        """
        if variable := self._offline_variable():
            raise UnavailableError("offline", f"unset {variable}", details=PERMANENT)
        result = await client.call_hub("search", query, self._environment)
        models = cast("list[Mapping[str, object]]", result["models"])
        return [model for model in models if validate_model_name(str(model["repository"])) is None]

    async def download(self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None) -> None:
        """Download the files needed for `layers`, resuming any partial download.

        A card without a commit was built from local files, but the hub may have a repository of the same name.
        Raises ExoError if the node is offline, or the hub has no files that match the card.
        """
        name = self._lookup.expand_name(card.model_id)
        import_hint = Hint(f"exo models import PATH {quote(name)}", "on this machine too")
        is_named_like_repository = "/" in name
        if card.commit is None and not is_named_like_repository:
            raise NotFoundError(f"{name} is a local model of another machine", import_hint, details=PERMANENT)
        self._require_online(card.model_id)

        folder = self._lookup.download_folder(card)
        reusable_folders = self._find_other_copies(card, name, folder)  # Files found there need no download.
        repository = name.partition("@")[0]
        reference = f"{repository}@{card.commit}" if card.commit else name
        selection = file_selection(card, layers).argument
        report = client.monotonic_progress(on_progress)
        try:  # The hub subprocess's download command is `files REFERENCE SELECTION FOLDER [REUSABLE_FOLDER...]`.
            await client.call_hub(
                "files", reference, self._environment, selection, folder, *reusable_folders, on_progress=report
            )
        except (AuthError, NotFoundError) as error:
            if card.commit:
                raise
            message = f"{name} is a local model of another machine; tried the hub: {error.message}"
            raise type(error)(message, import_hint, *error.hints, details=error.details) from None

        path_matching_card = await trio.to_thread.run_sync(self._lookup.find, card, layers)
        if not path_matching_card:  # Without a commit, the download may have brought another version of the model.
            message = f"the hub's weights for {card.model_id} differ from the copy that was placed"
            raise BadDataError(
                message, Hint.advice("copy the directory to each machine and place its path"), details=PERMANENT
            )

    def _find_other_copies(self, card: ModelCard, name: str, folder: Path) -> list[Path]:
        """Return the directories besides `folder` that may already hold some of a model's files."""
        copies = list(self._lookup.find_folders(card.model_id, card.commit))
        if card.source == "gguf":  # The same files may be stored under another tag, or without one.
            repository = parse_hub_name(name).repository
            copies += self._lookup.find_folders(repository, card.commit)
            copies += folder.parent.glob(f"{repository.replace('/', '--')}--*")
        return [copy for copy in copies if copy != folder]

    def _offline_variable(self) -> str | None:
        return next((variable for variable in OFFLINE_VARIABLES if is_truthy(self._environment.get(variable))), None)

    def _require_online(self, name: str) -> None:
        """Raise UnavailableError if the node is offline, naming the missing files of the model `name`."""
        variable = self._offline_variable()  # The environment variable that turns on offline mode, if one is set.
        if variable is None:
            return
        folder = choose_download_folder(self._lookup.locations, self._lookup.expand_name(name), needed_bytes=0)
        if not folder.is_dir():
            folder = next(filter(missing_snapshot_files, self._lookup.find_folders(name)), folder)
        missing = ", ".join(missing_files(folder)[:_MAX_FILES_IN_MESSAGE])
        if _needs_listing(folder):
            reason = f"only the hub can tell whether {folder} is complete without {missing}"
        elif folder.is_dir():
            reason = f"{folder} is missing {missing}"
        else:
            reason = f"{name} is not in {self._lookup.format_search_paths()}"
        raise UnavailableError(f"offline, and {reason}", f"unset {variable}", details=PERMANENT)


def _needs_listing(folder: Path) -> bool:
    missing = missing_snapshot_files(folder)
    return bool(missing) and read_listing(folder) is None and missing_files(folder) == missing


def is_truthy(value: str | None) -> bool:
    """Parse an environment variable as the hub's own libraries do."""
    return (value or "").strip().lower() in ("1", "true", "yes", "on")
