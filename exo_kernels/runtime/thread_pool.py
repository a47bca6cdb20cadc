"""A spin-waiting thread pool for JIT kernels.

A *task* is one call of a kernel, and a *round* is an array of tasks that may run in parallel. Each token needs hundreds
of rounds, and waking a thread takes longer than a task. Workers therefore spin for a few milliseconds after their last
task before they sleep. They run native code without holding the GIL.

A round is dealt out like cards, starting with its last task, so planners put long tasks last. Each thread's *range* has
its own cache line. A thread runs its range and then steals from the others, so a slow or absent one delays no task that
it has not begun.

Tasks use plain loads and stores. On a weakly ordered CPU such as Arm, two release-acquire pairs order them:

- The submitter publishes a range with a release, and a thread claims a task with an acquire on it. Each claim is a
  read-modify-write, so it continues the release sequence and sees the round's inputs.
- A thread reports its finished tasks with a release on the pending count, and the submitter acquires the count of zero.
  The decrements also form release sequences, so it sees every task's output, and passes that on with the next round.

The task array's address is read only between a claim and its decrement, when the submitter cannot change it. Compiled
code is never modified or freed, so no worker can hold stale instructions.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from exo_kernels.codegen.jit import (
    Array,
    TaskFunction,
    aligned_zeros,
    buffer_address,
    compile_functions,
)
from exo_kernels.host import get_host

MAX_TASK_ARGS = 15
"""A task is a kernel address followed by up to this many arguments."""
SCRATCH_FLOATS = 1 << 23
"""Size of each thread's scratch buffer, in float32 elements. Its pages use physical memory only once written."""
_MAX_THREADS = 1024
_LINE_WORDS = 16
"""64-bit words per pair of cache lines, which CPUs prefetch together. Each field has its own, against false sharing."""
_TASKS_LINE, _THREADS_LINE, _FIRST_RANGE_LINE = 1, 2, 3
"""The control block has the number of unfinished tasks, the task array's address, the thread count and the ranges."""

_SCHEDULER_IR = f"""
declare i32 @sched_yield()
%Line = type [{_LINE_WORDS} x i64]

; Claim and run the tasks of one range, and return their number. A range is 0 if it is empty. Otherwise it holds its
; stride (high 32 bits) and its next task's index plus one, so a claim is valid in whichever round it succeeds.
define i64 @run_range(ptr %control, ptr %scratch, i64 %owner) {{
entry:
  %tasks_ptr = getelementptr %Line, ptr %control, i64 {_TASKS_LINE}
  %line = add i64 %owner, {_FIRST_RANGE_LINE}
  %range_ptr = getelementptr %Line, ptr %control, i64 %line
  br label %poll
poll:
  %n_done = phi i64 [0, %entry], [%n_done, %claim], [%next_n_done, %run]
  %range = load atomic i64, ptr %range_ptr monotonic, align 8
  %is_empty = icmp eq i64 %range, 0
  br i1 %is_empty, label %drained, label %claim
claim:
  %stride = lshr i64 %range, 32
  %position = and i64 %range, 4294967295
  %has_more = icmp ugt i64 %position, %stride
  %advanced = sub i64 %range, %stride
  %rest = select i1 %has_more, i64 %advanced, i64 0
  %cas = cmpxchg ptr %range_ptr, i64 %range, i64 %rest acquire monotonic
  %claimed = extractvalue {{i64, i1}} %cas, 1
  br i1 %claimed, label %run, label %poll
run:
  %tasks = load ptr, ptr %tasks_ptr
  %index = sub i64 %position, 1
  %task = getelementptr [{MAX_TASK_ARGS + 1} x i64], ptr %tasks, i64 %index
  %function = load ptr, ptr %task
  %args = getelementptr i64, ptr %task, i64 1
  call void %function(ptr %args, ptr %scratch)
  %next_n_done = add i64 %n_done, 1
  br label %poll
drained:
  %is_idle = icmp eq i64 %n_done, 0
  br i1 %is_idle, label %end, label %report
report:
  %previous = atomicrmw sub ptr %control, i64 %n_done release
  br label %end
end:
  ret i64 %n_done
}}

; Run what is left of every range, starting after the thief's own.
define void @steal(ptr %control, ptr %scratch, i64 %thief) {{
entry:
  %threads_ptr = getelementptr %Line, ptr %control, i64 {_THREADS_LINE}
  %n_threads = load atomic i64, ptr %threads_ptr monotonic, align 8
  br label %visit
visit:
  %distance = phi i64 [1, %entry], [%next_distance, %visit]
  %sum = add i64 %thief, %distance
  %wrapped = sub i64 %sum, %n_threads
  %is_past_end = icmp uge i64 %sum, %n_threads
  %victim = select i1 %is_past_end, i64 %wrapped, i64 %sum
  %n_done = call i64 @run_range(ptr %control, ptr %scratch, i64 %victim)
  %next_distance = add i64 %distance, 1
  %has_more = icmp ult i64 %next_distance, %n_threads
  br i1 %has_more, label %visit, label %end
end:
  ret void
}}

; A worker's loop, which ends when its range has been empty for max_spins polls. An idle worker reads nothing else.
define void @run_tasks(ptr %control, ptr %scratch, i64 %thread, i64 %max_spins) {{
entry:
  br label %help
help:
  call void @steal(ptr %control, ptr %scratch, i64 %thread)
  br label %poll
poll:
  %spins = phi i64 [0, %help], [%next_spins, %wait]
  %n_done = call i64 @run_range(ptr %control, ptr %scratch, i64 %thread)
  %is_idle = icmp eq i64 %n_done, 0
  br i1 %is_idle, label %wait, label %help
wait:
  %status = call i32 @sched_yield()
  %next_spins = add i64 %spins, 1
  %timed_out = icmp uge i64 %next_spins, %max_spins
  br i1 %timed_out, label %end, label %poll
end:
  ret void
}}

; For each (task array, task count) pair: deal out the tasks, help to run them, and wait until all have finished.
; A single task runs on this thread, where its inputs are likely to be cached.
define void @run_rounds(ptr %control, ptr %scratch, ptr %rounds, i64 %n_rounds, i64 %n_threads) {{
entry:
  %tasks_ptr = getelementptr %Line, ptr %control, i64 {_TASKS_LINE}
  %threads_ptr = getelementptr %Line, ptr %control, i64 {_THREADS_LINE}
  %ranges = getelementptr %Line, ptr %control, i64 {_FIRST_RANGE_LINE}
  %stride = shl i64 %n_threads, 32
  store atomic i64 %n_threads, ptr %threads_ptr monotonic, align 8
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
  store atomic i64 %count, ptr %control monotonic, align 8
  %is_short = icmp ult i64 %count, %n_threads
  %n_ranges = select i1 %is_short, i64 %count, i64 %n_threads
  br label %deal
deal:
  %thread = phi i64 [0, %publish], [%next_thread, %deal]
  %position = sub i64 %count, %thread
  %range = or i64 %stride, %position
  %range_ptr = getelementptr %Line, ptr %ranges, i64 %thread
  store atomic i64 %range, ptr %range_ptr release, align 8
  %next_thread = add i64 %thread, 1
  %has_more = icmp ult i64 %next_thread, %n_ranges
  br i1 %has_more, label %deal, label %work
work:
  %n_done = call i64 @run_range(ptr %control, ptr %scratch, i64 0)
  call void @steal(ptr %control, ptr %scratch, i64 0)
  br label %poll
poll:
  %remaining = load atomic i64, ptr %control acquire, align 8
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
        """Build the table of (address, number of tasks) pairs through which native code finds the rounds.

        There must be at least one round. Each round must be a contiguous, non-empty array from `build_tasks`.
        """
        self.rounds = rounds
        self._table = np.array([(buffer_address(tasks), len(tasks)) for tasks in rounds], np.int64)
        self.address = buffer_address(self._table)
        self.is_parallel = any(len(tasks) > 1 for tasks in rounds)


class ThreadPool:
    """Runs kernel tasks on the calling thread and a set of workers. Only one thread may submit tasks at a time."""

    def __init__(self) -> None:
        """Create a pool with no workers, so that tasks run on the calling thread."""
        # The keywords give the number of arguments of each IR function.
        self._run_rounds, self._run_tasks = compile_functions(_SCHEDULER_IR, run_rounds=5, run_tasks=4)
        self._control = _allocate_control_block()
        self._scratch = aligned_zeros(SCRATCH_FLOATS)
        self._addresses = buffer_address(self._control), buffer_address(self._scratch)
        self._workers: list[_Worker] = []
        self._n_threads_in_use = 0  # The threads that must stay awake for the running program, or 0 between programs.
        self.thread_count = 1
        """The number of threads to plan for, including the caller. Fewer may run while other models share the CPU."""
        self.max_spins = 10_000
        """Empty polls before a worker sleeps. Each takes a few hundred nanoseconds."""

    def set_thread_count(self, count: int) -> None:
        """Set `thread_count`. Each worker starts when a program first needs it."""
        self.thread_count = min(count, _MAX_THREADS)

    def run(self, *rounds: Array) -> None:
        """Run rounds of tasks from `build_tasks` once."""
        self.run_program(Program(rounds))

    def run_program(self, program: Program) -> None:
        """Run each round's tasks in any order, on any thread, and wait for them before starting the next round."""
        n_threads = min(self.thread_count, get_host().get_thread_limit() or _MAX_THREADS)
        if program.is_parallel:
            self._n_threads_in_use = n_threads  # These workers stay awake until the program ends.
            # Start any missing workers. Thread 0 is the caller, so workers count from 1.
            for thread in range(len(self._workers) + 1, n_threads):
                work = partial(self._work_until_idle, thread)
                self._workers.append(_Worker(work, is_needed=partial(self._is_needed, thread)))
            for worker in self._workers[: n_threads - 1]:
                worker.wake()
        self._run_rounds(*self._addresses, program.address, len(program.rounds), n_threads)
        self._n_threads_in_use = 0

    def _work_until_idle(self, thread: int, scratch: Array) -> None:
        self._run_tasks(self._addresses[0], buffer_address(scratch), thread, self.max_spins)

    def _is_needed(self, thread: int) -> bool:
        return thread < self._n_threads_in_use


def _allocate_control_block() -> Array:
    """Allocate the shared memory through which the native scheduler coordinates the threads.

    The block is a table of int64 with one field per *line* (row), so that no two fields share a cache line. The fields
    are the number of unfinished tasks, the task array's address, the thread count, and then each thread's task range.
    """
    n_lines = _FIRST_RANGE_LINE + _MAX_THREADS
    floats_per_int64 = 2  # `aligned_zeros` counts in float32 values.
    control = aligned_zeros(n_lines * _LINE_WORDS * floats_per_int64)
    lines = control.view(np.int64).reshape(n_lines, _LINE_WORDS)
    # Start with a thread count of 1, because a new worker may try to steal tasks before the scheduler sets the count.
    lines[_THREADS_LINE, 0] = 1
    return control


def build_tasks(kernel: TaskFunction, *args: int | Array) -> Array:
    """Build a task array [T, 1 + MAX_TASK_ARGS] whose rows hold the kernel's address and arguments.

    An integer argument is shared by all tasks; an array has one value per task.
    """
    n_tasks = max(getattr(values, "size", 1) for values in args)  # `np.size` is slow for an integer.
    tasks = np.zeros((n_tasks, 1 + MAX_TASK_ARGS), np.int64)
    for column, values in enumerate((kernel.trampoline_address, *args)):
        tasks[:, column] = values
    return tasks


class _Worker:
    """A pool thread that sleeps after spinning without finding a task, but not while a program needs it."""

    def __init__(self, work: Callable[[Array], None], is_needed: Callable[[], bool]) -> None:
        self._work = work
        self._is_needed = is_needed
        self._wakeup = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    def wake(self) -> None:
        """Wake the worker, once `is_needed` holds. It may wake too late for the current round."""
        if not self._wakeup.is_set():
            self._wakeup.set()

    def _run(self) -> None:
        """Run tasks until none has come for a while, then sleep until `wake`, and repeat forever."""
        scratch = aligned_zeros(SCRATCH_FLOATS)
        while True:
            self._work(scratch)
            self._wakeup.clear()  # Before the check, so that a program that starts after it still wakes this thread.
            if not self._is_needed():
                self._wakeup.wait()


pool = ThreadPool()
"""The process-wide thread pool."""
