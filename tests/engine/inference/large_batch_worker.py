"""Two ranks of a ring, as processes: rank 0 gives three large batches before it hears an answer. As `one_rank`."""

import json
import sys

import mlx.core as mx

from exo_cli.engine.inference.mlx.parallel.ring import FrameHeader, Op, Ring

GIVEN, ROWS, HIDDEN_SIZE = 3, 4, 1 << 20


def main(_strategy: str, number: str, addresses: str) -> None:
    """Be a rank."""
    rank = int(number)
    ring = Ring(addresses.split(","), rank)
    if rank == 0:
        for _ in range(GIVEN):
            ring.send(FrameHeader(Op.COMPUTE, rows=ROWS, positions=1), mx.zeros((ROWS, 1, HIDDEN_SIZE)))
    answers = []
    for _ in range(GIVEN):
        answers.append(ring.receive_hidden(ring.receive(), HIDDEN_SIZE))
        if rank == 1:
            ring.send(FrameHeader(Op.COMPUTE, rows=ROWS, positions=1), answers[-1] + 1, blocking=False)
    if rank == 0:
        assert all(mx.all(answer == 1) for answer in answers)
        sys.stdout.write(json.dumps(["heard", [len(answers), answers[0].shape]]) + "\n")
        ring.send(FrameHeader(Op.END))
    else:
        assert ring.receive().op is Op.END


if __name__ == "__main__":
    main(*sys.argv[1:])
