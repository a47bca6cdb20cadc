"""Detection of unfinished upgrades: a package that has changed under this node, and peers of another protocol."""

from collections.abc import Callable, Mapping

import trio

from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.messages import PROTOCOL_VERSION, describe_protocol
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.system.software.build import Package

PACKAGE_CHECK_SECONDS = 12.0
REINSTALL_SECONDS = 4.0
"""How long a change must last. Reinstalling the same build removes its files for a moment."""
PEER_CHECK_SECONDS = 3.0


async def watch_package(package: Package, board: ConditionBoard) -> None:
    """Report PACKAGE_CHANGED while the installed files are not those that this node started with."""
    previous_change: str | None = None
    while True:
        change = await trio.to_thread.run_sync(package.describe_change, abandon_on_cancel=True)
        if change and previous_change:  # Require two checks in a row, since a reinstall briefly removes the files.
            board.report("package", board.build(ConditionKind.PACKAGE_CHANGED, change))
        else:
            board.report("package")  # Reporting no conditions clears the previous report.
        needs_confirmation = change and not previous_change
        await trio.sleep(REINSTALL_SECONDS if needs_confirmation else PACKAGE_CHECK_SECONDS)
        previous_change = change


async def watch_peer_versions(
    board: ConditionBoard, protocols: Callable[[], Mapping[str, int]], names: Callable[[], Mapping[str, str]]
) -> None:
    """Report VERSION_MISMATCH for each current or lost member that uses another protocol version.

    `protocols()` has the versions of the refused peers, and `names()` the members' names, both by node ID.
    """
    while True:
        await trio.sleep(PEER_CHECK_SECONDS)
        conditions = []
        for node_id, protocol in protocols().items():
            if (name := names().get(node_id)) is not None:
                detail = f"it uses {describe_protocol(protocol)}, not {describe_protocol(PROTOCOL_VERSION)}"
                condition = board.build(ConditionKind.VERSION_MISMATCH, detail, node_id=node_id)
                conditions.append(copy_with(condition, {"host": name}))
        board.report("peer versions", *conditions)
