"""What rank 0 says to the others, whatever the strategy.

Rank 0 alone has the prompts, the head, the sampling and every decision; the other ranks see neither words nor tokens.
What happens to caches (see `rows`) goes along the ring, so they are the same requests in the same order everywhere.
When nothing is at work rank 0 says END, and all go back to their pipes. How a step is computed is the strategy's.

The group of ranks over mlx's ring, and what one rank says to the next over it.

It knows frames: a header (what to do, with which cache, how many positions, whether the result is wanted, in which
numbers the sender computed) and then, for something to compute, the hidden states. mlx does not check that a receiver
expects what a sender sends: one kind of number is on the wire, float32, and the header says what it was before, so that
nothing is lost or misread.

A rank that waits here spins on a core. So nobody waits here for work, only during a task. Where ranks are more than
the cores of their machine, one sleeps through most of what the last waits took at least, so that the core is there for
whoever it waits for; elsewhere it stays awake, since after each sleep a core takes its time to be quick again.
"""

import json
import os
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import cast

import mlx.core as mx

from exo_cli.engine.inference import EngineError, GroupLostError
from exo_cli.engine.inference.mlx.kv_cache import Cache, Rows
from exo_cli.engine.inference.mlx.model_runner import Answer, Stage
from exo_cli.engine.system.resources import cores

_WIRE = mx.float32
_KINDS = (mx.float32, mx.float16, mx.bfloat16)
_REMEMBERED_WAITS = 8
_SLEPT_SHARE = 0.7
"""Of the shortest of the remembered waits: when waits get shorter, the sleep is soon out of the way."""


_PATIENCE_SECONDS = 2000.0
"""How long a rank waits for its neighbours inside one call: longer than any watch on one of them does, see there."""
PATIENCE_VARIABLE = "EXO_RING_SECONDS"


class Op(IntEnum):
    """What a header announces: hidden states to go on from, that a rank before cannot, the end of all work, or a change
    to the caches, see `rows`.
    """

    COMPUTE = 1
    FAILED = 2
    END = 3
    FORK = 4
    JOIN = 5
    LEAVE = 6
    DROP = 7
    CLEAR = 8


@dataclass(frozen=True, slots=True)
class Header:
    """`number` is that of a cache at rest, of a FAILED the rank at fault, of an END that of tasks that are over.

    `rows` times `positions` hidden states follow a COMPUTE; `kind` is their kind of number. It is about `batch` where
    it has no `number`. A JOIN adds `rows` to `batch`.
    """

    op: Op
    number: int = 0
    other: int = 0
    positions: int = 0
    rows: int = 1
    batch: int = 0
    wanted: bool = False
    kind: int = 0

    def last_position(self) -> "Header":
        """The same about the last position alone."""
        return replace(self, positions=1)

    def words(self) -> list[int]:
        """As it goes over the wire."""
        return [int(getattr(self, name)) for name in self.__slots__]


class Ring:
    """This rank's place between the one before it and the one after it."""

    def __init__(self, addresses: Sequence[str], rank: int) -> None:
        """Join; returns when all ranks have. `ranks_here` are those on this machine.

        Raises:
            EngineError: the ring does not come about.
        """
        self.rank, self.size = rank, len(addresses)
        self.group = _join(addresses, rank)
        self._next, self._previous = (rank + 1) % self.size, (rank - 1) % self.size
        hosts = [address.rpartition(":")[0] for address in addresses]
        self.ranks_here = hosts.count(hosts[rank])
        self._gives_way = self.ranks_here > cores()
        self._aside = mx.new_stream(mx.cpu)
        self._waits: deque[float] = deque(maxlen=_REMEMBERED_WAITS)
        self._waiting_since: float | None = None
        self._patience = float(os.environ.get(PATIENCE_VARIABLE, _PATIENCE_SECONDS))
        threading.Thread(target=self._watch, daemon=True).start()

    def send(self, header: Header, hidden: mx.array | None = None, *, waits: bool = True) -> None:
        """Say something to the next rank; returns when it is on its way, or at once. `hidden` [B, L, D] goes with a
        COMPUTE.
        """
        parts = []
        if hidden is not None:
            header = replace(header, kind=_KINDS.index(hidden.dtype))
            parts.append(hidden.astype(_WIRE))
            # Computed before anything is said: a rank that fails here can still say so.
            mx.eval(parts)
        with self.together(self._next):
            for part in (mx.array(header.words(), mx.int32), *parts):
                sent = mx.distributed.send(part, self._next, group=self.group, stream=None if waits else self._aside)
                mx.async_eval(sent)  # type: ignore[no-untyped-call]  # its stub has no types
            if waits:
                mx.eval(sent)

    def receive(self) -> Header:
        """What the rank before says; waits for it."""
        began = time.perf_counter()
        if self._gives_way and len(self._waits) == _REMEMBERED_WAITS:
            time.sleep(_SLEPT_SHARE * min(self._waits))
        with self.together(self._previous):
            words = mx.distributed.recv((len(Header.__slots__),), mx.int32, self._previous, group=self.group)
            op, number, other, positions, rows, batch, wanted, kind = cast("list[int]", words.tolist())
        self._waits.append(time.perf_counter() - began)
        return Header(Op(op), number, other, positions, rows, batch, bool(wanted), kind)

    def receive_hidden(self, header: Header, hidden_size: int) -> mx.array:
        """The hidden states [B, L, D] that a COMPUTE announced, in the numbers in which they were computed."""
        with self.together(self._previous):
            shape = (header.rows, header.positions, hidden_size)
            wide = mx.distributed.recv(shape, _WIRE, self._previous, group=self.group)
            mx.eval(wide)
        return wide.astype(_KINDS[header.kind])

    def agree(self, yes: bool) -> bool:
        """Whether all ranks say yes; waits for them."""
        with self.together():
            return mx.distributed.all_sum(mx.array(int(yes)), group=self.group).item() == self.size

    @contextmanager
    def together(self, other: int | None = None) -> Iterator[None]:
        """While it computes with the `other` rank, or with all: what mlx says when one is gone, as what it means."""
        self._waiting_since = time.monotonic()
        try:
            yield
        except RuntimeError as error:
            whom = "its group" if other is None else f"rank {other}"
            raise GroupLostError(f"rank {self.rank} has lost {whom}: {error}") from error
        finally:
            self._waiting_since = None

    def _watch(self) -> None:
        """End the process when a call never returns. mlx does not always notice that a neighbour is gone, and a rank
        inside a collective cannot be cancelled; its supervisor reports these words.
        """
        while True:
            time.sleep(min(1.0, self._patience / 4))
            since = self._waiting_since
            if since is not None and time.monotonic() - since > self._patience:
                sys.stderr.write(f"rank {self.rank} waited {self._patience:g} s for its group\n")
                sys.stderr.flush()
                os._exit(1)


def _join(addresses: Sequence[str], rank: int) -> mx.distributed.Group:
    try:
        # mlx wants a file. This one has no name, so that nothing is left of it when a rank is killed here.
        with tempfile.TemporaryFile("w+") as file:
            json.dump([[address] for address in addresses], file)
            file.seek(0)
            os.environ["MLX_HOSTFILE"], os.environ["MLX_RANK"] = f"/dev/fd/{file.fileno()}", str(rank)
            group = mx.distributed.init(backend="ring", strict=True)
    except (RuntimeError, ValueError) as error:
        raise EngineError(f"rank {rank} cannot join the ring {', '.join(addresses)}: {error}", "no_ring") from error
    finally:
        for variable in ("MLX_HOSTFILE", "MLX_RANK"):
            os.environ.pop(variable, None)
    if (group.rank(), group.size()) != (rank, len(addresses)):
        raise EngineError(f"mlx says rank {group.rank()} of {group.size()}, not {rank} of {len(addresses)}", "no_ring")
    return group


class Leading(ABC):
    """Rank 0, but for its way to compute. Implements `Forward`."""

    lazy = False
    batches = 1

    def __init__(self, stage: Stage, ring: Ring) -> None:
        """Lead the ranks of `ring` with what is in `stage`."""
        self._stage, self._ring = stage, ring
        self.rows = Rows(stage.new_cache)

    @abstractmethod
    def _compute(self, tokens: mx.array, cache: Cache, header: Header) -> Answer:
        """Tokens [B, L] through all ranks, who are to hear `header`; the last logits may be asked for if wanted."""

    def fork(self, number: int, source: int, length: int) -> None:
        """As `Rows.fork`, on all ranks."""
        self._everywhere(Header(Op.FORK, number, source, length))

    def join(self, number: int, count: int, batch: int) -> None:
        """As `Rows.join`, on all ranks."""
        self._everywhere(Header(Op.JOIN, number, rows=count, batch=batch))

    def leave(self, row: int, number: int, batch: int) -> None:
        """As `Rows.leave`, on all ranks."""
        self._everywhere(Header(Op.LEAVE, number, row, batch=batch))

    def drop(self, number: int) -> None:
        """As `Rows.drop`, on all ranks."""
        self._everywhere(Header(Op.DROP, number))

    def clear(self) -> None:
        """As `Rows.clear`, on all ranks; those that could not compute may try again."""
        self._everywhere(Header(Op.CLEAR))

    def read(self, number: int, tokens: mx.array, wanted: bool) -> mx.array | None:
        """As `Forward` says, through all ranks."""
        order = Header(Op.COMPUTE, number, positions=tokens.shape[1], rows=tokens.shape[0], wanted=wanted)
        logits = self._compute(tokens, self.rows.at_rest(number), order)
        return logits() if wanted else None

    def step(self, tokens: mx.array, batch: int) -> Answer:
        """As `Forward` says, through all ranks."""
        order = Header(Op.COMPUTE, positions=1, rows=len(tokens), batch=batch, wanted=True)
        return self._compute(tokens, self.rows.batch(batch), order)

    def end(self, tasks: int) -> None:
        """Let the other ranks go."""
        self._ring.send(Header(Op.END, tasks))

    def _everywhere(self, header: Header) -> None:
        change(self.rows, header)
        self._ring.send(header)


class Following(ABC):
    """Any other rank, but for its way to compute."""

    def __init__(self, stage: Stage, ring: Ring) -> None:
        """Follow rank 0 with what is in `stage`."""
        self._stage, self._ring = stage, ring
        self._to_lead = ring.rank == ring.size - 1
        self.rows = Rows(stage.new_cache)
        self._failure: Exception | None = None

    @abstractmethod
    def _pass_on(self, header: Header) -> None:
        """Do this rank's part of a COMPUTE, or pass on that one before could not."""

    def follow(self) -> tuple[int, Exception | None]:
        """Keep step until nothing is at work; how many of the given tasks are over, and what went wrong here."""
        failure: Exception | None = None
        while (header := self._ring.receive()).op is not Op.END:
            if header.op is Op.COMPUTE or header.op is Op.FAILED:
                self._pass_on(header)
                failure = failure or self._failure
                continue
            if header.op is Op.CLEAR:
                self._failure = None
            if self._failure is None:
                self._change(header)
            if not self._to_lead:
                self._ring.send(header)
        if not self._to_lead:
            self._ring.send(header)
        return header.number, failure

    def _change(self, header: Header) -> None:
        try:
            change(self.rows, header)
        except Exception as error:  # Most often for want of memory. From here on numbers would mean other things here.
            raise GroupLostError(f"rank {self._ring.rank} cannot keep its caches as the others do: {error}") from error

    def _cache(self, header: Header) -> Cache:
        """The one that a COMPUTE goes on with."""
        return self.rows.at_rest(header.number) if header.number else self.rows.batch(header.batch)


def change(rows: Rows, header: Header) -> None:
    """Do to the caches of a rank what rank 0 has decided."""
    match header.op:
        case Op.FORK:
            rows.fork(header.number, header.other, header.positions)
        case Op.JOIN:
            rows.join(header.number, header.rows, header.batch)
        case Op.LEAVE:
            rows.leave(header.other, header.number, header.batch)
        case Op.DROP:
            rows.drop(header.number)
        case Op.CLEAR:
            rows.clear()
        case _:
            raise AssertionError(f"{header.op!r} is nothing to do to a cache")
