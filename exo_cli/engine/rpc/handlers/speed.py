"""On-demand speed measurement: the `measure_speed` RPC, and its use on several nodes at once."""

from collections.abc import Collection

import trio

from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import ExoError, FailedError
from exo_cli.engine.core.placement.speed import list_missing_benchmarks
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.peers import call_peer, peer_address

_POLL_SECONDS = 0.25
MIN_MODEL_BYTES = 1 << 29
"""Measuring would take longer than loading a smaller model."""
WAIT_SECONDS = 30.0
_STILL_RUNNING = "the measurement is still running"


def list_unmeasured_nodes(
    state: State, command: PlaceInstance, *, lists_all: bool, states_auto: bool = False
) -> list[str]:
    """Return the IDs of the nodes whose speed should be measured before `command` is planned.

    Set `lists_all` if the user asked to see all alternative plans, rather than only the best one. Set `states_auto` if
    the user gave `--strategy auto`, and so wants speeds even for a small model.
    """
    node_ids = command.nodes or list(state.nodes)
    is_decided = command.layers or find_existing_instance(state, command) or not _has_choice(state, node_ids)
    is_worthwhile = states_auto or command.model_card.storage_bytes >= MIN_MODEL_BYTES
    needs_speeds = lists_all or (is_worthwhile and not is_decided)
    if not engine_profile(command.engine).has_speed_model or not needs_speeds:
        return []
    return [node_id for node_id in node_ids if _is_unmeasured(state, node_id)]


def _has_choice(state: State, node_ids: Collection[str]) -> bool:
    """Return whether a plan may depend on speeds: it has several machines or GPUs, or a GPU with a rival."""
    hosts = [node.facts for node_id, node in state.nodes.items() if node_id in node_ids and not node.facts.is_client]
    gpus = [gpu for facts in hosts for gpu in facts.devices if not gpu.is_idle]
    if len(hosts) > 1 or len(gpus) > 1:
        return True
    # The CPU may beat an integrated GPU, and either engine may win on a card that both can use.
    return any(gpu.is_integrated or (gpu.runs_mlx and gpu.llamacpp_name and not gpu.shares_ram) for gpu in gpus)


def _is_unmeasured(state: State, node_id: str) -> bool:
    node = state.nodes.get(node_id)
    return node is not None and node_id not in state.cordons and bool(list_missing_benchmarks(node.facts))


class SpeedHandlers:
    """Starts speed measurements on this node and its peers."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def measure_speed(self, _params: rpc.Empty, _emit: object) -> rpc.SpeedProbe:
        """Start measuring this node, once. If `accepted`, the result will appear in the node's facts."""
        try:
            return {"accepted": self._node.start_speed_probe()}
        except FailedError as error:
            return {"accepted": False, "problem": error.message}

    async def measure_cluster(self) -> dict[str, str]:
        """Measure all nodes for a ranking of models. A slow measurement is no problem, since it ends by itself."""
        problems = await self.measure_nodes(list(self._node.state.nodes), WAIT_SECONDS)
        return {name: problem for name, problem in problems.items() if problem != _STILL_RUNNING}

    async def measure_nodes(self, node_ids: list[str], timeout_seconds: float) -> dict[str, str]:
        """Measure nodes concurrently. Return the problem of each that was busy, failed or took too long, by name."""
        problems = dict[str, str]()

        async def measure(node_id: str, name: str) -> None:
            problem: str | None = _STILL_RUNNING
            with trio.move_on_after(timeout_seconds):
                try:
                    problem = await self._wait_for_speeds(node_id)
                except ExoError as error:
                    problem = error.message
            if problem:
                problems[name] = problem

        async with trio.open_nursery() as nursery:
            for node_id in self._node.state.nodes.keys() & node_ids:
                nursery.start_soon(measure, node_id, self._node.state.nodes[node_id].facts.name)
        return dict(sorted(problems.items()))

    async def _wait_for_speeds(self, node_id: str) -> str | None:
        """Have a node measure its speeds, and return any problem. Raises ExoError if it is unreachable."""
        while _is_unmeasured(self._node.state, node_id):
            # Only the first call starts a measurement. The later calls find out whether it has failed.
            if node_id == self._node.node_id:
                reply = await self.measure_speed({}, None)
            else:
                reply = await call_peer(self._node, peer_address(self._node, node_id), rpc.measure_speed())
            if reply.get("accepted") is not True:
                return " ".join(str(reply.get("problem", "")).split())
            await trio.sleep(_POLL_SECONDS)
        return None
