"""Invented households: cluster states with the facts that real nodes report (see `system/hardware.py`).

`tools/compare_plans.py` runs this module against older commits, so it imports only the core's value types. A node's ID
is its name, and the first node is the master. Bandwidths and speeds are plausible, not measured.
A machine runs only its system, unless it has one of `MAC_READINGS`.
"""

from itertools import permutations
from typing import NamedTuple

from exo_cli.engine.core import devices as device_types
from exo_cli.engine.core.devices import Device, DeviceReservation, Host
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.instance import Instance, Placement, Shard
from exo_cli.engine.core.protocol.messages import PROTOCOL_VERSION
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.core.topology import Edge, Endpoint, LlamaRpcFacts, NodeFacts, NodeSpeed, edge_key
from exo_cli.engine.store.catalogue import load_catalog

MIB, GIB = 1 << 20, 1 << 30
SYSTEM_BYTES, DESKTOP_BYTES = 3 * GIB, 400 * MIB
"""What other programs use of the RAM and of a card."""
MLX_ENGINES = ("mlx", "mlx-embedding", "mlx-diffusion")
RPC_BUILD = LlamaRpcFacts(build="b13400")
_CPU_THREAD_BYTES_PER_SECOND, _CPU_SPEEDUP = 16e9, 3
"""The probe reads with one thread, and the kernels with all of them."""
_LLAMACPP_PREFIXES = {"cuda": "CUDA", "rocm": "ROCm", "vulkan": "Vulkan"}


class Link(NamedTuple):
    rtt_seconds: float
    bytes_per_second: int


LOOPBACK, THUNDERBOLT = Link(4e-5, 3_000_000_000), Link(1.5e-4, 2_000_000_000)
ETHERNET, WIFI = Link(3e-4, 117_000_000), Link(4e-3, 25_000_000)


class MacReading(NamedTuple):
    """The memory of a Mac in daily use. `used_gib` is what Activity Monitor calls Memory Used."""

    ram_gib: int
    used_gib: float
    wired_gib: float


MAC_READINGS = {
    # livesamarthgupta, github.com/exelban/stats/issues/614: an M1 MacBook Air, whose size we infer.
    "air-8": MacReading(8, 6.27, 1.15),
    # mikeburgh, github.com/njzydark/vscode-stats-bar/issues/2
    "m1-16": MacReading(16, 11.75, 1.88),
    # junmo-kim, github.com/tiann/hapi/pull/990: `vm_stat` has 191,522 free, file-backed or purgeable pages of 16 KiB.
    "mini-16": MacReading(16, 13.08, 1.91),
    # eneskirca, github.com/eneskirca/nodeterm/pull/135
    "mac-24": MacReading(24, 19.73, 2.95),
    # jondkinney, github.com/kemalandic/edgecontrol/pull/17: wired and compressed memory together are 5%.
    "mac-128": MacReading(128, 83, 6.4),
}
"""Published readings. The last three authors report low memory pressure, and we assume it for the others."""


# Nodes


def make_gpu(gib, vendor="nvidia", *, index=0, llamacpp=None, runs_mlx=False, shares_ram=False):
    """Build a GPU. `llamacpp` is the backend of the llama.cpp build that can use it, if there is one."""
    size = int(gib * GIB)
    return Device(
        device_id=f"{vendor}{index}",
        name=f"{vendor} {gib:g} GB",
        backend=llamacpp or ("cuda" if vendor == "nvidia" else "vulkan"),
        memory_bytes=size,
        free_bytes=size if shares_ram else size - DESKTOP_BYTES,
        shares_ram=shares_ram,
        runs_mlx=runs_mlx,
        llamacpp_name=f"{_LLAMACPP_PREFIXES[llamacpp]}{index}" if llamacpp else None,
    )


def make_pc(name, ram_gib, *gpus, **overrides):
    """Build a Linux node with both engines. It probes the bandwidth of the card that runs MLX, or else of the RAM."""
    card = next((gpu for gpu in gpus if gpu.runs_mlx), None)
    facts = {"platform": "linux-x86_64", "fast_kernels": True, "gguf_kernels": True}
    if card:
        bandwidth = 850e9 if card.memory_bytes >= 24 * GIB else 320e9
        facts |= {"bytes_per_second": bandwidth, "model_memory_bytes": card.free_bytes}
    else:
        facts |= {"bytes_per_second": _CPU_THREAD_BYTES_PER_SECOND}
    return _make_facts(name, ram_gib, gpus, ("mlx_cuda", "mlx_cpu") if card else ("mlx_cpu",), facts | overrides)


def make_mac(name, ram_gib, gigabytes_per_second=100, **overrides):
    """Build an Apple silicon node with both engines and the default limit on the GPU's memory."""
    limit_bytes = ram_gib * GIB * 3 // 4 if ram_gib >= 36 else ram_gib * GIB * 2 // 3
    gpu = Device(
        device_id="apple0", name="Apple GPU", backend="metal", memory_bytes=limit_bytes, free_bytes=limit_bytes,
        shares_ram=True, runs_mlx=True, llamacpp_name="MTL0",
    )  # fmt: skip
    available_bytes = min(limit_bytes, ram_gib * GIB - SYSTEM_BYTES)
    facts = {
        "platform": "darwin-arm64",
        "bytes_per_second": gigabytes_per_second * 1e9,
        "gpu_limit_bytes": limit_bytes,
        "memory_available_bytes": available_bytes,
        "model_memory_bytes": available_bytes,
    }
    return _make_facts(name, ram_gib, (gpu,), ("mlx_metal", "mlx_cpu"), facts | overrides)


def make_mac_in_use(name, reading, gigabytes_per_second=100, *, is_under_pressure=False):
    """Build a Mac with one of `MAC_READINGS`."""
    ram_gib, used_gib, wired_gib = MAC_READINGS[reading]
    facts = make_mac(name, ram_gib, gigabytes_per_second)
    free_bytes = int((ram_gib - used_gib) * GIB)
    host = {"host_id": name, "free_bytes": free_bytes}
    if "overcommit_limit_bytes" in Host.model_fields and not is_under_pressure:  # Since format 8.
        host["overcommit_limit_bytes"] = min(facts.gpu_limit_bytes, int((ram_gib - wired_gib - 2) * GIB))
    usage = {"host": Host(**host), "memory_available_bytes": free_bytes, "model_memory_bytes": free_bytes}
    return facts.model_copy(update=usage)


def make_client(name, ram_gib=16):
    """Build a node that was started with `--client`."""
    facts = {"is_client": True, "votes": False, "model_memory_bytes": 0, "backends": (), "engines": ()}
    return _make_facts(name, ram_gib, (), (), facts)


def _make_facts(name, ram_gib, gpus, mlx_backends, overrides):
    free_bytes = ram_gib * GIB - SYSTEM_BYTES
    llamacpp_backend = "llamacpp_gpu" if any(gpu.llamacpp_name for gpu in gpus) else "llamacpp_cpu"
    facts = {
        "name": name,
        "version": "1",
        "protocol": PROTOCOL_VERSION,
        "cores": 8,
        "memory_bytes": ram_gib * GIB,
        "memory_available_bytes": free_bytes,
        "model_memory_bytes": free_bytes,
        "free_disk_bytes": 900 * GIB,
        "host": Host(host_id=name, free_bytes=free_bytes),
        "devices": gpus,
        "backends": (*mlx_backends, llamacpp_backend),
        "engines": (*MLX_ENGINES, "llamacpp", "scripted"),
    }
    for key in ("limits_logits", "caches_experts_in_graph"):
        if key in NodeFacts.model_fields:  # `make plans` also runs this with earlier releases.
            facts[key] = True
    return NodeFacts.model_validate(facts | overrides)


def with_speed(facts):
    """Add the speeds that a node reports once a placement has needed them."""
    rate = facts.bytes_per_second * (_CPU_SPEEDUP if facts.backends[0] == "mlx_cpu" else 1)
    speed = NodeSpeed(float16=int(rate / 2), int8=int(rate / 1.15), int4=int(rate / 0.7))
    facts = facts.model_copy(update={"speed": speed})
    if not hasattr(device_types, "DeviceSpeed"):  # Release 0.5.0 or older.
        return facts
    rates = {"cpu": (45, 0.5)}
    for gpu in facts.devices:
        if gpu.backend == "metal":
            rates[gpu.device_id] = (0.85 * rate / 1e9, 15 * rate / 1e12)
        elif gpu.shares_ram:
            rates[gpu.device_id] = (70, 2)
        else:
            rates[gpu.device_id] = (760, 36) if gpu.memory_bytes >= 24 * GIB else (310, 15)
    return with_llamacpp_speeds(facts, **rates)


def with_llamacpp_speeds(facts, **rates):
    """Add each device's GB/s, and its trillions of weights per second in prefill."""
    speeds = tuple(
        device_types.DeviceSpeed(
            device_id=name, bytes_per_second=int(read * 1e9), prefill_weights_per_second=int(prefill * 1e12)
        )
        for name, (read, prefill) in rates.items()
    )
    return facts.model_copy(update={"llamacpp_speeds": speeds})


def without_engine(facts, engine):
    """Uninstall `mlx` or `llamacpp`."""
    updates = {
        "engines": tuple(name for name in facts.engines if not name.startswith(engine)),
        "backends": tuple(name for name in facts.backends if not name.startswith(engine)),
    }
    if engine == "mlx":
        device_updates = {"runs_mlx": False}
        updates |= {"bytes_per_second": None, "speed": None, "gpu_limit_bytes": None}
        updates |= {"model_memory_bytes": facts.host.free_bytes, "memory_available_bytes": facts.host.free_bytes}
    else:
        device_updates = {"llamacpp_name": None}
        updates |= {"llama_rpc": None}
    devices = tuple(device.model_copy(update=device_updates) for device in facts.devices)
    return facts.model_copy(update=updates | {"devices": devices})


def make_neighbor(facts, name):
    """Build another node on the same host."""
    return facts.model_copy(update={"name": name})


# Clusters


def make_household(*nodes, link=ETHERNET):
    """Build a cluster in which every link between two hosts is `link`. With None, no link is measured yet."""
    master = nodes[0].name
    state = State(index=100, term=1, cluster_id="c-household", master=master, voters=(master,))
    hosts = [facts.host.host_id for facts in nodes]
    for position, facts in enumerate(nodes):
        port = 7101 + 100 * hosts[:position].count(facts.host.host_id)
        address = f"192.0.2.{hosts.index(facts.host.host_id) + 1}:{port}"
        addresses = {"addresses": (address,), "endpoints": (Endpoint(address=address),)}
        state.nodes[facts.name] = Node(facts=facts.model_copy(update=addresses), incarnation=1)
    if link is not None:
        for source, sink in permutations(nodes, 2):
            measured = LOOPBACK if source.host.host_id == sink.host.host_id else link
            set_link(state, source.name, sink.name, **measured._asdict())
    return state


def set_link(state, source, sink, **fields):
    """Create or update the edge from `source` to `sink`."""
    address = state.nodes[sink].facts.addresses[0]
    key = edge_key(source, sink, address)
    edge = state.edges.get(key) or Edge(source=source, sink=sink, address=address)
    state.edges[key] = edge.model_copy(update=fields)


def add_condition(state, kind, node_id, peer_id=None):
    """Log a condition of a node, or of the link from `peer_id` to it."""
    names = {"host": node_id, "peer_host": peer_id or ""}
    state.conditions += (Condition(kind=kind, node_id=node_id, observer_id=node_id, peer_id=peer_id, **names),)


def make_link_lossy(state, source, sink):
    """Mark a link as both of its monitors do: on the edge and with a condition."""
    set_link(state, source, sink, impairment="lossy")
    add_condition(state, ConditionKind.LINK_LOSSY, sink, source)


def hold_model(state, node_id, model, reserved_bytes):
    """Add an instance of a catalog model on mlx that has its reservation, but has not loaded yet."""
    card, instance_id = load_catalog()[model].card, f"i-held{len(state.instances)}"
    devices = tuple(
        DeviceReservation(device_id=device.device_id, memory_bytes=reserved_bytes, n_layers=card.n_layers)
        for device in state.nodes[node_id].facts.devices
        if device.runs_mlx
    )
    shard = Shard(
        runner_id=f"{instance_id}-0", node_id=node_id, rank=0, world_size=1, start_layer=0, end_layer=card.n_layers,
        n_layers=card.n_layers, memory_bytes=reserved_bytes, devices=devices,
    )  # fmt: skip
    placement = Placement(placement_id=instance_id)
    state.instances[instance_id] = Instance(
        instance_id=instance_id, model_card=card, context_tokens=4096, shards=(shard,), placement=placement
    )


def _make_nvidia_pc(name="pc", llamacpp="cuda", **overrides):
    return make_pc(name, 64, make_gpu(12, runs_mlx=True, llamacpp=llamacpp), **overrides)


def _make_vulkan_pc(name="pc", ram_gib=64, **overrides):
    return make_pc(name, ram_gib, make_gpu(12, "amd", llamacpp="vulkan"), **overrides)


def _make_mac_and_pc(link, llama_rpc):
    nodes = make_mac("mac", 36, 140, llama_rpc=llama_rpc), _make_nvidia_pc(llama_rpc=llama_rpc)
    return make_household(*map(with_speed, nodes), link=link)


def _make_two_cards():
    cards = make_gpu(24, runs_mlx=True, llamacpp="cuda"), make_gpu(12, index=1, llamacpp="cuda")
    return make_household(make_pc("pc", 64, *cards))


def _make_shared_host():
    """`qwen3-32b` fits `second` alone only if the reservation of `first` is forgotten."""
    first = make_pc("first", 32)
    state = make_household(first, make_neighbor(first, "second"), make_pc("laptop", 20))
    hold_model(state, "first", "qwen2.5-32b", 19 * GIB)
    add_condition(state, ConditionKind.CPU_THROTTLED, "first")
    return state


def _make_lossy_link():
    """`qwen3-32b` needs the large node and either small one. The link from the first of those is lossy."""
    state = make_household(make_mac("large", 24), make_mac("small1", 16), make_mac("small2", 16))
    make_link_lossy(state, "small1", "large")
    return state


HOUSEHOLDS = {
    # The documented install has MLX on CUDA, and a llama.cpp without a GPU backend.
    "nvidia-pc": lambda: make_household(_make_nvidia_pc(llamacpp=None)),
    "nvidia-pc-gpu-build": lambda: make_household(_make_nvidia_pc()),
    "amd-pc": lambda: make_household(_make_vulkan_pc()),
    "two-cards": _make_two_cards,
    "strix-halo": lambda: make_household(make_pc("halo", 128, make_gpu(96, "amd", llamacpp="vulkan", shares_ram=True))),
    "cpu-laptop": lambda: make_household(make_pc("laptop", 16, free_disk_bytes=120 * GIB)),
    "mac-8": lambda: make_household(make_mac("mac", 8, 60, free_disk_bytes=80 * GIB)),
    "mac-24": lambda: make_household(make_mac("mac", 24)),
    "mac-64": lambda: make_household(make_mac("mac", 64, 350)),
    "mac-512": lambda: make_household(make_mac("mac", 512, 700)),
    "mac-8-in-use": lambda: make_household(make_mac_in_use("mac", "air-8", 60)),
    "mac-16-in-use": lambda: make_household(make_mac_in_use("mac", "mini-16")),
    "mac-24-in-use": lambda: make_household(make_mac_in_use("mac", "mac-24")),
    "mac-128-in-use": lambda: make_household(make_mac_in_use("mac", "mac-128", 450)),
    "mac-in-use-and-pc": lambda: make_household(
        with_speed(make_mac_in_use("mac", "m1-16", 60)), with_speed(_make_nvidia_pc())
    ),
    "max-memory": lambda: make_household(_make_nvidia_pc(max_memory_bytes=16 * GIB)),
    "mac-and-client": lambda: make_household(make_mac("mac", 48, 240), make_client("client"), link=WIFI),
    "two-macs": lambda: make_household(
        with_speed(make_mac("studio", 64, 350)), with_speed(make_mac("mini", 24)), link=THUNDERBOLT
    ),
    "two-vulkan-pcs-rpc": lambda: make_household(
        *(with_speed(_make_vulkan_pc(name, 32, llama_rpc=RPC_BUILD)) for name in ("pc1", "pc2"))
    ),
    "mac-and-pc-cable": lambda: _make_mac_and_pc(ETHERNET, None),
    "mac-and-pc-wifi": lambda: _make_mac_and_pc(WIFI, None),
    "mac-and-pc-rpc-cable": lambda: _make_mac_and_pc(ETHERNET, RPC_BUILD),
    "mac-and-pc-rpc-wifi": lambda: _make_mac_and_pc(WIFI, RPC_BUILD),
    "mac-and-cpu-laptop": lambda: make_household(make_mac("mac", 16), make_pc("laptop", 32), link=WIFI),
    "shared-host": _make_shared_host,
    "lossy-link": _make_lossy_link,
}
"""Functions that each return a new state, by name."""


# Random households

_NODE_CONDITIONS = (ConditionKind.CPU_THROTTLED, ConditionKind.MEMORY_PRESSURE, ConditionKind.PACKAGE_CHANGED)
_RPC_BUILDS = (
    *[RPC_BUILD] * 8,
    LlamaRpcFacts(build="b13300"),
    LlamaRpcFacts(build="unknown"),
    LlamaRpcFacts(build=RPC_BUILD.build, is_exposed=True),
    None,
)


def make_random_household(rng):
    """Build an idle cluster of 1 to 7 nodes from a `random.Random`. It may have no node that can run a model."""
    machines = []
    for index in range(rng.randint(1, 7)):
        if machines and rng.random() < 0.2:
            machines.append(make_neighbor(rng.choice(machines), f"n{index}"))
        else:
            machines.append(_draw_machine(rng, f"n{index}"))
    has_rpc, measured_fraction = rng.random() < 0.5, rng.choice((0, 0.5, 1))
    nodes = [_draw_setup(rng, facts, has_rpc, measured_fraction) for facts in machines]
    state = make_household(*nodes, link=rng.choice((THUNDERBOLT, ETHERNET, ETHERNET, WIFI, None)))
    if rng.random() < 0.5:
        _draw_faults(rng, state)
    return state


def _draw_machine(rng, name):
    kind = rng.choice(("mac", "mac", "cpu", "nvidia", "nvidia", "amd", "integrated"))
    if kind == "mac":
        return make_mac(name, *rng.choice(((8, 60), (16, 100), (24, 100), (36, 140), (64, 350), (192, 700))))
    ram_gib, gpus = rng.choice((8, 16, 32, 64, 128)), []
    if kind == "integrated":
        gpus = [make_gpu(ram_gib * rng.choice((0.5, 0.75)), "amd", llamacpp="vulkan", shares_ram=True)]
    elif kind != "cpu":
        build = rng.choice(("cuda" if kind == "nvidia" else "rocm", "vulkan", None))
        for index in range(rng.choice((1, 1, 1, 2))):
            runs_mlx = kind == "nvidia" and index == 0
            gpus.append(make_gpu(rng.choice((6, 8, 12, 16, 24)), kind, index=index, llamacpp=build, runs_mlx=runs_mlx))
    return make_pc(name, ram_gib, *gpus)


def _draw_setup(rng, facts, has_rpc, measured_fraction):
    """Draw what may differ between the nodes of one host: options, limits and installed engines."""
    if rng.random() < 0.05:
        return make_client(facts.name, facts.memory_bytes // GIB).model_copy(update={"host": facts.host})
    updates = {"free_disk_bytes": rng.choice((20, 200, 900, 900)) * GIB}
    if has_rpc:
        updates["llama_rpc"] = rng.choice(_RPC_BUILDS)
    if rng.random() < 0.15:
        updates["max_memory_bytes"] = facts.memory_bytes // rng.choice((2, 4))
    if facts.devices and rng.random() < 0.1:
        first, *others = facts.devices
        updates["devices"] = (first.model_copy(update={"max_memory_bytes": first.memory_bytes // 2}), *others)
    facts = facts.model_copy(update=updates)
    if rng.random() < measured_fraction:
        facts = with_speed(facts)
    return without_engine(facts, rng.choice(("mlx", "llamacpp"))) if rng.random() < 0.2 else facts


def _draw_faults(rng, state):
    for node_id in state.nodes:
        if rng.random() < 0.2:
            add_condition(state, rng.choice(_NODE_CONDITIONS), node_id)
    for source, sink in permutations(state.nodes, 2):
        draw = rng.random()
        if draw < 0.06:
            make_link_lossy(state, source, sink)
        elif draw < 0.12:
            set_link(state, source, sink, is_broken=True)
        elif draw < 0.15:
            set_link(state, source, sink, blocked_port=7110, bytes_per_second=None)
