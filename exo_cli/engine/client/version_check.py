"""The rule that a client talks only to a node of its own version.

Only the version number counts. Hashing the source would slow down every command, so the node itself notices another
build with the same number: it reports `package_changed`, and rejects any method or keyword that it does not know.
"""

from exo_cli import __version__
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.protocol import rpc

VERSION_MISMATCH = "version_mismatch"
"""The error's code."""
UPGRADE_METHODS = frozenset(
    method.name for method in (rpc.status, rpc.stop, rpc.claim, rpc.keep_node, rpc.restart_node, rpc.reconfigure_node)
)
"""The methods that reach a node of any version, since an upgrade needs them. Their messages must stay compatible."""


def require_same_version(endpoint: Endpoint, hello: rpc.Hello, method_name: str = "") -> None:
    """Raise ConflictError if the node that sent `hello` has another version, unless an upgrade needs the method."""
    node_version = str(hello.get("version"))
    if node_version == __version__ or method_name in UPGRADE_METHODS:
        return
    subject = "the node" if endpoint.source is None and endpoint.socket_path else f"the node at {endpoint}"
    raise ConflictError(
        f"{subject} runs exo {node_version[:64]}, but this program runs {__version__}",
        *_list_remedies(endpoint, hello),
        code=VERSION_MISMATCH,
        details={"node_version": node_version, "client_version": __version__},
    )


def _list_remedies(endpoint: Endpoint, hello: rpc.Hello) -> list[Hint]:
    is_remote = endpoint.socket_path is None
    option = f" --endpoint {quote(endpoint.address)}" if is_remote or endpoint.source else ""
    command = f"exo node stop{option}" if "on_demand" in hello else f"exo node restart{option}"
    if _is_newer(str(hello.get("version"))):
        upgrade = Hint.advice("upgrade exo here; if you already have, start this program again")
        return [upgrade] if is_remote else [upgrade, Hint(command, "if you have gone back to this version")]
    if is_remote:
        return [Hint(command, "after upgrading exo on that machine")]
    if "on_demand" in hello:
        return [Hint(command, "also ends any chat, batch or server that uses the node")]
    return [Hint(command)]


def _is_newer(node_version: str) -> bool:
    from packaging.version import InvalidVersion, Version  # This import would slow down every command's start.

    try:
        return Version(node_version) > Version(__version__)
    except InvalidVersion:
        return False
