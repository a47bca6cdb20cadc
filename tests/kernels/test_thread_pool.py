"""The thread pool that runs CPU kernel tasks."""

import gc
import re
import threading
import time

import numpy as np
import pytest

from tests.support.tiers import sample_first

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.system.machine.cpu_threads import thread_limit
from exo_kernels.codegen.jit import LONG, compile_kernel, compile_task, ir, llvm
from exo_kernels.runtime.thread_pool import _SCHEDULER_IR, ThreadPool, _Worker, build_tasks

ROUNDS = 3000


def compile_add_kernel():
    """Compile a kernel that adds to an integer in place, so running a task twice is detectable."""

    def emit(function):
        _, address, addend = function.args
        builder = ir.IRBuilder(function.append_basic_block())
        builder.store(builder.add(builder.load(address, typ=LONG), addend), address)
        builder.ret_void()

    return compile_kernel(1, 1, emit)


@pytest.fixture(scope="module")
def add_kernel():
    return compile_add_kernel()


@pytest.mark.parametrize("threads", sample_first([1, 2, 5]))
def test_every_task_runs_exactly_once(add_kernel, threads):
    pool = ThreadPool()
    pool.set_thread_count(threads)
    sums, expected = np.zeros(40, np.int64), np.zeros(40, np.int64)
    for iteration in range(ROUNDS):
        size = 1 + iteration * 7 % len(sums)
        pool.run(build_tasks(add_kernel, sums.ctypes.data + 8 * np.arange(size), iteration))
        expected[:size] += iteration
    assert sums.tolist() == expected.tolist()


def test_rounds_see_earlier_ones_while_the_limit_changes(add_kernel, monkeypatch):
    pool, sums = ThreadPool(), np.zeros(37, np.int64)
    pool.set_thread_count(7)
    addresses = sums.ctypes.data + 8 * np.arange(len(sums))
    # Each round gives an element to another thread, so overlapping rounds would lose additions.
    rounds = [build_tasks(add_kernel, np.roll(addresses, shift), 1) for shift in range(20)]
    for limit in [None, 1, 4, 2, 9] * 40:
        monkeypatch.setattr(thread_limit, "count", limit)
        pool.run(*rounds)
    assert set(sums.tolist()) == {20 * 200}


SLEEP_IR = """
declare i32 @usleep(i32)

define void @task(ptr %args, ptr %scratch) {
  %out = load ptr, ptr %args
  store ptr %scratch, ptr %out
  %status = call i32 @usleep(i32 2000)
  ret void
}
"""


@pytest.mark.long
@pytest.mark.parametrize(("limit", "expected"), [(None, 4), (2, 2), (1, 1)])
def test_limit_selects_how_many_threads_run(monkeypatch, limit, expected):
    pool, scratch_addresses = ThreadPool(), np.zeros(40, np.int64)
    pool.set_thread_count(4)
    monkeypatch.setattr(thread_limit, "count", limit)
    tasks, seen = build_tasks(compile_task(SLEEP_IR), scratch_addresses.ctypes.data + 8 * np.arange(40)), set()
    for _ in range(5):
        pool.run(tasks)
        seen |= set(scratch_addresses.tolist())
    assert len(seen) == expected


@pytest.mark.long
def test_tasks_keep_their_kernel_alive():
    """Two threads may compile the same kernel, but only one copy is cached."""
    sums = np.zeros(20, np.int64)
    batches = [
        build_tasks(compile_add_kernel(), sums.ctypes.data + 8 * np.arange(index, index + 1), index)
        for index in range(20)
    ]
    gc.collect()
    for tasks in batches:
        ThreadPool().run(tasks)
    assert sums.tolist() == list(range(20))


@pytest.mark.long
def test_idle_workers_sleep(add_kernel):
    pool = ThreadPool()
    pool.set_thread_count(3)
    sums = np.zeros(8, np.int64)
    for iteration in range(2):  # The second iteration wakes sleeping workers.
        pool.run(build_tasks(add_kernel, sums.ctypes.data + 8 * np.arange(8), 1))
        wall_start, cpu_start = time.monotonic(), time.process_time()
        time.sleep(0.5)
        assert time.process_time() - cpu_start < 0.5 * (time.monotonic() - wall_start)
        assert sums.tolist() == [iteration + 1] * 8


def test_program_that_starts_as_a_worker_falls_asleep_wakes_it():
    is_created, turns, late_programs = threading.Event(), threading.Semaphore(0), [1]

    def is_needed():
        if is_created.wait() and late_programs:
            late_programs.pop()
            worker.wake()
        return False

    worker = _Worker(lambda _: turns.release(), is_needed)
    is_created.set()
    assert [turns.acquire(timeout=30) for _ in range(2)] == [True, True]


def test_last_worker_stays_within_the_ranges_before_the_first_round(add_kernel):
    pool, sums = ThreadPool(), np.zeros(1, np.int64)
    control, tasks = np.append(pool._control.view(np.int64), 1), build_tasks(add_kernel, sums.ctypes.data, 1)
    control[16] = tasks.ctypes.data  # The word after the block now looks like a range with this task.
    pool._run_tasks(control.ctypes.data, None, 1023, 1)
    assert sums.tolist() == [0]


def test_arm_code_acquires_and_releases():
    """Neither x86 nor qemu on x86 would show a missing barrier. The suffix a acquires, and l releases."""
    llvm.initialize_all_targets()
    llvm.initialize_all_asmprinters()
    machine = llvm.Target.from_triple("aarch64-linux-gnu").create_target_machine(features="+lse")
    assembly = machine.emit_assembly(llvm.parse_assembly(_SCHEDULER_IR))
    instructions = r"\t(ldar|stlr|cas\w*|ldadd\w*)\t"
    worker, submitter = (set(re.findall(instructions, function)) for function in assembly.split("\nrun_rounds:"))
    assert worker == {"casa", "ldaddl"}
    assert submitter == {"stlr", "ldar"}
