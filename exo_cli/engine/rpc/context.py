"""Interfaces that the RPC handlers require of a node. `Node` implements all of them."""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from pathlib import Path

    from exo_cli.engine.core.consensus.effects import Now
    from exo_cli.engine.core.consensus.replica import Replica
    from exo_cli.engine.core.errors import ExoError
    from exo_cli.engine.core.events import Record
    from exo_cli.engine.core.protocol.commands import Submission
    from exo_cli.engine.core.protocol.instance_json import Item
    from exo_cli.engine.core.protocol.messages import CommandResult, Envelope, Message
    from exo_cli.engine.core.protocol.secret import Secret
    from exo_cli.engine.core.state import State
    from exo_cli.engine.dataplane.requests import RequestManager
    from exo_cli.engine.log.contract import EventLog
    from exo_cli.engine.runner.protocol import Memory
    from exo_cli.engine.store.models import ModelStore
    from exo_cli.engine.system.node_options import NodeOptions
    from exo_cli.engine.system.paths import Paths


class StateReader(Protocol):
    """Read access to the replicated state."""

    @property
    def node_id(self) -> str:
        """The ID of the local node."""
        ...

    @property
    def state(self) -> "State":
        """The committed state. Callers must not mutate it."""
        ...


class ModelHost(StateReader, Protocol):
    """A machine that stores models, with or without a running node."""

    @property
    def store(self) -> "ModelStore":
        """The local model store."""
        ...


class ClusterView(StateReader, Protocol):
    """A running node's view of its cluster and of its own health."""

    @property
    def replica(self) -> "Replica":
        """The consensus replica, for membership and leadership queries."""
        ...

    @property
    def options(self) -> "NodeOptions":
        """The options the node was started with."""
        ...

    @property
    def fatal_error(self) -> "ExoError | None":
        """The error that is forcing the node to stop, if any."""
        ...

    @property
    def log_write_error(self) -> str:
        """Why the event log cannot be written; empty while it is writable."""
        ...

    async def wait_changed(self, seconds: float) -> None:
        """Wait for the next state change, for at most `seconds`."""
        ...


class EventLogReader(ClusterView, Protocol):
    """Read access to the event log."""

    @property
    def event_log(self) -> "EventLog":
        """The log, for its header and bounds. Use `read_records` to read records."""
        ...

    async def read_records(self, first_index: int) -> "list[Record]":
        """Read a batch of committed records. Raises NotFoundError if `first_index` is no longer retained."""
        ...


class PeerClient(ClusterView, Protocol):
    """Requests to other nodes."""

    async def request_peer(self, address: str, message: "Message", seconds: float) -> "Envelope":
        """Send a request to a peer's control socket and wait up to `seconds` for the response."""
        ...


class CommandSubmitter(PeerClient, ModelHost, Protocol):
    """Command submission, with the local defaults that commands are built from."""

    async def lost_peers(self) -> dict[str, str]:
        """Return the names of lost peers that may rejoin, by node ID."""
        ...

    @property
    def secret(self) -> "Secret | None":
        """The cluster secret, without which no other machine can join."""
        ...

    async def submit(self, submission: "Submission") -> "CommandResult":
        """Submit a command to the master and wait for its result."""
        ...

    def start_speed_probe(self) -> bool:
        """Measure this node's speed in the background, unless it is known. Return False if that has failed."""
        ...

    def engine_name(self, requested: str | None) -> str:
        """Return the requested engine, else the node's default, else `AUTO`."""
        ...


class RequestHost(CommandSubmitter, Protocol):
    """Access to generation requests."""

    @property
    def requests(self) -> "RequestManager":
        """The data plane, which admits, streams and cancels requests."""
        ...

    def abandon_request(self, task_id: str, address: str | None) -> None:
        """Cancel a request whose client is gone. `address` is its rank 0 node, or None if local."""
        ...


class RunnerView(ClusterView, Protocol):
    """Read access to the local runner processes."""

    @property
    def runner_log_dir(self) -> "Path":
        """The directory of runner log files."""
        ...

    @property
    def runner_memory(self) -> "dict[str, Memory]":
        """The latest memory report of each live runner, by runner ID."""
        ...

    def has_runner_process(self, instance_id: str) -> bool:
        """Return whether the instance has a live runner process on this node."""
        ...


class NodeInfo(ClusterView, Protocol):
    """Identity and diagnostics of the node process."""

    @property
    def name(self) -> str:
        """The display name."""
        ...

    @property
    def address(self) -> str:
        """The address that peers connect to."""
        ...

    @property
    def paths(self) -> "Paths":
        """The node's files and directories."""
        ...

    @property
    def node_log_path(self) -> "Path":
        """The file that receives the node's log output."""
        ...

    @property
    def open_streams(self) -> int:
        """The number of unfinished response streams."""
        ...

    @property
    def dropped(self) -> dict[str, int]:
        """Counts of dropped messages and rejected connections, by reason."""
        ...

    def isolation_problem(self) -> str:
        """Return why this node appears to be cut off from its cluster, or "" if it does not."""
        ...

    def discovery_status(self) -> "Item":
        """Return the peer discovery fields of `exo node show`."""
        ...

    def now(self) -> "Now":
        """Return the monotonic and wall-clock time."""
        ...


class NodeAdmin(NodeInfo, PeerClient, Protocol):
    """Control over the node's secret, known peers and lifetime."""

    @property
    def secret(self) -> "Secret | None":
        """The cluster secret, if the node has one."""
        ...

    def rekey(self, secret: "Secret") -> None:
        """Switch discovery and the transport to a new secret."""
        ...

    async def lost_peers(self) -> dict[str, str]:
        """Return the names of lost peers that may rejoin, by node ID."""
        ...

    def forget_lost_peers(self) -> None:
        """Remove lost peers from the known peers."""
        ...

    def count_dropped(self, reason: str) -> None:
        """Count a dropped message or rejected connection."""
        ...

    def request_stop(self) -> None:
        """Start a graceful shutdown."""
        ...


class StatusContext(NodeInfo, RunnerView, ModelHost, Protocol):
    """Requirements of the status handlers."""


class WatchContext(EventLogReader, RunnerView, ModelHost, Protocol):
    """Requirements of the watch and wait handlers."""


class LogFileContext(NodeInfo, ModelHost, RunnerView, PeerClient, Protocol):
    """Requirements of the log file handlers."""


class ClusterModelContext(ModelHost, PeerClient, Protocol):
    """Requirements of the cluster-wide model listing."""


class TopologyContext(PeerClient, ClusterView, Protocol):
    """Requirements of the topology handlers."""

    async def measure_links(self) -> None:
        """Measure this node's outgoing links again, and wait until the state reflects the results."""
        ...


class RpcContext(NodeAdmin, TopologyContext, RequestHost, EventLogReader, RunnerView, Protocol):
    """Requirements of all handlers combined."""
