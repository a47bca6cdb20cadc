"""The RPC dispatch table."""

from functools import partial

import trio

from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.apply import ApplyHandlers
from exo_cli.engine.rpc.handlers.benchmark import BenchmarkHandlers
from exo_cli.engine.rpc.handlers.cluster import DrainHandlers, LeadershipHandlers, MembershipHandlers
from exo_cli.engine.rpc.handlers.cluster_models import ClusterModelHandlers
from exo_cli.engine.rpc.handlers.completion import CompletionHandlers
from exo_cli.engine.rpc.handlers.ensure import EnsureHandlers
from exo_cli.engine.rpc.handlers.event_log import EventLogHandlers
from exo_cli.engine.rpc.handlers.finished_tasks import FinishedTaskHandlers
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.logs import LogFileHandlers
from exo_cli.engine.rpc.handlers.model_info import ModelInfoHandlers
from exo_cli.engine.rpc.handlers.models import model_methods
from exo_cli.engine.rpc.handlers.restart import RestartHandlers
from exo_cli.engine.rpc.handlers.secret_rotation import SecretRotationHandlers
from exo_cli.engine.rpc.handlers.self_test import SelfTestHandlers
from exo_cli.engine.rpc.handlers.speed import SpeedHandlers
from exo_cli.engine.rpc.handlers.status import StatusHandlers
from exo_cli.engine.rpc.handlers.tasks import TaskHandlers
from exo_cli.engine.rpc.handlers.topology import TopologyHandlers
from exo_cli.engine.rpc.handlers.tune import TuneHandlers
from exo_cli.engine.rpc.handlers.watch import WatchHandlers
from exo_cli.engine.rpc.server import RpcMethod, bind
from exo_cli.engine.rpc.weights import check_local_weights


def build_method_table(node: RpcContext, nursery: trio.Nursery) -> dict[str, RpcMethod]:
    """Map each RPC method name to its handler. Work that outlives a client runs in `nursery`."""
    status = StatusHandlers(node)
    instances = InstanceHandlers(node)
    generation = GenerationHandlers(node)
    event_log = EventLogHandlers(node)
    logs = LogFileHandlers(node)
    tasks = TaskHandlers(node)
    topology = TopologyHandlers(node)
    watches = WatchHandlers(node, tasks.list_all)
    drains = DrainHandlers(node, instances)
    membership = MembershipHandlers(node, nursery, instances)
    rotation = SecretRotationHandlers(node, nursery)
    self_test = SelfTestHandlers(node)
    restarts = RestartHandlers(node)
    secret_methods: dict[str, RpcMethod] = {}
    if node.has_cluster_secret:  # On any other node, these methods would create one, and so open the network.
        secret_methods = bind(rpc.prepare_secret, rotation.prepare) | bind(rpc.commit_secret, rotation.commit)
    return {
        **bind(rpc.status, status.status),
        **bind(rpc.nodes, status.nodes),
        **bind(rpc.node, status.show_node),
        **bind(rpc.runners, status.runners),
        **bind(rpc.instances, status.instances),
        **bind(rpc.identify_model, status.identify_model),
        **bind(rpc.why, status.explain),
        **bind(rpc.complete, CompletionHandlers(node).complete),
        **bind(rpc.state, event_log.state),
        **bind(rpc.events, event_log.events),
        **bind(rpc.watch, watches.watch),
        **bind(rpc.wait, watches.wait),
        **bind(rpc.node_logs, logs.node_logs),
        **bind(rpc.runner_logs, logs.runner_logs),
        **bind(rpc.log_page, logs.local_lines),
        **bind(rpc.place, instances.place),
        **bind(rpc.ensure, EnsureHandlers(node, generation.router).ensure),
        **bind(rpc.apply, ApplyHandlers(node).apply),
        **bind(rpc.placement_file, ApplyHandlers(node).placement_file),
        **bind(rpc.revisions, ApplyHandlers(node).revisions),
        **bind(rpc.delete, instances.delete),
        **bind(rpc.forget, instances.forget_runner),
        **bind(rpc.set_keep_alive, instances.set_keep_alive),
        **bind(rpc.restart, instances.restart),
        **bind(rpc.check_weights, partial(check_local_weights, node)),
        **bind(rpc.chat, generation.chat),
        **bind(rpc.embed, generation.embed),
        **bind(rpc.image, generation.image),
        **bind(rpc.bench, BenchmarkHandlers(node, generation).bench),
        **bind(rpc.tune, TuneHandlers(node, generation).tune),
        **bind(rpc.tasks, tasks.list_all),
        **bind(rpc.local_tasks, tasks.list_local),
        **bind(rpc.finished_tasks, FinishedTaskHandlers(node).list_finished),
        **bind(rpc.task, tasks.show),
        **bind(rpc.cancel_task, tasks.cancel),
        **bind(rpc.topology, topology.topology),
        **bind(rpc.measure_links, topology.measure_links),
        **bind(rpc.measure_speed, SpeedHandlers(node).measure_speed),
        **bind(rpc.self_test, self_test.self_test),
        **bind(rpc.self_test_baseline, self_test.self_test_baseline),
        **bind(rpc.self_test_llamacpp, self_test.self_test_llamacpp),
        **bind(rpc.drain, drains.drain),
        **bind(rpc.uncordon, drains.uncordon),
        **bind(rpc.promote, LeadershipHandlers(node, instances).promote),
        **bind(rpc.cluster, membership.cluster),
        **bind(rpc.invite, membership.invite),
        **bind(rpc.dismiss, membership.dismiss),
        **bind(rpc.stop_voting, membership.stop_voting),
        **bind(rpc.stop, membership.stop),
        **bind(rpc.keep_node, restarts.keep),
        **bind(rpc.restart_node, restarts.restart),
        **bind(rpc.reconfigure_node, restarts.reconfigure),
        **bind(rpc.rotate, rotation.rotate),
        **bind(rpc.cluster_models, ClusterModelHandlers(node).cluster_models),
        **bind(rpc.model_info, ModelInfoHandlers(node).show),
        **model_methods(node, SpeedHandlers(node).measure_cluster, instances.forget_model),
        **secret_methods,
    }
