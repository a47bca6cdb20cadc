"""The RPC handlers of `exo doctor --self-test`.

The connected node generates tiny models and their reference logprobs. It then runs them through the ordinary placement,
model sharing and request paths: on each node, and split across each pair of the nodes that passed. Each node
with llama.cpp also compares its GPUs with its CPU.
"""

import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import trio

from exo_cli import __version__
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.errors import ConflictError, ExoError, FailedError, InfeasibleError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.engine.core.placement.engines import runs_on
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.messages import describe_protocol
from exo_cli.engine.core.protocol.rpc.validation import sanitize_item
from exo_cli.engine.core.protocol.self_test import MODEL_PREFIX, combine_statuses, plan_splits
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.self_test.privacy import label_node, redact_message
from exo_cli.engine.rpc.handlers.self_test.trials import TrialRunner
from exo_cli.engine.rpc.node_json import no_master_error
from exo_cli.engine.rpc.peers import call_peer, peer_address
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.json_job import run_json_job
from exo_cli.engine.system.gpu.kernel_compiler import MAX_COMPILE_SECONDS
from exo_cli.engine.system.software.installation import backend_install_command

_JOB_SECONDS = 300.0
_LLAMACPP_SECONDS = 900.0
"""A driver may compile shaders for minutes."""


class SelfTestHandlers:
    """Runs the self-test of the cluster, and this node's part in that of a peer."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._lock = trio.Lock()

    async def self_test(self, _params: rpc.Empty, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ItemResult[rpc.SelfTest]:
        """Test all nodes and links, and return the report. Emits `progress`. Cleans up even if it is cancelled."""
        self._check_ready()
        async with self._lock:
            nodes = describe_nodes(self._node)
            trials = list[rpc.SelfTestTrial]()
            initial_member_ids = {*self._node.state.nodes}
            if runs_on("mlx", self._node.replica.facts):
                trials += await self._test_mlx(nodes, emit)
            for node_id, item in nodes.items():
                trials += await self._test_llamacpp(node_id, item, emit)
        for node_id in initial_member_ids - self._node.state.nodes.keys():
            _blame_lost_node(nodes[node_id], trials)
        status = combine_statuses({item["status"] for item in (*nodes.values(), *trials)})
        return {"item": {"status": status, "nodes": list(nodes.values()), "trials": trials}}

    async def _test_mlx(
        self, nodes: Mapping[str, rpc.SelfTestNode], emit: rpc.Emit[rpc.ProgressEvent]
    ) -> list[rpc.SelfTestTrial]:
        """Generate the test models, run the MLX trials, and delete the copies that peers received."""
        with tempfile.TemporaryDirectory(prefix=MODEL_PREFIX) as folder:
            await emit({"type": "progress", "text": "generating the models and their reference"})
            n_threads = 1
            environment = await trio.to_thread.run_sync(blas_environment, self._node.paths.blas, n_threads)
            references = await _run_job("--self-test-models", folder, environment=environment)
            runner = TrialRunner(self._node, Path(folder), references, emit)
            try:
                await self._run_trials(nodes, runner, emit)
            finally:
                with trio.CancelScope(shield=True):
                    uncleaned_node_ids = await runner.remove_replicas()
        for node_id in uncleaned_node_ids:
            nodes[node_id]["detail"] = f"cannot delete its copies of the models {MODEL_PREFIX}*"
        return runner.results

    async def _test_llamacpp(
        self, node_id: str, item: rpc.SelfTestNode, emit: rpc.Emit[rpc.ProgressEvent]
    ) -> list[rpc.SelfTestTrial]:
        """Have a node run its llama.cpp trials, update its `item` and return the trials ([] if it cannot run them)."""
        state = self._node.state.copy()
        if node_id not in state.nodes or node_id in state.cordons:
            return []
        facts = state.nodes[node_id].facts
        if facts.version != __version__ or not runs_on("llamacpp", facts):
            return []
        await emit({"type": "progress", "text": f"{item['node']}: comparing llama.cpp's devices"})
        try:
            trials = await self._request_llamacpp_trials(node_id)
        except ExoError as error:
            item["status"] = "failed"
            item["detail"] = f"cannot test llama.cpp: {await redact_message(error.message, state)}"
            return []
        for trial in trials:
            trial["nodes"] = [item["node"]]
            if trial["detail"]:
                trial["detail"] = await redact_message(trial["detail"], state)
        item["status"] = combine_statuses({item["status"], *(trial["status"] for trial in trials)})
        gpus = [f"{device.device_id} {device.name}" for device in facts.devices if device.llamacpp_name]
        item["device"] = ", ".join(filter(None, (item.get("device"), *gpus)))
        return trials

    async def _request_llamacpp_trials(self, node_id: str) -> list[rpc.SelfTestTrial]:
        node = self._node
        if node_id == node.node_id:
            return (await self.self_test_llamacpp({}, None))["trials"]
        reply = await call_peer(node, peer_address(node, node_id), rpc.self_test_llamacpp(), _LLAMACPP_SECONDS)
        if (valid := sanitize_item(rpc.SelfTestTrials, reply)) is None:
            raise FailedError("invalid response")
        return cast("rpc.SelfTestTrials", valid)["trials"]

    async def self_test_llamacpp(self, _params: rpc.Empty, _emit: object) -> rpc.SelfTestTrials:
        """Run tiny GGUF models on this node's CPU and on each GPU that its llama.cpp drives."""
        devices = self._node.replica.facts.devices
        names = {device.device_id: device.llamacpp_name for device in devices if device.llamacpp_name}
        return {"trials": await run_llamacpp_trials(names, {})}

    async def self_test_baseline(self, _params: rpc.Empty, _emit: object) -> rpc.SelfTestBaseline:
        """Describe this node's device and time stock mlx-lm on it."""
        baseline: rpc.SelfTestBaseline = await _run_job("--self-test-baseline", environment={})
        return {**baseline, "shares_models": self._node.options.share}

    def _check_ready(self) -> None:
        node = self._node
        if error := no_master_error(node):
            raise error
        if self._lock.locked():
            raise ConflictError("a self-test is already running", "exo runners")
        for instance in desired_instances(node.state):
            if instance.model_card.model_id.startswith(MODEL_PREFIX):
                hint = Hint(f"exo delete {instance.instance_id}", "if its node was stopped")
                raise ConflictError("a self-test is already running, or was cut off", hint)
        if not any(runs_on(engine, node.replica.facts) for engine in ("mlx", "llamacpp")):
            peers = [peer.facts for peer in node.state.nodes.values() if runs_on("mlx", peer.facts)]
            hints = [
                f"exo doctor --self-test --endpoint {quote(address)}" for peer in peers for address in peer.addresses
            ]
            message = "the self-test needs MLX or llama.cpp on the node that runs it"
            raise InfeasibleError(message, *hints[:1], backend_install_command())

    async def _run_trials(
        self, node_reports: Mapping[str, rpc.SelfTestNode], runner: TrialRunner, emit: rpc.Emit[rpc.ProgressEvent]
    ) -> None:
        """On each node, time stock mlx-lm and run each model. Then split the models across pairs of passing nodes."""
        passed_node_ids = list[str]()
        for node_id, report in node_reports.items():
            exclusion_reason = report["detail"]
            if exclusion_reason:
                continue
            text = f"{report['node']}: timing mlx-lm"
            if "mlx_cuda" in runner.facts[node_id].backends:
                text += ", which takes minutes if it must first compile GPU kernels"
            await emit({"type": "progress", "text": text})
            status = await self._time_and_test(node_id, report, runner)
            if status == "ok":  # With a failed node, a split could not tell a bad link from a bad node.
                passed_node_ids.append(node_id)
        for pair, model in plan_splits(passed_node_ids, runner.models):
            await runner.run(pair, model, "pipeline")
            await runner.run(pair, model, "tensor")
            if all(runner.facts[node_id].rdma for node_id in pair):
                await runner.run(pair, model, "tensor", "rdma")

    async def _time_and_test(self, node_id: str, item: rpc.SelfTestNode, runner: TrialRunner) -> rpc.SelfTestStatus:
        """Time stock mlx-lm on a node and run each model there. Update the node's `item`, and return its status."""
        try:
            baseline = await self._measure_baseline(node_id, runner.facts[node_id].backends)
        except ExoError as error:
            item["detail"] = f"cannot time mlx-lm: {await redact_message(error.message, self._node.state)}"
            speeds = {}  # The trials still run, without a speed to compare with.
        else:
            item["device"] = baseline["device"]
            item["libraries"] = baseline["libraries"]
            speeds = baseline["tokens_per_second"]
            is_peer = node_id != self._node.node_id
            if is_peer and not baseline.get("shares_models"):
                item["detail"] = "it cannot receive the models (--no-share); run the self-test there"
                return item["status"]
        statuses = {await runner.run((node_id,), model, baseline=speeds.get(model)) for model in runner.models}
        item["status"] = combine_statuses(statuses)
        return item["status"]

    async def _measure_baseline(self, node_id: str, backends: Sequence[str]) -> rpc.SelfTestBaseline:
        if node_id == self._node.node_id:
            return await self.self_test_baseline({}, None)
        seconds = _JOB_SECONDS
        if "mlx_cuda" in backends:
            seconds += MAX_COMPILE_SECONDS
        reply = await call_peer(self._node, peer_address(self._node, node_id), rpc.self_test_baseline(), seconds)
        if (baseline := sanitize_item(rpc.SelfTestBaseline, reply)) is None:
            raise FailedError("invalid response")
        return cast("rpc.SelfTestBaseline", baseline)


async def run_llamacpp_trials(names: Mapping[str, str], environment: Mapping[str, str]) -> list[rpc.SelfTestTrial]:
    """Compare each GPU's output with the CPU's. `names` maps device IDs to llama.cpp's names. Raises FailedError."""
    devices = [f"{device_id}={name}" for device_id, name in names.items()]
    with tempfile.TemporaryDirectory(prefix=MODEL_PREFIX) as folder:  # A cancelled job cannot clean up.
        job = _run_job("--self-test-llamacpp", folder, *devices, environment=environment, seconds=_LLAMACPP_SECONDS)
        return cast("list[rpc.SelfTestTrial]", await job)


def describe_nodes(node: RpcContext) -> dict[str, rpc.SelfTestNode]:
    """Build the report entries for this node, the other members, and the peers with an incompatible protocol.

    Every status starts as "skipped" and is updated once the node is tested. `detail` says why a node cannot take part.
    """
    items = dict[str, rpc.SelfTestNode]()
    this_node_first = sorted(node.state.nodes, key=lambda node_id: node_id != node.node_id)
    for node_id in this_node_first:
        facts = node.state.nodes[node_id].facts
        resources = format_count(facts.cores, "core"), format_bytes(facts.memory_bytes)
        default_backend = facts.backends[:1]  # This is empty if the node has no backend.
        items[node_id] = {
            "node": label_node(node_id),
            "status": "skipped",
            "detail": _explain_exclusion(node, node_id),
            "version": facts.version,
            "system": ", ".join((facts.platform, *default_backend, *resources)),
        }
    for node_id, protocol in node.refused_protocols.items():
        detail = f"it uses {describe_protocol(protocol)} and cannot join; install the same exo version everywhere"
        items.setdefault(node_id, {"node": label_node(node_id), "status": "skipped", "detail": detail})
    return items


def _explain_exclusion(node: RpcContext, node_id: str) -> str | None:
    """Return why a member cannot take part in the MLX trials that `node` runs, or None if it can."""
    facts = node.state.nodes[node_id].facts
    if facts.version != __version__:
        return f"it runs exo {facts.version}, not {__version__}; install the same version everywhere"
    if facts.is_client:
        return "it is a client"
    if not runs_on("mlx", facts):
        return "it has no MLX backend; run exo doctor there"
    if node_id in node.state.cordons:
        return "it is cordoned"
    this_node = node.state.nodes.get(node.node_id)
    if this_node and not runs_on("mlx", this_node.facts):
        return f"{label_node(node.node_id)} has no MLX to compute the reference; run the self-test there"
    if node_id != node.node_id and not node.options.share:
        return f"{label_node(node.node_id)} cannot send it the models (--no-share); run the self-test there"
    return None


def _blame_lost_node(node: rpc.SelfTestNode, trials: Sequence[rpc.SelfTestTrial]) -> None:
    """Mark a node that left the cluster as failed, and the trials that it could not finish as skipped."""
    node["status"] = "failed"
    node["detail"] = "it left the cluster during the test"
    for trial in trials:
        is_unfinished = trial["status"] != "ok" and "tokens_per_second" not in trial  # Speed is measured last.
        if node["node"] in trial["nodes"] and is_unfinished:
            trial["status"] = "skipped"
            trial["detail"] = f"{node['node']} left the cluster"


async def _run_job(*arguments: str, environment: Mapping[str, str], seconds: float = _JOB_SECONDS) -> Any:
    """Run a one-shot job of the runner program and return the JSON that it prints. Raises FailedError."""
    try:
        return await run_json_job(arguments, environment, seconds)
    except (OSError, ValueError) as error:
        raise FailedError(f"the self-test's process failed: {error}", "exo doctor") from error
