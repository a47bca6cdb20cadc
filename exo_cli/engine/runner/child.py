"""The process that holds a shard: obeys the node's orders, reports what it does, and dies with the node.

    python -m exo_cli.engine.runner.child [--cache FOLDER] [--trust-remote-code] [--prefixes FOLDER BYTES]
                                                               a runner: orders on stdin, reports on stdout
    python -m exo_cli.engine.runner.child --probe              one line about what could run here
    python -m exo_cli.engine.runner.child --convert SRC DST    a GGUF file as a folder that mlx-lm reads
    python -m exo_cli.engine.runner.child --pack SRC DST BITS  a model folder with fewer bits a weight

It knows the order of statuses and that each task has exactly one Done. It knows nothing of models: engines do, and
are imported when the first order says which one. A task that fails fails alone; a failure anywhere else is reported
as RunnerFailed with the status in which it happened, and ends the process with code 1; so is the loss of the group.

Its standard error is a file, and the words of a request never reach it: a task's error is written there as its stack
and its class. The whole sentence is in Done, for the client alone.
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
    """One shard's life. `run` returns the exit code."""

    def __init__(self, inbox: Inbox, outgoing: Outgoing, own: Own) -> None:
        """Nothing is loaded before an order says so; no order can make it run code that it does not trust."""
        self._inbox, self._outgoing, self._own = inbox, outgoing, own
        self._status: RunnerStatus = RunnerIdle()
        self._setting: Setting | None = None
        self._held: Engine | None = None
        self._work: Work | None = None
        self._model_bytes = 0
        self._note: str | None = None

    def run(self) -> int:
        """Obey until Stop, or until something fails that is no task."""
        self._report(RunnerIdle())
        try:
            while not isinstance(entry := self._next(), Stop):
                try:
                    self._obey(entry)
                except CalledOffError:
                    # Stop is next in the line, or behind orders that it calls off.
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
        """The next order whose turn has come: a request begins beside those at work, anything else after them."""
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
            case Unreadable(fault):
                raise OrderError(f"an order cannot be read: {fault}")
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
                raise OrderError(f"{entry.type} is not handled in line")

    def _assign(self, order: Assign) -> None:
        shard = order.instance.shard_of(order.runner_id)
        if shard is None or self._setting is not None:
            raise OrderError(f"{order.runner_id} has no shard in this instance, or was assigned before")
        self._inbox.may_refuse = shard.rank == 0
        self._setting = Setting(order.instance, shard, order.threads, order.precision, *self._own)
        self._held = engine_for(self._setting)

    def _load(self, model_path: Path) -> None:
        total = len(self._place.shard.layers)
        self._report(RunnerLoading(layers_loaded=0, total_layers=total))
        seen = 0

        def progress(loaded: int, total: int) -> None:
            nonlocal seen
            if loaded > seen:
                seen = loaded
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
            raise OrderError("an order came before Assign")
        return self._held

    @property
    def _place(self) -> Setting:
        if self._setting is None:
            raise OrderError("an order came before Assign")
        return self._setting

    def _expect(self, order: Connect | Load | Warmup, *statuses: str) -> None:
        if self._status.type not in statuses:
            raise OrderError(f"{order.type} in status {self._status.type} (expected {' or '.join(statuses)})")

    def _report(self, status: RunnerStatus) -> None:
        self._status = status
        self._outgoing.send(StatusReport(status=status))

    def _report_memory(self) -> None:
        work = self._work
        self._outgoing.send(
            Memory(
                resident_bytes=oneshot.resident_bytes(),
                model_bytes=self._model_bytes,
                cache_bytes=self._engine.cache_bytes,
                prompt_tokens=work.prompt_tokens if work else 0,
                cached_tokens=work.cached_tokens if work else 0,
                note=self._note,
            )
        )


def _live(own: Own) -> int:
    # A Ctrl-C on the terminal reaches everybody there; what it means for a runner is the node's to say.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # What was preloaded is for this process, not for one that a library may start.
    os.environ.pop("LD_PRELOAD", None)
    orders, reports = own_pipes()
    outgoing = Outgoing(reports)
    inbox = Inbox(orders, outgoing.send)
    inbox.start()
    return Child(inbox, outgoing, own).run()


def _default_cache() -> Path:
    if named := os.environ.get(CACHE_VARIABLE):
        return Path(named)
    from platformdirs import user_cache_path

    return user_cache_path("exo") / "models"


def main(arguments: list[str]) -> int:
    """Be a runner, or do one of the other things."""
    if arguments and (errand := oneshot.ERRANDS.get(arguments[0])):
        return errand(*arguments[1:])
    parser = argparse.ArgumentParser(prog="exo_cli.engine.runner.child", description="A runner, for a node to start.")
    parser.add_argument("--cache", type=Path, metavar="FOLDER", help="where converted models are kept")
    parser.add_argument(TRUST, action="store_true", dest="trusts_code", help="run code that comes with a model")
    parser.add_argument(
        PREFIXES, nargs=2, metavar=("FOLDER", "BYTES"), help="leave what was read of conversations there"
    )
    parser.add_argument(CPU_DTYPE, choices=CPU_DTYPES, help="how weights are held on a CPU")
    chosen = parser.parse_args(arguments)
    folder, size = chosen.prefixes or (None, 0)
    kept = (folder and Path(folder), int(size))
    return _live(Own(chosen.cache or _default_cache(), chosen.trusts_code, *kept, chosen.cpu_dtype))


if __name__ == "__main__":
    # Not through the interpreter's own end: threads of libraries may be anywhere, and there is nothing left to do.
    code = main(sys.argv[1:])
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
