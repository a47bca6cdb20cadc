"""The one definition of the RPC API, shared by handlers, clients and `exo schema`.

`client.call(rpc.node(node_id="desk"))["item"]["name"]` is checked by mypy from end to end. At run time, requests and
results are plain dicts, and this package imports only the standard library.
"""

from exo_cli.engine.core.protocol.rpc.items import *  # noqa: F403
from exo_cli.engine.core.protocol.rpc.methods import *  # noqa: F403
