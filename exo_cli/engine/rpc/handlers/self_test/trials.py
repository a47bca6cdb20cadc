"""The trials of a self-test. Each places one model, compares its logprobs with the reference, and deletes it."""

import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import trio

from exo_cli.engine.core.errors import (
    ConflictError,
    ExoError,
    FailedError,
    InfeasibleError,
    NotFoundError,
    WaitTimeoutError,
)
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.engines import has_gpu
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import DeleteInstance, PlaceInstance
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.protocol.self_test import (
    CONTEXT_TOKENS,
    KV_BITS,
    MODEL_PREFIX,
    PROMPTS,
    Reference,
    build_forced_request,
    build_speed_request,
    compare_logprobs,
)
from exo_cli.engine.core.scheduler.placement_policy import resolve_transport
from exo_cli.engine.core.state import find_compiling_node
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.placement_resolver import build_place_command
from exo_cli.engine.rpc.handlers.self_test.privacy import label_node, redact_message
from exo_cli.engine.rpc.handlers.tasks import TaskHandlers
from exo_cli.engine.rpc.handlers.watch import WatchHandlers
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.peers import call_peer, peer_address
from exo_cli.engine.rpc.server import discard_event
from exo_cli.engine.store.pinned import stored_name
from exo_cli.engine.store.stamps import stamp_card
from exo_cli.engine.system.concurrency import run_with_background
from exo_cli.engine.system.gpu.kernel_compiler import MAX_COMPILE_SECONDS
from exo_cli.engine.system.node_options import emulates_gpu

_LOG = logging.getLogger(__name__)
_CLIENT = "exo doctor"
_STEP_SECONDS, _CLEANUP_SECONDS, _RETRY_SECONDS = 300, 20, 0.2
_MAX_STEP_SECONDS, _POLL_SECONDS = _STEP_SECONDS + MAX_COMPILE_SECONDS, 1.0
# Limits on the error. For comparison, three stale positions in a cache cause 0.35 or more.
_CPU_LIMIT = 0.08
"""About twice the error of the int8 kernels."""
_GPU_LIMIT = 0.12
"""Four times the error of bfloat16 activations with float32 sums, as simulated on a CPU."""
_CPU_16_BIT_LIMIT = 0.3
"""About twice the error of MLX's CPU matmul, which also sums in bfloat16."""


def select_limit(nodes: Sequence[NodeFacts], strategy: str | None) -> float:
    """Return the largest logprob error that rounding can explain on these nodes."""
    if emulates_gpu():
        return _CPU_16_BIT_LIMIT
    cpu_nodes = [node for node in nodes if not has_gpu(node)]
    is_cpu_only = len(cpu_nodes) == len(nodes)
    if strategy == "tensor" and cpu_nodes:
        # Tensor-parallel ranks use 16-bit activations, unless all of them are CPUs with exo's own kernels.
        all_have_cpu_kernels = is_cpu_only and all(node.fast_kernels for node in nodes)
        return _CPU_LIMIT if all_have_cpu_kernels else _CPU_16_BIT_LIMIT
    return _CPU_LIMIT if is_cpu_only else _GPU_LIMIT


class _RefusedError(InfeasibleError):
    """The master refused a placement, for instance for lack of memory. That is no fault of the hardware."""


class TrialRunner:
    """Runs trials of the models in `folder`, and collects their `results`."""

    def __init__(
        self,
        node: RpcContext,
        folder: Path,
        references: Mapping[str, Mapping[str, Sequence[Reference]]],
        emit: rpc.Emit[rpc.ProgressEvent],
    ) -> None:
        """`references[model][mode]` has the expected logprobs for each prompt of a test mode, such as "speculative"."""
        self._node = node
        self._folder = folder
        self._references = references
        self._emit = emit
        self._label = ""  # That of the current trial.
        self._instances = InstanceHandlers(node)
        self._generation = GenerationHandlers(node)
        # The report hides host names in error messages. This copy keeps the names of nodes that leave during the test.
        self._initial_state = node.state.copy()
        self._replicas = defaultdict[str, set[str]](set)  # The names of the models copied to each peer, by node ID.
        self._timed_out_node_id_groups = set[tuple[str, ...]]()
        self.facts = {node_id: member.facts for node_id, member in node.state.nodes.items()}
        self.models = list(references)
        self.results = list[rpc.SelfTestTrial]()

    async def run(
        self,
        node_ids: tuple[str, ...],
        model: str,
        strategy: str | None = None,
        transport: str | None = None,
        *,
        baseline: float | None = None,
    ) -> rpc.SelfTestStatus:
        """Place `model` on the nodes, measure it, add the trial to `results` and return its status.

        `strategy` says how to split the model, and is None on a single node. `baseline` is stock mlx-lm's tokens per
        second. A trial is skipped if the master refuses the placement.
        """
        trial: rpc.SelfTestTrial = {
            "nodes": list(map(label_node, node_ids)),
            "model": model,
            "strategy": strategy,
            "status": "skipped",
            "detail": None,
            "errors": {},
            "limit": select_limit([self.facts[key] for key in node_ids], strategy),  # The tolerance for logprob errors.
            "mlx_lm_tokens_per_second": baseline,
        }
        self.results.append(trial)
        if node_ids in self._timed_out_node_id_groups:
            trial["detail"] = "an earlier trial timed out"
            return trial["status"]
        label = f"{model} {strategy}" if strategy else f"{model} model"
        self._label = f"{'+'.join(trial['nodes'])}: {label}"
        await self._emit({"type": "progress", "text": self._label})
        try:
            command = await self._build_command(node_ids, model, strategy, transport)
            async with self._place(command) as instance:
                if strategy:
                    trial["transport"] = instance.effective_transport
                await self._measure_and_set_status(instance, trial)
        except ExoError as error:
            if isinstance(error, WaitTimeoutError):
                self._timed_out_node_id_groups.add(node_ids)
            trial["status"] = "skipped" if isinstance(error, _RefusedError) else "failed"
            trial["detail"] = await redact_message(error.message, self._initial_state, self._node.state)
        return trial["status"]

    async def remove_replicas(self) -> list[str]:
        """Delete the copies that peers have received, and return the nodes on which that failed."""
        failed = list[str]()
        for node_id, names in self._replicas.items():
            try:
                with trio.fail_after(_CLEANUP_SECONDS):
                    for name in names:
                        await self._delete_model_on_peer(node_id, name)
            except ExoError, trio.TooSlowError:
                failed.append(node_id)
        return failed

    async def _delete_model_on_peer(self, node_id: str, name: str) -> None:
        """Delete a peer's copy of a model's files, if it has one. This retries until the caller's timeout."""
        with suppress(NotFoundError):
            while True:
                try:
                    await call_peer(self._node, peer_address(self._node, node_id), rpc.remove_model(model=name))
                    return
                except ConflictError:  # The peer still lists the trial's instance, or is still downloading the model.
                    await trio.sleep(_RETRY_SECONDS)

    async def _build_command(
        self, node_ids: tuple[str, ...], model: str, strategy: str | None, transport: str | None
    ) -> PlaceInstance:
        """Build the placement command for a trial, and record which peers will get a copy of the model.

        Unlike `place`, skip the load check, which leaves a marker in the store.
        """
        node = self._node
        card = await node.store.resolve(str(self._folder / f"{MODEL_PREFIX}{model}"))
        card = await node.store.add_digest(
            await trio.to_thread.run_sync(stamp_card, node.store.locations, card, node.node_id)
        )
        for node_id in {*node_ids} - {node.node_id}:
            self._replicas[node_id].add(stored_name(card))
        options = {
            "nodes": list(node_ids),
            "min_nodes": len(node_ids),
            "strategy": strategy,
            "transport": transport,
            "context_tokens": CONTEXT_TOKENS,
            "kv_bits": KV_BITS.get(model),
            "new": True,
            # If this node dies, these two keep the instance from outliving the test.
            "reschedule": False,
            "keep_alive_seconds": _STEP_SECONDS,
        }
        command = build_place_command(options, card, "mlx", node_items(node))
        command = command.model_copy(update={"draft": "lookup"})  # The `speculative` mode tests prompt lookup.
        return resolve_transport(command)

    @asynccontextmanager
    async def _place(self, command: PlaceInstance) -> AsyncIterator[Instance]:
        """Yield a ready instance, and delete it afterwards."""
        with trio.CancelScope(shield=True):  # Without the result, the instance could not be deleted.
            try:
                result = await self._instances.submit(command, {"client": _CLIENT})
            except InfeasibleError as error:
                raise _RefusedError(error.message) from None
        instance_id = result.subject or ""
        try:
            await self._instances.wait_applied(result)
            await self._run_step(instance_id, partial(self._wait, instance_id, "ready", _MAX_STEP_SECONDS))
            if (instance := self._node.state.instances.get(instance_id)) is None:
                raise FailedError("the instance was deleted")
            yield instance
        finally:
            with trio.move_on_after(_CLEANUP_SECONDS, shield=True), suppress(ExoError):
                await self._instances.submit(DeleteInstance(instance_id=instance_id), {"client": _CLIENT})
                await self._wait(instance_id, "deleted", _CLEANUP_SECONDS)

    async def _run_step(self, instance_id: str, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step of a trial, or raise WaitTimeoutError. Time spent compiling kernels is reported, not counted."""

        async def keep_time() -> None:
            counted_seconds, has_reported = 0.0, False
            for _ in range(int(_MAX_STEP_SECONDS / _POLL_SECONDS)):
                await trio.sleep(_POLL_SECONDS)
                instance = self._node.state.instances.get(instance_id)
                if instance is None or find_compiling_node(self._node.state, instance) is None:
                    counted_seconds += _POLL_SECONDS
                elif not has_reported:
                    has_reported = True
                    text = f"{self._label}: compiling GPU kernels for the first time"
                    await self._emit({"type": "progress", "text": text})
                if counted_seconds >= _STEP_SECONDS:
                    break
            status = "" if instance is None else f": {instance_status(self._node.state, instance)[1]}"
            raise WaitTimeoutError(f"no response within {_STEP_SECONDS} s{status}")

        await run_with_background(step, keep_time)

    async def _wait(self, instance_id: str, condition: str, seconds: float) -> None:
        watches = WatchHandlers(self._node, TaskHandlers(self._node).list_all)
        await watches.wait({"instance_id": instance_id, "for": condition, "timeout_seconds": seconds}, discard_event)

    async def _measure_and_set_status(self, instance: Instance, trial: rpc.SelfTestTrial) -> None:
        """Compare the instance's logprobs with the reference in each mode, time its decoding, and update `trial`."""
        failed_modes = []
        for mode, prompts in PROMPTS.items():
            responses = await self._generate(instance, [build_forced_request(prompt, mode) for prompt in prompts])
            references = self._references[trial["model"]][mode]
            comparison = compare_logprobs([logprobs for logprobs, _ in responses], references, trial["limit"])
            trial["errors"][mode] = comparison.error
            if comparison.reason:
                failed_modes.append(mode)
                nodes = "+".join(trial["nodes"])
                _LOG.warning("self-test of %s on %s, %s: %s", trial["model"], nodes, mode, comparison.reason)
            if mode == "speculative":
                _, usage = responses[0]  # This mode has one prompt.
                trial["draft_tokens"] = usage.get("draft_tokens", 0)
                trial["accepted_draft_tokens"] = usage.get("accepted_draft_tokens", 0)
        trial["tokens_per_second"] = await self._measure_decode_rate(instance)
        trial["status"] = "failed" if failed_modes else "ok"
        trial["detail"] = f"wrong logits: {', '.join(failed_modes)}" if failed_modes else None

    async def _measure_decode_rate(self, instance: Instance) -> float:
        """Return the tokens per second after the first token, as the best of two runs."""
        responses = list[tuple[list[rpc.Logprob], rpc.Usage]]()
        for _ in range(2):
            responses += await self._generate(instance, [build_speed_request()])
        rates = list[float]()
        for _logprobs, usage in responses:
            decode_seconds = usage["seconds"] - (usage["first_token_seconds"] or 0)
            rates.append((usage["tokens"] - 1) / decode_seconds)
        return max(rates)

    async def _generate(
        self, instance: Instance, requests: Sequence[ChatParams]
    ) -> list[tuple[list[rpc.Logprob], rpc.Usage]]:
        """Run requests concurrently, and return their logprobs and usage in order. Raises the first error."""
        responses = dict[int, tuple[list[rpc.Logprob], rpc.Usage]]()
        errors = list[ExoError]()

        async def run_request(index: int) -> None:
            logprobs = list[rpc.Logprob]()

            async def collect(event: rpc.GenerationEvent) -> None:
                logprobs.extend(event.get("logprobs", ()))

            try:
                result = await self._generation.generate_on(instance, requests[index], _CLIENT, collect)
                responses[index] = logprobs, result["item"]["usage"]
            except ExoError as error:
                errors.append(error)

        async def run_requests() -> None:
            async with trio.open_nursery() as nursery:
                for index in range(len(requests)):
                    nursery.start_soon(run_request, index)

        try:
            await self._run_step(instance.instance_id, run_requests)
        except WaitTimeoutError as error:
            errors.append(error)
        if errors:
            raise errors[0]
        return [responses[index] for index in range(len(requests))]
