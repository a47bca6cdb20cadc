"""Hosts, GPUs and real model cards for the random simulation, sized so that placements compete for memory."""

from functools import cache
from random import Random

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.store.catalogue import load_catalog
from tests.sim.world import World
from tests.support.builders import MIB, make_card
from tests.support.households import RPC_BUILD, make_gpu, make_mac, make_pc, with_speed

SHARED_HOST_PROBABILITY = 0.35
SMALL_GPU_PROBABILITY = 0.3
CATALOG_NAMES = {
    "good": "llama3.2-1b",
    "other": "gemma3-1b",
    "big": "qwen3-8b",
    "bad-load": "qwen2.5-0.5b",
    "bad-download": "qwen3-0.6b",
    "small-gguf": "qwen2.5-1.5b",
    "moe-gguf": "gpt-oss-20b",
}
"""The catalog model behind each simulated one. Above 1 GiB, the rescheduler defers a download."""
_MACHINES = (
    make_pc("", 8),
    make_pc("", 16),
    make_mac("", 8),
    make_mac("", 16),
    make_pc("", 16, make_gpu(8, runs_mlx=True)),
    make_pc("", 16, make_gpu(8, runs_mlx=True, llamacpp="cuda")),
    make_pc("", 12, make_gpu(6, "amd", llamacpp="vulkan"), make_gpu(4, "amd", index=1, llamacpp="vulkan")),
    make_pc("", 16, make_gpu(8, "amd", llamacpp="vulkan", shares_ram=True)),
)


def enable_hardware(world: World) -> None:
    """Give each node a machine, which it may share with the node before it. Call this before the nodes start."""
    rng, world.has_hardware = Random(f"hardware {world.seed}"), True
    llama_rpc, is_measured = rng.choice([RPC_BUILD, RPC_BUILD, None]), rng.random() < 0.5
    machine = None
    for node in world.nodes.values():
        if machine is None or rng.random() >= SHARED_HOST_PROBABILITY:
            machine = with_speed(rng.choice(_MACHINES)) if is_measured else rng.choice(_MACHINES)
            host = machine.host.model_copy(update={"host_id": f"host-{node.name}"})
        limit_bytes = machine.memory_bytes // 2 if rng.random() < 0.15 else None
        own = {key: getattr(node.facts, key) for key in ("name", "addresses", "protocol", "votes", "founds_strict")}
        options = {"host": host, "llama_rpc": llama_rpc, "max_memory_bytes": limit_bytes}
        node.facts = machine.model_copy(update=own | options)
    world.has_failure_causes = True
    world.gpu_fractions = {name: rng.uniform(0.2, 0.8) for name in world.nodes if rng.random() < SMALL_GPU_PROBABILITY}


def list_shared_hosts(world: World) -> list[list[str]]:
    """Return the names of the nodes on each host that has several."""
    hosts: dict[str, list[str]] = {}
    for name, node in world.nodes.items():
        if node.facts.host is not None:
            hosts.setdefault(node.facts.host.host_id, []).append(name)
    return [names for names in hosts.values() if len(names) > 1]


def find_card(world: World, name: str) -> ModelCard:
    """Return the card of a simulated model: the catalog's in a world with hardware, else a tiny one."""
    if world.has_hardware:
        return _find_catalog_card(name)
    return make_card(name, layer_bytes=(200 if name == "big" else 10) * MIB)


@cache
def _find_catalog_card(name: str) -> ModelCard:
    entry = load_catalog()[CATALOG_NAMES[name]]
    card = entry.gguf_card if name.endswith("gguf") else entry.card
    return card.model_copy(update={"model_id": name})
