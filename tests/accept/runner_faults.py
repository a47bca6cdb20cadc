"""A runner that cannot answer is never Ready: faults on a real node with SmolLM2-135M, on every engine.

After a fault, a chat gets the right answer, or else `exo status --check` names the host and the cause. The log has that
cause, replay shows it in at most one new incident, and its remedy works once the fault is undone.
To add a fault, add a row to `FAULTS`.

A node serves until a fault leaves it broken. This needs root, for cgroups and loop mounts, and the Hub.
"""

import os
import random
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.inference.model_files import read_gguf_headers
from tests.accept.impairments import DIAGNOSIS_SECONDS, RECOVERY_SECONDS, combine, list_incidents, paste
from tests.e2e import disk_faults, host_faults
from tests.e2e.cluster import Home, wait_until
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.inference.smollm import QUESTION
from tests.models.model_cache import ModelCache

pytestmark = [pytest.mark.model, pytest.mark.timeout(1200)]

MODELS = ModelCache(Path(__file__).parents[2] / "build" / "test-models")
HOST = "desk"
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
        self.start(name=HOST)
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

    @property
    def runner(self) -> psutil.Process:
        return self.runner_processes()[-1]

    @property
    def server(self) -> psutil.Process:
        """The process that holds the weights."""
        return max([self.runner, *self.runner.children()], key=lambda process: process.memory_info().rss)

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
    "server-terminated": Fault(lambda d: once(d.server.terminate), "signal|engine_error"),
    "server-crashed": Fault(lambda d: once(d.server.send_signal, signal.SIGSEGV), "engine_error"),
    "server-stopped": Fault(lambda d: once(d.server.suspend), "stall"),
    "nan-in-memory": Fault(lambda d: once(corrupt_memory, d.server), "health_check"),
    "no-file-descriptors": Fault(
        lambda d: limit(d.runner, psutil.RLIMIT_NOFILE, 3), "resource_limit", engines=LLAMACPP
    ),
    "server-has-no-file-descriptors": Fault(
        lambda d: limit(d.server, psutil.RLIMIT_NOFILE, 3), "stall", engines=("llama-server",)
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
    "disk-unplugged-and-kill": Fault(
        lambda d: combine(disk_faults.unmount_disk(d.disk), kill(d)), "file_missing", "model.* was not found"
    ),
    "program-removed-and-kill": Fault(
        lambda d: combine(damage(d, d.link, Path.unlink), kill(d)), "engine_error", "llama-server", ("llama-server",)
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
    check = desk.exo("status", "--check")
    print(check.err)
    assert check.code in {7, 8}
    assert re.search(fault.diagnosis, check.err)
    assert HOST in re.sub(r"/\S+", "", check.err)


@pytest.mark.parametrize(
    ("engine", "name"), [(engine, name) for engine in ENGINES for name in FAULTS if engine in FAULTS[name].engines]
)
def test_fault(get_desk, engine, name, record_metric):
    desk, fault = get_desk(engine), FAULTS[name]
    earlier_incidents = list_incidents(desk)
    with fault.inject(desk):
        started_at = time.monotonic()
        observe_fault(desk, fault)
        outcome = f"{'named' if fault.diagnosis else 'healed'} in {time.monotonic() - started_at:.0f} s"
        record_metric(f"{name} on {engine}", outcome, f"<= {DIAGNOSIS_SECONDS:g} s")
        causes = desk.list_causes()
        incidents = [incident for incident in list_incidents(desk) if incident not in earlier_incidents]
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
