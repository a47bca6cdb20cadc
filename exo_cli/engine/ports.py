"""The node's I/O interfaces. Each has one contract test suite, run against both the real adapter and its fake.

Errors follow trio: `ClosedResourceError` means this side closed the resource, `BrokenResourceError` that the peer did
or is unreachable. Adapters translate library exceptions.
"""

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import trio

    from exo_cli.engine.core.cards import ModelCard
    from exo_cli.engine.core.events import Record
    from exo_cli.engine.core.models.weight_files import LayerRanges
    from exo_cli.engine.core.protocol.log_format import SegmentFooter, SegmentHeader
    from exo_cli.engine.core.protocol.secret import Secret
    from exo_cli.engine.core.shards import Instance
    from exo_cli.engine.runner.protocol import Assign, Report, RunnerCommand

Handler = Callable[[bytes], Awaitable[bytes]]
TopicMessage = tuple[str, bytes]


class Transport(Protocol):
    """Node-to-node messaging: lossy publish/subscribe and at-most-once request/response.

    An address is `host:port`, where `port` is the first of a node's three consecutive ports.
    """

    address: str

    @property
    def rejection_counts(self) -> dict[str, int]:
        """Connections and messages rejected since startup, by reason. Counts are best effort."""
        ...

    async def serve(self, handler: Handler, data_handler: Handler, *, task_status: "trio.TaskStatus[None]") -> None:
        """Serve requests until canceled, at least 16 concurrently. `data_handler` serves the data socket.

        If a handler raises, the requester gets BrokenResourceError and serving continues.
        """
        ...

    async def request(self, address: str, payload: bytes, *, timeout_seconds: float, data: bool = False) -> bytes:
        """Send a request to `address`, without retries, and return the response.

        Raises:
            trio.BrokenResourceError: the peer is unreachable, or disconnected before responding.
            trio.TooSlowError: no response arrived within `timeout_seconds`.
            trio.ClosedResourceError: this transport was closed.
        """
        ...

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message to the subscribers of `topic` (`events` or `gossip`). Never blocks; may drop the message."""
        ...

    def subscribe(self, address: str, topic: str) -> None:
        """Subscribe to a topic of the node at `address`, reconnecting indefinitely while that node is down."""
        ...

    def unsubscribe(self, address: str, topic: str) -> None:
        """Unsubscribe from a topic of the node at `address`."""
        ...

    async def receive(self) -> list[TopicMessage]:
        """Wait for published messages and return all that are ready. Cancellation loses no messages."""
        ...

    def reconnect(self) -> None:
        """Re-establish all outgoing connections. In-flight requests fail with BrokenResourceError."""
        ...

    def rekey(self, secret: "Secret") -> None:
        """Switch to a new cluster secret and re-establish all connections.

        In-flight requests fail with BrokenResourceError.
        """
        ...

    async def aclose(self) -> None:
        """Close all sockets. Pending calls raise ClosedResourceError."""
        ...


class EventLog(Protocol):
    """A node's ordered, single-writer event log, on disk or in memory."""

    header: "SegmentHeader"
    """The header of the newest segment, with the snapshot that its records apply to."""

    @property
    def last_index(self) -> int:
        """Index of the last record, or the header's base index if there are no records (-1 in a new log)."""
        ...

    @property
    def first_index(self) -> int:
        """Index of the oldest readable record, or of the next record if the log is empty."""
        ...

    def append(self, records: "Sequence[Record]") -> None:
        """Append a batch atomically and durably, with one fdatasync.

        Raises:
            OSError: the write failed and was rolled back.
        """
        ...

    def read(self, first_index: int, *, limit_bytes: int = 1 << 20) -> "list[Record]":
        """Return about `limit_bytes` of records starting at `first_index`, at least one if any exist.

        Raises:
            NotFoundError: the log starts after `first_index`.
            BadDataError: the log was corrupted after it was opened.
        """
        ...

    def term_at(self, index: int) -> int | None:
        """Return the term at `index`, or None outside [first_index - 1, last_index]. Raises BadDataError."""
        ...

    @property
    def is_full(self) -> bool:
        """Whether the newest segment is due for rotation."""
        ...

    def rotate(self, header: "SegmentHeader") -> None:
        """Start a new segment from a snapshot taken at the last record. The oldest segments may be deleted.

        Raises:
            OSError: rotation failed; the current segment stays in use.
        """
        ...

    def restart(self, header: "SegmentHeader") -> None:
        """Reset the log to a snapshot that shares no history with it. Existing segments move to `abandoned/`."""
        ...

    def repair(self, common_index: int, records: "Sequence[Record]", header: "SegmentHeader") -> None:
        """Atomically replace the records after `common_index` with `records`, and start a segment at `header`.

        If the records end before the snapshot, `read` serves only what follows the gap.
        """
        ...

    def close(self, closing: "SegmentFooter | None" = None) -> None:
        """Write the closing line (the final state hash), if any, and release the file and its lock."""
        ...


class RunnerHandle(Protocol):
    """The node's handle to a live runner process."""

    pid: int

    async def send(self, command: "RunnerCommand") -> None:
        """Send a command to the runner. Raises BrokenResourceError if the process has exited."""
        ...

    async def stop(self) -> None:
        """Stop and reap the runner, escalating from a stop command to SIGTERM and SIGKILL after timeouts."""
        ...


class RunnerHost(Protocol):
    """Spawns runner processes and relays their reports."""

    async def run(
        self,
        assign: "Assign",
        on_start: "Callable[[RunnerHandle], None]",
        on_report: "Callable[[Report], Awaitable[None]]",
    ) -> None:
        """Spawn a runner and pass its reports to `on_report` in order, until the process is reaped.

        The last report is always a StatusReport: RunnerShutdown after a requested stop, otherwise RunnerFailed with the
        signal or the last lines of output. Cancellation kills and reaps the process.
        """
        ...


class Store(Protocol):
    """Model files on this machine."""

    async def resolve(self, name: str) -> "ModelCard":
        """Resolve a model name, directory or GGUF file to a model card, without downloading weights.

        Raises:
            ExoError: NotFoundError, AuthError, UsageError or UnavailableError (offline), each with a hint.
        """
        ...

    def find(self, card: "ModelCard", layers: range | None = None) -> Path | None:
        """Return the model's path if all files for `layers` (default: all layers) are present, else None."""
        ...

    def local_layers(self, card: "ModelCard") -> "LayerRanges | None":
        """Return the layers present for a partially downloaded model, or None if the model is complete."""
        ...

    def download_progress(self, card: "ModelCard", layers: range | None = None) -> tuple[int, int]:
        """Return (downloaded, total) bytes of the files for `layers`, or (0, 0) if not yet known."""
        ...

    async def fetch(
        self, card: "ModelCard", on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the files for `layers` and return the model's path. Cancellation stops the download.

        The values passed to `on_progress(downloaded_bytes, total_bytes)` never decrease.

        Raises:
            ExoError: as for `resolve`; `details["permanent"]` is true if retrying cannot help.
        """
        ...

    async def check_files(
        self, card: "ModelCard", on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> None:
        """Verify the files present for `layers`, discarding damaged downloads. Raises ExoError for other damage."""
        ...

    async def compare_ranks(self, instance: "Instance") -> None:
        """Raise ExoError if this node's files differ from those of the instance's other ranks."""
        ...
