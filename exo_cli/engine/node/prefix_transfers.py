"""Connect two runners so that one copies cached prefixes to the other. The caches never pass through a node.

Any node can arrange a transfer. The node that accepted a request does so for its prefix, and the node of a draining
instance for all of them, in a *handoff*.
"""

import logging
import os
import socket
from collections import Counter, OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio

from exo_cli.engine.core.consensus.effects import TransfersChanged
from exo_cli.engine.core.errors import ExoError, UnavailableError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.messages import TransferRequest, TransferResponse
from exo_cli.engine.core.protocol.secret import SECRET_BYTES, Secret
from exo_cli.engine.core.scheduler.transfers import HandoffTracker, find_successor_ids, find_transfer_link
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.core.tasks import MAX_TRANSFER_ERROR_CHARS, ChatParams, TransferResult
from exo_cli.engine.core.topology import RING_PORTS
from exo_cli.engine.dataplane.forwarding import PeerRequester
from exo_cli.engine.dataplane.requests import InputSink
from exo_cli.engine.net.addresses import choose_bind_host, reserve_port
from exo_cli.engine.node.executor import ActionExecutor
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.peers import peer_address
from exo_cli.engine.rpc.weights import identify_weights
from exo_cli.engine.runner.protocol import Transfer
from exo_cli.engine.system.random_ids import random_id

HANDOFF_SECONDS = 120.0
"""The longest that a handoff delays a drain."""
_MAX_REMEMBERED_REQUESTS = 256
_TIMED_OUT = TransferResult(error_message="timed out")
_LOG = logging.getLogger(__name__)


@dataclass(slots=True)
class _Answer:
    is_ready: trio.Event = field(default_factory=trio.Event)
    response: TransferResponse = field(default_factory=lambda: TransferResponse(result=_TIMED_OUT))


class PrefixTransfers:
    """Arranges transfers, and runs the ends that belong to this node's runners."""

    def __init__(
        self, node: RpcContext, executor: ActionExecutor, enqueue: InputSink, send: PeerRequester, nursery: trio.Nursery
    ) -> None:
        self._node = node
        self._executor = executor
        self._enqueue = enqueue
        self._send = send
        self._nursery = nursery
        self._answers = OrderedDict[tuple[str, str], _Answer]()
        self._n_sending = Counter[str]()  # By instance.
        self._handoffs = HandoffTracker(node.node_id)

    async def tick(self) -> None:
        """Start the handoff of each draining instance whose last request has ended, and hold its drain meanwhile."""
        node = self._node
        running_ids = {task.instance_id for task, _ in node.requests.running}
        successor_ids = find_successor_ids(node.state)
        node.routing_table.add_successors(successor_ids)
        for source, target in self._handoffs.take_due(node.state, running_ids, successor_ids):
            self._nursery.start_soon(self._hand_off, source, target)
        sending_ids = tuple(sorted(self._n_sending))
        if sending_ids != node.replica.reconciler.sending_instances:
            await self._enqueue(TransfersChanged(sending_ids))

    async def _hand_off(self, source: Instance, target: Instance) -> None:
        with self._hold_drain(source):
            result = await self.copy(source, target, None, HANDOFF_SECONDS)
        outcome = f"{source.instance_id} handed {result.tokens} cached tokens to {target.instance_id}"
        if result.error_message:
            _LOG.warning("%s, and then stopped: %s", outcome, result.error_message)
        else:
            _LOG.info("%s", outcome)

    @contextmanager
    def _hold_drain(self, instance: Instance) -> Iterator[None]:
        hold = Counter([instance.instance_id])
        self._n_sending += hold
        try:
            yield
        finally:
            self._n_sending -= hold

    async def copy(
        self, source: Instance, target: Instance, params: ChatParams | None, timeout_seconds: float
    ) -> TransferResult:
        """Copy the prefix of the request `params`, or else all prefixes. Every failure is part of the result."""
        node = self._node
        link = find_transfer_link(node.state, source, target)
        if link is None:
            return TransferResult(error_message="the link between the replicas is down or impaired")
        request = TransferRequest(
            transfer_id=random_id("x"),
            instance_id=target.instance_id,
            key=Secret(os.urandom(SECRET_BYTES)).text,
            timeout_seconds=timeout_seconds,
            host=link.host,
        )
        result = _TIMED_OUT

        async def cancel_if_lost() -> None:
            nonlocal result
            while is_serving(node.state, source) and is_serving(node.state, target):
                await node.wait_changed(1.0)
            result = TransferResult(error_message="a replica stopped serving")
            scope.cancel()

        with trio.move_on_after(timeout_seconds) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel_if_lost)
                response = await self._ask(target, request)
                if response.port is not None:
                    changes = {"instance_id": source.instance_id, "port": response.port, "params": params}
                    response = await self._ask(source, copy_with(request, changes))
                result = response.result
                scope.cancel()
        return result

    async def _ask(self, instance: Instance, request: TransferRequest) -> TransferResponse:
        [node_id] = instance.node_ids
        if node_id == self._node.node_id:
            return await self.handle_request(request)
        try:
            response = await self._send(peer_address(self._node, node_id), request, request.timeout_seconds)
        except trio.BrokenResourceError, trio.TooSlowError, UnavailableError:
            return _refuse(f"node {node_id} cannot be reached")
        return response if isinstance(response, TransferResponse) else _refuse(f"node {node_id} refused the transfer")

    async def handle_request(self, request: TransferRequest) -> TransferResponse:
        """Take one end of a transfer. A request that arrives again, over another link, gets the same response."""
        key = request.transfer_id, request.instance_id
        if answer := self._answers.get(key):
            await answer.is_ready.wait()
            return answer.response
        answer = self._answers[key] = _Answer()
        if len(self._answers) > _MAX_REMEMBERED_REQUESTS:
            self._answers.popitem(last=False)
        try:
            with trio.move_on_after(request.timeout_seconds):
                answer.response = await self._start_end(request)
        except ExoError as error:
            answer.response = _refuse(error.message)
        finally:
            answer.is_ready.set()
        return answer.response

    async def _start_end(self, request: TransferRequest) -> TransferResponse:
        """Make a runner listen and return its port, or make it send and return the result."""
        instance = self._node.state.instances.get(request.instance_id)
        if instance is None or instance.node_ids != (self._node.node_id,):
            return _refuse(f"{request.instance_id} is not on node {self._node.node_id}")
        [runner_id] = instance.runner_ids
        weights = await identify_weights(self._node, instance)

        def build_command(host: str, port: int) -> Transfer:
            return Transfer(
                transfer_id=request.transfer_id,
                is_sender=request.port is not None,
                address=(host, port),
                key=request.key,
                weights=weights,
                timeout_seconds=request.timeout_seconds,
                params=request.params,
            )

        if request.port is not None:
            with self._hold_drain(instance):
                result = await self._executor.transfer(runner_id, build_command(request.host, request.port))
            return TransferResponse(result=result)
        host = choose_bind_host(request.host)
        if (reservation := reserve_port(host, RING_PORTS)) is None:
            return _refuse(f"node {self._node.node_id} has no free ring port")
        port = reservation.getsockname()[1]
        self._nursery.start_soon(self._receive, runner_id, build_command(host, port), reservation)
        return TransferResponse(port=port)

    async def _receive(self, runner_id: str, command: Transfer, reservation: socket.socket) -> None:
        with reservation:
            result = await self._executor.transfer(runner_id, command)
        if result.error_message:
            _LOG.warning("%s stopped receiving prefixes: %s", runner_id, result.error_message)


def _refuse(message: str) -> TransferResponse:
    return TransferResponse(result=TransferResult(error_message=message[:MAX_TRANSFER_ERROR_CHARS]))
