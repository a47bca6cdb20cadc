"""When a node reports its facts."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.node.facts import FactsReporter
from tests.support.builders import make_state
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


async def test_runner_on_another_machine_causes_no_probe(nursery, mock_clock):
    node = Node(make_machine("a", 64), make_machine("b", 64, runner_bytes=9 * GIB))
    nursery.start_soon(FactsReporter(node, node, dict).run)
    await wait_all_tasks_blocked()
    assert node.n_probes == 0
