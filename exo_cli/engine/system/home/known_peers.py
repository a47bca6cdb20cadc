"""The last known peer addresses, persisted so that a node can rejoin its cluster without `--peer`."""

from pathlib import Path

from pydantic import Field, ValidationError

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.home.paths import Paths

MAX_KNOWN_PEERS = 32
_MAX_FILE_BYTES = 1 << 16


class KnownPeers(FrozenModel):
    """The addresses and names of a cluster's nodes, by node ID, with the master first. `clients` are IDs.

    `retired` holds the addresses of nodes that moved or were retired, which `--peer` or a stale beacon may still name.
    `rostered` holds the IDs that were seen in the state's roster, which lacks the peers lost before log format 7.
    """

    cluster_id: str = Field(default="", max_length=128)
    addresses: dict[str, str] = Field(default_factory=dict, max_length=MAX_KNOWN_PEERS)
    names: dict[str, str] = Field(default_factory=dict, max_length=MAX_KNOWN_PEERS)
    clients: tuple[str, ...] = Field(default=(), max_length=MAX_KNOWN_PEERS, exclude_if=lambda value: not value)
    rostered: tuple[str, ...] = Field(default=(), max_length=MAX_KNOWN_PEERS, exclude_if=lambda value: not value)
    retired: tuple[str, ...] = Field(default=(), max_length=MAX_KNOWN_PEERS, exclude_if=lambda value: not value)


def read_peers(file: Path) -> KnownPeers:
    """Read the known-peers file. A missing file means no peers.

    Raises:
        BadDataError: the file is invalid or unreadable.
    """
    try:
        with file.open("rb") as stream:
            return KnownPeers.model_validate_json(stream.read(_MAX_FILE_BYTES))
    except FileNotFoundError:
        return KnownPeers()
    except ValidationError:
        raise BadDataError(f"{file} is not a valid peers file", f"rm {quote(file)}") from None
    except OSError as error:
        raise BadDataError(f"cannot read {file}: {error.strerror}", f"ls -l {quote(file)}") from None


def read_peer_addresses(paths: Paths) -> tuple[str, ...]:
    """Return the saved addresses, or none if the file is damaged. A starting node reports that, and recreates it."""
    try:
        return tuple(read_peers(paths.peers).addresses.values())
    except BadDataError:
        return ()


def write_peers(file: Path, peers: KnownPeers) -> None:
    """Atomically replace the known-peers file. Raises OSError."""
    atomic_write(file, peers.model_dump_json().encode() + b"\n", fsync=True)
