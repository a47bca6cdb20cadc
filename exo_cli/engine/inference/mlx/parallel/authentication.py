"""A membership check for MLX's TCP and RDMA groups, which accept the first peer that connects."""

import hmac
import secrets

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineError

_NONCE_BYTES = 32


def authenticate_group(group: mx.distributed.Group, key: Secret) -> None:
    """Make every rank prove that it holds `key`, with an HMAC of its rank and all nonces. Raises EngineError."""
    rank = group.rank()
    nonce = secrets.token_bytes(_NONCE_BYTES)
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
            raise EngineError(f"rank {other} did not prove that it holds the cluster secret", "no_ring")


def _all_gather(group: mx.distributed.Group, data: bytes) -> list[bytes]:
    gathered = mx.distributed.all_gather(mx.array(np.frombuffer(data, np.uint8))[None], group=group)
    mx.eval(gathered)
    return [row.tobytes() for row in np.asarray(gathered)]
