"""The engine of every rank but the first. It supervises an RPC server, which holds the rank's layers."""

import os
import socket
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.gguf_memory import count_cache_bytes, count_weight_bytes
from exo_cli.engine.core.placement.proposers.rpc_builds import has_growing_scratch
from exo_cli.engine.core.tasks import GenerationParams
from exo_cli.engine.inference import Cancelled, EngineConfig, EngineError, EngineOutput, LoadResult, Progress
from exo_cli.engine.inference.llamacpp.process import ServerProcess, build_environment
from exo_cli.engine.inference.llamacpp.rpc.server import RpcRelay, ServerDisconnectedError
from exo_cli.engine.inference.llamacpp.rpc.tensor_cache import TensorCache
from exo_cli.engine.inference.llamacpp.rpc.tunnel import LOOPBACK, MAX_PAYLOAD_BYTES, Tunnel, open_tunnel
from exo_cli.engine.inference.llamacpp.server_log import load_error
from exo_cli.engine.inference.llamacpp.settings import limit_spinning, list_served_devices
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from exo_cli.engine.system.node_options import TRUST_LOCAL_USERS_ENV
from exo_cli.engine.system.private_ports import has_private_ports, wrap_command
from exo_cli.engine.system.software.llama_server import find_llama_server, find_rpc_server, read_version


class RpcServerEngine:
    """An `Engine` that reads no model file and sees no request: rank 0's llama-server sends it tensors and graphs."""

    max_concurrent_requests = 1
    awaits_ring, redials = True, False

    def __init__(self, setting: EngineConfig) -> None:
        limit_spinning()
        self._config = setting
        self._shard = setting.shard
        self._resources = ExitStack()
        self._tunnel: Tunnel | None = None
        self._server: ServerProcess | None = None
        self._load_failure: EngineError | None = None
        self._is_loaded = False

    @property
    def cache_bytes(self) -> int:
        plan = self._shard.offload
        return count_cache_bytes(self._config.instance, self._shard, plan) if plan and self._is_loaded else 0

    @property
    def child_pid(self) -> int | None:
        return self._server.pid if self._server else None

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Wait for rank 0. The port closes once that has authenticated."""
        resources = self._config.resources
        tunnel = open_tunnel(
            ring, own_rank=rank, rank=rank, key=resources.require_ring_key(), cancelled=resources.is_interrupted
        )
        self._tunnel = self._resources.enter_context(closing(tunnel))

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Start the server, and relay to it until rank 0 has sent all weights."""
        try:
            return self._load(on_progress, cancelled)
        except BaseException:
            self.close()
            raise

    def _load(self, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Start the RPC server, wait until it listens, and relay rank 0's weights to it. Raises EngineError."""
        if self._tunnel is None:
            raise EngineError("the rank has not joined its group", "no_ring")
        config = self._config
        model_id = config.instance.model_card.model_id
        server, address = self._start_server()
        self._server = server

        def is_listening() -> bool:
            with suppress(ConnectionError, FileNotFoundError), _connect(address):
                return True
            return False

        if not server.wait_until(is_listening, cancelled):
            raise server.load_error(model_id)

        cache = TensorCache(config.cache_folder.with_name("rpc-tensors"), model_id)
        relay = RpcRelay(self._tunnel, self._shard.rank, lambda: _connect(address), cache, on_failure=self._fail)
        self._resources.callback(relay.close)
        self._wait_for_weights(server, relay, on_progress, cancelled)
        self._is_loaded = True
        server.supervise(config.resources.on_failure)
        return LoadResult(relay.weight_bytes, "RPC server, weights as stored")

    def _wait_for_weights(
        self, server: ServerProcess, relay: RpcRelay, on_progress: Progress, cancelled: Cancelled
    ) -> None:
        """Block until rank 0 has sent all weights. Raises EngineError if the server exits or the relay fails."""
        card = self._config.instance.model_card
        n_layers = len(self._shard.layers)
        expected_bytes = max(1, count_weight_bytes(card, self._shard.layers))

        def poll_transfer() -> bool:
            """Report progress, and return whether the transfer has finished or failed."""
            on_progress(min(n_layers, n_layers * relay.weight_bytes // expected_bytes), n_layers)
            return relay.loaded.is_set() or self._load_failure is not None

        if not server.wait_until(poll_transfer, cancelled):
            raise server.load_error(card.model_id)
        failure = self._load_failure
        if isinstance(failure, ServerDisconnectedError):  # The server's log and exit status may say why.
            if server.wait_for_exit():
                raise server.load_error(card.model_id)
            raise load_error(card.model_id, list(server.log), str(failure))
        if failure is not None:
            raise failure

    def _start_server(self) -> tuple[ServerProcess, Path | int]:
        """Start the RPC server, and return it with the Unix socket or the port on which it will listen."""
        require_protection()
        try:
            llama_server = find_llama_server()
        except UsageError as error:
            raise EngineError(str(error), "no_backend", cause=FailureCause.INSTALLATION) from error
        program = find_rpc_server(llama_server) if llama_server else None
        if program is None:
            raise EngineError("this node's llama.cpp has no RPC server: build it with -DGGML_RPC=ON", "no_backend")
        devices = ",".join(name for name, _ in list_served_devices(self._shard))
        with socket.create_server((LOOPBACK, 0)) as probe:  # Find a free port.
            port = probe.getsockname()[1]
        options = ("--host", LOOPBACK, "--port", str(port), "--threads", str(self._config.threads), "--device", devices)
        folder = self._resources.enter_context(closing(SocketFolder()))
        argv = [os.fspath(program), *options]
        address: Path | int = port
        if has_private_ports():
            address = folder.socket_path
            argv = wrap_command(os.fspath(address), argv)
        server = ServerProcess("the RPC server", argv, build_environment(), folder.process_group)
        return self._resources.enter_context(closing(server)), address

    def _fail(self, error: EngineError) -> None:
        """Handle an error of the relay. During the load, keep the first for `load` to raise. Later, fail the runner."""
        if not self._is_loaded or self._server is None:
            self._load_failure = self._load_failure or error
            return
        if isinstance(error, ServerDisconnectedError) and self._server.wait_for_exit():
            return  # The server has exited, which `ServerProcess.supervise` reports.
        self._config.resources.on_failure(error)

    def warmup(self, cancelled: Cancelled) -> None:
        """Do nothing: rank 0's warm-up runs this rank's layers too."""

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        raise EngineError("only rank 0 accepts requests", "wrong_rank")

    def step(self) -> Iterable[tuple[str, EngineOutput]]:
        return ()

    def skip(self) -> None:
        """Do nothing: only rank 0 skips tasks."""

    def follow(self) -> None:
        """Return at once, since the relay serves rank 0 whatever its tasks are."""

    def close(self) -> None:
        self._resources.close()


def require_protection() -> None:
    """Raise EngineError if other users could reach this rank's RPC port, and the node has not allowed that."""
    if not has_private_ports() and not os.environ.get(TRUST_LOCAL_USERS_ENV):
        reason = "other users could reach llama.cpp's RPC port"
        raise EngineError(f"{reason}: allow that with exo node restart --trust-local-users", "no_backend")


def require_enough_scratch(program: Path, instance: Instance) -> None:
    """Raise EngineError if rank 0's build could give wrong text on a GPU of another rank.

    The planner avoids such a split, but an earlier release may have placed it, or the build may have been rolled back.
    """
    affected = [name for name in list_remote_gpus(instance) if has_growing_scratch(name, instance.kv_bits)]
    if affected and read_version(program).may_overrun_scratch:
        reason = f"this llama.cpp may give wrong text on another node's {affected[0]}"
        remedy = "run exo engine install && exo node restart on each node of the split"
        raise EngineError(f"{reason}: {remedy}", "no_backend", cause=FailureCause.INSTALLATION)


def list_remote_gpus(instance: Instance) -> list[str]:
    """Return llama.cpp's names for the GPUs of all ranks but the first, as each rank's own build lists them."""
    return [gpu.llamacpp_name for shard in instance.shards[1:] for gpu in shard.devices if gpu.llamacpp_name]


def _connect(address: Path | int) -> socket.socket:
    """Connect to the RPC server's Unix socket or loopback port."""
    if isinstance(address, int):
        connection = socket.create_connection((LOOPBACK, address))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(os.fspath(address))
    except OSError:
        connection.close()
        raise
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_PAYLOAD_BYTES)  # The next batch waits here.
    return connection
