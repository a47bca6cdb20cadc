"""Look for new faults for a limited time: `make explore`. A finding should become a quick test.

One lane computes: fresh simulator seeds, the fault search, new inputs for property tests, and the sweeps marked
`explore`. The other mostly waits: the soak, and the marked tests of real processes. Each lane takes turns among its
kinds of job, and draws the jobs of a kind in a random order, so that a short run samples all of them.
"""

import argparse
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import cycle
from pathlib import Path

from tests.sim.search.cases import CASES

ROOT = Path(__file__).parents[1]
REAL_PROCESS_FOLDERS = ("tests/clients/", "tests/contracts/", "tests/e2e/", "tests/faults/")
PYTEST = ("pytest", "-q", "--timeout", "3600")
REAL_TESTS_PER_JOB = 4
SIMULATED_TESTS_PER_JOB = 50
SOAK_MINUTES = 2
CLEANUP_SECONDS = 60
FAILURE_LINE = re.compile(r"^(?:FAILED|ERROR) .*", re.MULTILINE)


def collect_tests(*arguments):
    """Return the IDs of the tests that pytest selects, by module."""
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", *arguments]
    tests = defaultdict(list)
    for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        module, separator, _ = line.partition("::")
        if separator:
            tests[module].append(line)
    return tests


def draw_test_jobs(rng, modules, size):
    """Yield commands that each run up to `size` tests of one module. All tests run before any repeats."""
    jobs = []
    for tests in modules:
        shuffled = rng.sample(tests, len(tests))
        jobs += [(*PYTEST, *shuffled[start : start + size]) for start in range(0, len(tests), size)]
    yield from cycle(rng.sample(jobs, len(jobs)))


def draw_seeded_jobs(rng, *command):
    """Yield the command with a fresh seed as its last argument."""
    while True:
        yield (*command, str(rng.randrange(10**9)))


def draw_property_jobs(rng):
    """Yield commands that each run a module with property tests on new inputs."""
    modules = [file for file in ROOT.glob("tests/**/test_*.py") if "@given(" in file.read_text()]
    options = ("-m", "not slow and not numerics", "--hypothesis-profile=explore")
    for module in cycle(rng.sample(modules, len(modules))):
        yield (*PYTEST, *options, str(module.relative_to(ROOT)), f"--hypothesis-seed={rng.randrange(10**9)}")


def plan_lanes(rng):
    """Return each lane's kinds of job. A kind is an endless iterator of arguments for `python -m`."""
    real, simulated = [], []
    for module, tests in collect_tests("-m", "explore").items():
        (real if module.startswith(REAL_PROCESS_FOLDERS) else simulated).append(tests)
    real_jobs = draw_test_jobs(rng, real, REAL_TESTS_PER_JOB)
    computing = [
        draw_seeded_jobs(rng, "tests.sim", "--seeds", "50", "--first"),
        draw_test_jobs(rng, simulated, SIMULATED_TESTS_PER_JOB),
        draw_property_jobs(rng),
        cycle(("tests.sim.search", name) for name in rng.sample(list(CASES), len(CASES))),
        draw_seeded_jobs(rng, "tests.sim.diagnosis", "--seeds", "200", "--first"),
    ]
    soak = draw_seeded_jobs(rng, "tests.soak", "--minutes", str(SOAK_MINUTES), "--seed")
    return computing, [soak, real_jobs, real_jobs, real_jobs]


def run_job(job, log, time_is_up):
    """Run a job until it exits or the time is up. Return its exit code, or None if it was interrupted."""
    with log.open("w") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = subprocess.Popen([sys.executable, "-m", *job], cwd=ROOT, start_new_session=True, **streams)
    while process.poll() is None:
        if time_is_up.wait(0.5):
            process.send_signal(signal.SIGINT)  # Its fixtures then remove their nodes and namespaces.
            with suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_SECONDS)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            return None
    return process.returncode


def run_lane(kinds, log_prefix, time_is_up):
    """Run jobs until the time is up, and return the number of those that failed."""
    n_failures = 0
    for number, kind in enumerate(cycle(kinds)):
        if time_is_up.is_set():
            break
        job, log = next(kind), Path(f"{log_prefix}-{number}.log")
        code = run_job(job, log, time_is_up)
        failures = FAILURE_LINE.findall(log.read_text(errors="replace"))
        command = shlex.join(["python", "-m", *job])
        if code or failures:
            n_failures += 1
            print("\n  ".join([f"failed: {command}", *failures, f"output: {log}"]), flush=True)
        else:
            print(f"{'unfinished' if code is None else 'passed'}: {command:.100}", flush=True)
    return n_failures


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.explore", description=__doc__)
    parser.add_argument("--minutes", type=float, required=True)
    deadline = time.monotonic() + 60 * parser.parse_args().minutes
    signal.signal(signal.SIGINT, signal.default_int_handler)  # Background shell jobs ignore it, and so would ours.
    folder = ROOT / "build" / "explore" / time.strftime("%Y%m%d-%H%M%S")
    folder.mkdir(parents=True)
    lanes, time_is_up = plan_lanes(random.Random()), threading.Event()
    with ThreadPoolExecutor() as pool:
        runs = [pool.submit(run_lane, kinds, folder / str(number), time_is_up) for number, kinds in enumerate(lanes)]
        with suppress(KeyboardInterrupt):
            time.sleep(max(0, deadline - time.monotonic()))
        time_is_up.set()
    n_failures = sum(run.result() for run in runs)
    print(f"failed jobs: {n_failures}")
    return 1 if n_failures else 0


if __name__ == "__main__":
    sys.exit(main())
