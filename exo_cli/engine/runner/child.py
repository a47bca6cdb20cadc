"""The runner process: holds one shard, executes the node's commands and exits with the node.

    python -m exo_cli.engine.runner.child [--cache DIR] [--trust-remote-code] [--prefixes DIR BYTES] [--preload ENGINE]
                                                               read commands on stdin, report on stdout
    python -m exo_cli.engine.runner.child --probe              print the available backends
    python -m exo_cli.engine.runner.child --convert SRC DST    convert a GGUF file to an mlx-lm directory
    python -m exo_cli.engine.runner.child --pack SRC DST BITS  quantize a model

The engine is imported when Assign or --preload names it. Each task gets exactly one Done, and its error fails only it.
Any other error, including the loss of a rank or a failed health check, is reported as RunnerFailed with the current
status and the cause. The process then exits with 1.

Stderr goes to a log file, which must never contain request content. Task errors are logged as class and traceback
only; the message goes to the client in Done.
"""

import argparse
import gc
import hashlib
import os
import signal
import sys
import threading
import traceback
from contextlib import nullcontext, suppress
from pathlib import Path

if __name__ == "__main__":
    gc.disable()  # Until the end of the imports, as in `pause_gc_for_imports`.

from exo_cli.engine.core.adoption import ServerStatus
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from exo_cli.engine.core.protocol.secret import parse_secret
from exo_cli.engine.core.runners import (
    RunnerConnected,
    RunnerConnecting,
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
from exo_cli.engine.inference import (
    ElasticCache,
    Engine,
    EngineConfig,
    EngineError,
    GroupLostError,
    HostedServerError,
    OperationCancelledError,
    ParentEngine,
    PrecompilingEngine,
    ReconnectableEngine,
    RingEngine,
    RunnerOptions,
    ServerEngine,
    create_engine,
    import_engine,
)
from exo_cli.engine.inference.fallbacks import list_fallbacks
from exo_cli.engine.inference.prefixes import PortableEngine
from exo_cli.engine.runner import oneshot
from exo_cli.engine.runner.failures import describe_failure
from exo_cli.engine.runner.protocol import (
    Assign,
    Connect,
    Disconnect,
    Done,
    Generate,
    LimitCache,
    Load,
    Memory,
    Pong,
    RunnerCommand,
    StatusReport,
    Stop,
    Transfer,
    Transferred,
    Warmup,
)
from exo_cli.engine.runner.ring_probe import RingProbe
from exo_cli.engine.runner.worker import (
    EngineFailure,
    Inbox,
    InboxEntry,
    MalformedCommand,
    ReportWriter,
    RunnerCommandError,
    SkippedTask,
    Wakeup,
    Worker,
    detach_stdio_pipes,
)
from exo_cli.engine.system.gpu.kernel_compiler import CompilerMonitor
from exo_cli.engine.system.imports import pause_gc_for_imports
from exo_cli.engine.system.machine.macos_memory import build_residency_environment
from exo_cli.engine.system.machine.numa import interleave_memory
from exo_cli.engine.system.machine.pressure import raise_oom_score
from exo_cli.engine.system.node_options import CPU_DTYPE_FLAG, CPU_DTYPES, PREFIX_CACHE_FLAG, PRELOAD_FLAG

CACHE_VARIABLE = "EXO_RUNNER_CACHE"


class RunnerLoop:
    """The main loop and status state machine of a runner process."""

    def __init__(self, inbox: Inbox, writer: ReportWriter, options: RunnerOptions) -> None:
        """Start idle, without an engine. Remote code trust comes from `options`; no command can change it."""
        self._inbox = inbox
        self._writer = writer
        self._options = options
        self._status: RunnerStatus = RunnerIdle()
        self._setting: EngineConfig | None = None  # The Assign command creates the config and the engine.
        self._assigned_engine: Engine | None = None
        self._worker: Worker | None = None
        self._last_cache_limit_command: LimitCache | None = None
        self._server_status: ServerStatus | None = None
        self._model_bytes = 0
        self._precision_note: str | None = None
        self._cache_format = ""
        self._ring_probe: RingProbe | None = None
        self._compiler: CompilerMonitor | None = None
        self._import_lock = threading.Lock()
        inbox.on_ping = self._answer_ping
        inbox.on_transfer = lambda command: threading.Thread(target=self._transfer, args=[command], daemon=True).start()

    def run(self) -> int:
        """Execute commands until Stop or a fatal error, and return the exit code."""
        self._report_status(RunnerIdle())
        try:
            while self._run_next_command():
                pass
            self._shut_down()
        except Exception as error:
            _log_fatal_error(error)
            self._report_failure(error)
            return 1
        return 0

    def _report_failure(self, error: Exception) -> None:
        self._writer.send(StatusReport(status=describe_failure(error, self._status.type)))

    def _run_next_command(self) -> bool:
        """Run one command, and return False if it is Stop."""
        try:
            entry = self._step_until_command()
            if isinstance(entry, Stop):
                return False
            self._dispatch(entry)
        except OperationCancelledError:
            pass  # A queued Stop or Disconnect interrupted the command. A later call will reach it.
        except GroupLostError:
            # Losing a rank is fatal, unless a queued Disconnect is about to leave the group anyway.
            if not self._inbox.is_disconnecting:
                raise
        return True

    def _step_until_command(self) -> InboxEntry:
        """Step the engine until the next command can run, and return that command.

        A request can join the running batch; other commands wait until the batch is empty.
        """
        while self._worker is not None and self._worker.n_running:
            if self._worker.can_admit():  # A request is waiting, and the batch has room for it.
                break
            self._limit_cache()
            self._inbox.run_calls()
            self._worker.step()
            self._report_if_idle()
            self._report_changes()
        if self._worker is not None and not self._worker.n_running:
            self._worker.idle_prefiller.run(on_progress=self._report_memory)
        return self._inbox.next()

    def _dispatch(self, entry: InboxEntry) -> None:
        match entry:
            case Disconnect():
                self._disconnect()
            case Generate():
                self._start_request(entry)
            case SkippedTask():  # The task was rejected or cancelled before it started.
                is_warmed_up = self._worker is not None
                if is_warmed_up and self._engine_config.shard.rank == 0:
                    self._engine.skip()  # Tell the other ranks not to wait for the task.
                    self._report_if_idle()
            case LimitCache():
                self._limit_cache()
            case Wakeup():
                self._inbox.run_calls()
                self._report_changes()
            case MalformedCommand(error):
                raise RunnerCommandError(f"malformed command: {error}")
            case _:
                if not self._inbox.is_stopping():  # A queued Stop or Disconnect cancels every other kind of entry.
                    self._dispatch_cancellable(entry)

    def _dispatch_cancellable(self, entry: RunnerCommand | EngineFailure) -> None:
        """Run a setup command, or raise the fatal error that the engine has queued."""
        match entry:
            case EngineFailure(error):
                raise error
            case Assign():
                self._assign_shard(entry)
            case Connect():
                self._connect(entry)
            case Load():
                self._load_model(entry)
            case Warmup():
                self._warm_up(entry)
            case _:
                raise RunnerCommandError(f"unexpected queued command {entry.type}")

    def _assign_shard(self, command: Assign) -> None:
        """Create the engine for this runner's shard, and connect its interruption and failure hooks to the inbox."""
        shard = command.instance.shard_for_runner(command.runner_id)
        is_already_assigned = self._setting is not None
        if shard is None or is_already_assigned:
            raise RunnerCommandError(f"{command.runner_id} has no shard in this instance, or is already assigned")
        self._inbox.may_reject = shard.rank == 0  # Only rank 0 may drop a waiting task. The others follow it.
        config = EngineConfig(command.instance, shard, command.threads, command.precision, **self._options._asdict())
        self._setting = config
        config.resources.is_interrupted = self._inbox.is_stopping
        config.resources.on_failure = self._inbox.fail
        config.resources.report_failure = self._report_failure
        config.resources.has_reserved_gpu = command.has_reserved_gpu
        config.resources.n_gpu_timeouts = command.n_gpu_timeouts
        config.resources.on_server_status = self._set_server_status
        if shard.uses_cpu:
            interleave_memory()
        self._assigned_engine = create_engine(config)
        _preload_engine(command.instance.engine)
        if isinstance(self._engine, PrecompilingEngine):  # The next command may await a download.
            with suppress(Exception):  # The load reports any error, with its remedy.
                self._engine.precompile(self._inbox.has_entry)

    def _connect(self, command: Connect) -> None:
        self._require_status(command, "RunnerIdle")
        self._report_status(RunnerConnecting())
        setting = self._engine_config
        ring = command.ring
        setting.resources.ring_key = None if command.key is None else parse_secret(command.key)
        setting.resources.rdma_devices = command.rdma_devices
        self._engine.connect(ring, setting.shard.rank)
        uses_tcp_ring = len(ring) > 1 and not command.rdma_devices
        if uses_tcp_ring and isinstance(self._engine, RingEngine):
            self._ring_probe = RingProbe(ring, setting.shard.rank, is_star=setting.instance.uses_rpc)
        self._report_status(RunnerConnected())

    def _disconnect(self) -> None:
        """Leave the group of ranks and become idle. The engine keeps its weights for the next group."""
        if self._worker is None or not isinstance(self._engine, ReconnectableEngine):
            raise RunnerCommandError("this runner cannot join another group")
        self._ring_probe = None
        self._engine.disconnect()
        self._worker = None
        gc.unfreeze()  # The old group's objects are now garbage.
        self._inbox.is_disconnecting = False
        self._report_status(RunnerIdle())

    def _load_model(self, command: Load) -> None:
        """Load the shard and the files that go with it, reporting progress by layer."""
        if self._engine_config.shard.world_size == 1:  # A single rank need not connect first.
            self._require_status(command, "RunnerIdle", "RunnerConnected")
        else:
            self._require_status(command, "RunnerConnected")
        resources = self._engine_config.resources
        resources.draft_path = Path(command.draft_path) if command.draft_path else None
        resources.adapter_path = Path(command.adapter_path) if command.adapter_path else None
        resources.projector_path = Path(command.projector_path) if command.projector_path else None
        self._report_status(RunnerLoading(layers_loaded=0, total_layers=len(self._engine_config.shard.layers)))
        reported_layers = 0

        def report_load_progress(loaded: int, total: int) -> None:
            nonlocal reported_layers
            if loaded > reported_layers:
                reported_layers = loaded
                self._report_status(RunnerLoading(layers_loaded=loaded, total_layers=total))

        result = self._engine.load(Path(command.model_path), report_load_progress, self._inbox.is_stopping)
        self._model_bytes = result.model_bytes
        self._report_status(RunnerLoaded(device_bytes=result.device_bytes))
        self._precision_note = result.note
        self._report_memory()

    def _warm_up(self, command: Warmup) -> None:
        self._require_status(command, "RunnerLoaded")
        self._report_status(RunnerWarmingUp())
        self._compiler = CompilerMonitor()  # The engine has loaded its libraries by now.
        self._engine.warmup(self._inbox.is_stopping)
        # Exempt the live objects from later collections, which would pause every stream to scan the model.
        gc.collect()
        gc.freeze()
        self._worker = Worker(self._engine, self._engine_config.shard.rank, self._inbox, self._writer)
        self._cache_format = self._digest_cache_format()
        self._report_status(RunnerReady())
        self._report_memory()

    def _digest_cache_format(self) -> str:
        """Return a digest of the format in which this runner would send or receive prefixes."""
        shard, engine = self._engine_config.shard, self._engine
        if shard.world_size > 1 or not isinstance(engine, PortableEngine):
            return ""
        try:
            _, cache_format = engine.get_portable_cache()
        except EngineError:  # It cannot copy its cache, so it must match no other runner.
            cache_format = shard.runner_id
        return hashlib.sha256(cache_format.encode()).hexdigest()[:8]

    def _start_request(self, command: Generate) -> None:
        if self._worker is None:
            self._inbox.finish(command.task_id)
            error = f"the runner is {self._status.type}, not ready"
            self._writer.send(Done(task_id=command.task_id, reason="error", code="not_ready", error=error))
            return
        if self._status.type == "RunnerReady":
            self._report_status(RunnerRunning())
        self._worker.add_request(command)
        self._report_if_idle()

    def _limit_cache(self) -> None:
        """Apply the inbox's latest prefix cache limit, if it is new and the engine's cache can be resized."""
        limit = self._inbox.cache_limit
        if limit is None or limit is self._last_cache_limit_command:
            return
        engine = self._engine
        if isinstance(engine, ElasticCache):
            self._last_cache_limit_command = limit
            engine.set_spare_bytes(limit.spare_bytes)
            self._report_memory()

    def _transfer(self, command: Transfer) -> None:
        """Run one end of a prefix transfer, on a thread of its own."""
        from exo_cli.engine.runner.transfer import TransferEnd  # Its cipher is slow to import.

        with self._worker.idle_prefiller.suspend() if self._worker else nullcontext():
            result = TransferEnd(command, self._assigned_engine, self._inbox, self._import_lock).run()
        self._writer.send(Transferred(transfer_id=command.transfer_id, result=result))
        if self._worker is not None:
            self._inbox.call_between_steps(self._report_memory)

    def _answer_ping(self) -> None:
        """Send a Pong with the state of any ring, server and kernel compiler. The inbox's thread calls this."""
        probe = self._ring_probe
        engine = self._assigned_engine
        pong = Pong()
        if probe is not None and isinstance(engine, RingEngine):
            unreachable_rank = probe.find_unreachable_rank()
            pong = Pong(awaits_ring=engine.awaits_ring, unreachable_rank=unreachable_rank, redials=engine.redials)
        has_task = self._worker is not None and not self._inbox.is_idle()  # It may still wait behind an idle prefill.
        if has_task and isinstance(engine, ServerEngine) and not engine.poll_server():
            pong = pong.model_copy(update={"is_server_silent": True})
        if self._compiler is not None and self._compiler.poll():
            pong = pong.model_copy(update={"is_compiling": True})
        self._writer.send(pong)

    def _report_if_idle(self) -> None:
        if self._status.type == "RunnerRunning" and self._inbox.is_idle():
            self._report_status(RunnerReady())
            self._report_memory()

    def _set_server_status(self, status: ServerStatus) -> None:
        if status != self._server_status:
            self._server_status = status
            self._inbox.wake()

    def _report_changes(self) -> None:
        """Repeat a serving status if its details have changed, since the runner may stay busy or idle for long."""
        status = self._status
        if not isinstance(status, RunnerReady | RunnerRunning):
            return
        if status.fallbacks != list_fallbacks() or status.server != self._server_status:
            self._report_status(status)

    def _shut_down(self) -> None:
        self._report_status(RunnerShuttingDown())
        if self._assigned_engine is not None:
            self._assigned_engine.close()
        self._report_status(RunnerShutdown())

    @property
    def _engine(self) -> Engine:
        if self._assigned_engine is None:
            raise RunnerCommandError("command received before Assign")
        return self._assigned_engine

    @property
    def _engine_config(self) -> EngineConfig:
        if self._setting is None:
            raise RunnerCommandError("command received before Assign")
        return self._setting

    def _require_status(self, command: Connect | Load | Warmup, *statuses: str) -> None:
        if self._status.type not in statuses:
            raise RunnerCommandError(f"{command.type} in status {self._status.type} (expected {' or '.join(statuses)})")

    def _report_status(self, status: RunnerStatus) -> None:
        """Set the status and send it. A ready or running status also carries the fallbacks and any adopted server."""
        if isinstance(status, RunnerReady | RunnerRunning):
            status = type(status)(
                fallbacks=list_fallbacks(), server=self._server_status, cache_format=self._cache_format
            )
        self._status = status
        self._writer.send(StatusReport(status=status))

    def _report_memory(self) -> None:
        worker = self._worker
        engine = self._engine
        child_pid = engine.child_pid if isinstance(engine, ParentEngine) else None
        resident_bytes = oneshot.resident_bytes()
        if child_pid:
            resident_bytes += oneshot.resident_bytes(child_pid)
        self._writer.send(
            Memory(
                resident_bytes=resident_bytes,
                model_bytes=self._model_bytes,
                cache_bytes=engine.cache_bytes,
                prompt_tokens=worker.prompt_tokens if worker else 0,
                cached_tokens=worker.cached_tokens if worker else 0,
                note=self._precision_note,
                idle_prefills=worker.idle_prefiller.n_pending if worker else 0,
                idle_prefilled_tokens=worker.idle_prefiller.prefilled_tokens if worker else 0,
            )
        )


def _log_fatal_error(error: Exception) -> None:
    if isinstance(error, HostedServerError):
        return
    if isinstance(error, GroupLostError):  # It arises during requests, whose content must stay out of the log.
        oneshot.print_redacted_traceback(error)
    else:
        traceback.print_exception(error)


def _preload_engine(name: str) -> None:
    """Import what an engine needs to load a model. The load itself reports any error, with its remedy."""
    with suppress(Exception), pause_gc_for_imports():
        import_engine(name)


def _run_runner(options: RunnerOptions, preloaded_engine: str | None) -> int:
    # Ctrl-C reaches the whole process group, but only the node decides when a runner stops.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # The node preloads OpenBLAS into this process. The runner's own subprocesses must not inherit that.
    os.environ.pop("LD_PRELOAD", None)
    # On CUDA, MLX starts to raise errors after a few hundred misses in its graph or cuDNN caches.
    # A long-running server reaches that count in normal use, so turn the check off.
    os.environ.setdefault("MLX_ENABLE_CACHE_THRASHING_CHECK", "0")
    os.environ.setdefault("AGX_RELAX_CDM_CTXSTORE_TIMEOUT", "1")  # Relaxes macOS's GPU watchdog, as llama.cpp does.
    for name, value in build_residency_environment().items():
        os.environ.setdefault(name, value)
    command_fd, report_fd = detach_stdio_pipes()
    writer = ReportWriter(report_fd)
    inbox = Inbox(command_fd, writer.send)
    loop = RunnerLoop(inbox, writer, options)
    inbox.start()
    if preloaded_engine:
        _preload_engine(preloaded_engine)
    return loop.run()


def _default_cache() -> Path:
    if configured := os.environ.get(CACHE_VARIABLE):
        return Path(configured)
    from platformdirs import user_cache_path

    return user_cache_path("exo") / "models"


def main(arguments: list[str]) -> int:
    """Run a one-shot job if the first argument names one, else the runner loop. Return the exit code."""
    if arguments and (job := oneshot.JOBS.get(arguments[0])):
        return job(*arguments[1:])
    parser = argparse.ArgumentParser(prog="exo_cli.engine.runner.child", description="Runner process for a node.")
    parser.add_argument("--cache", type=Path, metavar="DIR", help="cache directory for converted models")
    parser.add_argument(
        TRUST_REMOTE_CODE_FLAG, action="store_true", dest="trusts_code", help="allow a model's remote code"
    )
    parser.add_argument(
        PREFIX_CACHE_FLAG, nargs=2, metavar=("DIR", "BYTES"), help="persist the prefix cache in DIR, up to BYTES"
    )
    parser.add_argument(CPU_DTYPE_FLAG, choices=CPU_DTYPES, help="weight dtype on a CPU")
    parser.add_argument(PRELOAD_FLAG, metavar="ENGINE", help="import an engine before the first command")
    args = parser.parse_args(arguments)
    prefix_dir, prefix_bytes = args.prefixes or (None, 0)
    options = RunnerOptions(
        cache_folder=args.cache or _default_cache(),
        trusts_code=args.trusts_code,
        prefixes_folder=prefix_dir and Path(prefix_dir),  # None without the flag.
        prefixes_bytes=int(prefix_bytes),
        cpu_dtype=args.cpu_dtype,
    )
    raise_oom_score()
    return _run_runner(options, args.preload)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    # Skip interpreter shutdown: library threads may still be running, and nothing needs cleanup.
    code = main(sys.argv[1:])
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
