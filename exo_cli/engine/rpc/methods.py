"""The RPC dispatch table."""

import trio

from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.cluster import Draining, Joining, Ruling
from exo_cli.engine.rpc.handlers.cluster_models import Everywhere
from exo_cli.engine.rpc.handlers.generate import Talks
from exo_cli.engine.rpc.handlers.instances import Wishes
from exo_cli.engine.rpc.handlers.logs import Logs
from exo_cli.engine.rpc.handlers.models import of_models
from exo_cli.engine.rpc.handlers.secret_rotation import Rotating
from exo_cli.engine.rpc.handlers.status import OfLog, Reads
from exo_cli.engine.rpc.handlers.tasks import Tasks
from exo_cli.engine.rpc.handlers.watch import Watching
from exo_cli.engine.rpc.server import Method


def methods(node: RpcContext, nursery: trio.Nursery) -> dict[str, Method]:
    """Map each RPC method name to its handler. Work that outlives a client runs in `nursery`."""
    status, instances, generation, tasks = Reads(node), Wishes(node), Talks(node), Tasks(node)
    return {
        "status": status.status,
        "nodes": status.nodes,
        "node": status.node_item,
        "runners": status.runners,
        "instances": status.instances,
        "why": status.why,
        "complete": status.complete,
        **OfLog(node).methods(),
        **Logs(node).methods(),
        **of_models(node),
        **Everywhere(node).methods(),
        **tasks.methods(),
        **Watching(node, tasks.everywhere).methods(),
        **Draining(node, instances).methods(),
        **Ruling(node, instances).methods(),
        "place": instances.place,
        "delete": instances.delete,
        "forget": instances.forget,
        "keep": instances.keep,
        "restart": instances.restart,
        "chat": generation.chat,
        "image": generation.image,
        **Joining(node, nursery, instances).methods(),
        **Rotating(node, nursery).methods(),
    }
