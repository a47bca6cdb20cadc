"""A runner that cannot answer is never Ready: faults on a real node with SmolLM2-135M, on every engine.

After a fault, a chat gets the right answer, or else `exo status --check` names the host and the cause. The log has that
cause, replay shows it in at most one new incident, and its remedy works once the fault is undone.
To add a fault, add a row to `FAULTS`. `HOME_FAULTS` need a second node, which sends the chats and reports the fault.

A node serves until a fault leaves it broken. This needs root, for cgroups and loop mounts, and the Hub.
"""

import hashlib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.inference.model_files import read_gguf_headers
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.runner_processes import RUNNER_ID_ENV
from exo_cli.engine.system.software.llama_server import find_rpc_server
from tests.accept.impairments import DIAGNOSIS_SECONDS, RECOVERY_SECONDS, combine, list_incidents, paste
from tests.e2e import disk_faults, host_faults
from tests.e2e.cluster import Home, filter_alive, wait_until
from tests.e2e.rpc_splits import share_secret
from tests.engine.inference.llamacpp_env import BACKEND_ENVS, LLAMACPP_DIR, require_rpc_env
from tests.engine.inference.smollm import QUESTION
from tests.models.model_cache import ModelCache

NEEDS = ("root", "llama-rpc")

pytestmark = [pytest.mark.model, pytest.mark.timeout(1200)]

REPOSITORY = Path(__file__).parents[2]
MODELS = ModelCache()
HOST = "desk"
ONE_THREAD = "--threads", 1
"""Threads that wait for each other by spinning are many times slower on a busy machine."""
NAN = b"\xc0\x7f"
"""In bfloat16, and twice in float32."""
LLAMACPP = tuple(BACKEND_ENVS)
ENGINES = ("mlx", *LLAMACPP)


class Desk(Home):
    """A node that serves its own copy of the model from a disk of its own, and that file permissions apply to."""

    is_sound = False
    n_earlier_causes = 0

    def __init__(self, root: Path, engine: str) -> None:
        super().__init__(root / "exo", root / "scratch")
        self.engine, self.disk, self.temporary, self.link = engine, root / "disk", root / "tmp", root / "llama-server"
        self.reader = Home(self.path, root / "reader", forks=True)  # Its commands skip the imports.
        self.disk.mkdir()
        self.temporary.mkdir()
        self.environment |= {"TMPDIR": str(self.temporary), **(BACKEND_ENVS[engine]() if engine != "mlx" else {})}
        if engine == "llama-server":
            self.link.symlink_to(self.environment["EXO_LLAMA_SERVER"])
            self.environment["EXO_LLAMA_SERVER"] = str(self.link)

    def _spawn(self, argv, stdin, environment):
        return super()._spawn(("setpriv", "--bounding-set=-dac_override,-dac_read_search", *argv), stdin, environment)

    def serve(self) -> None:
        if self.engine == "mlx":
            model = shutil.copytree(MODELS.checkpoint("135m"), self.disk / "model")
            self.weights = model / "model.safetensors"
        else:
            model = self.weights = Path(shutil.copy(MODELS.gguf("135m", "Q4_K_M"), self.disk / "model.gguf"))
        self.start(*ONE_THREAD, name=HOST)
        engine = "mlx" if self.engine == "mlx" else "llamacpp"
        self.exo("place", model, "--engine", engine, "--context", 1024, seconds=RECOVERY_SECONDS).ok()
        [self.model] = [instance["model"] for instance in self.call("instances")["items"]]
        self.is_sound = "Paris" in self.ask()
        assert self.is_sound

    def ask(self) -> str:
        """Return the answer to a question, or the error."""
        messages, sampling = [{"role": "user", "content": QUESTION}], {"temperature": 0, "max_tokens": 7}
        try:
            with self.client() as client:
                events = client.stream("chat", model=self.model, messages=messages, sampling=sampling)
                return "".join(event.get("text", "") for event in events if event["type"] != "waiting")
        except ExoError as error:
            return f"error: {error.message}"

    def runner_processes(self) -> list[psutil.Process]:
        """Return the runners without the node's probes, which are the same program."""
        return [process for process in super().runner_processes() if RUNNER_ID_ENV in process.environ()]

    @property
    def runner(self) -> psutil.Process:
        return self.runner_processes()[-1]

    @property
    def server(self) -> psutil.Process:
        """The process that holds the weights."""
        return next((each for each in self.runner.children() if each.name() == "llama-server"), self.runner)

    def list_causes(self) -> list[str]:
        """Return the logged causes of the failures since the current test began."""
        events = (record["event"] for record in self.records())
        reports = (event.get("runner_status") or event.get("download_progress") or {} for event in events)
        return [report["cause"] for report in reports if "cause" in report][self.n_earlier_causes :]


# Faults. Leaving the `with` block does what the advice asks of a person, such as plugging the disk in.


@contextmanager
def once(action: Callable[..., object], *arguments: object) -> Iterator[None]:
    action(*arguments)
    yield


def kill(desk: Desk) -> AbstractContextManager:
    return once(desk.runner.kill)


@contextmanager
def empty(*folders: Path) -> Iterator[None]:
    for entry in (entry for folder in folders for entry in list(folder.iterdir())):
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    yield


@contextmanager
def run_cleaner(desk: Desk) -> Iterator[None]:
    with empty(desk.temporary, desk.paths.cache, desk.paths.runtime):
        wait_until(desk.show, "a new control socket", DIAGNOSIS_SECONDS)
        yield


@contextmanager
def damage(desk: Desk, file: Path, action: Callable[[Path], object]) -> Iterator[None]:
    backup = Path(shutil.copy2(file, desk.temporary.with_name("backup"), follow_symlinks=False))
    action(file)
    try:
        yield
    finally:
        file.unlink(missing_ok=True)
        shutil.move(backup, file)


def damage_weights(action: Callable[[Path], object]) -> Callable[[Desk], AbstractContextManager]:
    """Damage the file, and kill the runner so that the next one has to read it."""
    return lambda desk: combine(damage(desk, desk.weights, action), kill(desk))


def read_final_norm() -> tuple[bytes, bytes]:
    """Return the weights of the last norm in float32 and bfloat16, by which they can be found in a file or in RAM."""
    path = MODELS.gguf("135m", "Q4_K_M")
    header = read_gguf_headers(path)[path]
    [tensor] = [tensor for tensor in header.tensors if tensor.name == "output_norm.weight"]
    with path.open("rb") as file:
        file.seek(header.data_offset + tensor.offset)
        data = file.read(tensor.size_bytes)
    return data, b"".join(data[start + 2 : start + 4] for start in range(0, len(data), 4))


def write_nans(file: Path, regions: list[range]) -> None:
    needles, n_found = read_final_norm(), 0
    with file.open("r+b", buffering=0) as stream:
        for region in regions:
            with suppress(OSError):
                data = os.pread(stream.fileno(), len(region), region.start)
                for match in (match for needle in needles for match in re.finditer(re.escape(needle), data)):
                    n_found += os.pwrite(
                        stream.fileno(), NAN * (len(match[0]) // len(NAN)), region.start + match.start()
                    )
    assert n_found


def erase_page(file: Path) -> None:
    """Write ones over 4 KiB in the middle of a file, as erased flash memory reads."""
    with file.open("r+b") as stream:
        stream.seek(file.stat().st_size // 2)
        stream.write(b"\xff" * 4096)


def corrupt_memory(process: psutil.Process) -> None:
    rows = [line.split() for line in Path(f"/proc/{process.pid}/maps").read_text().splitlines()]
    regions = [range(*(int(bound, 16) for bound in row[0].split("-"))) for row in rows if row[1] == "rw-p"]
    write_nans(Path(f"/proc/{process.pid}/mem"), regions)


@contextmanager
def run_out_of_memory(desk: Desk, *, is_lasting: bool) -> Iterator[None]:
    """Have the kernel kill the runners that start under a limit. It spares the node, which is smaller."""
    with ExitStack() as limit:
        limit.enter_context(host_faults.memory_limit([desk.pid], 120 << 20))
        desk.call("restart", runner_id=HOST)
        if not is_lasting:
            wait_until(desk.list_causes, "a kill")
            limit.close()
        yield


def limit(process: psutil.Process, resource: int, value: int) -> AbstractContextManager:
    return once(process.rlimit, resource, (value, value))


@dataclass(frozen=True)
class Fault:
    """A fault and what must become of it.

    Attributes:
        cause: A pattern for a cause in the log. None means that no runner may fail.
        diagnosis: A pattern for the cause in `exo status --check`. None means that the node must heal unaided.
    """

    inject: Callable[[Desk], AbstractContextManager]
    cause: str | None
    diagnosis: str | None = None
    engines: tuple[str, ...] = ENGINES


FAULTS = {
    "cleaner": Fault(run_cleaner, None),
    "cleaner-and-kill": Fault(lambda d: combine(run_cleaner(d), kill(d)), "signal"),
    "state-removed-and-kill": Fault(lambda d: combine(once(shutil.rmtree, d.paths.state), kill(d)), "signal"),
    "socket-removed": Fault(lambda d: empty(d.paths.runner_sockets), "health_check", engines=LLAMACPP),
    "server-killed": Fault(lambda d: once(d.server.kill), "signal"),
    "server-terminated": Fault(lambda d: once(d.server.terminate), "signal"),
    "server-crashed": Fault(lambda d: once(d.server.send_signal, signal.SIGSEGV), "engine_error"),
    "server-stopped": Fault(lambda d: once(d.server.suspend), "stall"),
    "nan-in-memory": Fault(lambda d: once(corrupt_memory, d.server), "health_check"),
    "no-file-descriptors": Fault(
        lambda d: limit(d.runner, psutil.RLIMIT_NOFILE, 3), "resource_limit", engines=LLAMACPP
    ),
    "server-has-no-file-descriptors": Fault(
        # A blocked `accept` already has its descriptor, so one more chat may succeed.
        lambda d: combine(limit(d.server, psutil.RLIMIT_NOFILE, 3), once(d.ask)),
        "stall",
        engines=("llama-server",),
    ),
    "one-oom-kill": Fault(lambda d: run_out_of_memory(d, is_lasting=False), "host_memory"),
    "oom-kills": Fault(lambda d: run_out_of_memory(d, is_lasting=True), "host_memory", "out of memory"),
    "file-deleted": Fault(lambda d: damage(d, d.weights, Path.unlink), None),
    "file-truncated": Fault(lambda d: damage(d, d.weights, lambda file: os.truncate(file, 1 << 20)), None),
    "file-deleted-and-kill": Fault(damage_weights(Path.unlink), "file_missing", "model.* was not found"),
    "file-truncated-and-kill": Fault(
        damage_weights(lambda file: os.truncate(file, 1 << 20)), "file_missing", "model.* is incomplete"
    ),
    "file-replaced-and-kill": Fault(
        damage_weights(lambda file: shutil.copy(MODELS.gguf("135m", "F16"), file)),
        "file_(changed|missing)",  # MLX cannot load a GGUF file under the name of its weights.
        "model.* (differs|has changed|is incomplete)",
    ),
    "file-unreadable-and-kill": Fault(
        damage_weights(lambda file: file.chmod(0)), "file_unreadable", "model.* cannot be read .Permission denied"
    ),
    "nan-in-file-and-kill": Fault(
        damage_weights(lambda file: write_nans(file, [range(file.stat().st_size)])), "engine_error", "NaN"
    ),
    "erased-page-and-kill": Fault(damage_weights(erase_page), "engine_error", "NaN", ("mlx",)),
    "disk-unplugged-and-kill": Fault(
        lambda d: combine(disk_faults.unmount_disk(d.disk), kill(d)), "file_missing", "model.* was not found"
    ),
    "program-removed-and-kill": Fault(
        lambda d: combine(damage(d, d.link, Path.unlink), kill(d)), "installation", "llama-server", ("llama-server",)
    ),
}


@pytest.fixture(scope="module")
def get_desk(tmp_path_factory):
    """Return a function that reuses the last node if it has the engine and has recovered."""
    desk = None

    def get(engine: str) -> Desk:
        nonlocal desk
        if desk is None or desk.engine != engine or not desk.is_sound:
            stack.close()
            desk = Desk(tmp_path_factory.mktemp("n"), engine)  # A short name, so that the sockets fit in the home.
            stack.enter_context(disk_faults.mount_small_disk(desk.disk, 400 << 20))
            stack.enter_context(closing(desk)).serve()
        else:
            assert "Paris" in desk.ask()  # An answer that is not resumed resets the count of failures.
        desk.is_sound, desk.n_earlier_causes = False, 0
        desk.n_earlier_causes = len(desk.list_causes())
        return desk

    with ExitStack() as stack:
        yield get


def observe_fault(desk: Desk, fault: Fault) -> None:
    """Wait until the node has healed or names the fault."""
    if fault.diagnosis is None:
        if "Paris" not in (answer := desk.ask()):
            assert answer.startswith("error: the model produced NaN")  # After some nonsense, which cannot be resumed.
            assert "Paris" in desk.ask()
        assert desk.call("status")["item"]["faults"] == []
        return

    def find_diagnosis() -> bool:
        time.sleep(0.5)
        faults = [each["what"] for each in desk.call("status")["item"]["faults"]]
        return any(re.search(fault.diagnosis, what) and HOST in re.sub(r"/\S+", "", what) for what in faults)

    with suppress(AssertionError):
        wait_until(find_diagnosis, "a diagnosis", 2 * DIAGNOSIS_SECONDS)
    check = desk.reader.exo("status", "--check")
    print(check.err)
    assert check.code in {7, 8}
    assert re.search(fault.diagnosis, check.err)
    assert HOST in re.sub(r"/\S+", "", check.err)


@pytest.mark.parametrize(
    ("engine", "name"), [(engine, name) for engine in ENGINES for name in FAULTS if engine in FAULTS[name].engines]
)
def test_fault(get_desk, engine, name, record_metric):
    desk, fault = get_desk(engine), FAULTS[name]
    earlier_incidents = list_incidents(desk.reader)
    with fault.inject(desk):
        started_at = time.monotonic()
        observe_fault(desk, fault)
        outcome = f"{'named' if fault.diagnosis else 'healed'} in {time.monotonic() - started_at:.0f} s"
        record_metric(f"{name} on {engine}", outcome, f"<= {DIAGNOSIS_SECONDS:g} s")
        causes = desk.list_causes()
        incidents = [incident for incident in list_incidents(desk.reader) if incident not in earlier_incidents]
        print(causes, *({key: each[key] for key in ("cause", "remedy", "advice")} for each in incidents))
    if fault.diagnosis:
        for remedy in filter(None, (incident["remedy"] for incident in incidents)):
            paste(desk, remedy, "bash")
        wait_until(lambda: time.sleep(0.5) or not desk.call("status")["item"]["faults"], "the recovery", 90)
        assert "Paris" in desk.ask()
    assert not [fallback for runner in desk.runners() for fallback in runner.get("fallbacks", ())]
    desk.is_sound = not any("exo place" in (incident["remedy"] or "") for incident in incidents)  # Other options.
    if fault.cause is None:
        assert (causes, incidents) == ([], [])
    else:
        assert any(re.fullmatch(fault.cause, cause) for cause in causes)
        assert incidents
        assert len({each["at"] for each in incidents} - {each["at"] for each in earlier_incidents}) <= 1


# Faults of a household with two nodes

NOBODY = 65534
SOURCES = "local", "shared", "hub", "store"
"""A folder of desk, one that both nodes have, the Hugging Face cache of desk, and the stores of both."""
STORY = "Write a long story about a cat."
PRIVATE_TEMPORARY_DIRS = """
small_disk() { mount -t tmpfs -o size=16m,nr_inodes=256 none /dev/shm; }
keep() { mkdir -p "/dev/shm/${1#/tmp/}" && mount --rbind "$1" "/dev/shm/${1#/tmp/}"; }
small_disk && keep "$0" && keep "$1" && mount --move /dev/shm /tmp && small_disk && shift && exec "$@"
"""
"""Runs a command with its own /tmp and /dev/shm, in which the two folders before the command stay visible."""


class Lap(Home):
    """A node that cannot see `hidden_dir`."""

    hidden_dir: Path

    def _spawn(self, argv, stdin, environment):
        hide = "unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(self.hidden_dir)
        return super()._spawn((*hide, *argv), stdin, environment)


class IsolatedDesk(Desk):
    """A desk in the XDG directories, whose node has its own mounts and its own versioned copy of `llama-server`."""

    def __init__(self, root: Path, engine: str) -> None:
        super().__init__(root, engine)
        self.root, self.session = root, root / "run" / "user"
        self.session.mkdir(parents=True)
        os.chown(self.session.parent, NOBODY, NOBODY)
        del self.environment["EXO_HOME"], self.environment["TMPDIR"]
        self.environment |= {"HOME": str(self.path), "XDG_RUNTIME_DIR": str(self.session), "HF_HUB_OFFLINE": "1"}
        self.environment |= {"HF_HUB_CACHE": str(self.disk / "hub"), "EXO_MODELS_DIRS": str(self.disk / "store")}
        self.paths = find_paths(self.environment)
        if engine == "llama-server":
            program = self.link.resolve()
            (root / "v1" / "bin").mkdir(parents=True)
            (root / "v1" / "lib").symlink_to(program.parents[1] / "lib")
            if rpc_server := find_rpc_server(program):
                shutil.copy(rpc_server, root / "v1" / "bin")
            self.link.unlink()
            self.link.symlink_to(shutil.copy(program, root / "v1" / "bin"))

    def _spawn(self, argv, stdin, environment):
        if argv[1:3] == ("node", "start"):
            isolate = "unshare", "--mount", "sh", "-c", PRIVATE_TEMPORARY_DIRS, str(self.root), str(REPOSITORY)
            argv = (*isolate, "prlimit", "--core=0", "setpriv", "--bounding-set=-chown,-fowner", *argv)
        return super()._spawn(argv, stdin, environment)

    def run_inside(self, *argv: object) -> None:
        """Run a command among the node's mounts."""
        subprocess.run(["nsenter", "-t", str(self.pid), "-m", *map(str, argv)], check=True, timeout=30)

    def list_workers(self) -> list[psutil.Process]:
        """Return the runners and their servers."""
        with suppress(psutil.Error):
            return [each for runner in self.runner_processes() for each in (runner, *runner.children())]
        return []


@dataclass(frozen=True)
class Setup:
    """In which of the `SOURCES` the model is, and how it is placed."""

    source: str = "local"
    is_pinned: bool = True
    is_gguf: bool = False
    split_engines: tuple[str, ...] = ()


class Household:
    """`desk` suffers the faults. `lap` is the master, and its user chats."""

    is_damaged = False
    """Whether the model has to be installed and placed again."""

    def __init__(self, stack: ExitStack, root: Path, engine: str, *, has_secret: bool = False) -> None:
        self.desk, self.lap = IsolatedDesk(root, engine), Lap(root / "lap", root / "lap-scratch")
        self.reader = Home(self.lap.path, root / "lap-reader", forks=True)
        self.engine, self.setup, self.is_sound = engine, None, False
        self.lap.environment |= {"HF_HUB_OFFLINE": "1", **(BACKEND_ENVS[engine]() if engine != "mlx" else {})}
        stack.enter_context(disk_faults.mount_small_disk(self.desk.disk, 800 << 20))
        stack.enter_context(disk_faults.mount_small_disk(self.desk.path))
        for folder in SOURCES:
            (self.desk.disk / folder).mkdir()
        self.lap.hidden_dir = self.desk.disk / "local"
        self.desk.paths.runner_logs.mkdir(parents=True)
        if has_secret:
            share_secret([self.lap, self.desk])
        stack.enter_context(closing(self.lap)).start(*ONE_THREAD, name="lap")
        stack.enter_context(closing(self.desk)).start(*ONE_THREAD, name=HOST, peer=self.lap)

    def prepare(self, setup: Setup) -> None:
        """Place the model, unless it is already placed in this way."""
        self.question, self.max_tokens, self.on_text = QUESTION, 7, lambda _n_texts: None
        if setup != self.setup or self.is_damaged:
            self.is_damaged = False
            self.lap.clear()
            self.lap.call("uncordon", node_id=HOST, reset_limits=True)
            self.setup, self.name = setup, self._install_model(setup)
            is_avoided = not (setup.is_pinned or self._is_split)
            if is_avoided:
                self.lap.call("drain", node_id="lap")
            self.place().ok()
            if is_avoided:
                self.lap.call("uncordon", node_id="lap")
            [self.model] = [instance["model"] for instance in self.desk.call("instances")["items"]]
        started_at = time.monotonic()
        assert "Paris" in self.ask()
        self.usual_seconds = time.monotonic() - started_at

    @property
    def _is_split(self) -> bool:
        return self.engine in self.setup.split_engines

    def place(self):
        options = ["--min-nodes", 2] if self._is_split else ["--nodes", HOST] if self.setup.is_pinned else []
        options += ["--engine", "mlx" if self.engine == "mlx" else "llamacpp", "--context", 1024]
        return self.desk.exo("place", self.name, *options, seconds=RECOVERY_SECONDS)

    def _install_model(self, setup: Setup) -> str:
        desk, is_gguf = self.desk, setup.is_gguf or self.engine != "mlx"
        original = MODELS.gguf("135m", "Q4_K_M") if is_gguf else MODELS.checkpoint("135m")
        for folder in SOURCES:
            for entry in (desk.disk / folder).glob("*"):
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        if setup.source == "store":
            name = f"home/model-{time.monotonic_ns()}"
            self.reader.exo("models", "import", original, name).ok()
            path = Path(desk.exo("models", "import", original, name).ok().out.strip())
        else:
            repository = desk.disk / "hub" / "models--home--cached"
            path = (
                repository / "snapshots" / ("c" * 40) if setup.source == "hub" else desk.disk / setup.source / "model"
            )
            path.mkdir(parents=True)
            for file in [original] if is_gguf else original.iterdir():
                shutil.copy(file, path / ("model-Q4_K_M.gguf" if is_gguf else file.name))
            name = str(path / "model-Q4_K_M.gguf" if is_gguf else path)
        desk.weights = path if path.is_file() else max(path.iterdir(), key=lambda file: file.stat().st_size)
        assert desk.weights.resolve().is_relative_to(desk.disk), "the faults must not reach the shared original"
        if setup.source == "hub":
            blob = repository / "blobs" / hashlib.sha256(desk.weights.read_bytes()).hexdigest()
            for folder in ("blobs", "refs"):
                (repository / folder).mkdir()
            (repository / "refs" / "main").write_text(path.name)
            desk.weights.symlink_to(desk.weights.rename(blob))
            name = "home/cached:Q4_K_M" if is_gguf else "home/cached"
        return name

    def ask(self, *history: str, max_tokens: int = 0, on_text: Callable[[int], object] | None = None) -> str:
        """Return the answer that `lap` gets, or the error. `on_text` receives the number of pieces so far."""
        turns = history or (self.question,)
        messages = [{"role": ("user", "assistant")[turn % 2], "content": text} for turn, text in enumerate(turns)]
        sampling, texts = {"temperature": 0, "max_tokens": max_tokens or self.max_tokens}, []
        try:
            with self.lap.client() as client:
                for event in client.stream("chat", model=self.model, messages=messages, sampling=sampling):
                    if event["type"] != "waiting" and event.get("text"):
                        texts.append(event["text"])
                        (on_text or self.on_text)(len(texts))
        except ExoError as error:
            return f"error: {error.message}"
        return "".join(texts)

    def list_faults(self) -> list[str]:
        return [fault["what"] for fault in self.lap.call("status")["item"]["faults"]]

    def has_moved(self) -> bool:
        lap_id = self.lap.show()["node_id"]
        return {runner["node_id"] for runner in self.lap.runners()} == {lap_id}

    def is_serving_on_desk(self) -> bool:
        desk_id = self.desk.show()["node_id"]
        statuses = {runner["status"] for runner in self.desk.runners() if runner["node_id"] == desk_id}
        return bool(statuses & {"RunnerReady", "RunnerRunning"})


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
                print(re.findall(r"total_pgmajfault \d+", (cgroup / "memory.stat").read_text()))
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
    folder, layers = folder.resolve(), desk.root / f"overlay-{time.monotonic_ns()}"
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
    if home.engine == "llama-server":
        return combine(damage(home.desk, home.desk.link.resolve(), require_missing_library), kill(home.desk))
    folder, pattern = {
        "mlx": (Path(find_spec("mlx").submodule_search_locations[0], "lib"), "libmlx.so"),
        "llamacpp": (LLAMACPP_DIR / "xllamacpp", "xllamacpp.*.so"),
    }[home.engine]
    return combine(hide(home.desk, folder, pattern), kill(home.desk))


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
        if home.engine == "llama-server":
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
    if home.engine != "llama-server":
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
    home.is_damaged, result = True, home.place()
    if result.code:  # A refusal counts if it names the file, and its hint leads to the intact copy.
        result.failed(12, f"{home.desk.weights}: the GGUF file is truncated")
        paste(home.desk, re.search("hint: (exo .*)", result.err)[1], "bash")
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
    home.is_damaged, data = True, file.read_bytes()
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


@dataclass(frozen=True)
class HomeFault:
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
    setup: Setup = Setup()
    heals_unaided: bool = False
    max_slowdown: float = float("inf")
    incident: str = ""
    remedy: str = ""
    max_incidents: int = 1


UNPINNED, GGUF = Setup("shared", is_pinned=False), Setup(is_gguf=True)
HOME_FAULTS = {
    "engine-broken": HomeFault(break_engine, "libmlx|xllamacpp|libllama", remedy="install"),
    "files-left-by-sudo": HomeFault(
        lambda h: combine(give_away(h.desk.paths.cache, h.desk.paths.runner_logs, mode="go-w"), kill(h.desk)),
        "/exo/.*Permission denied",
        remedy="chown",
    ),
    "logout": HomeFault(log_out, "/run/user"),
    "driver-hangs": HomeFault(hang_driver, "stalled"),
    "disk-crawls": HomeFault(slow_down_disk, "slow disk.*/model", heals_unaided=True, remedy="disk"),
    "program-upgraded": HomeFault(upgrade_program, "bin/(python|llama-server).*(No such file|not found)"),
    "temporary-dirs-full": HomeFault(fill_temporary_dirs, "No space.*/(tmp|dev/shm)", heals_unaided=True),
    "folder-unreadable": HomeFault(
        lambda h: combine(give_away(h.desk.weights.parent, mode="go-rwx"), kill(h.desk)), "/model.*Permission denied"
    ),
    "reads-fail": HomeFault(fail_reads, "/model.*Input/output error", heals_unaided=True),
    "data-disk-full": HomeFault(fill_data_disk, "No space left.*/exo/", heals_unaided=True, max_incidents=2),
    "memory-taken": HomeFault(take_memory, "short of memory", GGUF, heals_unaided=True, max_slowdown=3),
    "weights-copied-over": HomeFault(copy_over_weights, None, GGUF, incident=r"^$|model.*\.gguf"),
    "hub-cache-pruned": HomeFault(prune_hub_cache, "^(?!.*download).*/hub/.*(not found|missing)", Setup("hub")),
    "copy-truncated": HomeFault(place_truncated_copy, "/store/.*(truncated|incomplete)", Setup("store")),
    "weights-rot": HomeFault(rot_weights, "NaN|damaged|checksum", Setup("store"), remedy="verify|restore"),
    "sleep": HomeFault(
        sleep_mid_answer, None, Setup("shared", split_engines=("mlx",)), incident=f"^$|^(?!.*stall).*{HOST}"
    ),
    "processor-taken": HomeFault(take_processor, "starved|overloaded|waits for a CPU", UNPINNED, heals_unaided=True),
    "allocations-fail": HomeFault(refuse_allocations, "(?i)alloc|MemoryError", UNPINNED),
    "earlyoom": HomeFault(terminate_when_ready, "(?=.*in a row).*signal 15", UNPINNED),
    "crashes-under-load": HomeFault(
        crash_under_load, "(?=.*in a row).*signal 11", Setup("shared", is_pinned=False, split_engines=("mlx",))
    ),
}


@pytest.fixture(scope="module")
def get_household(tmp_path_factory):
    """Return a function that reuses the last household if it has the engine and has recovered."""
    home = None

    def get(engine: str, setup: Setup) -> Household:
        nonlocal home
        if home is None or home.engine != engine or not home.is_sound:
            stack.close()
            home = None
            home = Household(stack, tmp_path_factory.mktemp("h"), engine)
        home.is_sound = False
        home.prepare(setup)
        return home

    with ExitStack() as stack:
        yield get


def observe_household(home: Household, fault: HomeFault) -> tuple[str, float]:
    """Chat every three seconds. Return `healed`, `named` or `missed`, and when that began."""
    started_at, right_at, faults = time.monotonic(), [], []

    def chat() -> None:
        asked_at, answer = time.monotonic(), home.ask()
        print(f"{time.monotonic() - started_at:.0f} s: {answer[:300]!r}")
        is_quick = time.monotonic() - asked_at < fault.max_slowdown * home.usual_seconds
        is_right = "France is Paris" in answer if home.question == QUESTION else not answer.startswith("error: ")
        if is_right and is_quick and (home.setup.is_pinned or home.has_moved()):
            right_at.append(time.monotonic() - started_at)
        else:
            right_at.clear()

    with repeat(chat, 3, waits=False):
        while (seconds := time.monotonic() - started_at) < 3 * DIAGNOSIS_SECONDS:
            if faults != (faults := home.list_faults()):
                print(f"{seconds:.0f} s: {faults}")
            named = (what for what in faults if fault.diagnosis and re.search(fault.diagnosis, what, re.DOTALL))
            if any(HOST in re.sub(r"/\S+", "", what) for what in named):
                return "named", seconds
            if len(right_at) >= 3 and not faults:
                return "healed", right_at[0]
            time.sleep(1)
    return "missed", seconds


def list_incidents_since(home: Household, start: datetime) -> list[dict]:
    incidents = home.reader.exo("replay", "--from", start.isoformat(), "-o", "json").ok().item["incidents"]
    print(*({key: each[key] for key in ("kind", "cause", "remedy", "advice")} for each in incidents), sep="\n")
    return incidents


@pytest.mark.parametrize(("engine", "name"), [(engine, name) for engine in ENGINES for name in HOME_FAULTS])
def test_home_fault(get_household, engine, name, record_metric, request):
    if name == "weights-rot" and engine != "mlx":
        request.applymarker(pytest.mark.xfail(reason="llama.cpp rounds NaN activations to finite ones", strict=True))
    fault = HOME_FAULTS[name]
    home, start = get_household(engine, fault.setup), datetime.now(UTC)  # noqa: TID251 - the log has wall-clock times
    with fault.inject(home):
        outcome, seconds = observe_household(home, fault)
        print(f"{outcome} in {seconds:.0f} s")
        record_metric(f"{name} on {engine}", f"{outcome} in {seconds:.0f} s", f"<= {DIAGNOSIS_SECONDS:g} s")
        incidents = list_incidents_since(home, start)
        assert outcome != "missed"
        if outcome == "named" and not incidents:  # `exo status` names a condition before the master has logged it.
            incidents = wait_until(lambda: list_incidents_since(home, start), "an incident", 10)

    def wait_for_recovery() -> None:
        wait_until(lambda: time.sleep(1) or not home.list_faults(), "the recovery", 2 * DIAGNOSIS_SECONDS)
        assert "Paris" in home.ask()

    if outcome == "named":
        if fault.heals_unaided:
            wait_for_recovery()
        if (incident := incidents[-1])["remedy"]:  # The cluster may have healed meanwhile.
            assert re.search(fault.remedy, f"{incident['remedy']} {incident['advice']}")
            assert incident["remedy"].startswith("exo ")
            assert "exo delete" not in incident["remedy"]
            paste(
                home.desk if f"run this on {HOST}" in (incident["advice"] or "") else home.lap,
                incident["remedy"],
                "bash",
            )
        wait_for_recovery()
        incidents = list_incidents_since(home, start)
    home.is_sound = True
    home.is_damaged |= not home.is_serving_on_desk()
    # A kill may also continue the crash loop of the earlier tests.
    assert sum(datetime.fromisoformat(incident["at"]) >= start for incident in incidents) <= fault.max_incidents
    assert re.search(fault.incident, "".join(incident["cause"] for incident in incidents))


def test_llamacpp_split_restarts_once_it_computes_nan(tmp_path_factory):
    require_rpc_env()
    with ExitStack() as stack:
        home = Household(stack, tmp_path_factory.mktemp("s"), "llama-server", has_secret=True)
        home.prepare(Setup("shared", split_engines=("llama-server",)))
        [server] = [each for node in (home.desk, home.lap) for each in node.children() if each.name() == "llama-server"]
        corrupt_memory(server)
        if "Paris" not in (answer := home.ask()):
            assert answer.startswith("error: the model produced NaN")  # After some nonsense, which cannot be resumed.
            assert "Paris" in home.ask()
        assert not filter_alive([server])
        assert "health_check" in home.desk.list_causes()


# Bad requests


def make_bad_request(rng: random.Random) -> dict[str, object]:
    """Return the parameters of a chat that is malformed, oversized or extreme."""
    text = rng.choice(["hi", "", "\0", "\ud800", "<|im_end|>" * 5, "out of memory", "{{ 1 // 0 }}", "\U0010ffff" * 9])
    user = {"role": "user", "content": text}
    schemas = ["{", "false", '{"$ref": "#/x"}', '{"enum": []}', '{"type": "string", "pattern": "(?=a"}', '{"not": {}}']
    variants = [
        {"messages": []},
        {"messages": [{"role": "king", "content": 7}]},
        {"messages": [{"role": "tool", "content": text}]},
        {"messages": [{"role": "user", "content": "word " * rng.choice([1100, 20_000])}]},
        {"messages": [{"role": "user", "content": "x" * rng.choice([1 << 20, 1 << 20, 17 << 20])}]},
        {"messages": [{**user, "images": [{"data": "AAAA"}]}]},
        {"json_schema": rng.choice(schemas)},
        {"json_schema": '{"const": "a"}', "logit_bias": [[token, -100] for token in range(1024)]},
        {"logit_bias": [[10**9, 1]]},
        {"logit_bias": [[30, 100]], "sampling": {"max_tokens": 3}},
        {"raw": True, "prompt_token_ids": [rng.choice([0, 49_152, 2**31 - 1])]},
        {"raw": True, "suffix": text},
        {"raw": True, "prompt_logprobs": 20},
        {"stop": rng.choice([[""], ["x"] * 300])},
        {"tools": [{"name": "f", "parameters": {"$ref": "#"}}], "tool_choice": rng.choice(["required", "g"])},
        {"template_kwargs": {rng.choice(["messages", "add_generation_prompt", "self"]): 7}},
        {"sampling": {"max_tokens": 2, "temperature": rng.choice([1e-300, 1e300, -1])}},
        {"sampling": {"max_tokens": 2, "repetition_penalty": rng.choice([1e-300, 1e300]), "top_k": 2**40}},
        {"sampling": {"max_tokens": 2, "top_p": 1e-300, "min_p": 1}, "top_logprobs": 20},
    ]
    return {"messages": [user], "sampling": {"max_tokens": 2}, **rng.choice(variants)}


def send_bad_request(desk: Desk, seed: int) -> str:
    """Send a bad request, or abandon a valid one after some events. Return how it ended."""
    rng = random.Random(seed)
    try:
        with desk.client() as client:
            if seed % 4:
                client.call("chat", model=desk.model, deadline_seconds=RECOVERY_SECONDS, **make_bad_request(rng))
                return "answered"
            events = client.stream("chat", model=desk.model, messages=[{"role": "user", "content": f"{seed} cats"}])
            for _ in range(rng.randint(1, 3)):
                next(events, None)
            return "cancelled"
    except ExoError as error:
        return error.code


@pytest.mark.parametrize("engine", ENGINES)
def test_bad_requests_restart_nothing(get_desk, engine, record_metric):
    desk = get_desk(engine)
    processes = desk.runner, desk.server
    with ThreadPoolExecutor(12) as pool:
        endings = list(pool.map(send_bad_request, [desk] * 1000, range(1000)))
    counts = ", ".join(f"{endings.count(ending)} {ending}" for ending in sorted(set(endings)))
    record_metric(f"1,000 bad requests on {engine}", counts, "no restart")
    assert "Paris" in desk.ask()
    assert (desk.runner, desk.server) == processes
    assert desk.list_causes() == []
    assert {"cancelled", "bad_request", "context_overflow"} <= set(endings)
