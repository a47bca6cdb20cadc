"""A membership check for MLX's TCP and RDMA groups, which accept the first peer that connects."""

import hashlib
import hmac
import secrets
from collections.abc import Sequence

import mlx.core as mx
import numpy as np
import psutil

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.parallel.channels import split_ring_address

_NONCE_BYTES = 32


def authenticate_group(group: mx.distributed.Group, key: Secret, tcp_addresses: Sequence[str]) -> None:
    """Make every rank prove that it holds `key`, with an HMAC of its rank and all nonces. Raises EngineError.

    MLX frees a port once a peer has connected, so another local user could connect first, take the port, and relay the
    proofs. In a TCP ring, each nonce therefore ends with the address that its rank dialed from.
    """
    rank = group.rank()
    own_source, local_source = _find_sources(tcp_addresses, rank) if tcp_addresses else (None, None)
    nonce = secrets.token_bytes(_NONCE_BYTES) + _digest(own_source)
    try:
        nonces = _all_gather(group, nonce)
        nonces[rank] = nonce  # Do not trust the copy that came back: it could replay an earlier challenge.
        challenge = b"".join(nonces)
        expected = [
            hmac.digest(key.key, b"exo rank %d " % prover + challenge, "sha256") for prover in range(group.size())
        ]
        proofs = _all_gather(group, expected[rank])
    except RuntimeError as error:
        raise EngineError(f"rank {rank} lost its group during authentication: {error}", "no_ring") from error
    for other, (proof, expected_proof) in enumerate(zip(proofs, expected, strict=True)):
        if not hmac.compare_digest(proof, expected_proof):
            raise EngineError(f"rank {other} did not prove that it holds the ring's key", "no_ring")
    if local_source and not nonces[rank - 1].endswith(_digest(local_source)):
        raise EngineError(f"another program on this machine relays the connection to rank {rank}", "no_ring")


def _find_sources(addresses: Sequence[str], rank: int) -> tuple[object, object]:
    """Return the source address of this rank's outgoing connection, and that of its incoming one if it is local.

    A remote source is None, because NAT may have changed it.
    """
    _, own_port = split_ring_address(addresses[rank])
    _, next_port = split_ring_address(addresses[(rank + 1) % len(addresses)])
    connections = [each for each in psutil.Process().net_connections("tcp") if each.status != psutil.CONN_LISTEN]
    outgoing = [each.laddr for each in connections if each.raddr[1:] == (next_port,)]
    incoming = [each.raddr for each in connections if each.laddr[1:] == (own_port,)]
    if len(outgoing) != 1 or len(incoming) != 1:
        raise EngineError(f"rank {rank} cannot identify its connections; use --transport tls", "no_ring")
    host = incoming[0][0]
    own_hosts = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
    is_local = host in own_hosts or host.startswith("127.")
    return tuple(outgoing[0]), tuple(incoming[0]) if is_local else None


def _digest(address: object) -> bytes:
    return hashlib.sha256(repr(address).encode()).digest()


def _all_gather(group: mx.distributed.Group, data: bytes) -> list[bytes]:
    gathered = mx.distributed.all_gather(mx.array(np.frombuffer(data, np.uint8))[None], group=group)
    mx.eval(gathered)
    return [row.tobytes() for row in np.asarray(gathered)]
