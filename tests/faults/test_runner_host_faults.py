"""Faults of a runner's host: its disks, processor, memory, programs and files. A second node chats and reports.

To add a fault, add a row to `FAULTS`. `SLOW_CASES` has the evidence that test_runner_failures.py does not gather, and
`make explore` runs the others.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

from tests.e2e import disk_faults, host_faults
from tests.e2e.cluster import filter_alive, wait_until
from tests.engine.inference.smollm import QUESTION
from tests.faults.desk import ENGINES, HOST, damage, empty, kill
from tests.faults.diagnosis import DIAGNOSIS_SECONDS, RECOVERY_SECONDS, combine, list_incidents, paste
from tests.faults.household import NOBODY, Household, IsolatedDesk, Setup
from tests.faults.nan_weights import read_final_norm

pytestmark = [pytest.mark.slow, pytest.mark.model, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(1200)]

STORY = "Write a long story about a cat."


@contextmanager
def repeat(action: Callable[[], object], seconds: float, *, waits: bool = True) -> Iterator[None]:
    """Call `action` in a thread, with pauses of `seconds`."""
    stopped = threading.Event()

    def run() -> None:
        while not stopped.is_set():
            with suppress(psutil.NoSuchProcess, ProcessLookupError, FileNotFoundError):
                action()
            stopped.wait(seconds)

    (thread := threading.Thread(target=run, daemon=True)).start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(None if waits else 0)


@contextmanager
def mid_answer(home: Household, *, must_finish: bool = True) -> Iterator[None]:
    """Enter after ten tokens of a long answer."""
    has_begun, pool = threading.Event(), ThreadPoolExecutor(1)
    answer = pool.submit(home.ask, STORY, max_tokens=60, on_text=lambda n_texts: n_texts >= 10 and has_begun.set())
    pool.shutdown(wait=False)
    assert has_begun.wait(RECOVERY_SECONDS)
    yield
    assert not (must_finish and answer.result(90).startswith("error: ")), answer.result()


def evict(file: Path) -> None:
    with file.open("rb") as stream:
        os.fsync(stream.fileno())
        os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def respawn_uncached(desk: IsolatedDesk) -> None:
    """Kill the runner, and let the next one read the weights from the disk."""
    workers, node = desk.list_workers(), psutil.Process(desk.pid)
    node.suspend()
    try:
        for worker in workers:
            worker.kill()
        wait_until(lambda: not filter_alive(workers), "the runner to exit")
        time.sleep(0.2)
        evict(desk.weights)
    finally:
        node.resume()


@contextmanager
def sleep_mid_answer(home: Household) -> Iterator[None]:
    with mid_answer(home):
        with host_faults.frozen([home.desk.pid]):
            time.sleep(25)
        yield


@contextmanager
def fill_data_disk(home: Household) -> Iterator[None]:
    with disk_faults.fill_disk(home.desk.path), kill(home.desk):
        yield


@contextmanager
def take_memory(home: Household) -> Iterator[None]:
    """Leave the runner 60 MiB for the files that it maps, and let the kernel kill nothing."""
    desk, old_runner = home.desk, home.desk.runner
    with host_faults.child_cgroup("memory", [desk.pid]) as cgroup:
        (cgroup / "memory.oom_control").write_text("1")
        respawn_uncached(desk)
        wait_until(lambda: "Paris" in home.ask() and desk.runner != old_runner, "a runner in the cgroup")
        stats = dict(line.split() for line in (cgroup / "memory.stat").read_text().splitlines())
        (cgroup / "memory.limit_in_bytes").write_text(str(int(stats["total_rss"]) + (360 << 20)))
        script = "input(); held = b'x' * (300 << 20); print(flush=True); input()"
        with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as browser:
            try:
                (cgroup / "cgroup.procs").write_text(str(browser.pid))
                os.write(browser.stdin.fileno(), b"\n")
                browser.stdout.readline()
                yield
            finally:
                browser.kill()


@contextmanager
def take_processor(home: Household) -> Iterator[None]:
    """Let a busy loop have all but 0.2% of the one core on which the runners may run."""
    cores = os.sched_getaffinity(0)
    game = subprocess.Popen([sys.executable, "-c", "while True: pass"])

    def starve() -> None:
        for worker in home.desk.list_workers():
            (starved / "cgroup.procs").write_text(str(worker.pid))
            for thread in worker.threads():
                os.sched_setaffinity(thread.id, {min(cores)})

    with ExitStack() as stack:
        stack.callback(game.wait)
        stack.callback(game.kill)
        os.sched_setaffinity(game.pid, {min(cores)})
        stack.enter_context(host_faults.child_cgroup("cpu", [game.pid]))
        starved = stack.enter_context(host_faults.child_cgroup("cpu", []))
        (starved / "cpu.shares").write_text("2")
        starve()
        with repeat(starve, 0.5):
            yield
    for thread in (thread for worker in home.desk.list_workers() for thread in worker.threads()):
        os.sched_setaffinity(thread.id, cores)


@contextmanager
def prune_hub_cache(home: Household) -> Iterator[None]:
    with damage(home.desk, home.desk.weights.resolve(), Path.unlink):
        home.ask()
        home.desk.runner.kill()
        yield


@contextmanager
def refuse_allocations(home: Household) -> Iterator[None]:
    limit_bytes = home.desk.server.memory_info().data // 2

    def limit_new_workers() -> None:
        for worker in home.desk.list_workers():
            worker.rlimit(psutil.RLIMIT_DATA, (limit_bytes, psutil.RLIM_INFINITY))

    with kill(home.desk), repeat(limit_new_workers, 0.2):
        yield


@contextmanager
def hide(desk: IsolatedDesk, folder: Path, pattern: str) -> Iterator[None]:
    """Rename files, in an overlay that only the node and its runners see."""
    folder, layers = folder.resolve(), desk.root / "overlay"
    for name in ("upper", "work"):
        (layers / name).mkdir(parents=True)
    options = f"lowerdir={folder},upperdir={layers}/upper,workdir={layers}/work"
    desk.run_inside("mount", "-t", "overlay", "-o", options, "none", folder)
    try:
        for file in folder.glob(pattern):
            desk.run_inside("mv", file, file.with_name(f"old-{file.name}"))
        yield
    finally:
        desk.run_inside("umount", "--lazy", folder)


def require_missing_library(program: Path) -> None:
    """A static build has no library of its own to remove."""
    patchelf, copy = Path(sys.executable).with_name("patchelf"), program.with_name("patched")
    subprocess.run([patchelf, "--add-needed", "libllama.so.999", "--output", copy, program], check=True)
    copy.replace(program)


def break_engine(home: Household) -> AbstractContextManager:
    if home.engine == "llamacpp":
        return combine(damage(home.desk, home.desk.link.resolve(), require_missing_library), kill(home.desk))
    folder = Path(find_spec("mlx").submodule_search_locations[0], "lib")
    return combine(hide(home.desk, folder, "libmlx.so"), kill(home.desk))


@contextmanager
def give_away(*folders: Path, mode: str) -> Iterator[None]:
    """Give folders to another user, and change their `mode`."""
    subprocess.run(["chown", "-R", str(NOBODY), *folders], check=True)
    subprocess.run(["chmod", "-R", mode, *folders], check=True)
    try:
        yield
    finally:
        subprocess.run(["chown", "-R", str(os.getuid()), *folders], check=True)


@contextmanager
def log_out(home: Household) -> Iterator[None]:
    desk, shared_memory = home.desk, Path(f"/proc/{home.desk.pid}/root/dev/shm")
    shutil.rmtree(desk.session)
    with empty(shared_memory):
        home.ask()
        desk.runner.kill()
        time.sleep(3)
    desk.session.mkdir(mode=0o700)
    yield
    assert desk.exo("node", "show", "-o", "json").ok().item["pid"] == desk.pid


@contextmanager
def hang_driver(home: Household) -> Iterator[None]:
    """Stop `llama-server`, or freeze the threads that compute. Those then survive SIGKILL, as in a driver."""
    server = home.desk.server
    before = {thread.id: thread.user_time for thread in server.threads()}
    with mid_answer(home), host_faults.frozen([]) as cgroup:
        used = {thread.id: thread.user_time - before.get(thread.id, 0) for thread in server.threads()}
        if home.engine == "llamacpp":
            server.suspend()
        else:
            for thread_id in (each for each in used if used[each] >= max(used.values()) / 3):
                (cgroup / "tasks").write_text(str(thread_id))
        yield


def terminate_when_ready(home: Household) -> AbstractContextManager:
    def terminate() -> None:
        if home.is_serving_on_desk():
            home.desk.server.terminate()
            time.sleep(1)

    return repeat(terminate, 0.3)


@contextmanager
def slow_down_disk(home: Household) -> Iterator[None]:
    device = home.desk.disk.stat().st_dev
    with host_faults.child_cgroup("blkio", [home.desk.pid]) as cgroup:
        throttle = cgroup / "blkio.throttle.read_bps_device"
        throttle.write_text(f"{os.major(device)}:{os.minor(device)} 65536")
        try:
            respawn_uncached(home.desk)
            yield
        finally:
            throttle.write_text(f"{os.major(device)}:{os.minor(device)} 0")


@contextmanager
def upgrade_program(home: Household) -> Iterator[None]:
    desk = home.desk
    if home.engine != "llamacpp":
        with hide(desk, Path(sys.executable).parent, "python"), kill(desk):
            yield
        return
    old, new = desk.root / "v1", desk.root / "v2"

    def move(source: Path, target: Path) -> None:
        desk.link.unlink()
        desk.link.symlink_to(source.rename(target) / "bin" / "llama-server")

    move(old, new)
    with kill(desk):
        yield
    move(new, old)


@contextmanager
def copy_over_weights(home: Household) -> Iterator[None]:
    data = home.desk.weights.read_bytes()
    with mid_answer(home, must_finish=False):
        with home.desk.weights.open("wb", buffering=0) as file:
            time.sleep(0.5)
            file.write(data[: len(data) // 2])
            time.sleep(8)
            file.write(data[len(data) // 2 :])
        yield


@contextmanager
def place_truncated_copy(home: Household) -> Iterator[None]:
    home.lap.clear()
    os.truncate(home.desk.weights, home.desk.weights.stat().st_size * 6 // 10)
    result = home.place()
    if result.code:  # A refusal counts if it names the file, and its hint leads to the intact copy.
        result.failed(12, f"{home.desk.weights}: the GGUF file is truncated")
        hint = re.search("hint: (exo .*)", result.err)[1]  # It asks on a terminal, because the file has changed.
        paste(home.desk, f"echo y | script -qec {shlex.quote(hint)} /dev/null", "bash")
        home.place().ok()
    yield


@contextmanager
def fill_temporary_dirs(home: Household) -> Iterator[None]:
    script = 'for dir in /tmp /dev/shm; do cat /dev/zero >> $dir/filler; seq -f "$dir/filler%g" 256 | xargs touch; done'

    def fill() -> None:
        home.desk.run_inside("sh", "-c", f"({script}) 2> /dev/null; true")

    fill()
    for history in (["Hi"], ["Name a cat."], ["Hi", "Hello", "Why?"], ["Name a cat.", "Tom", "Why?"]):
        assert not home.ask(*history, max_tokens=4).startswith("error: ")
    with kill(home.desk):
        fill()
        yield
    home.desk.run_inside("sh", "-c", "rm /tmp/filler* /dev/shm/filler*")


@contextmanager
def fail_reads(home: Household) -> Iterator[None]:
    calls, node = "read,readv,pread64,preadv,mmap", home.desk.pid
    argv = ["strace", "-qq", "-f", "-o", os.devnull, "-p", str(node), "-P", str(home.desk.weights)]
    with subprocess.Popen([*argv, "-e", f"trace={calls}", "-e", f"inject={calls}:error=EIO"]) as tracer:
        try:
            wait_until(lambda: f"TracerPid:\t{tracer.pid}" in Path(f"/proc/{node}/status").read_text(), "strace")
            time.sleep(0.5)
            with kill(home.desk):
                yield
        finally:
            tracer.terminate()


@contextmanager
def rot_weights(home: Household) -> Iterator[None]:
    file, before = home.desk.weights, home.desk.weights.stat()
    data = file.read_bytes()
    with file.open("r+b") as stream:
        stream.seek(max(data.find(needle) for needle in read_final_norm()))
        stream.write(b"\xff" * 64)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    with kill(home.desk):
        yield
    file.write_bytes(data)


@contextmanager
def crash_under_load(home: Household) -> Iterator[None]:
    crashed = {}

    def crash(n_texts: int) -> None:
        if n_texts % 8 == 0 and home.is_serving_on_desk():
            with suppress(psutil.NoSuchProcess, IndexError):
                crashed.setdefault(server := home.desk.server, server).send_signal(signal.SIGSEGV)

    home.question, home.max_tokens, home.on_text = STORY, 64, crash
    yield
    home.question, home.max_tokens, home.on_text = QUESTION, 7, lambda _n_texts: None


PINNED = Setup()
UNPINNED = Setup("shared", is_pinned=False)
GGUF = Setup(is_gguf=True)


@dataclass(frozen=True)
class Fault:
    """A fault after which three chats in a row must be right, or `exo status` must name `desk` and the cause.

    Attributes:
        diagnosis: A pattern for that cause. Without one, the cluster must heal.
        heals_unaided: Whether a named fault must end with its cause, without the remedy.
        max_slowdown: How many times as long as before a chat may take.
        incident: A pattern for the incident's cause.
        remedy: A pattern for its remedy or advice.
        max_incidents: How many unrelated faults it injects, which the log may show one by one.
    """

    inject: Callable[[Household], AbstractContextManager]
    diagnosis: str | None
    setup: Setup = PINNED
    heals_unaided: bool = False
    max_slowdown: float = float("inf")
    incident: str = ""
    remedy: str = ""
    max_incidents: int = 1


FAULTS = {
    "engine-broken": Fault(break_engine, "libmlx|libllama", remedy="install"),
    "files-left-by-sudo": Fault(
        lambda h: combine(give_away(h.desk.paths.cache, h.desk.paths.runner_logs, mode="go-w"), kill(h.desk)),
        "/exo/.*Permission denied",
        remedy="chown",
    ),
    "logout": Fault(log_out, "/run/user"),
    "driver-hangs": Fault(hang_driver, "stalled"),
    "disk-crawls": Fault(slow_down_disk, "slow disk.*/model", heals_unaided=True, remedy="disk"),
    "program-upgraded": Fault(upgrade_program, "bin/(python|llama-server).*(No such file|not found)"),
    "temporary-dirs-full": Fault(fill_temporary_dirs, "No space.*/(tmp|dev/shm)", heals_unaided=True),
    "folder-unreadable": Fault(
        lambda h: combine(give_away(h.desk.weights.parent, mode="go-rwx"), kill(h.desk)), "/model.*Permission denied"
    ),
    "reads-fail": Fault(fail_reads, "/model.*Input/output error", heals_unaided=True),
    "data-disk-full": Fault(fill_data_disk, "No space left.*/exo/", heals_unaided=True, max_incidents=2),
    "memory-taken": Fault(take_memory, "short of memory", GGUF, heals_unaided=True, max_slowdown=3),
    "weights-copied-over": Fault(copy_over_weights, None, GGUF, incident=r"^$|model.*\.gguf"),
    "hub-cache-pruned": Fault(prune_hub_cache, "^(?!.*download).*/hub/.*(not found|missing)", Setup("hub")),
    "copy-truncated": Fault(place_truncated_copy, "/store/.*(truncated|incomplete)", Setup("store")),
    "weights-rot": Fault(rot_weights, "NaN|damaged|checksum", Setup("store"), remedy="verify|restore"),
    "sleep": Fault(
        sleep_mid_answer, None, Setup("shared", split_engines=("mlx",)), incident=f"^$|^(?!.*stall).*{HOST}"
    ),
    "processor-taken": Fault(take_processor, "starved|overloaded|waits for a CPU", UNPINNED, heals_unaided=True),
    "allocations-fail": Fault(refuse_allocations, "(?i)alloc|MemoryError", UNPINNED),
    "earlyoom": Fault(terminate_when_ready, "(?=.*in a row).*signal 15", UNPINNED),
    "crashes-under-load": Fault(
        crash_under_load, "(?=.*in a row).*signal 11", Setup("shared", is_pinned=False, split_engines=("mlx",))
    ),
}
SLOW_CASES = {
    ("disk-crawls", "llamacpp"),
    ("data-disk-full", "llamacpp"),
    ("processor-taken", "llamacpp"),
    ("earlyoom", "llamacpp"),
}


def make_case(name: str, engine: str):
    marks = [] if (name, engine) in SLOW_CASES else [pytest.mark.explore]
    if name == "weights-rot" and engine != "mlx":
        marks.append(pytest.mark.xfail(reason="llama.cpp rounds NaN activations to finite ones"))
    return pytest.param(name, engine, marks=marks)


def observe_fault(home: Household, fault: Fault) -> str:
    """Chat every three seconds, and return `healed` or `named` once the fault is either."""
    n_right_in_a_row = 0

    def chat() -> None:
        nonlocal n_right_in_a_row
        asked_at = time.monotonic()
        answer = home.ask()
        print(f"answer: {answer[:300]!r}")
        is_quick = time.monotonic() - asked_at < fault.max_slowdown * home.usual_seconds
        is_right = "France is Paris" in answer if home.question == QUESTION else not answer.startswith("error: ")
        if is_right and is_quick and (home.setup.is_pinned or home.has_moved()):
            n_right_in_a_row += 1
        else:
            n_right_in_a_row = 0

    def find_outcome() -> str | None:
        time.sleep(1)
        faults = home.list_faults()
        for what in faults:
            if fault.diagnosis and re.search(fault.diagnosis, what, re.DOTALL) and HOST in re.sub(r"/\S+", "", what):
                return "named"
        if n_right_in_a_row >= 3 and not faults:
            return "healed"
        return None

    with repeat(chat, 3, waits=False):
        try:
            return wait_until(find_outcome, "a diagnosis or three right answers", RECOVERY_SECONDS)
        finally:
            print("faults:", home.list_faults())


def assert_recovers(home: Household) -> None:
    wait_until(lambda: not home.list_faults(), "the recovery", RECOVERY_SECONDS)
    assert "Paris" in home.ask()


def apply_remedy(home: Household, fault: Fault, incident: dict) -> None:
    remedy, advice = incident["remedy"], incident["advice"] or ""
    assert re.search(fault.remedy, f"{remedy} {advice}")
    assert remedy.startswith("exo ")
    assert "exo delete" not in remedy
    paste(home.desk if f"run this on {HOST}" in advice else home.lap, remedy, "bash")


@pytest.mark.parametrize(("name", "engine"), [make_case(name, engine) for name in FAULTS for engine in ENGINES])
def test_fault_heals_or_is_named(name, engine, tmp_path_factory):
    fault = FAULTS[name]
    with ExitStack() as stack:
        home = Household(stack, tmp_path_factory.mktemp("h"), engine, fault.setup)
        with fault.inject(home):
            outcome = observe_fault(home, fault)
            if outcome == "named":
                # `exo status` names a condition before the master has logged it.
                incidents = wait_until(lambda: list_incidents(home.lap), "an incident", DIAGNOSIS_SECONDS)
            else:
                incidents = list_incidents(home.lap)
        if outcome == "named":
            if fault.heals_unaided:
                assert_recovers(home)
            if incidents[-1]["remedy"]:  # The cluster may have healed meanwhile.
                apply_remedy(home, fault, incidents[-1])
            assert_recovers(home)
            incidents = list_incidents(home.lap)

    print(outcome, *(incident["cause"] for incident in incidents), sep="\n")
    assert len(incidents) <= fault.max_incidents
    assert re.search(fault.incident, "".join(incident["cause"] for incident in incidents))
