"""A real node that serves SmolLM2-135M on a chosen engine, and the simplest faults of its runner and its files."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path

import psutil

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.system.runner_processes import RUNNER_ID_ENV
from tests.e2e import disk_faults
from tests.e2e.cluster import Home
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.inference.smollm import QUESTION
from tests.faults.diagnosis import RECOVERY_SECONDS
from tests.models.model_cache import ModelCache

MODELS = ModelCache()
HOST = "desk"
ONE_THREAD = "--threads", 1
"""Threads that wait for each other by spinning are many times slower on a busy machine."""
LLAMACPP = tuple(BACKEND_ENVS)
ENGINES = ("mlx", *LLAMACPP)


def ask(
    home: Home, model: str, turns: Sequence[str], max_tokens: int, on_text: Callable[[int], object] = lambda _: None
) -> str:
    """Return the greedy answer to a conversation, or the error. `on_text` receives the number of pieces so far."""
    messages = [{"role": ("user", "assistant")[turn % 2], "content": text} for turn, text in enumerate(turns)]
    sampling, texts = {"temperature": 0, "max_tokens": max_tokens}, []
    try:
        with home.client() as client:
            for event in client.stream("chat", model=model, messages=messages, sampling=sampling):
                if event["type"] != "waiting" and event.get("text"):
                    texts.append(event["text"])
                    on_text(len(texts))
    except ExoError as error:
        return f"error: {error.message}"
    return "".join(texts)


class Desk(Home):
    """A node that serves its own copy of the model from a disk of its own, and that file permissions apply to."""

    def __init__(self, root: Path, engine: str) -> None:
        super().__init__(root / "exo", root / "scratch")
        self.engine, self.disk, self.temporary, self.link = engine, root / "disk", root / "tmp", root / "llama-server"
        self.disk.mkdir()
        self.temporary.mkdir()
        self.environment |= {"TMPDIR": str(self.temporary), **(BACKEND_ENVS[engine]() if engine != "mlx" else {})}
        if engine == "llamacpp":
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
        engine = self.engine
        self.exo("place", model, "--engine", engine, "--context", 1024, seconds=RECOVERY_SECONDS).ok()
        [self.model] = [instance["model"] for instance in self.call("instances")["items"]]
        assert "Paris" in self.ask()

    def ask(self) -> str:
        return ask(self, self.model, [QUESTION], max_tokens=7)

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
        """Return the logged causes of the failures."""
        events = (record["event"] for record in self.records())
        reports = (event.get("runner_status") or event.get("download_progress") or {} for event in events)
        return [report["cause"] for report in reports if "cause" in report]


@contextmanager
def start_desk(root: Path, engine: str) -> Iterator[Desk]:
    """Yield a desk that has answered once. `root` must be short, so that the sockets fit in the home."""
    desk = Desk(root, engine)
    with disk_faults.mount_small_disk(desk.disk, 400 << 20), closing(desk):
        desk.serve()
        yield desk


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
def damage(desk: Desk, file: Path, action: Callable[[Path], object]) -> Iterator[None]:
    backup = Path(shutil.copy2(file, desk.temporary.with_name("backup"), follow_symlinks=False))
    action(file)
    try:
        yield
    finally:
        file.unlink(missing_ok=True)
        shutil.move(backup, file)
