"""The table of what a node answers."""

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
    """The table: every method by the name that clients ask for it. What outlives its client runs in the nursery."""
    reads, wishes, talks, tasks = Reads(node), Wishes(node), Talks(node), Tasks(node)
    return {
        "status": reads.status,
        "nodes": reads.nodes,
        "node": reads.node_item,
        "runners": reads.runners,
        "instances": reads.instances,
        "why": reads.why,
        "complete": reads.complete,
        **OfLog(node).methods(),
        **Logs(node).methods(),
        **of_models(node),
        **Everywhere(node).methods(),
        **tasks.methods(),
        **Watching(node, tasks.everywhere).methods(),
        **Draining(node, wishes).methods(),
        **Ruling(node, wishes).methods(),
        "place": wishes.place,
        "delete": wishes.delete,
        "forget": wishes.forget,
        "keep": wishes.keep,
        "restart": wishes.restart,
        "chat": talks.chat,
        "image": talks.image,
        **Joining(node, nursery, wishes).methods(),
        **Rotating(node, nursery).methods(),
    }
