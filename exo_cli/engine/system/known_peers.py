"""The file that holds where the other nodes of this node's cluster were: for a start that is told of nobody."""

from pathlib import Path

from pydantic import Field, ValidationError

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.runners import Value
from exo_cli.engine.system.files import atomic_write
from exo_cli.engine.system.paths import Paths

KEPT = 32
_BYTES_READ = 1 << 16


def peers_file(paths: Paths) -> Path:
    """Where it lies."""
    return paths.data / "peers"


class Peers(Value):
    """Addresses by node id, the master's first, what these nodes are called, and the cluster that they are of."""

    cluster_id: str = Field(default="", max_length=128)
    addresses: dict[str, str] = Field(default_factory=dict, max_length=KEPT)
    names: dict[str, str] = Field(default_factory=dict, max_length=KEPT)


def read_peers(file: Path) -> Peers:
    """What a file holds; nothing where there is none.

    Raises:
        BadDataError: it holds something else, or cannot be read.
    """
    try:
        with file.open("rb") as opened:
            return Peers.model_validate_json(opened.read(_BYTES_READ))
    except FileNotFoundError:
        return Peers()
    except ValidationError:
        raise BadDataError(f"{file} holds no addresses of nodes", f"rm {file}") from None
    except OSError as error:
        raise BadDataError(f"cannot read {file}: {error.strerror}", f"ls -l {file}") from None


def keep_peers(file: Path, peers: Peers) -> None:
    """Put them there, in place of others. Raises OSError."""
    atomic_write(file, peers.model_dump_json().encode() + b"\n", fsync=True)
