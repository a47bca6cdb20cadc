"""Decide whether the mlx engine can load a model, before its weights are downloaded, transferred or read.

A runner process builds the model lazily, from local files or from a *skeleton* of the hub repository: its small files
and safetensors headers. Only a definite failure refuses a model: without MLX, the hub or enough time, loading decides.
A pass is recorded in a *marker* file. For an architecture that needs a trial to tell where it can be cut into pipeline
stages, the marker holds the result, a `SplitReport`; otherwise it is empty.
"""

import hashlib
import logging
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import trio

from exo_cli import __version__
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import PERMANENT, BadDataError, ExoError, InfeasibleError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.architectures import needs_split_check
from exo_cli.engine.core.models.split_report import SplitReport
from exo_cli.engine.store.diagnosis import diagnose_folder
from exo_cli.engine.store.hub import client
from exo_cli.engine.store.hub.preflight import HEADERS_ONLY_FLAG, SPLIT_REPORT_FLAG, run_check
from exo_cli.engine.store.progress import run_with_progress
from exo_cli.engine.system.filesystem.file_identity import identify_folder
from exo_cli.engine.system.filesystem.files import atomic_write, quote_path
from exo_cli.engine.system.hardware import install_fingerprint

_LOG = logging.getLogger(__name__)
_MAX_SKELETON_SECONDS = 120.0
_QUANTIZATION_SUFFIX = re.compile(r"(?i)[-_.](fp[48]|awq|gptq|int[48]|w\d+a\d+|[mn][xv]fp\d|bnb|quantized|\d+bit)\b.*")


@dataclass(slots=True)
class _Check:
    done: trio.Event = field(default_factory=trio.Event)
    error: ExoError | None = None


class ModelChecker:
    """Runs one check at a time per model. A check outlives the request that started it."""

    def __init__(self, cache: Path, environment: Mapping[str, str]) -> None:
        """Record passes in the directory `cache`. The hub subprocess gets `environment`."""
        self._cache = cache
        self._environment = environment
        self._running = dict[Path, _Check]()

    async def check(self, card: ModelCard, folder: Path | None) -> ModelCard:
        """Check the model in `folder`, or on the hub if `folder` is None, and return its card.

        A passed check leaves a marker file, and is not repeated. If the marker holds a `SplitReport`, which says where
        the model can be cut into pipeline stages, the returned card includes that information.

        Raises:
            BadDataError, InfeasibleError: the files are damaged, or the engine does not support the model.
        """
        marker = await trio.to_thread.run_sync(self._marker_path, card, folder)
        if not await trio.Path(marker).exists():
            await self._wait(card, folder, marker)
        try:
            return SplitReport.model_validate_json(await trio.Path(marker).read_bytes()).apply(card)
        except OSError, ValueError:  # The check was inconclusive, or the model needs no report.
            return card

    async def _wait(self, card: ModelCard, folder: Path | None, marker: Path) -> None:
        """Start or join the check of a model, wait for it, and raise its error.

        `marker` is the file that will record a pass. Its path is unique to the model, so it also identifies the check.
        """
        if (check := self._running.get(marker)) is None:
            check = self._running[marker] = _Check()
            trio.lowlevel.spawn_system_task(self._run, card, folder, marker)
        await run_with_progress(check.done.wait, lambda: f"checking {card.model_id}")
        if check.error:
            raise check.error

    def _marker_path(self, card: ModelCard, folder: Path | None) -> Path:
        """Return the path of the file that records a model's passed check. Its name hashes the model and software."""
        # A check that made no split report leaves an empty marker, which must not satisfy a card that needs a report.
        model_identity: list[object] = [card.model_id, card.revision, _needs_split_report(card)]
        if folder and not card.revision:  # Without a commit or digest, only the files' metadata shows a change.
            model_identity += [(str(file), *identity) for file, identity in identify_folder(folder).items()]
        key = ascii([__version__, install_fingerprint(), model_identity])
        return self._cache / hashlib.sha256(key.encode()).hexdigest()

    async def _run(self, card: ModelCard, folder: Path | None, marker: Path) -> None:
        """Run a check and wake its waiters. Write `marker` if it passes, or store the error if the model is refused."""
        try:
            await self._build_and_mark(card, folder, marker)
        except Exception as error:  # An exception in a system task would stop the node.
            if isinstance(error, ExoError) and error.code in {"bad_model", "unsupported_model"}:
                file_problem = await trio.to_thread.run_sync(diagnose_folder, folder) if folder else None
                self._running[marker].error = file_problem or _build_refusal(card, folder, error)
            else:  # The check is inconclusive, so the actual load will decide.
                _LOG.info("cannot check %s: %s", card.model_id, error)
        finally:
            self._running.pop(marker).done.set()

    async def _build_and_mark(self, card: ModelCard, folder: Path | None, marker: Path) -> None:
        """Build a model. If it passes, write `marker` with its split report, which is empty if none is needed."""
        with tempfile.NamedTemporaryFile(prefix="exo-") as report_file:
            flags = (SPLIT_REPORT_FLAG, report_file.name) if _needs_split_report(card) else ()
            if folder:
                has_passed = await self._build(card, folder, *flags)
            else:
                has_passed = await self._build_from_hub(card, *flags)
            if has_passed:
                await trio.Path(self._cache).mkdir(parents=True, exist_ok=True)
                await trio.to_thread.run_sync(atomic_write, marker, report_file.read())

    async def _build_from_hub(self, card: ModelCard, *flags: str) -> bool:
        """Build a model from its skeleton (small files and safetensors headers), downloaded to a temporary directory.

        Return True if the build passed, or False if it was inconclusive. Raises BadDataError if the model cannot load,
        another ExoError if the download fails, and trio.TooSlowError if the download times out.
        """
        with tempfile.TemporaryDirectory(prefix="exo-") as parent:
            folder = Path(parent, _short_name(card))
            folder.mkdir()  # noqa: ASYNC240 - as brief as creating its parent
            with trio.fail_after(_MAX_SKELETON_SECONDS):
                reference = f"{card.model_id.partition('@')[0]}@{card.commit}"
                await client.call_hub("skeleton", reference, self._environment, folder)
            try:
                return await self._build(card, folder, HEADERS_ONLY_FLAG, *flags)
            except BadDataError as error:  # Keep the temporary directory's path out of the message.
                raise BadDataError(error.message.replace(f"{parent}/", ""), code=error.code) from None

    async def _build(self, card: ModelCard, folder: Path, *flags: str) -> bool:
        """Build the model in `folder` in a runner process. Return True if it passed, or False if inconclusive."""
        job = partial(run_check, "--check-model", folder, str(card.n_layers), *flags)
        return await trio.to_thread.run_sync(job, abandon_on_cancel=True)


def _needs_split_report(card: ModelCard) -> bool:
    return bool(card.splittable) and needs_split_check(card.family)


def _short_name(card: ModelCard) -> str:
    """Return a model's name without its organization and revision."""
    return card.model_id.partition("@")[0].rpartition("/")[2]


def _build_refusal(card: ModelCard, folder: Path | None, error: ExoError) -> ExoError:
    """Build the user's error for a model that failed its check, with hints for finding another upload."""
    base_name = _QUANTIZATION_SUFFIX.sub("", _short_name(card))
    search = f"exo models search {quote_path(base_name)}"
    if error.code == "unsupported_model":
        message = f"the mlx engine cannot run {card.model_id}: {error.message}"
        hints: list[str] = [
            Hint(search, "conversions for MLX"),
            "exo place ORG/NAME-GGUF --engine llamacpp",
        ]
        return InfeasibleError(message, *hints, code=error.code, details=PERMANENT)
    hints = [Hint(search, "other uploads")]
    if folder:
        hints.insert(0, f"ls -l {quote_path(folder)}")
    message = f"{card.model_id} cannot be loaded: {error.message}"
    return BadDataError(message, *hints, code=error.code, details=PERMANENT)
