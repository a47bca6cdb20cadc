"""The runner process: holds one shard, executes the node's commands and exits with the node.

    python -m exo_cli.engine.runner.child [--cache DIR] [--trust-remote-code] [--prefixes DIR BYTES]
                                                               read commands on stdin, report on stdout
    python -m exo_cli.engine.runner.child --probe              print the available backends
    python -m exo_cli.engine.runner.child --convert SRC DST    convert a GGUF file to an mlx-lm directory
    python -m exo_cli.engine.runner.child --pack SRC DST BITS  quantize a model

The engine is imported when Assign names it. Each task gets exactly one Done, and a task error fails only that task.
Any other error, including the loss of a rank, is reported as RunnerFailed with the current status and exits with 1.

Stderr goes to a log file, which must never contain request content. Task errors are logged as class and traceback
only; the message goes to the client in Done.
"""

import argparse
import os
import signal
import sys
import traceback
from pathlib import Path

from exo_cli.engine.core.models.weight_files import TRUST
from exo_cli.engine.core.runners import (
    RunnerConnected,
    RunnerConnecting,
    RunnerFailed,
    RunnerIdle,
    RunnerLoaded,
    RunnerLoading,
    RunnerReady,
    RunnerRunning,
    RunnerShutdown,
    RunnerShuttingDown,
    RunnerStatus,
    RunnerWarmingUp,
)
from exo_cli.engine.inference import CalledOffError, Engine, GroupLostError, Own, Setting, engine_for
from exo_cli.engine.options import CPU_DTYPE, CPU_DTYPES, PREFIXES
from exo_cli.engine.runner import oneshot
from exo_cli.engine.runner.protocol import Assign, Connect, Done, Generate, Load, Memory, StatusReport, Stop, Warmup
from exo_cli.engine.runner.worker import (
    Entry,
    Inbox,
    OrderError,
    Outgoing,
    Refusal,
    Unreadable,
    Work,
    own_pipes,
    sentence,
)

CACHE_VARIABLE = "EXO_RUNNER_CACHE"


class Child:
    """The main loop and status state machine of a runner process."""

    def __init__(self, inbox: Inbox, outgoing: Outgoing, own: Own) -> None:
        """Start idle, without an engine. Remote code trust comes from `options`; no command can change it."""
        self._inbox, self._outgoing, self._own = inbox, outgoing, own
        self._status: RunnerStatus = RunnerIdle()
        self._setting: Setting | None = None
        self._held: Engine | None = None
        self._work: Work | None = None
        self._model_bytes = 0
        self._note: str | None = None

    def run(self) -> int:
        """Execute commands until Stop or a fatal error, and return the exit code."""
        self._report(RunnerIdle())
        try:
            while not isinstance(entry := self._next(), Stop):
                try:
                    self._obey(entry)
                except CalledOffError:
                    # A Stop is queued, possibly behind commands that it cancels.
                    continue
            self._end()
        except Exception as error:
            if isinstance(error, GroupLostError):
                oneshot.print_stack(error)
            else:
                traceback.print_exc()
            self._outgoing.send(
                StatusReport(status=RunnerFailed(error_message=sentence(error), phase=self._status.type, exit_code=1))
            )
            return 1
        return 0

    def _next(self) -> Entry:
        """Step the engine until the next command can run, and return that command.

        A request can join the running batch; other commands wait until the batch is empty.
        """
        while self._work is not None and self._work.count:
            if self._work.has_room and self._inbox.has_request():
                break
            self._work.go_on()
            self._report_if_idle()
        return self._inbox.next()

    def _obey(self, entry: Entry) -> None:
        match entry:
            case Generate():
                self._take_up(entry)
            case Refusal():
                if self._work is not None and self._place.shard.rank == 0:
                    self._engine.skip()
                    self._report_if_idle()
            case Unreadable(error):
                raise OrderError(f"malformed command: {error}")
            case _ if self._inbox.stopping():
                return
            case Assign():
                self._assign(entry)
            case Connect(ring=ring):
                self._expect(entry, "RunnerIdle")
                self._report(RunnerConnecting())
                self._engine.connect(ring, self._place.shard.rank)
                self._report(RunnerConnected())
            case Load(model_path=model_path):
                self._expect(entry, *(["RunnerIdle"] if self._place.shard.world_size == 1 else []), "RunnerConnected")
                self._load(Path(model_path))
            case Warmup():
                self._expect(entry, "RunnerLoaded")
                self._report(RunnerWarmingUp())
                self._engine.warmup(self._inbox.stopping)
                self._work = Work(self._engine, self._place.shard.rank, self._inbox, self._outgoing)
                self._report(RunnerReady())
                self._report_memory()
            case _:
                raise OrderError(f"unexpected queued command {entry.type}")

    def _assign(self, order: Assign) -> None:
        shard = order.instance.shard_of(order.runner_id)
        if shard is None or self._setting is not None:
            raise OrderError(f"{order.runner_id} has no shard in this instance, or is already assigned")
        self._inbox.may_refuse = shard.rank == 0
        self._setting = Setting(order.instance, shard, order.threads, order.precision, *self._own)
        self._held = engine_for(self._setting)

    def _load(self, model_path: Path) -> None:
        total = len(self._place.shard.layers)
        self._report(RunnerLoading(layers_loaded=0, total_layers=total))
        reported_layers = 0

        def progress(loaded: int, total: int) -> None:
            nonlocal reported_layers
            if loaded > reported_layers:
                reported_layers = loaded
                self._report(RunnerLoading(layers_loaded=loaded, total_layers=total))

        loaded = self._engine.load(model_path, progress, self._inbox.stopping)
        self._model_bytes = loaded.model_bytes
        self._report(RunnerLoaded())
        self._note = loaded.note
        self._report_memory()

    def _take_up(self, order: Generate) -> None:
        if self._work is None:
            self._inbox.finish(order.task_id)
            error = f"the runner is {self._status.type}, not ready"
            self._outgoing.send(Done(task_id=order.task_id, reason="error", code="not_ready", error=error))
            return
        if self._status.type == "RunnerReady":
            self._report(RunnerRunning())
        self._work.take_up(order)
        self._report_if_idle()

    def _report_if_idle(self) -> None:
        if self._status.type == "RunnerRunning" and self._inbox.is_idle():
            self._report(RunnerReady())
            self._report_memory()

    def _end(self) -> None:
        self._report(RunnerShuttingDown())
        if self._held is not None:
            self._held.close()
        self._report(RunnerShutdown())

    @property
    def _engine(self) -> Engine:
        if self._held is None:
            raise OrderError("command received before Assign")
        return self._held

    @property
    def _place(self) -> Setting:
        if self._setting is None:
            raise OrderError("command received before Assign")
        return self._setting

    def _expect(self, order: Connect | Load | Warmup, *statuses: str) -> None:
        if self._status.type not in statuses:
            raise OrderError(f"{order.type} in status {self._status.type} (expected {' or '.join(statuses)})")

    def _report(self, status: RunnerStatus) -> None:
        self._status = status
        self._outgoing.send(StatusReport(status=status))

    def _report_memory(self) -> None:
        worker = self._work
        self._outgoing.send(
            Memory(
                resident_bytes=oneshot.resident_bytes(),
                model_bytes=self._model_bytes,
                cache_bytes=self._engine.cache_bytes,
                prompt_tokens=worker.prompt_tokens if worker else 0,
                cached_tokens=worker.cached_tokens if worker else 0,
                note=self._note,
            )
        )


def _live(own: Own) -> int:
    # Ctrl-C reaches the whole process group, but only the node decides when a runner stops.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # Subprocesses must not inherit the preloaded library.
    os.environ.pop("LD_PRELOAD", None)
    command_fd, report_fd = own_pipes()
    writer = Outgoing(report_fd)
    inbox = Inbox(command_fd, writer.send)
    inbox.start()
    return Child(inbox, writer, own).run()


def _default_cache() -> Path:
    if configured := os.environ.get(CACHE_VARIABLE):
        return Path(configured)
    from platformdirs import user_cache_path

    return user_cache_path("exo") / "models"


def main(arguments: list[str]) -> int:
    """Run a one-shot job if the first argument names one, else the runner loop. Return the exit code."""
    if arguments and (job := oneshot.ERRANDS.get(arguments[0])):
        return job(*arguments[1:])
    parser = argparse.ArgumentParser(prog="exo_cli.engine.runner.child", description="Runner process for a node.")
    parser.add_argument("--cache", type=Path, metavar="DIR", help="cache directory for converted models")
    parser.add_argument(TRUST, action="store_true", dest="trusts_code", help="allow a model's remote code")
    parser.add_argument(
        PREFIXES, nargs=2, metavar=("DIR", "BYTES"), help="persist the prefix cache in DIR, up to BYTES"
    )
    parser.add_argument(CPU_DTYPE, choices=CPU_DTYPES, help="weight dtype on a CPU")
    args = parser.parse_args(arguments)
    folder, size = args.prefixes or (None, 0)
    prefix_cache = (folder and Path(folder), int(size))
    return _live(Own(args.cache or _default_cache(), args.trusts_code, *prefix_cache, args.cpu_dtype))


if __name__ == "__main__":
    # Skip interpreter shutdown: library threads may still be running, and nothing needs cleanup.
    code = main(sys.argv[1:])
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
