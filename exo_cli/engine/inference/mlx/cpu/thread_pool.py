"""Cores that share a lot of short work, some hundred times a token: to wake a thread takes longer than a part of it.

So the others look for more without pause, for some milliseconds after the last, and only then sleep. What they do is
machine code, which neither waits for Python nor has Python wait.
"""

import threading
from collections.abc import Callable

import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import Array, Compiled, address, functions

ARGUMENTS = 9
"""Of a part, at most. Before them is the place of its function."""
ROOM = 1 << 23
"""Numbers that a function may keep on the way, for itself."""
_PATIENCE = 10_000
"""Looks, each of some tenths of a microsecond."""
_LINE_NUMBERS = 8
"""Numbers of 64 bits that a processor reads at once: what one core writes is to be far from what others read."""
_OPEN, _PARTS, _DESK = _LINE_NUMBERS, 2 * _LINE_NUMBERS, 3 * _LINE_NUMBERS
"""On the desk, after the ticket: how many parts are not done, and where the parts are. And how large it is."""

_CODE = f"""
declare i32 @sched_yield()

; Do parts while there are any, and look for more so many times. The ticket is the number of the round and, below it,
; how many parts nobody has taken. Whoever is late for one round takes nothing of the next by mistake.
define void @help(ptr %desk, ptr %room, i64 %patience) {{
begin:
  %open = getelementptr i64, ptr %desk, i64 {_OPEN}
  %parts_at = getelementptr i64, ptr %desk, i64 {_PARTS}
  br label %look
look:
  %looked = phi i64 [0, %begin], [%looked, %take], [0, %do], [%again, %wait]
  %ticket = load atomic i64, ptr %desk acquire, align 8
  %left = and i64 %ticket, 4294967295
  %is_none = icmp eq i64 %left, 0
  br i1 %is_none, label %rest, label %take
take:
  %next = sub i64 %ticket, 1
  %tried = cmpxchg ptr %desk, i64 %ticket, i64 %next acq_rel acquire
  %is_ours = extractvalue {{i64, i1}} %tried, 1
  br i1 %is_ours, label %do, label %look
do:
  %parts = load ptr, ptr %parts_at
  %at = sub i64 %left, 1
  %part = getelementptr [{ARGUMENTS + 1} x i64], ptr %parts, i64 %at
  %function = load ptr, ptr %part
  %given = getelementptr i64, ptr %part, i64 1
  call void %function(ptr %given, ptr %room)
  %before = atomicrmw sub ptr %open, i64 1 acq_rel
  br label %look
rest:
  %is_over = icmp uge i64 %looked, %patience
  br i1 %is_over, label %end, label %wait
wait:
  %again = add i64 %looked, 1
  %said = call i32 @sched_yield()
  br label %look
end:
  ret void
}}

; Begin a round, take part in it, and wait for the others.
define void @lead(ptr %desk, ptr %room, i64 %ticket) {{
begin:
  %open = getelementptr i64, ptr %desk, i64 {_OPEN}
  store atomic i64 %ticket, ptr %desk release, align 8
  call void @help(ptr %desk, ptr %room, i64 0)
  br label %look
look:
  %left = load atomic i64, ptr %open acquire, align 8
  %is_done = icmp eq i64 %left, 0
  br i1 %is_done, label %end, label %wait
wait:
  %said = call i32 @sched_yield()
  br label %look
end:
  ret void
}}
"""


class Cores:
    """Some cores of this machine. One thread at a time leads them."""

    def __init__(self) -> None:
        """The caller's is the only one."""
        self._lead, self._help = functions(_CODE, lead=3, help=3)
        self._desk, self._room, self._round = np.zeros(_DESK, np.int64), _room(), 0
        self._places = address(self._desk), address(self._room)
        self._others: list[_Other] = []

    def engage(self, count: int) -> None:
        """Have so many, of which the caller's is one."""
        self._others = [_Other(self._work) for _ in range(count - 1)]

    def do(self, parts: Array) -> None:
        """Do all of [T, 1 + ARGUMENTS]: in each row the place of a function from `compiled`, and what it is given.

        Who does which, and when, is open.
        """
        self._desk[_OPEN], self._desk[_PARTS] = len(parts), address(parts)
        self._round = (self._round + 1) % (1 << 31)
        if len(parts) > 1:
            for other in self._others:
                other.wake()
        self._lead(*self._places, self._round << 32 | len(parts))

    def _work(self, room: Array) -> None:
        self._help(self._places[0], address(room), _PATIENCE)


def parts_of(function: Compiled, *given: int | Array) -> Array:
    """For `Cores.do`: what all parts are given, or, as an array, each of them. One of these is an array."""
    made = np.zeros((max(map(np.size, given)), 1 + ARGUMENTS), np.int64)
    for at, numbers in enumerate((function.place, *given)):
        made[:, at] = numbers
    return made


class _Other:
    """A thread that works, or sleeps when there was nothing to do for a while."""

    def __init__(self, work: Callable[[Array], None]) -> None:
        self._work, self._sleeps, self._called = work, False, threading.Semaphore(0)
        threading.Thread(target=self._live, daemon=True).start()

    def wake(self) -> None:
        """If it sleeps. It may come too late for what there is now."""
        if self._sleeps:
            self._sleeps = False
            self._called.release()

    def _live(self) -> None:
        room = _room()
        while True:
            self._sleeps = True
            self._called.acquire()
            self._work(room)


def _room() -> Array:
    """Only what is written to takes memory."""
    return np.empty(ROOM, np.float32)


here = Cores()
"""Those of this process."""
