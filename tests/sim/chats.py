"""A simulated client request that migrates as it does on the accepting node."""

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.scheduler.request_migration import (
    CAUSE_BY_ERROR_CODE,
    MAX_MIGRATIONS,
    MigrationPolicy,
    Resume,
    Wait,
)
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Routing
from tests.sim.node import SimNode
from tests.support.builders import make_task

POLL_SECONDS = 0.5


class SimChat:
    """Runs a request until it ends or `node` dies. `waiting_for` is set while it is paused, `outcome` once it ran."""

    def __init__(self, node: SimNode, name: str, instance: Instance) -> None:
        self.name, self.waiting_for, self.outcome = name, "", None
        self._node, self._world, self._incarnation = node, node.world, node.incarnation
        self._policy = MigrationPolicy(node.replica.state, instance)
        self._attempts = 0
        self._admit(instance)
        self._world.call_later(POLL_SECONDS, self._poll)

    def _admit(self, instance: Instance, routing: Routing | None = None) -> None:
        target = self._target = self._world.nodes[instance.shards[0].node_id]
        self._target_incarnation, self.waiting_for = target.incarnation, ""
        if not self._is_target_reachable():
            self._interrupt("node_lost")
        elif instance.instance_id not in (state := target.replica.state).instances or not is_serving(state, instance):
            self._interrupt("not_ready")
        else:
            self._attempts += 1
            if self._attempts > 1 + MAX_MIGRATIONS:
                self._world.fail(f"{self.name} ran {self._attempts} times")
            self._task_id = f"{self.name}-{self._attempts}"
            self._world.log_trace("cli", f"{self._task_id} on {instance.instance_id} at {target.name}")
            task = make_task(self._task_id, instance.instance_id, client="sim")
            target.open_chat(task.model_copy(update={"routing": routing}))

    def _is_target_reachable(self) -> bool:
        target = self._target
        is_running = target.is_alive and not target.is_frozen and target.incarnation == self._target_incarnation
        return is_running and self._world.can_connect(self._node.name, target.name)

    def _interrupt(self, code: str) -> None:
        self.waiting_for = code
        self._policy.interrupt(code, self._world.now)

    def _poll(self) -> None:
        is_alive = self._node.is_alive and self._node.incarnation == self._incarnation
        if is_alive and (self._node.is_frozen or self._advance()):
            self._world.call_later(POLL_SECONDS, self._poll)
        else:
            self.waiting_for = ""

    def _advance(self) -> bool:
        """Take one step and return whether the request is still open."""
        if not self.waiting_for:
            code = self._target.task_outcomes.get(self._task_id) if self._is_target_reachable() else "node_lost"
            if code not in CAUSE_BY_ERROR_CODE:
                self.outcome = code
                return code is None
            self._interrupt(code)
        node, state, now = self._node, self._node.replica.state, self._node.now().seconds
        suspects = {name for name in state.nodes if name != node.name and node.replica.membership.is_suspect(name, now)}
        decision = self._policy.decide(state, self._world.now, suspects)
        if isinstance(decision, Wait):
            self.waiting_for = decision.reason
        elif isinstance(decision, Resume):
            if state.ended_placements.get(self._policy.instance.placement_id) == "requested":
                self._world.fail(f"{self.name} resumed after its placement was deleted")
            request = ChatParams(messages=(ChatMessage(role="user", content=self.name),))
            instance, routing = node.routing_table.choose(state, decision.instances, request, node.now().at)
            self._policy.start(state, instance)
            self._admit(instance, routing)
        return isinstance(decision, Wait | Resume)
