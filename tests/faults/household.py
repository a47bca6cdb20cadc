"""Two real nodes with SmolLM2-135M, one of which has its own disks, mounts and programs for a test to break."""

import hashlib
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.software.llama_server import find_rpc_server
from tests.e2e import disk_faults
from tests.e2e.cluster import Home, give_user_key
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.inference.smollm import QUESTION
from tests.faults.desk import HOST, MODELS, ONE_THREAD, Desk, ask
from tests.faults.diagnosis import RECOVERY_SECONDS

REPOSITORY = Path(__file__).parents[2]
NOBODY = 65534
SOURCES = "local", "shared", "hub", "store"
"""A folder of desk, one that both nodes have, the Hugging Face cache of desk, and the stores of both."""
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
        if engine == "llamacpp":
            program = self.link.resolve()
            (root / "v1" / "bin").mkdir(parents=True)
            for library in program.parent.glob("lib*.so*"):  # It loads its backends from its own folder.
                (root / "v1" / "bin" / library.name).symlink_to(library)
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

    def __init__(self, stack: ExitStack, root: Path, engine: str, setup: Setup) -> None:
        """Start both nodes, place the model, and time a first answer."""
        self.desk, self.lap = IsolatedDesk(root, engine), Lap(root / "lap", root / "lap-scratch")
        self.engine, self.setup = engine, setup
        self.question, self.max_tokens, self.on_text = QUESTION, 7, lambda _n_texts: None
        self.lap.environment |= {"HF_HUB_OFFLINE": "1", **(BACKEND_ENVS[engine]() if engine != "mlx" else {})}
        stack.enter_context(disk_faults.mount_small_disk(self.desk.disk, 800 << 20))
        stack.enter_context(disk_faults.mount_small_disk(self.desk.path))
        for folder in SOURCES:
            (self.desk.disk / folder).mkdir()
        self.lap.hidden_dir = self.desk.disk / "local"
        self.desk.paths.runner_logs.mkdir(parents=True)
        give_user_key(self.desk.path)
        stack.enter_context(closing(self.lap)).start(*ONE_THREAD, name="lap")
        stack.enter_context(closing(self.desk)).start(*ONE_THREAD, name=HOST, peer=self.lap)

        self.name = self._install_model(setup)
        is_lap_avoided = not (setup.is_pinned or self._is_split)
        if is_lap_avoided:
            self.lap.call("drain", node_id="lap")
        self.place().ok()
        if is_lap_avoided:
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
        options += ["--engine", self.engine, "--context", 1024]
        return self.desk.exo("place", self.name, *options, seconds=RECOVERY_SECONDS)

    def _install_model(self, setup: Setup) -> str:
        desk, is_gguf = self.desk, setup.is_gguf or self.engine != "mlx"
        original = MODELS.gguf("135m", "Q4_K_M") if is_gguf else MODELS.checkpoint("135m")
        if setup.source == "store":
            name = "home/model"
            self.lap.exo("models", "import", original, name).ok()
            path = Path(desk.exo("models", "import", original, name).ok().out.strip())
        else:
            repository = desk.disk / "hub" / "models--home--cached"
            path = (
                repository / "snapshots" / ("c" * 40) if setup.source == "hub" else desk.disk / setup.source / "model"
            )
            path.mkdir(parents=True)
            (path / ".gitattributes").touch()  # It marks a whole repository in the Hugging Face cache.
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
        """Return the answer that `lap` gets, or the error."""
        turns = history or (self.question,)
        # A fault may replace `self.on_text` in the middle of an answer.
        on_text = on_text or (lambda n_texts: self.on_text(n_texts))
        return ask(self.lap, self.model, turns, max_tokens or self.max_tokens, on_text)

    def list_faults(self) -> list[str]:
        return [fault["what"] for fault in self.lap.call("status")["item"]["faults"]]

    def has_moved(self) -> bool:
        lap_id = self.lap.show()["node_id"]
        return {runner["node_id"] for runner in self.lap.runners()} == {lap_id}

    def is_serving_on_desk(self) -> bool:
        desk_id = self.desk.show()["node_id"]
        statuses = {runner["status"] for runner in self.desk.runners() if runner["node_id"] == desk_id}
        return bool(statuses & {"RunnerReady", "RunnerRunning"})
