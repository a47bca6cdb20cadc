"""On-demand speed measurement: the `measure_speed` RPC, and its use on several nodes at once."""

from contextlib import suppress

import trio

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.placement import Plan
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.placement.engines import runs_on
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import find_existing_instance, plan_with_evictions
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.peers import call_peer, peer_address

_POLL_SECONDS = 0.25
MIN_MODEL_BYTES = 1 << 30
_ENGINES_PLANNED_BY_SPEED = {"mlx", "llamacpp"}


def list_unmeasured_nodes(state: State, command: PlaceInstance, *, lists_all: bool) -> list[str]:
    """Return the IDs of the nodes whose speed should be measured before `command` is planned.

    Set `lists_all` if the user asked to see all alternative plans, rather than only the best one.
    """
    unmeasured = [node_id for node_id in state.nodes if _is_unmeasured_candidate(state, command, node_id)]
    if command.engine not in _ENGINES_PLANNED_BY_SPEED or not unmeasured:
        return []
    if not lists_all:
        return _select_nodes_for_best_plan(state, command, unmeasured)
    # The benchmark runs on MLX, so it predicts the speed of MLX. For llama.cpp, it can only compare several nodes.
    is_benchmark_useful = command.engine == "mlx" or len(state.nodes) > 1
    return unmeasured if is_benchmark_useful else []


def _select_nodes_for_best_plan(state: State, command: PlaceInstance, unmeasured: list[str]) -> list[str]:
    """Return the `unmeasured` nodes whose speed is worth measuring in order to decide how to split the model."""
    if command.layers or find_existing_instance(state, command):  # The split is already decided.
        return []
    if command.strategy == AUTO_STRATEGY:  # The automatic strategy compares every node.
        return unmeasured
    if command.model_card.storage_bytes < MIN_MODEL_BYTES:  # Measuring would take as long as loading so small a model.
        return []
    return [node_id for node_id in _list_split_nodes(state, command) if node_id in unmeasured]


def _list_split_nodes(state: State, command: PlaceInstance) -> tuple[str, ...]:
    _, plan = plan_with_evictions(state, command)
    return plan.node_ids if isinstance(plan, Plan) and len(plan.shards) > 1 else ()


def _is_unmeasured_candidate(state: State, command: PlaceInstance, node_id: str) -> bool:
    facts = state.nodes[node_id].facts
    is_allowed = not command.nodes or node_id in command.nodes
    return facts.speed is None and runs_on("mlx", facts) and is_allowed and node_id not in state.cordons


class SpeedHandlers:
    """Starts speed measurements on this node and its peers."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def measure_speed(self, _params: rpc.Empty, _emit: object) -> rpc.SpeedProbe:
        """Start measuring this node, once. If `accepted`, the result will appear in the node's facts."""
        return {"accepted": self._start_local()}

    async def measure_nodes(self, node_ids: list[str], timeout_seconds: float) -> list[str]:
        """Measure nodes concurrently and return the names of those that were busy, failed or took too long."""
        with trio.move_on_after(timeout_seconds):
            async with trio.open_nursery() as nursery:
                for node_id in node_ids:
                    nursery.start_soon(self._measure_node, node_id)
        return [self._node.state.nodes[node_id].facts.name for node_id in node_ids if self._is_unmeasured(node_id)]

    async def _measure_node(self, node_id: str) -> None:
        """Have a node measure its speed, and wait for the result. Give up if it is busy, fails or is unreachable."""
        with suppress(ExoError):  # The caller reports the node as unmeasured.
            while self._is_unmeasured(node_id):
                # Only the first call starts a measurement. The later calls find out whether it has failed.
                is_under_way = await self._start(node_id)
                if not is_under_way:
                    return
                await trio.sleep(_POLL_SECONDS)

    async def _start(self, node_id: str) -> bool:
        if node_id == self._node.node_id:
            return self._start_local()
        reply = await call_peer(self._node, peer_address(self._node, node_id), rpc.measure_speed())
        return reply.get("accepted") is True

    def _start_local(self) -> bool:
        """Start this node's speed probe. Return False if the probe has failed or the node is serving a request."""
        state = self._node.state
        local_instances = (instance for instance in state.instances.values() if self._node.node_id in instance.node_ids)
        is_serving_request = any(is_in_use(state, instance, busy=()) for instance in local_instances)
        if is_serving_request:  # The request would slow the probe, and the node would cache that wrong speed.
            return False
        return self._node.start_speed_probe()

    def _is_unmeasured(self, node_id: str) -> bool:
        node = self._node.state.nodes.get(node_id)
        return node is not None and node.facts.speed is None
