"""The model store: resolve names to cards, and download and check what a runner needs.

Local files are the job of `lookup` and `library`, the hub that of `hub_source`, and checksums that of `hashing`. Models
given by path are never modified.

A card is a model's metadata. A local model has no hub commit, so it is *pinned* by a `digest` of its files in the card.
A *replica* is a copy of a pinned model (the original) that peers transferred here. `self.pinned` finds both.
"""

import logging
import os
from collections.abc import Callable, Mapping
from pathlib import Path

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import PERMANENT, AuthError, BadDataError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG, format_remote_code_error
from exo_cli.engine.store import hashing, inventory, legacy_imports
from exo_cli.engine.store.file_faults import FileFault
from exo_cli.engine.store.files import read_chat_templates
from exo_cli.engine.store.hub_source import HubSource, is_truthy
from exo_cli.engine.store.library import ModelLibrary
from exo_cli.engine.store.locations import find_snapshot
from exo_cli.engine.store.lookup import is_hub_model, is_path
from exo_cli.engine.store.model_check import ModelChecker
from exo_cli.engine.store.name_suggestions import unknown_model_error

SKIP_CHECK_VARIABLE = "EXO_SKIP_MODEL_CHECK"
_LOG = logging.getLogger(__name__)


class ModelStore(ModelLibrary):
    """The on-disk implementation of the node's `Store`. Several nodes may share one models directory."""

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
        self._environment = os.environ if environment is None else environment
        super().__init__(models, self._environment, conversions)
        self._trusts_code = trusts_code
        self._hub = HubSource(self, self._environment)
        self._checker = ModelChecker(models / ".checked", self._environment)

    @property
    def is_offline(self) -> bool:
        return self._hub.is_offline

    @property
    def _skips_checks(self) -> bool:
        return is_truthy(self._environment.get(SKIP_CHECK_VARIABLE))

    # Metadata

    async def resolve(self, name: str) -> ModelCard:
        card = await self._load_card(name)
        self._check_remote_code(card)
        return card

    async def _load_card(self, name: str) -> ModelCard:
        """Build the card of a preset, path or name. Try local files, then the hub or peers, then a stored replica."""
        name = await trio.to_thread.run_sync(self.resolve_preset, name)
        await self.list_snapshots(name)
        if is_path(name):
            return await trio.to_thread.run_sync(inventory.card_from_path, Path(name))
        if card := await trio.to_thread.run_sync(self.stored_card, name):
            return card
        # Catalogs may differ between nodes, so the cluster always uses the full repository name.
        name = self.expand_name(name)
        try:
            return await self._remote_card(name)
        except (AuthError, NotFoundError, UnavailableError) as error:
            # A replica is the last resort, because its original may have changed.
            if card := await trio.to_thread.run_sync(self.pinned.replica_card, name):
                return card
            # A broken manual copy on this machine explains the failure better than the remote error does.
            if error.details.get("permanent") and (cause := await trio.to_thread.run_sync(self.diagnose_copy, name)):
                raise cause from None
            raise

    async def list_snapshots(self, name: str, commit: str | None = None) -> None:
        """Find out whether the Hugging Face cache's copy of a name or path is complete. Raises as `check_name`."""

        def find_copies() -> list[Path]:
            return [find_snapshot(Path(name)) or Path(name)] if is_path(name) else list(self.find_folders(name, commit))

        for folder in await trio.to_thread.run_sync(find_copies):
            await self._hub.list_snapshot(folder)

    async def _remote_card(self, name: str) -> ModelCard:
        """Fetch a card from the hub. Raises NotFoundError at once for a name that cannot be a repository."""
        if await trio.to_thread.run_sync(self.conversions.entries, name):
            hint = Hint.advice("use the name or path of that file")
            raise NotFoundError(
                f"{name} is not a model, but the cached conversion of a GGUF file", hint, details=PERMANENT
            )
        if "/" not in name:
            raise unknown_model_error(name, await trio.to_thread.run_sync(self.names))
        return await self._hub.read_card(name)

    def _check_remote_code(self, card: ModelCard) -> None:
        """Reject remote code unless the node trusts it: it would give the model's author control of this machine."""
        if card.own_code and not self._trusts_code:
            raise UsageError(
                format_remote_code_error(card.model_id), f"exo node restart {TRUST_REMOTE_CODE_FLAG}", details=PERMANENT
            )

    async def gguf_headers(self, card: ModelCard) -> list[Header]:
        """Return the headers of a GGUF model's parts, downloaded or not, or an empty list for any other model."""
        if card.source != "gguf":
            return []
        if card.digest:
            # A pinned model can be found only after its files have been hashed.
            await self.check_files(card, lambda _read_bytes, _total_bytes: None)
            file: Path | None = await trio.to_thread.run_sync(self.model_path, card)
        elif card.path:
            file = Path(card.path)
        else:
            file = await trio.to_thread.run_sync(self.find, card)
        if file:
            _, headers = await trio.to_thread.run_sync(inventory.read_gguf, file, card.model_id)
            return headers
        return await self._hub.read_gguf_headers(card)

    async def read_chat_templates(self, card: ModelCard) -> str:
        """Return the text of a model's Jinja chat templates, downloaded or not."""
        if headers := await self.gguf_headers(card):
            return str(headers[0].metadata.get("tokenizer.chat_template", ""))
        if folder := await trio.to_thread.run_sync(self.find, card):
            return await trio.to_thread.run_sync(read_chat_templates, folder)
        return await self._hub.read_chat_templates(card) if card.commit else ""

    async def search(self, query: str) -> list[Mapping[str, object]]:
        return await self._hub.search(query)

    # Download

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the files needed for `layers`, resuming any partial download, and return the model path.

        Raises ExoError if the model has untrusted remote code, or if its files cannot be obtained.
        """
        self._check_remote_code(card)
        await self.list_snapshots(card.model_id, card.commit)
        if path := await trio.to_thread.run_sync(self.find, card, layers):
            downloaded_bytes, total_bytes = await trio.to_thread.run_sync(self.download_progress, card, layers)
            on_progress(downloaded_bytes, total_bytes)
            return path
        is_pinned = bool(card.digest)
        if is_pinned:
            return await self._fetch_pinned(card, on_progress, layers)
        if is_hub_model(card):
            # Pruning the Hugging Face cache leaves broken symlinks. An offline node cannot repair them, so report one.
            if self.is_offline and (fault := await trio.to_thread.run_sync(self.find_pruned_file, card, layers)):
                raise UnavailableError(f"{fault}, and this node is offline", details=PERMANENT | fault.details)
            await self._hub.download(card, on_progress, layers)
        elif fault := await self._find_fault(card):  # Any other model is only local, so say what is wrong with it.
            raise NotFoundError(str(fault), details=PERMANENT | fault.details)
        # `model_path` repeats `find`, but raises NotFoundError if the files are still missing.
        return await trio.to_thread.run_sync(self.model_path, card, layers)

    async def _fetch_pinned(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None
    ) -> Path:
        """Return the path of a pinned model that no peer supplied, after trying the hub. Raises UnavailableError.

        A local model may have come from the hub, for example through LM Studio, so the hub may have identical files.
        """
        _, replica_manifest = await trio.to_thread.run_sync(self.pinned.replica, card)
        has_transfer_started = replica_manifest is not None  # A transfer from peers writes the manifest first.
        is_found_by_name = card.source == "hub"  # This source also covers local directories in the model store.
        has_repository_name = is_found_by_name and "/" in card.model_id
        transient_hub_error = None
        if has_repository_name and not has_transfer_started:  # A hub download cannot resume the transfer.
            transient_hub_error = await self._try_hub_download(card, on_progress)
        # Hash the copies that are now on disk, including a new download, so that `find` can match the card's digest.
        await self.check_files(card, lambda _read_bytes, _total_bytes: None, layers)
        if path := await trio.to_thread.run_sync(self.find, card, layers):
            return path
        raise await self._no_copy_error(card, transient_hub_error)

    async def _try_hub_download(self, card: ModelCard, on_progress: Callable[[int, int], None]) -> str | None:
        """Download the hub model that has a pinned model's name. Return the message of a transient error, else None."""
        try:
            await self.fetch(card.unpinned(), on_progress)
        except (AuthError, BadDataError, NotFoundError, UnavailableError) as error:
            _LOG.info("the hub cannot supply %s: %s", card.model_id, error.message)
            is_transient = error.details.get("permanent") is False  # An error without the flag counts as permanent.
            return error.message if is_transient else None
        return None

    async def _no_copy_error(self, card: ModelCard, transient_hub_error: str | None) -> UnavailableError:
        """Build the error that says what is wrong with a pinned model here, and why nobody else supplied it."""
        fault = await self._find_fault(card)
        reason, hint, permanent = await self._explain_no_source(card)
        if transient_hub_error is not None:
            reason = f"{reason}; tried the hub: {transient_hub_error}"
            permanent = False
        details: dict[str, object] = {"permanent": permanent}
        if fault is None:
            return UnavailableError(f"{card.model_id} is missing, and {reason}", hint, details=details)
        return UnavailableError(f"{fault}, and {reason}", hint, details=details | fault.details)

    async def _find_fault(self, card: ModelCard) -> FileFault | None:
        return await trio.to_thread.run_sync(self.pinned.find_fault, card)

    async def _explain_no_source(self, card: ModelCard) -> tuple[str, str, bool]:
        """Return why peers did not supply a pinned model, a hint, and whether retrying is pointless."""
        return "this node was started with --no-share", manual_copy_hint(card), True

    # Checks

    async def check_model(self, card: ModelCard) -> ModelCard:
        """Check that the mlx engine can load a safetensors language model. Returns and raises as `ModelChecker.check`.

        A model that this node neither stores nor has found on the hub, such as a peer's, is not checked until it loads.
        """
        is_safetensors = card.source in {"hub", "folder"}
        if self._skips_checks or not is_safetensors or not card.supports("completion"):
            return card
        folder = await trio.to_thread.run_sync(self.find, card)
        if folder or self._hub.has_supplied(card):
            return await self._checker.check(card, folder)
        return card

    async def check_import(self, card: ModelCard) -> None:
        """Raise BadDataError for an earlier release's import that may not hold the weights that the user imported."""
        if card.commit or card.source not in {"hub", "folder", "gguf"} or self._skips_checks:
            return

        def find_problem() -> str | None:
            folder = Path(card.path or "").parent if card.source == "gguf" else self.find(card)
            if folder in self.own_folders(card.model_id) and legacy_imports.is_overwritten(folder):
                return "was imported as a hard link, and its original has been overwritten since"
            return legacy_imports.WARNING if folder and legacy_imports.may_be_corrupt(folder) else None

        if problem := await trio.to_thread.run_sync(find_problem):
            raise BadDataError(f"{card.model_id} {problem}", "exo models import PATH NEW_NAME", details=PERMANENT)

    async def add_digest(self, card: ModelCard) -> ModelCard:
        return await hashing.add_digest(self, card)

    async def check_files(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> None:
        """Find and discard damaged files; see `hashing.check_files`."""
        await hashing.check_files(self, card, on_progress, layers)

    async def compare_ranks(self, instance: Instance) -> None:
        """Check this node's files against those of the other ranks. A store that does not share has no peers to ask."""


def manual_copy_hint(card: ModelCard) -> str:
    """Return the hint for a local model that peers cannot transfer."""
    return Hint(f"exo models import PATH {quote(card.model_id)}", "on that machine, after you copy the model to it")
