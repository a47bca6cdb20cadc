"""Node startup: open the event log and transport, and restore the replica."""

import ctypes
import logging
import resource
import secrets
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from pydantic import ValidationError

from exo_cli import __version__
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.consensus.terms import N_NONCES
from exo_cli.engine.core.errors import BadDataError, ConflictError, ExoError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.protocol.log_format import LOG_FORMAT_VERSION, SegmentFooter, SegmentHeader, SegmentLine
from exo_cli.engine.core.protocol.messages import Vote
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.protocol.upgrade import complete_state
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.hosts import select_local_models
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.reader import ScannedLine, list_segments, scan_log
from exo_cli.engine.net.addresses import (
    DEFAULT_BASE_PORTS,
    find_free_base_port,
    join_address,
    parse_address_option,
    parse_advertised_address,
)
from exo_cli.engine.net.contract import Transport
from exo_cli.engine.runner.launch import RUNNER_ARGV
from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.home.cluster_files import generate_secret
from exo_cli.engine.system.home.known_peers import read_peer_addresses
from exo_cli.engine.system.home.paths import Paths, is_missing
from exo_cli.engine.system.home.saved_prefixes import delete_saved_prefixes
from exo_cli.engine.system.node_options import NodeOptions

_VOTE_FILE = "vote"
_MAX_OPEN_FILES = 10240  # the per-process maximum on macOS
_M_ARENA_MAX = -8  # see mallopt(3)
_LOG = logging.getLogger(__name__)

_MAX_RECORDS_AT_START = 500
"""A start reads the newest segment, so an on-demand node leaves a short one."""


def initial_header(node_id: str, state: State | None = None) -> SegmentHeader:
    """Build the header of an event log without records."""
    state = state or State()
    return SegmentHeader(
        version=__version__,
        cluster_id="c-none",
        node_id=node_id,
        base_index=-1,
        base_term=0,
        state_hash=state.hash(),
        state=state.dump(),
    )


class StateBuilder:
    """Rebuilds the state from log lines as they are read."""

    def __init__(self) -> None:
        self.state = State()

    def visit(self, line: SegmentLine) -> None:
        if isinstance(line, SegmentHeader):
            self.state = load(line.state)
        elif isinstance(line, Record):
            apply(self.state, line)


def select_log(options: NodeOptions, paths: Paths) -> Path:
    """Return the directory of a node's event log."""
    return paths.separate_log if options.is_separate else paths.log


def open_log(directory: Path, node_id: str, *, fsync: bool, initial: State | None = None) -> tuple[DiskLog, State]:
    """Open or create the event log and return it with its final state.

    A torn tail is truncated with a warning.

    Raises:
        BadDataError, ConflictError, OSError: see `DiskLog.open_or_create`.
    """
    builder = StateBuilder()
    build_header = partial(initial_header, node_id, initial)
    try:
        log = DiskLog.open_or_create(directory, build_header, visit=builder.visit, sync=fsync)
    except BadDataError as error:
        inspect_hints = error.hints[:1]  # The first hint says how to inspect the damage.
        recovery_hint = Hint(f"mv {quote(directory)} {quote(f'{directory}.damaged')}", "then start to rejoin")
        error.hints = (*inspect_hints, recovery_hint)
        raise
    if log.header.format < LOG_FORMAT_VERSION:
        _upgrade_log(log, builder.state)
    for warning in log.warnings:
        _LOG.warning("%s", warning)
    return log, builder.state


def read_logged_state(directory: Path) -> State:
    """Return the final state of the event log, if there is one, without changing it. Raises ExoError or OSError."""
    segments = list_segments(directory) if directory.is_dir() else []
    if not segments:
        return State()
    builder = StateBuilder()
    for entry in scan_log(segments[-1]):
        if isinstance(entry, ScannedLine):
            builder.visit(entry.line)
    return builder.state


def open_separate_log(paths: Paths, node_id: str) -> tuple[DiskLog, State]:
    """Open the separate log. If the cluster's is newer, begin again with its declarations and tunings for this node."""
    if paths.find_latest_log() == paths.separate_log:
        return open_log(paths.separate_log, node_id, fsync=False)
    try:
        logged = read_logged_state(paths.log)
    except (ExoError, OSError) as error:
        _LOG.warning("continuing without declarations: %s", error)
        logged = State()
    shutil.rmtree(paths.separate_log, ignore_errors=True)
    initial = State(tunings=logged.tunings, declarations=select_local_models(logged, node_id))
    return open_log(paths.separate_log, node_id, fsync=False, initial=initial)


def _upgrade_log(log: DiskLog, state: State) -> None:
    """Start a segment in the current format, so that no older segment gains records that its version cannot read."""
    complete_state(state, log.header.format)
    header = SegmentHeader(
        version=__version__,
        cluster_id=state.cluster_id or log.header.cluster_id,
        node_id=log.header.node_id,
        base_index=log.last_index,
        base_term=log.last_term,
        state_hash=state.hash(),
        state=state.dump(),
        # Without records, the new segment replaces the old one, and must keep the source of its snapshot.
        adopted_from=log.header.adopted_from if log.header.base_index == log.last_index else None,
    )
    try:
        log.rotate(header)
    except OSError:
        log.close()
        raise


def close_log(log: DiskLog, replica: Replica) -> None:
    """Close the log after a clean stop. It gets a closing line, unless the state is at another index."""
    state = replica.state
    if state.index != log.last_index:
        log.close()
        return
    if replica.facts.is_on_demand and log.last_index - log.header.base_index > _MAX_RECORDS_AT_START:
        with suppress(OSError):
            log.rotate(replica.build_header())
    log.close(SegmentFooter(index=state.index, term=state.term, state_hash=state.hash()))


async def open_transport(options: NodeOptions, secret: Secret, *, has_cluster_secret: bool) -> Transport:
    """Listen on the configured address or the first free port block.

    A member of a cluster listens on all interfaces by default. Any other node may listen only on loopback.

    Raises:
        UsageError: `--listen`, `--advertise` or `--chaos` is invalid, or a `--peer` is this node.
        ConflictError, FailedError: see `NngTransport.listen`.
    """
    if options.listen is not None:
        return await _listen(options, secret, *parse_address_option(options.listen, "--listen"), has_cluster_secret)
    host = "0.0.0.0" if has_cluster_secret else "127.0.0.1"
    ports = DEFAULT_BASE_PORTS
    if options.is_separate:  # Its home's peers must neither reach it nor be let in.
        ports, secret = ports[::-1], generate_secret()
    with suppress(ConflictError):  # Another node may take the same ports at the same moment.
        return await _listen(options, secret, host, find_free_base_port(host, ports), has_cluster_secret)
    return await _listen(options, secret, host, find_free_base_port(host, ports), has_cluster_secret)


async def _listen(options: NodeOptions, secret: Secret, host: str, port: int, has_cluster_secret: bool) -> Transport:
    from exo_cli.engine.net.transport import NngTransport

    listen_address = join_address(host, port)
    if listen_address in options.peers:
        raise UsageError(
            f"--peer {listen_address} is this node's own address", f"exo node start --listen {quote(listen_address)}"
        )
    if options.advertise is not None and not has_cluster_secret:
        raise UsageError("--advertise: requires a cluster secret to accept remote connections", "exo cluster init")
    _raise_open_file_limit()
    advertised = None if options.advertise is None else parse_advertised_address(options.advertise, port)
    transport = await NngTransport.listen(
        host, port, secret=secret, loopback_only=not has_cluster_secret, advertised=advertised
    )
    if transport.warning:
        _LOG.warning("%s", transport.warning)
    return transport if options.chaos is None else _with_fault_injection(transport, options.chaos)


def has_dynamic_address(options: NodeOptions, *, has_cluster_secret: bool) -> bool:
    """Return whether the node listens on all interfaces and chooses the address that it advertises."""
    is_wildcard = options.listen is None or parse_address_option(options.listen, "--listen")[0] in {"0.0.0.0", "::"}
    return is_wildcard and has_cluster_secret and options.advertise is None


def _with_fault_injection(transport: Transport, chaos_spec: str) -> Transport:
    from exo_cli.engine.net.chaos import FaultyTransport
    from exo_cli.engine.net.faults import parse_chaos_spec

    faults, seed = parse_chaos_spec(chaos_spec)
    _LOG.warning("--chaos %s is enabled: this node deliberately drops or delays messages", chaos_spec)
    return FaultyTransport(transport, faults, seed)


def _raise_open_file_limit() -> None:
    """Raise the soft limit on open files.

    Each unauthenticated peer holds a descriptor until it is disconnected. At the macOS default of 256, such peers could
    leave none for logs and runners.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < limit:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def share_malloc_arena() -> None:
    """Make all later threads use one heap. glibc gives each its own, and memory freed in one is lost to the others."""
    if sys.platform == "linux" and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)):
        mallopt(_M_ARENA_MAX, 1)


def next_incarnation(file: Path, logged_incarnation: int) -> int:
    """Increment, persist and return the node's incarnation number.

    The log's value is a lower bound, because a power loss may leave the file empty.
    """
    stored = "" if is_missing(file) else file.read_text(errors="replace").strip()
    stored_incarnation = int(stored) if stored.isdecimal() else 0
    incarnation = max(stored_incarnation, logged_incarnation) + 1
    atomic_write(file, f"{incarnation}\n".encode())
    return incarnation


def choose_seeds(options: NodeOptions, state: State, paths: Paths) -> Sequence[str]:
    """Return where to look for a cluster. A member that has lost its log rejoins its peers instead of founding one."""
    if options.peers or options.is_separate or state.cluster_id:
        return options.peers
    addresses = read_peer_addresses(paths)
    if addresses:
        _LOG.warning("the event log is missing: waiting to copy it from a peer; if all are gone, run exo cluster leave")
    return addresses


def create_replica(
    node_id: str, address: str, facts: NodeFacts, state: State, peers: Sequence[str], paths: Paths
) -> Replica:
    """Create the replica for a new incarnation from the recovered state and vote.

    Raises:
        BadDataError: the vote file is corrupt.
    """
    logged_incarnation = state.nodes[node_id].incarnation if node_id in state.nodes else 0
    incarnation = next_incarnation(paths.data / "incarnation", logged_incarnation)
    vote = _load_vote(paths.data / _VOTE_FILE)
    return Replica(node_id, incarnation, address, facts, state, __version__, peers, vote, secrets.randbelow(N_NONCES))


def _load_vote(file: Path) -> Vote:
    try:
        return Vote.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        return Vote()
    except ValidationError:
        hint = f"mv {quote(file)} {quote(f'{file}.damaged')}"
        raise BadDataError(f"vote file {file} is corrupt", hint) from None


def persist_vote(paths: Paths, vote: Vote) -> None:
    """Write the vote to disk durably. Raises OSError."""
    atomic_write(paths.data / _VOTE_FILE, vote.model_dump_json().encode() + b"\n", fsync=True)


def runner_command(options: NodeOptions, paths: Paths) -> tuple[str, ...]:
    """Return the argv for runners, and as a side effect delete the on-disk prefix cache if that cache is disabled.

    The cache is deleted because it holds the user's conversations. An on-demand node deletes nothing.
    """
    if not options.prefix_cache_bytes and not options.on_demand:
        with suppress(OSError):
            delete_saved_prefixes(paths.prefixes)
    return (*RUNNER_ARGV, *options.runner_argv(paths.prefixes))
