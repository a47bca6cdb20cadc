"""Concurrent `exo apply` runs: the real planner and master, on nodes whose views lag behind a lossy network."""

from itertools import count

import pytest

from exo_cli.cmdutil.placement_file import ModelSpec, _diff_instances
from exo_cli.engine.core.consensus import master
from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import DeleteInstance, Precondition, Submission
from exo_cli.engine.core.protocol.instance_json import instance_items
from exo_cli.engine.core.scheduler.instances import matching_instances
from tests.sim.test_placements import Cluster
from tests.support.builders import make_card, make_place_command
from tests.support.tiers import sample

pytestmark = pytest.mark.long


class SimApply:
    """Plans from one node's state, submits the changes in turn, and plans again after a conflict."""

    def __init__(self, node, name, replicas, context_tokens):
        self.node, self.is_done = node, False
        self._spec = ModelSpec("good", replicas, {"model": "good", "context_tokens": context_tokens})
        self._command_ids = (f"{name}-{number}" for number in count())

    def call(self, request, **_):
        """Answer the planner's RPCs, in place of a client."""
        state = self.node.replica.state
        if request.method.name == "instances":
            return {"items": instance_items(state)}
        if request.method.name == "plan_spread":
            return {"items": []}
        matching = [each.instance_id for each in matching_instances(state, self._make_place_command())]
        return {"item": {"model": "good", "matching_instances": matching}}

    def _make_place_command(self, *, new=False):
        context_tokens = self._spec.params["context_tokens"]
        return make_place_command(make_card("good"), context_tokens=context_tokens, new=new)

    def start(self):
        self._plan = _diff_instances(self, [self._spec], prune=False)
        self._submit_next()

    def _submit_next(self):
        self._change = change = next((each for each in self._plan.changes if each.action != "unchanged"), None)
        if change is None:
            self.is_done = True
            return
        if change.action == "deleted":
            command = DeleteInstance(instance_id=change.instance_id)
        else:
            command = self._make_place_command(new=change.to_node_request["new"])
        self._submission = Submission(
            command_id=next(self._command_ids),
            by=By(node=self.node.name),
            command=command,
            precondition=Precondition(**self._plan.precondition),
        )
        self.node.submit(self._submission, self._handle_result)

    def _handle_result(self, result):
        if result.status == "unknown":
            self.node.submit(self._submission, self._handle_result)
        elif result.status == "refused":
            assert result.refusal.code == "placements_changed"
            self.node.world.call_later(0.2, self.start)
        else:
            if self._plan.placement_ids.pop(self._change.instance_id, None) is None:
                self._plan.placement_ids[result.subject] = result.subject
            self._change.action = "unchanged"
            self._submit_next()


def apply_concurrently(seed):
    cluster = Cluster(3)
    world = cluster.world
    world.rng.seed(seed)
    world.drop_probability, world.duplicate_probability, world.delay_seconds = 0.02, 0.1, 0.1
    for step, (replicas, context_tokens) in enumerate([(3, 256), (2, 512), (1, 512)]):
        runs = [SimApply(node, f"{node.name}-{step}", replicas, context_tokens) for node in cluster.nodes]
        for run in runs:
            world.call_later(world.rng.uniform(0, 0.3), run.start)
        if step == seed % 4:
            cluster.nodes[0].freeze(4)  # Another node becomes master meanwhile.
        deadline = world.now + 60
        while not all(run.is_done for run in runs) or len({node.replica.state.index for node in cluster.nodes}) > 1:
            assert world.now < deadline
            cluster.run(0.25)
        instances = cluster.nodes[0].replica.state.instances.values()
        assert [instance.context_tokens for instance in instances] == [context_tokens] * replicas
    world.drop_probability = 0.0
    cluster.settle()


@pytest.mark.parametrize("seed", sample(range(24), 1, rest=pytest.mark.explore))
def test_concurrent_runs_converge(seed):
    apply_concurrently(seed)


def test_runs_overshoot_without_the_precondition(monkeypatch):
    monkeypatch.setattr(master, "check_precondition", lambda *_: None)
    with pytest.raises(AssertionError, match="Left contains"):
        apply_concurrently(3)
