"""The RPC dispatch table."""

import trio

from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.benchmark import BenchmarkHandlers
from exo_cli.engine.rpc.handlers.cluster import DrainHandlers, LeadershipHandlers, MembershipHandlers
from exo_cli.engine.rpc.handlers.cluster_models import ClusterModelHandlers
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.logs import LogFileHandlers
from exo_cli.engine.rpc.handlers.model_info import ModelInfoHandlers
from exo_cli.engine.rpc.handlers.models import model_methods
from exo_cli.engine.rpc.handlers.secret_rotation import SecretRotationHandlers
from exo_cli.engine.rpc.handlers.speed import SpeedHandlers
from exo_cli.engine.rpc.handlers.status import EventLogHandlers, StatusHandlers
from exo_cli.engine.rpc.handlers.tasks import TaskHandlers
from exo_cli.engine.rpc.handlers.topology import TopologyHandlers
from exo_cli.engine.rpc.handlers.watch import WatchHandlers
from exo_cli.engine.rpc.server import RpcMethod


def build_method_table(node: RpcContext, nursery: trio.Nursery) -> dict[str, RpcMethod]:
    """Map each RPC method name to its handler. Work that outlives a client runs in `nursery`."""
    status, instances, generation, tasks = (
        StatusHandlers(node),
        InstanceHandlers(node),
        GenerationHandlers(node),
        TaskHandlers(node),
    )
    return {
        "status": status.status,
        "nodes": status.nodes,
        "node": status.show_node,
        "runners": status.runners,
        "instances": status.instances,
        "why": status.explain,
        "complete": status.complete,
        **EventLogHandlers(node).methods(),
        **LogFileHandlers(node).methods(),
        **model_methods(node),
        **ClusterModelHandlers(node).methods(),
        **tasks.methods(),
        **TopologyHandlers(node).methods(),
        **WatchHandlers(node, tasks.list_all).methods(),
        **DrainHandlers(node, instances).methods(),
        **LeadershipHandlers(node, instances).methods(),
        "model_info": ModelInfoHandlers(node).show,
        "measure_speed": SpeedHandlers(node).measure_speed,
        "place": instances.place,
        "delete": instances.delete,
        "forget": instances.forget_runner,
        "keep": instances.set_keep_alive,
        "restart": instances.restart,
        "chat": generation.chat,
        "embed": generation.embed,
        "image": generation.image,
        "bench": BenchmarkHandlers(node, generation).bench,
        **MembershipHandlers(node, nursery, instances).methods(),
        **SecretRotationHandlers(node, nursery).methods(),
    }
