"""Node resources and connectivity.

All attributes of a node are nested in one `NodeFacts`, so that they are removed together when the node is lost.
"""

from collections.abc import Iterator
from operator import not_
from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.devices import MAX_DEVICES, Device, DeviceSpeed, Host, Throughput
from exo_cli.engine.core.engine_descriptor import DescribedEngine
from exo_cli.engine.core.hosting import MAX_SERVERS, HostedServer
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel, copy_with, is_none

MAX_ENDPOINTS = 16
UNKNOWN_BUILD = "unknown"
"""The `LlamaRpcFacts.build` of a llama.cpp that reports neither a build number nor a commit."""
RING_PORTS = range(7110, 7130)
Impairment = Literal["mtu", "lossy", "slow"]


def address_host(address: str) -> str:
    """Return the host of `host:port`, without brackets."""
    return address.rpartition(":")[0].strip("[]")


def shorten_node_name(name: str) -> str:
    """Keep an untrusted node name on one short line."""
    return " ".join(name.split())[:40]


def edge_key(source: str, sink: str, address: str) -> str:
    """Return an edge's key in `State.edges`."""
    return f"{source} {sink} {address}"


class Endpoint(FrozenModel):
    """An address (`host:port`) that a node listens on. `is_preferred` marks an interface named by `--prefer-link`."""

    address: str = Field(max_length=256)
    interface: str | None = Field(default=None, max_length=64)
    is_preferred: bool = False

    @property
    def host(self) -> str:
        return address_host(self.address)


class NodeSpeed(FrozenModel):
    """MLX's measured weights per second: for one token by weight format, and for a prompt (absent before format 7)."""

    float16: Throughput
    int8: Throughput
    int4: Throughput
    prefill: Throughput | None = None


class RdmaPort(FrozenModel):
    """A cabled Thunderbolt port that is ready for RDMA, with the Thunderbolt domain UUID at each end."""

    device: str = Field(max_length=64)
    uuid: str = Field(max_length=64)
    peer_uuid: str = Field(max_length=64)


class RdmaFacts(FrozenModel):
    """The RDMA ports of a node started with `--rdma`. `problem` says why some or all of its cables are not listed."""

    os_version: str = Field(max_length=64)
    ports: tuple[RdmaPort, ...] = Field(default=(), max_length=32)
    problem: str | None = Field(default=None, max_length=256)


class LlamaRpcFacts(FrozenModel):
    """A node's llama.cpp build, if that has an RPC server. All ranks of a split need the same `build`.

    Attributes:
        commit: The commit of a numbered build. A build without a number has it as its `build`. Absent before format 6.
        is_exposed: Whether other users of the machine could reach the RPC port, and the node has not allowed that.
        may_overrun_scratch: Whether the build may give a remote GPU's attention too little scratch memory.
    """

    build: str = Field(pattern=r"^\w{1,32}$")
    commit: Annotated[str, Field(pattern=r"^\w{1,32}$")] | None = None
    is_exposed: bool = False
    may_overrun_scratch: bool = False


class NodeFacts(FrozenModel):
    """A node's resources and capabilities, reported when it joins and after significant changes.

    Attributes:
        model_memory_bytes: The memory budget of all its runners, including current use. Null in older logs.
        gpu_limit_bytes: The most memory that macOS lets the GPU use. Absent on other systems.
        bytes_per_second: The memory bandwidth for reading weights, if known.
        link_megabits: The link speed of the listening interface in Mbit/s, if known.
        plugin_capabilities: What its engine plugins declare, as `engine:capability`.
        plugin_descriptors: The descriptors of those plugins that have one. Absent before format 11.
        trusts_code: Whether the node runs a model's remote code. Null means false.
        votes: False for a non-voting node. Null means that it votes when needed.
        founds_strict: Whether a cluster created by this node requires a quorum.
        fast_kernels: Whether its CPU backend has JIT kernels and keeps KV caches in float16.
        gguf_kernels: Whether those kernels also take the quantized blocks of GGUF files.
        widens: Whether its CPU backend upcasts weights to float32 when memory allows.
        endpoints: All its usable addresses, starting with the advertised one in `addresses`.
        speed: MLX's speed, once a placement or a recommendation has needed it.
        llamacpp_speeds: The same for each of llama.cpp's devices. Absent before format 7.
        protocol: Its peer protocol version. Null means 1.
        max_memory_bytes: The limit that `--max-memory` sets for all its runners.
        free_disk_bytes: The free space for downloads. Null in older logs.
        is_stopping: Whether it has begun a clean shutdown.
        is_restarting: Whether that shutdown is for `exo node restart`.
        is_on_demand: Whether a command has started it, and it exits when idle.
        had_clean_stop: Whether its previous run ended with one, which a master may have missed.
        started_at_ms: When its process started, in milliseconds of Unix time. Absent before format 9.
        saves_prefixes: Whether it runs with `--save-prefixes`.
        host: Its machine and that machine's RAM. Null before protocol 5, whose nodes also list no `devices`.
        devices: The GPUs that it may use, including any for which no engine is installed.
        build: A hash of the source that it runs, which can change while `version` does not.
        is_client: Whether it only sends requests. It then has no backends and does not vote.
        llama_rpc: Whether it can hold a part of a model on the llamacpp engine.
        caches_experts_in_graph: Whether its llama.cpp runs the expert cache inside the graph, and also caches experts
            in its prefill buffers.
        max_llama_build: The number of its llama.cpp's build, if that reports one. Absent before format 11.
        threads: The CPU threads of a runner that is alone. Null before protocol 6.
        servers: The servers that it can host.
    """

    name: str = Field(max_length=128)
    version: str = Field(max_length=64)
    addresses: tuple[str, ...] = ()
    memory_bytes: int = Field(ge=0)
    memory_available_bytes: int = Field(ge=0)
    model_memory_bytes: int | None = Field(default=None, ge=0)
    gpu_limit_bytes: int | None = Field(default=None, ge=0)
    backends: tuple[str, ...] = ()
    cores: int = Field(ge=1)
    bytes_per_second: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    link_megabits: int | None = Field(default=None, ge=1)
    platform: str = Field(default="", max_length=64)
    engines: tuple[str, ...] = ()
    plugin_capabilities: tuple[str, ...] = ()
    plugin_descriptors: tuple[DescribedEngine, ...] = Field(default=(), exclude_if=not_)
    log_dir: str | None = None
    trusts_code: bool | None = None
    votes: bool | None = None
    founds_strict: bool | None = None
    fast_kernels: bool | None = None
    gguf_kernels: bool = False
    widens: bool | None = None
    protocol: int | None = None
    speed: NodeSpeed | None = None
    llamacpp_speeds: tuple[DeviceSpeed, ...] = ()
    max_memory_bytes: int | None = Field(default=None, ge=0)
    free_disk_bytes: int | None = Field(default=None, ge=0)
    is_stopping: bool = False
    is_restarting: bool = False
    is_on_demand: bool = False
    had_clean_stop: bool = False
    started_at_ms: int = 0
    saves_prefixes: bool = False
    rdma: RdmaFacts | None = None
    endpoints: tuple[Endpoint, ...] = ()
    host: Host | None = None
    devices: tuple[Device, ...] = Field(default=(), max_length=MAX_DEVICES)
    build: str | None = Field(default=None, max_length=64)
    is_client: bool = False
    llama_rpc: LlamaRpcFacts | None = None
    caches_experts_in_graph: bool = False
    max_llama_build: int | None = Field(default=None, ge=0, lt=1 << 31, exclude_if=is_none)
    threads: int | None = Field(default=None, ge=1)
    servers: tuple[HostedServer, ...] = Field(default=(), max_length=MAX_SERVERS, exclude_if=lambda value: not value)

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """The addresses that the node listens on, starting with the advertised one."""
        return tuple(dict.fromkeys((*self.addresses, *(endpoint.address for endpoint in self.endpoints))))


class Edge(FrozenModel):
    """The link from `source` to `sink` at `address` (`host:port`). Upstream exo logs have no measurements.

    Attributes:
        interface: The interface of `source` that the link uses.
        rtt_seconds: The shortest round-trip time.
        bytes_per_second: The plain TCP throughput from `source` to `sink`. Null if the ring ports are blocked.
        is_broken: Whether `source` cannot connect or send full-size packets, although `sink` is alive.
        impairment: What is wrong with a link that connects. One with `mtu` drops full-size packets, and is broken.
        blocked_port: A ring port of `sink` that `source` cannot connect to, although the node's own ports answer.
        is_preferred: Whether either node named its end with `--prefer-link`.
    """

    source: Identifier
    sink: Identifier
    address: str = Field(max_length=256)
    interface: str | None = Field(default=None, max_length=64, exclude_if=is_none)
    rtt_seconds: float | None = Field(default=None, ge=0, allow_inf_nan=False, exclude_if=is_none)
    bytes_per_second: int | None = Field(default=None, ge=1, lt=1 << 60, exclude_if=is_none)
    is_broken: bool = False
    is_preferred: bool = False
    blocked_port: int | None = Field(default=None, ge=1, le=65535, exclude_if=is_none)
    impairment: Impairment | None = Field(default=None, exclude_if=is_none)

    @property
    def carries_ring(self) -> bool:
        return not self.is_broken and self.blocked_port is None


_MIN_DISK_CHANGE_BYTES = 64 << 20


def is_significant_change(old: NodeFacts, new: NodeFacts) -> bool:
    """Return whether a node's facts changed enough to be logged.

    Memory and disk usage must change by more than 1/16. Any change of another field is significant.
    """
    if _without_usage(old) != _without_usage(new):
        return True
    smaller_disk, larger_disk = sorted(facts.free_disk_bytes or 0 for facts in (old, new))
    if larger_disk - smaller_disk > max(larger_disk // 16, _MIN_DISK_CHANGE_BYTES):
        return True
    # The other facts are equal, so both lists describe the same memories in the same order.
    for (old_bytes, _), (new_bytes, total_bytes) in zip(_list_usage(old), _list_usage(new), strict=True):
        if abs(old_bytes - new_bytes) > total_bytes // 16:
            return True
    return False


def _list_usage(facts: NodeFacts) -> Iterator[tuple[int, int]]:
    """Yield each memory figure that varies with use, and the size of the memory that it describes."""
    yield facts.memory_available_bytes, facts.memory_bytes
    yield facts.model_memory_bytes or 0, facts.memory_bytes
    if facts.host is not None:
        yield facts.host.free_bytes, facts.memory_bytes
        yield facts.host.runner_bytes, facts.memory_bytes
        yield facts.host.overcommit_limit_bytes, facts.memory_bytes
    for device in facts.devices:
        yield device.free_bytes, device.memory_bytes
        yield device.runner_bytes, device.memory_bytes


def _without_usage(facts: NodeFacts) -> NodeFacts:
    """Return the facts with all memory and disk usage set to zero, so that the other fields can be compared."""
    zero_usage = {"free_bytes": 0, "runner_bytes": 0}
    updates = {
        "memory_available_bytes": 0,
        "model_memory_bytes": 0,
        "free_disk_bytes": 0,
        "host": copy_with(facts.host, zero_usage | {"overcommit_limit_bytes": 0}) if facts.host else None,
        "devices": tuple(copy_with(device, zero_usage) for device in facts.devices),
    }
    return copy_with(facts, updates)
