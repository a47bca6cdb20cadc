"""Short work that cores share: all of it is done, once, whoever does it."""

import gc
import time

import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="only what runs on a CPU of Linux brings it")
from exo_cli.engine.inference.mlx.cpu.jit import LONG, compile_kernel, ir
from exo_cli.engine.inference.mlx.cpu.thread_pool import ThreadPool, build_tasks

ROUNDS = 3000


def new_count_up():
    """Code that adds a number to what is in a place, which nobody may do twice."""

    def write(function):
        _, place, number = function.args
        code = ir.IRBuilder(function.append_basic_block())
        code.store(code.add(code.load(place, typ=LONG), number), place)
        code.ret_void()

    return compile_kernel(1, 1, write)


@pytest.fixture(scope="module")
def count_up():
    return new_count_up()


@pytest.mark.parametrize("count", [1, 2, 5])
def test_every_part_is_done_once(count_up, count):
    cores = ThreadPool()
    cores.set_thread_count(count)
    sums, wanted = np.zeros(40, np.int64), np.zeros(40, np.int64)
    for number in range(ROUNDS):
        size = 1 + number * 7 % len(sums)
        cores.run(build_tasks(count_up, sums.ctypes.data + 8 * np.arange(size), number))
        wanted[:size] += number
    assert sums.tolist() == wanted.tolist()


def test_code_that_only_parts_know_stays():
    """Two threads may both write the same code, of which one is kept."""
    sums = np.zeros(20, np.int64)
    parts = [build_tasks(new_count_up(), sums.ctypes.data + 8 * np.arange(at, at + 1), at) for at in range(20)]
    gc.collect()
    for part in parts:
        ThreadPool().run(part)
    assert sums.tolist() == list(range(20))


def test_who_has_nothing_to_do_sleeps(count_up):
    cores = ThreadPool()
    cores.set_thread_count(3)
    sums = np.zeros(8, np.int64)
    for number in range(2):  # again, after they slept
        cores.run(build_tasks(count_up, sums.ctypes.data + 8 * np.arange(8), 1))
        began, used = time.monotonic(), time.process_time()
        time.sleep(0.5)
        assert time.process_time() - used < 0.5 * (time.monotonic() - began)
        assert sums.tolist() == [number + 1] * 8
