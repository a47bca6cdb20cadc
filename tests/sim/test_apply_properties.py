"""Random edits of a placement file, applied among drains, lost nodes and streams by the real client and handlers."""

from collections import Counter
from contextlib import nullcontext
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
import trio

from exo_cli.cmdutil import placement_file
from exo_cli.commands.apply import apply
from exo_cli.engine.core.desired_state import desired_instances, placement_status
from exo_cli.engine.core.errors import ExoError, WaitTimeoutError
from exo_cli.engine.core.placement.eligibility import is_closed, prefer_not_draining
from exo_cli.engine.core.protocol.commands import CordonNode, DeleteInstance, UncordonNode
from exo_cli.engine.core.protocol.instance_json import instance_items
from exo_cli.engine.core.scheduler import instances
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.rollout import RolloutHandlers
from exo_cli.ui.console import Format
from tests.sim.availability import watch_availability
from tests.sim.chats import SimChat
from tests.sim.test_placements import Cluster
from tests.sim.workload import Clients
from tests.support import stand_in_node
from tests.support.builders import make_card
from tests.support.placement_files import check_cluster_equals, edit_models, format_models
from tests.support.tiers import sample

pytestmark = pytest.mark.long


class Operator(stand_in_node.StandInNode):
    """The host, client and node of a command, on one simulated node. Each wait advances the simulation."""

    format = Format.JSON

    def __init__(self, cluster, node):
        super().__init__(node.replica.state)
        self._cluster, self._node, self._ids = cluster, node, count()
        self.node_id, self.replica = node.name, node.replica
        self.console, self.log_write_error = SimpleNamespace(info=lambda _: None), ""
        self.discovery = SimpleNamespace(known_peers=self)

    def run_until(self, is_done):
        for _ in range(240):
            self.state = self.replica.state
            if is_done():
                return
            self._cluster.run(0.25)
        raise WaitTimeoutError("no progress")

    async def lost_peers(self):
        return {name: name for name in self._cluster.world.nodes if name not in self.state.nodes}

    async def submit(self, submission):
        results = []
        self._node.submit(submission.model_copy(update={"command_id": f"apply-{next(self._ids)}"}), results.append)
        self.run_until(lambda: results and self.state.index >= (results[0].index or 0))
        return results[0]

    def call(self, request, **_):
        self.state, name = self.replica.state, request.method.name
        if name == "instances":
            return {"items": instance_items(self.state)}
        commands, rollouts = InstanceHandlers(self), RolloutHandlers(self)
        handlers = {"place": commands.place, "delete": commands.delete, "keep": commands.set_keep_alive}
        handlers |= {"plan_rollout": rollouts.plan, "plan_spread": rollouts.plan_spread}
        return trio.run(handlers[name], request.params, None)

    def send_place(self, _client, request):
        return self.call(request)

    def connect(self):
        return nullcontext(self)

    def command_metadata(self):
        return {}

    def show_list(self, _kind, listing):
        self.actions = {item["action"] for item in listing["items"]}

    def wait_until_ready(self, _client, item, _timeout):
        def is_ready():
            instance = placement_status(self.state, item["instance_id"]).instance
            return instance and is_serving(self.state, instance)

        self.run_until(is_ready)

    def wait_instance(self, _client, instance_id, _goal, _timeout):
        self.run_until(lambda: placement_status(self.state, instance_id).ended)


def keep_streaming(node, chats, is_over):
    state, world = node.replica.state, node.world
    ready = [each for each in state.instances.values() if is_serving(state, each) and not is_closed(state, each)]
    if ready:
        chats.append(SimChat(node, f"t{len(chats)}", world.rng.choice(prefer_not_draining(state, ready))))
    if not is_over:
        world.call_later(1, partial(keep_streaming, node, chats, is_over))


def disturb(cluster, victim, clients):
    """Drain or kill a node soon, or neither. Return the function that ends this."""
    kind, delay_seconds = cluster.world.rng.choice(["drain", "kill", "none"]), cluster.world.rng.uniform(0, 12)
    if kind == "drain":
        cluster.world.call_later(delay_seconds, partial(clients.send, CordonNode(node_id=victim.name)))
        return partial(clients.send, UncordonNode(node_id=victim.name))
    if kind == "kill":
        cluster.world.call_later(delay_seconds, victim.kill)
        return victim.start
    return lambda: None


@pytest.fixture
def run_seed(monkeypatch, tmp_path):
    def run(seed):
        cluster = Cluster(3)
        world, rng, file = cluster.world, cluster.world.rng, tmp_path / "models.toml"
        rng.seed(seed)
        home, *victims = rng.sample(cluster.nodes, 3)
        operator, clients, models, chats, is_over = Operator(cluster, home), Clients(world), {}, [], []
        monkeypatch.setattr(stand_in_node, "find_catalog_card", partial(make_card, commit="0" * 40))
        monkeypatch.setattr("exo_cli.api.Host.of", lambda _: operator)
        monkeypatch.setattr(placement_file, "time", SimpleNamespace(sleep=cluster.run))
        watch_availability(world)
        keep_streaming(home, chats, is_over)
        for _ in range(4):
            edit_models(rng, models, [*world.nodes])
            file.write_text(format_models(models))
            repair = disturb(cluster, rng.choice(victims), clients)
            cluster.run(rng.choice([0, 8]))
            try:
                apply(None, str(file), prune=True, wait=rng.random() < 0.8)
            except ExoError:
                assert home.replica.state.cordons or not all(node.is_alive for node in victims)
            cluster.run(rng.choice([13, 25]))
            repair()
            cluster.run(15)
            apply(None, str(file), prune=True)
            check_cluster_equals(models, instance_items(home.replica.state), {name: name for name in world.nodes})
            apply(None, str(file), prune=True)
            assert operator.actions <= {"unchanged"}
        is_over.append(True)
        cluster.settle()
        outcomes = Counter(outcome for node in cluster.nodes for outcome in node.task_outcomes.values())
        assert outcomes["Complete"]
        assert not outcomes["instance_deleted"], "an answer was ended"

    return run


@pytest.mark.parametrize("seed", sample(range(20), 1, rest=pytest.mark.explore))
def test_cluster_equals_the_file_and_no_answer_ends(run_seed, seed):
    run_seed(seed)


@pytest.mark.explore
def test_deletion_without_a_drain_ends_answers(run_seed, monkeypatch):
    monkeypatch.setattr(instances, "termination_events", instances.placement_deletion_events)
    with pytest.raises(AssertionError, match="an answer was ended"):
        run_seed(1)


@pytest.mark.parametrize("side", [0, 1])
def test_drained_deletion_survives_a_partition(side):
    cluster = Cluster(2)
    placement_id = cluster.place()
    cluster.isolate("n1")
    cluster.submit(DeleteInstance(instance_id=placement_id, drain=True), side)
    cluster.settle()
    assert desired_instances(cluster.nodes[0].replica.state) == []
