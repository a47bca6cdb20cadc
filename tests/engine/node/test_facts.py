"""When a node reports its facts, and what it reports of its runners."""

import mmap
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from exo_cli.engine.core.devices import DeviceReservation
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.node.facts import FactsProbe, FactsReporter
from exo_cli.engine.system import hardware
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.machine import macos_memory, memory_monitor
from exo_cli.engine.system.node_options import NodeOptions
from tests.support.builders import make_card, make_instance, make_state
from tests.support.fake_gpus import write_program
from tests.support.machines import GIB, make_card_device, make_machine


class Node:
    """The probe and the event loop of node `a`, whose reports reach the state at once."""

    has_dynamic_address = False

    def __init__(self, *machines):
        self.replica = SimpleNamespace(state=make_state(nodes="ab"), node_id="a", address="")
        self.facts, self.n_probes = machines[0], 0
        self._changed = trio.Event()
        for facts in machines:
            self.log(facts)

    def log(self, facts):
        nodes = self.replica.state.nodes
        nodes[facts.name] = nodes[facts.name].model_copy(update={"facts": facts})
        self._changed.set()
        self._changed = trio.Event()

    async def wait_changed(self, _seconds):
        await self._changed.wait()

    async def probe(self, *_):
        self.n_probes += 1
        return self.facts

    async def enqueue(self, event):
        self.log(event.facts)


def make_half_of_pc(name, ram_bytes=0, vram_bytes=0):
    """Return the facts of one of two nodes on a PC, whose runners each hold these amounts."""
    card = make_card_device(12, free_bytes=12 * GIB - 2 * vram_bytes, runner_bytes=vram_bytes)
    facts = make_machine(name, 64, card, host_id="pc", runner_bytes=2 * ram_bytes)
    return facts.model_copy(update={"host": facts.host.model_copy(update={"runner_bytes": ram_bytes})})


@pytest.mark.parametrize("held", [{"ram_bytes": 9 * GIB}, {"vram_bytes": 4 * GIB}], ids=["RAM", "VRAM"])
async def test_memory_that_a_neighbor_frees_stays_in_the_budget(nursery, mock_clock, held):
    node = Node(make_half_of_pc("a", **held), make_half_of_pc("b", **held))
    budget = Ledger(node.replica.state).budget("a")
    nursery.start_soon(FactsReporter(node, node, dict).run)
    await wait_all_tasks_blocked()
    node.facts = make_half_of_pc("a")
    node.log(make_half_of_pc("b"))
    await wait_all_tasks_blocked()
    assert Ledger(node.replica.state).budget("a") == budget


@pytest.mark.parametrize("is_wsl2", [False, True])
async def test_wsl2_has_too_little_pinned_ram_for_a_default_expert_cache(monkeypatch, tmp_path, is_wsl2):
    program = write_program(tmp_path / "llama-server", "#!/bin/sh\necho 'version: 13520 (3c585b3)'\n")
    monkeypatch.setattr("exo_cli.engine.node.facts.is_wsl2", lambda: is_wsl2)
    monkeypatch.setattr("exo_cli.engine.node.facts.probe_node", lambda *_, **__: make_machine("pc", 64))
    inventory = SimpleNamespace(gpus=[], caps={}, build=SimpleNamespace(program=program, fault=None), environment={})
    monkeypatch.setattr("exo_cli.engine.node.facts.discover_devices", lambda _: inventory)
    options = NodeOptions(on_demand=True)
    facts = await FactsProbe("pc", options, find_paths(), trio.Event(), has_cluster_secret=False).probe("127.0.0.1:1")
    assert (facts.max_llama_build, facts.caches_experts_in_graph) == (13520, not is_wsl2)


async def test_runner_on_another_machine_causes_no_probe(nursery, mock_clock):
    node = Node(make_machine("a", 64), make_machine("b", 64, runner_bytes=9 * GIB))
    nursery.start_soon(FactsReporter(node, node, dict).run)
    await wait_all_tasks_blocked()
    assert node.n_probes == 0


@pytest.mark.parametrize(
    ("engine", "status", "macos", "setting", "is_wired"),
    [
        ("llamacpp", "Ready", "26.1", "", True),
        ("llamacpp", "Ready", "26.1", "1", False),
        ("llamacpp", "Ready", "14.7", "", False),
        ("llamacpp", "Loading", "26.1", "", False),
        ("mlx", "Ready", "26.1", "", True),
        ("mlx", "Ready", "26.1", "1", False),
    ],
)
def test_mac_counts_an_idle_model_once(monkeypatch, engine, status, macos, setting, is_wired):
    """Invented readings: 10 GiB of weights and a cache of 2, on a Mac that has 16 for models and 9 wired by others."""
    is_gguf = engine == "llamacpp"
    wired_gib = 9 + is_wired * (12 if is_gguf else 10)
    cached_files_gib = 10 if is_gguf and not is_wired else 0
    pages = macos_memory._PageCounts(*(gib * GIB // mmap.PAGESIZE for gib in (4, wired_gib, 0, 0, cached_files_gib)))
    process = SimpleNamespace(pid=1, memory_info=lambda: SimpleNamespace(rss=(12 if is_gguf else 1) * GIB))
    monkeypatch.setenv("EXO_NO_WIRED_MEMORY", setting)
    monkeypatch.setattr("platform.mac_ver", lambda: (macos, "", ""))
    monkeypatch.setattr(macos_memory, "_read_page_counts", lambda: pages)
    monkeypatch.setattr(macos_memory, "pressure_level", lambda: "normal")
    monkeypatch.setattr(memory_monitor, "_process_tree", lambda _: [process])
    monkeypatch.setattr(memory_monitor, "physical_footprint_bytes", lambda _: (2 if is_gguf else 12) * GIB)
    monkeypatch.setattr(hardware, "memory_bytes", lambda: (32 * GIB, macos_memory.available_bytes()))
    monkeypatch.setattr(hardware, "probe_backends", lambda _: hardware.Backends(("mlx_metal",), ("mlx",), 30 * GIB))

    instance = make_instance(card=make_card().model_copy(update={"storage_bytes": 10 * GIB}), engine=engine)
    gpu = DeviceReservation(device_id="apple0", memory_bytes=12 * GIB, n_layers=1)
    shard = instance.shards[0].model_copy(update={"devices": (gpu,), "memory_bytes": 12 * GIB})
    node = Node(make_machine("a", 32))
    node.replica.state = make_state(
        instances=[instance.model_copy(update={"shards": (shard,)})], runners={"i-0": status}
    )
    host = hardware.probe_node("a", runners=FactsReporter(node, node, lambda: {"i-0": 1})._refresh_runners()).host
    assert host.free_bytes + host.runner_bytes == 16 * GIB
    assert host.overcommit_limit_bytes == (32 - 9 - 2) * GIB
