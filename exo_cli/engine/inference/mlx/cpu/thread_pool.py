"""A spin-waiting thread pool for JIT kernels.

Each token needs hundreds of rounds of tasks, and waking a thread takes longer than a task. Workers therefore spin for a
few milliseconds after their last task before they sleep. They run native code without holding the GIL.

Tasks use plain loads and stores. On a weakly ordered CPU such as Arm, two release-acquire pairs order them:

- The submitter publishes a round with a release on the ticket, and a thread claims a task with an acquire on it. Every
  write to the ticket is a read-modify-write, so each claim continues the release sequence and sees the round's inputs.
- A thread reports a finished task with a release on the pending count, and the submitter acquires the count of zero.
  The decrements also form release sequences, so it sees every task's output, and passes that on with the next round.

The task array's address is read only between a claim and its decrement, when the submitter cannot change it. Compiled
code is never modified or freed, so no worker can hold stale instructions.
"""

import threading
from collections.abc import Callable, Sequence

import numpy as np

from exo_cli.engine.inference.mlx.cpu.jit import Array, TaskFunction, aligned_zeros, buffer_address, compile_functions

MAX_TASK_ARGS = 15
"""A task is a kernel address followed by up to this many arguments."""
SCRATCH_FLOATS = 1 << 23
"""Size of each thread's scratch buffer, in float32 elements. Its pages use physical memory only once written."""
_MAX_SPINS = 10_000
"""Empty polls before a worker sleeps. Each takes a few hundred nanoseconds."""
_CACHE_LINE_WORDS = 8
"""64-bit words per cache line. Each control field has its own line to avoid false sharing."""
_PENDING_OFFSET, _TASKS_OFFSET, _CONTROL_WORDS = _CACHE_LINE_WORDS, 2 * _CACHE_LINE_WORDS, 3 * _CACHE_LINE_WORDS
"""Control block layout in words: the ticket at 0, the unfinished task count, the task array address, total size."""

_SCHEDULER_IR = f"""
declare i32 @sched_yield()

; Claim and run tasks until max_spins consecutive polls find none. The ticket holds the round number (high 32 bits)
; and the unclaimed task count (low 32 bits), so a late worker cannot mistake the next round for its own.
define void @run_tasks(ptr %control, ptr %scratch, i64 %max_spins) {{
entry:
  %pending = getelementptr i64, ptr %control, i64 {_PENDING_OFFSET}
  %tasks_ptr = getelementptr i64, ptr %control, i64 {_TASKS_OFFSET}
  br label %poll
poll:
  %spins = phi i64 [0, %entry], [%spins, %claim], [0, %run], [%next_spins, %wait]
  %ticket = load atomic i64, ptr %control acquire, align 8
  %remaining = and i64 %ticket, 4294967295
  %is_empty = icmp eq i64 %remaining, 0
  br i1 %is_empty, label %idle, label %claim
claim:
  %next = sub i64 %ticket, 1
  %cas = cmpxchg ptr %control, i64 %ticket, i64 %next acq_rel acquire
  %claimed = extractvalue {{i64, i1}} %cas, 1
  br i1 %claimed, label %run, label %poll
run:
  %tasks = load ptr, ptr %tasks_ptr
  %index = sub i64 %remaining, 1
  %task = getelementptr [{MAX_TASK_ARGS + 1} x i64], ptr %tasks, i64 %index
  %function = load ptr, ptr %task
  %args = getelementptr i64, ptr %task, i64 1
  call void %function(ptr %args, ptr %scratch)
  %previous = atomicrmw sub ptr %pending, i64 1 acq_rel
  br label %poll
idle:
  %timed_out = icmp uge i64 %spins, %max_spins
  br i1 %timed_out, label %end, label %wait
wait:
  %next_spins = add i64 %spins, 1
  %status = call i32 @sched_yield()
  br label %poll
end:
  ret void
}}

; For each (task array, task count) pair: publish the tasks, help to run them, and wait until all have finished.
; A single task runs on this thread, where its inputs are likely to be cached.
define void @run_rounds(ptr %control, ptr %scratch, ptr %rounds, i64 %n_rounds) {{
entry:
  %pending = getelementptr i64, ptr %control, i64 {_PENDING_OFFSET}
  %tasks_ptr = getelementptr i64, ptr %control, i64 {_TASKS_OFFSET}
  br label %round
round:
  %index = phi i64 [0, %entry], [%next_index, %next]
  %entry_ptr = getelementptr [2 x i64], ptr %rounds, i64 %index
  %tasks = load ptr, ptr %entry_ptr
  %count_ptr = getelementptr i64, ptr %entry_ptr, i64 1
  %count = load i64, ptr %count_ptr
  %is_single = icmp eq i64 %count, 1
  br i1 %is_single, label %single, label %publish
single:
  %function = load ptr, ptr %tasks
  %args = getelementptr i64, ptr %tasks, i64 1
  call void %function(ptr %args, ptr %scratch)
  br label %next
publish:
  store ptr %tasks, ptr %tasks_ptr
  store atomic i64 %count, ptr %pending monotonic, align 8
  %increment = add i64 %count, 4294967296
  %ticket = atomicrmw add ptr %control, i64 %increment release
  call void @run_tasks(ptr %control, ptr %scratch, i64 0)
  br label %poll
poll:
  %remaining = load atomic i64, ptr %pending acquire, align 8
  %is_done = icmp eq i64 %remaining, 0
  br i1 %is_done, label %next, label %wait
wait:
  %status = call i32 @sched_yield()
  br label %poll
next:
  %next_index = add i64 %index, 1
  %is_last = icmp eq i64 %next_index, %n_rounds
  br i1 %is_last, label %end, label %round
end:
  ret void
}}
"""


class Program:
    """Rounds of tasks that run in one native call. The task arrays may be modified in place between runs."""

    def __init__(self, rounds: Sequence[Array]) -> None:
        """Index at least one contiguous, non-empty array from `build_tasks`."""
        self.rounds = rounds
        self._table = np.array([(buffer_address(tasks), len(tasks)) for tasks in rounds], np.int64)
        self.address = buffer_address(self._table)
        self.is_parallel = any(len(tasks) > 1 for tasks in rounds)


class ThreadPool:
    """Runs kernel tasks on the calling thread and a set of workers. Only one thread may submit tasks at a time."""

    def __init__(self) -> None:
        """Create a pool with no workers, so that tasks run on the calling thread."""
        self._run_rounds, self._run_tasks = compile_functions(_SCHEDULER_IR, run_rounds=4, run_tasks=3)
        self._control, self._scratch = np.zeros(_CONTROL_WORDS, np.int64), aligned_zeros(SCRATCH_FLOATS)
        self._addresses = buffer_address(self._control), buffer_address(self._scratch)
        self._workers: list[_Worker] = []
        self._is_running = False

    def set_thread_count(self, count: int) -> None:
        """Start workers so that `count` threads, including the caller, run tasks."""
        if count != self.thread_count:
            self._workers = [_Worker(self._work_until_idle) for _ in range(count - 1)]

    @property
    def thread_count(self) -> int:
        """The number of threads that run tasks, including the caller."""
        return 1 + len(self._workers)

    def run(self, *rounds: Array) -> None:
        """Run rounds of tasks from `build_tasks` once."""
        self.run_program(Program(rounds))

    def run_program(self, program: Program) -> None:
        """Run each round's tasks in any order, on any thread, and wait for them before starting the next round."""
        self._is_running = True
        if program.is_parallel:
            for worker in self._workers:
                worker.wake()
        self._run_rounds(*self._addresses, program.address, len(program.rounds))
        self._is_running = False

    def _work_until_idle(self, scratch: Array) -> None:
        self._run_tasks(self._addresses[0], buffer_address(scratch), _MAX_SPINS)
        while self._is_running:  # Nothing would wake a worker that slept in the middle of a program.
            self._run_tasks(self._addresses[0], buffer_address(scratch), _MAX_SPINS)


def build_tasks(kernel: TaskFunction, *args: int | Array) -> Array:
    """Build a task array [T, 1 + MAX_TASK_ARGS] whose rows hold the kernel's address and arguments.

    An integer argument is shared by all tasks; an array has one value per task.
    """
    tasks = np.zeros((max(map(np.size, args)), 1 + MAX_TASK_ARGS), np.int64)
    for column, values in enumerate((kernel.trampoline_address, *args)):
        tasks[:, column] = values
    return tasks


class _Worker:
    """A pool thread that sleeps after spinning without finding a task."""

    def __init__(self, work: Callable[[Array], None]) -> None:
        self._work, self._is_sleeping, self._wakeup = work, False, threading.Semaphore(0)
        threading.Thread(target=self._run, daemon=True).start()

    def wake(self) -> None:
        """Wake the worker if it is sleeping. It may wake too late for the current round."""
        if self._is_sleeping:
            self._is_sleeping = False
            self._wakeup.release()

    def _run(self) -> None:
        scratch = aligned_zeros(SCRATCH_FLOATS)
        while True:
            self._is_sleeping = True
            self._wakeup.acquire()
            self._work(scratch)


pool = ThreadPool()
"""The process-wide thread pool."""
