"""Opening: what a node needs before it can be one: its log with the state in it, its transport, its incarnation."""

import logging
import resource
import shlex
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import ValidationError

from exo_cli import __version__
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import Closing, Header, Line
from exo_cli.engine.core.protocol.messages import Vote
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.memory import MemoryLog
from exo_cli.engine.net.addresses import advertised_address, first_free_block, join_address
from exo_cli.engine.net.addresses import checked_address as checked_address
from exo_cli.engine.net.memory import MemoryNetwork, MemoryTransport
from exo_cli.engine.options import NodeOptions
from exo_cli.engine.ports import EventLog, Transport
from exo_cli.engine.runner.supervisor import CHILD
from exo_cli.engine.system.files import atomic_write
from exo_cli.engine.system.paths import Paths

SOLO_ADDRESS = "127.0.0.1:1"
_VOTE = "vote"
_FILES = 10240  # macOS gives no process more
_LOG = logging.getLogger(__name__)


def first_header(node_id: str) -> Header:
    """The head of a log in which nothing has happened yet."""
    empty = State()
    return Header(
        version=__version__,
        cluster_id="c-none",
        node_id=node_id,
        base_index=-1,
        base_term=0,
        state_hash=empty.hash(),
        state=empty.dump(),
    )


class Folding:
    """The state of a log, folded while it is read."""

    def __init__(self) -> None:
        """Nothing has happened yet."""
        self.state = State()

    def visit(self, line: Line) -> None:
        """A line of the log, in order."""
        if isinstance(line, Header):
            self.state = load(line.state)
        elif isinstance(line, Record):
            apply(self.state, line)


def open_log(folder: Path | None, node_id: str, *, fsync: bool) -> tuple[DiskLog | MemoryLog, State]:
    """The log in a folder (made when there is none) and the state at its end; a torn tail is cut off with a warning.

    Without a folder it is one that goes with the process.

    Raises:
        BadDataError, ConflictError, OSError: see `DiskLog.open_or_create`.
    """
    if folder is None:
        return MemoryLog(first_header(node_id)), State()
    folding = Folding()
    try:
        log = DiskLog.open_or_create(folder, lambda: first_header(node_id), visit=folding.visit, sync=fsync)
    except BadDataError as error:
        anew = f"mv {shlex.quote(str(folder))} {shlex.quote(f'{folder}.damaged')}  # then start: it joins anew"
        error.hints = (*error.hints[:1], anew)
        raise
    for warning in log.warnings:
        _LOG.warning("%s", warning)
    return log, folding.state


def closing_of(state: State, log: EventLog) -> Closing | None:
    """What a log ends with, unless the state is ahead of what the disk took."""
    if state.index != log.last_index:
        return None
    return Closing(index=state.index, term=state.term, state_hash=state.hash())


async def open_transport(options: NodeOptions, secret: Secret | None) -> Transport:
    """The sockets where the options say, else at the first free block of ports; none at all for a solo node.

    With a secret they are on all interfaces unless the options name one, without it on loopback alone.

    Raises:
        UsageError: it is the address of one of the peers as well, or see `faults_of` and `NngTransport.listen`.
        ConflictError, FailedError: see `NngTransport.listen`.
    """
    if options.solo:
        return MemoryTransport(MemoryNetwork(), SOLO_ADDRESS)
    from exo_cli.engine.net.transport import NngTransport

    if options.listen is not None:
        host, port = checked_address(options.listen, "--listen")
    else:
        host = "127.0.0.1" if secret is None else "0.0.0.0"
        port = first_free_block(host)
    if (own := join_address(host, port)) in options.peers:
        raise UsageError(f"--peer {own} is the address of this node itself", f"exo node start --listen {own}")
    if options.advertise is not None and secret is None:
        raise UsageError("--advertise: without a secret no other machine reaches this node", "exo cluster init")
    _allow_files()
    advertised = None if options.advertise is None else advertised_address(options.advertise, port)
    transport = await NngTransport.listen(host, port, secret=secret, advertised=advertised)
    if transport.note:
        _LOG.warning("%s", transport.note)
    return transport if options.chaos is None else _disturbed(transport, options.chaos)


def _disturbed(transport: Transport, words: str) -> Transport:
    from exo_cli.engine.net.chaos import FaultyTransport
    from exo_cli.engine.net.faults import faults_of

    faults, seed = faults_of(words)
    _LOG.warning("--chaos %s is on: this node loses or delays messages on purpose", words)
    return FaultyTransport(transport, faults, seed)


def _allow_files() -> None:
    """Have room for strangers: each of them holds a file until the node parts from it.

    Of the 256 files that macOS gives a process at first, 300 of them would leave none for logs and runners.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _FILES if hard == resource.RLIM_INFINITY else min(hard, _FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def next_incarnation(file: Path, joined_with: int) -> int:
    """One more than at the last start of this node, by this file or by what its log says that it `joined_with`.

    The file alone is not enough: a loss of power may leave nothing in it.
    """
    before = file.read_text(errors="replace").strip() if file.exists() else ""
    number = max(int(before) if before.isdecimal() else 0, joined_with) + 1
    atomic_write(file, f"{number}\n".encode())
    return number


def new_replica(
    node_id: str, address: str, facts: NodeFacts, state: State, peers: Sequence[str], paths: Paths
) -> Replica:
    """This start of the node, from what its log holds.

    Raises:
        BadDataError: the file of its last vote holds something else.
    """
    joined_with = state.nodes[node_id].incarnation if node_id in state.nodes else 0
    incarnation = next_incarnation(paths.data / "incarnation", joined_with)
    return Replica(node_id, incarnation, address, facts, state, __version__, peers, _last_vote(paths.data / _VOTE))


def _last_vote(file: Path) -> Vote:
    try:
        return Vote.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        return Vote()
    except ValidationError:
        aside = f"mv {shlex.quote(str(file))} {shlex.quote(f'{file}.damaged')}"
        raise BadDataError(f"{file} holds no vote", aside) from None


def keep_vote(paths: Paths, vote: Vote) -> None:
    """Bring a vote to the disk. Raises OSError."""
    atomic_write(paths.data / _VOTE, vote.model_dump_json().encode() + b"\n", fsync=True)


def runner_command(options: NodeOptions, paths: Paths) -> tuple[str, ...]:
    """How this node starts its runners; what was said is left on disk for no longer than somebody wants it there."""
    prefixes = paths.cache / "prefixes"
    if not options.prefixes_bytes and not options.solo:
        shutil.rmtree(prefixes, ignore_errors=True)
    return (*CHILD, *options.runner_words(prefixes))
