"""The interfaces of runners and the model store. The real adapter and its fake pass the same contract tests.

Errors follow trio: `ClosedResourceError` means this side closed the resource, `BrokenResourceError` that the peer did
or is unreachable. Adapters translate library exceptions.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard
    from exo_cli.engine.core.instance import Instance
    from exo_cli.engine.core.models.weight_files import LayerRanges
    from exo_cli.engine.runner.protocol import Assign, Report, RunnerCommand
    from exo_cli.engine.runner.watchdog import Liveness


class RunnerHandle(Protocol):
    """The node's handle to a live runner process."""

    pid: int

    async def send(self, command: RunnerCommand) -> None:
        """Send a command to the runner. Raises BrokenResourceError if the process has exited."""

    def ping(self, *, is_group_compiling: bool = False) -> Liveness | None:
        """Ask for a sign of life, and return those since the last call. None means that they cannot be judged now.

        `is_group_compiling` means that the runner may have to wait, because one of the ranks is compiling GPU kernels.
        """

    def fail(self, error: str, *, is_network_error: bool = False) -> None:
        """Kill the runner. Its last report is RunnerFailed with this message."""

    async def stop(self) -> None:
        """Stop and reap the runner, escalating from a stop command to SIGTERM and SIGKILL after timeouts."""


class RunnerHost(Protocol):
    """Spawns runner processes and relays their reports."""

    async def run(
        self,
        assign: Assign,
        on_start: Callable[[RunnerHandle], None],
        on_report: Callable[[Report], Awaitable[None]],
    ) -> None:
        """Spawn a runner and pass its reports to `on_report` in order, until the process is reaped.

        The last report is always a StatusReport: RunnerShutdown after a requested stop, otherwise RunnerFailed with the
        signal or the last lines of output. Cancellation kills and reaps the process.
        """


class Store(Protocol):
    """Model files on this machine."""

    async def resolve(self, name: str) -> ModelCard:
        """Resolve a model name, directory or GGUF file to a model card, without downloading weights.

        Raises:
            ExoError: NotFoundError, AuthError, UsageError or UnavailableError (offline), each with a hint.
        """

    def find(self, card: ModelCard, layers: range | None = None) -> Path | None:
        """Return the model's path if all files for `layers` (default: all layers) are present, else None."""

    def local_layers(self, card: ModelCard) -> LayerRanges | None:
        """Return the layers present for a partially downloaded model, or None if the model is complete."""

    def download_progress(self, card: ModelCard, layers: range | None = None) -> tuple[int, int]:
        """Return (downloaded, total) bytes of the files for `layers`, or (0, 0) if not yet known."""

    def list_incomplete_files(self, card: ModelCard, layers: range | None) -> list[str]:
        """Return the files for `layers` that a local copy lacks, or has only in part."""

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the files for `layers` and return the model's path. Cancellation stops the download.

        The values passed to `on_progress(downloaded_bytes, total_bytes)` never decrease.

        Raises:
            ExoError: as for `resolve`; `details["permanent"]` is true if retrying cannot help.
        """

    async def check_files(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> None:
        """Verify the files present for `layers`, discarding damaged downloads. Raises ExoError for other damage."""

    async def compare_ranks(self, instance: Instance) -> None:
        """Raise ExoError if this node's files differ from those of the instance's other ranks."""
