"""Node startup options and their command-line form."""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import parse_bytes
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG

PREFIX_CACHE_FLAG = "--prefixes"
"""Runner flag that takes the prefix cache directory and its size limit in bytes."""
PRELOAD_FLAG = "--preload"
"""Runner flag that names an engine to import before the first command."""
CPU_DTYPE_FLAG, CPU_DTYPES = "--cpu-dtype", ("stored", "float32")
"""The node and runner flag that selects the CPU weight dtype, and its allowed values."""
MAX_MEMORY_ENV = "EXO_RUNNER_MEMORY_IS_CAPPED"
"""Set in the runners of a node with `--max-memory` or a capped device, which must stay within their reservations."""
CPU_KERNELS_ENV = "EXO_RUNNER_CPU_KERNELS"
"""Set for the processes that serve or time models. Those that only check a model keep MLX's own operations."""
CPU_ONLY_ENV = "EXO_RUNNER_CPU_ONLY"
"""Set in the subprocesses of a node whose `--device` excludes the GPU that MLX would use."""
MLX_CARD_ENV = "EXO_RUNNER_MLX_CARD"
"""The card that a CUDA build of MLX opens, as `CUDA_VISIBLE_DEVICES` names it. It needs one even for the CPU."""
TRUST_LOCAL_USERS_ENV = "EXO_RUNNER_TRUSTS_LOCAL_USERS"
"""Set in the runners of a node with `--trust-local-users`."""
SERVE_OFF = "off"
IDLE_TIMEOUT_SECONDS = 300.0
NO_GPU_NAMES = ("cpu", "none")
EMULATE_GPU_ENV = "EXO_EMULATE_GPU"
_MIN_CAP_BYTES = 1 << 20
_MAX_CAP_BYTES = 1 << 60


def emulates_gpu() -> bool:
    """Whether this process and its children take the GPU code path even on a CPU, which is meant for testing."""
    return os.environ.get(EMULATE_GPU_ENV) == "1"


def parse_device_option(values: Iterable[str]) -> list[tuple[str, int | None]]:
    """Parse `--device NAME[=SIZE],...` values into each GPU's name and memory cap in bytes (None without a size).

    `cpu` or `none` selects no GPU, and gives an empty list. Raises UsageError.
    """
    entries = [entry.strip() for value in values for entry in value.split(",")]
    devices: list[tuple[str, int | None]] = []
    for entry in entries:
        name, equals_sign, size = entry.partition("=")
        has_size = bool(equals_sign)
        if not name:
            raise UsageError(
                f"--device: {','.join(entries)!a} has an empty name", Hint("exo doctor", "lists the devices")
            )
        is_gpu = name.lower() not in NO_GPU_NAMES
        if is_gpu:
            devices.append((name, _parse_memory_cap(size) if has_size else None))
        elif has_size:
            raise UsageError(
                f"--device: {name} takes no size", f"exo node start --device {quote(name)} --max-memory 8GB"
            )
        elif len(entries) > 1:
            raise UsageError(
                f"--device: {name} selects no GPU, so it cannot be listed with one; a node always uses its CPU",
                "exo node start --device cpu",
            )
    return devices


def _parse_memory_cap(size: str) -> int:
    cap = parse_bytes(size)
    if cap is None or not _MIN_CAP_BYTES <= cap < _MAX_CAP_BYTES:
        raise UsageError(f"--device: invalid size {size!a} (e.g. 800MB or 24GB)", "exo node start --device ID=8GB")
    return cap


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """The options of `exo node start`.

    Attributes:
        advertise: the address peers connect to, if it differs from `listen`.
        on_demand: whether a command has started the node, which then exits after `idle_timeout_seconds` without use.
        is_separate: whether such a node has its own event log and no peers, because its home belongs to a cluster.
        engine: the default engine for placements requested through this node (None: automatic).
        keep_alive_seconds: the default idle timeout for those placements.
        trust_remote_code: let runners execute code shipped with a model. Only this option can allow it.
        prefix_cache_bytes: disk budget for the prefix cache. Only this option can enable persistence.
        cpu_dtype: the in-memory weight dtype on CPU (None: automatic).
        votes: whether the node votes in elections.
        strict: whether a cluster created by this node requires a quorum.
        beacon: whether to discover nodes with the same secret by multicast.
        interfaces: names or addresses of the interfaces used for discovery (empty: all).
        preferred_links: names or addresses of the interfaces that carry data whenever they reach a peer.
        rdma: whether to detect and publish Thunderbolt RDMA ports.
        chaos: faults to inject into received messages and outgoing requests; see `net/faults.py`.
        max_memory_bytes: the most memory that placements may reserve on this node (None: whatever is free).
        devices: the values of `--device` (empty: all GPUs).
        client: whether the node only sends requests: it holds no shards, does not vote and does not lead others.
        llama_server: the `llama-server` program, `none` or `auto` (None: `EXO_LLAMA_SERVER`, else `auto`).
        threads: the CPU threads that busy runners share (None: one per physical performance core).
        trust_local_users: let llama.cpp's RPC ports be on the machine's loopback, if they cannot be hidden.
        serve: the HTTP server's `[SCHEME://][HOST:]PORT`, or `off`.
        api_key_file: the absolute path of that server's API keys.
    """

    listen: str | None = None
    advertise: str | None = None
    peers: tuple[str, ...] = ()
    name: str | None = None
    on_demand: bool = False
    is_separate: bool = False
    idle_timeout_seconds: float = IDLE_TIMEOUT_SECONDS
    engine: str | None = None
    keep_alive_seconds: int | None = None
    fsync: bool = True
    record: Path | None = None
    share: bool = True
    trust_remote_code: bool = False
    prefix_cache_bytes: int = 0
    cpu_dtype: str | None = None
    votes: bool = True
    strict: bool = False
    beacon: bool = True
    interfaces: tuple[str, ...] = ()
    chaos: str | None = None
    preferred_links: tuple[str, ...] = ()
    rdma: bool = False
    max_memory_bytes: int | None = None
    devices: tuple[str, ...] = ()
    llama_server: str | None = None
    client: bool = False
    threads: int | None = None
    trust_local_users: bool = False
    serve: str | None = None
    api_key_file: str | None = None

    @property
    def serves_http(self) -> bool:
        """Whether the node runs a server."""
        return self.serve not in (None, SERVE_OFF)

    @property
    def argv(self) -> list[str]:
        """The `exo node start` arguments that reproduce these options, except those of an on-demand node."""
        keep_alive = None
        if self.keep_alive_seconds is not None:
            keep_alive = f"{self.keep_alive_seconds}s" if self.keep_alive_seconds else "forever"
        values = {
            "--listen": self.listen,
            "--advertise": self.advertise,
            "--name": self.name,
            "--engine": self.engine,
            "--llama-server": self.llama_server,
            "--serve": self.serve,
            "--api-key-file": self.api_key_file,
            "--record": self.record,
            "--chaos": self.chaos,
            "--save-prefixes": f"{self.prefix_cache_bytes}B" if self.prefix_cache_bytes else None,
            "--max-memory": self.max_memory_bytes and f"{self.max_memory_bytes}B",
            CPU_DTYPE_FLAG: self.cpu_dtype,
            "--threads": self.threads,
            "--keep-alive": keep_alive,
        }
        switches = {
            "--no-fsync": not self.fsync,
            "--no-share": not self.share,
            "--no-beacon": not self.beacon,
            "--no-vote": not self.votes,
            "--client": self.client,
            "--rdma": self.rdma,
            "--strict": self.strict,
            "--trust-local-users": self.trust_local_users,
            TRUST_REMOTE_CODE_FLAG: self.trust_remote_code,
        }
        return [
            *(switch for switch, enabled in switches.items() if enabled),
            *(f"{option}={value}" for option, value in values.items() if value is not None),
            *(f"--device={device}" for device in self.devices),
            *(f"--peer={peer}" for peer in self.peers),
            *(f"--interface={interface}" for interface in self.interfaces),
            *(f"--prefer-link={interface}" for interface in self.preferred_links),
        ]

    def runner_argv(self, prefix_cache_dir: Path) -> list[str]:
        """Return the arguments that pass these options to a runner process."""
        argv = [TRUST_REMOTE_CODE_FLAG] if self.trust_remote_code else []
        if self.prefix_cache_bytes:
            argv += [PREFIX_CACHE_FLAG, str(prefix_cache_dir), str(self.prefix_cache_bytes)]
        if self.cpu_dtype:
            argv += [CPU_DTYPE_FLAG, self.cpu_dtype]
        return argv
