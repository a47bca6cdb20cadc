"""A variant of `rank_worker` for two ranks: rank 0 sends three large batches before reading any response."""

import json
import sys

import mlx.core as mx

from exo_cli.engine.inference.mlx.parallel.ring import FrameHeader, Op, Ring

ROWS, HIDDEN_SIZE = 4, 1 << 20
DTYPES = (mx.float32, mx.bfloat16, mx.float16)


def main(_strategy: str, rank_arg: str, addresses: str) -> None:
    rank = int(rank_arg)
    ring = Ring(addresses.split(","), rank)
    if rank == 0:
        for dtype in DTYPES:
            ring.send(FrameHeader(Op.COMPUTE, rows=ROWS, positions=1), mx.zeros((ROWS, 1, HIDDEN_SIZE), dtype))
    received = []
    for _ in DTYPES:
        received.append(ring.receive_hidden(ring.receive(), HIDDEN_SIZE))
        if rank == 1:
            ring.send(FrameHeader(Op.COMPUTE, rows=ROWS, positions=1), received[-1] + 1, blocking=False)
    if rank == 0:
        assert tuple(hidden.dtype for hidden in received) == DTYPES
        assert all(mx.all(hidden == 1) for hidden in received)
        sys.stdout.write(json.dumps(["received", [len(received), received[0].shape]]) + "\n")
        ring.send(FrameHeader(Op.END))
    else:
        assert ring.receive().op is Op.END


if __name__ == "__main__":
    main(*sys.argv[1:])
