"""Logs: what nodes and runners have printed, told by whichever node is asked.

The files stay where they are. The node that has one is looked at again and again, and says behind which place to go on:
so it may be away for a while, and nothing has to be kept there for who follows.
"""

from pathlib import Path
from typing import cast

import trio

from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.rpc.context import LogFileContext
from exo_cli.engine.rpc.handlers.status import runner_list
from exo_cli.engine.rpc.params import chosen, chosen_node, text
from exo_cli.engine.rpc.peers import address_of, answer_of
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.rpc.views import node_items
from exo_cli.engine.runner.supervisor import log_path
from exo_cli.engine.system.log_files import Place, lines_behind

LOST_SECONDS = 60.0
_HERE_SECONDS, _ELSEWHERE_SECONDS = 0.25, 1.0
_NODE = "node"


class Logs:
    """Methods about what was printed."""

    def __init__(self, node: LogFileContext) -> None:
        """The others are asked by this node."""
        self._node = node

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"runner_logs": self.runner_logs, "node_logs": self.node_logs, "own_lines": self.own_lines}

    async def runner_logs(self, params: Params, tell: Tell) -> Item:
        """`runner_id`, `lines`, `follow`; tells each of the last lines and, following, of those to come."""
        kept: list[Item] = [
            {"runner_id": path.stem, "node_id": self._node.node_id}
            for path in sorted(self._node.runner_log_dir.glob("*.log"))
        ]
        known = {str(item["runner_id"]): item for item in [*kept, *runner_list(self._node)]}
        wanted = text(params, "runner_id") or ""
        item = chosen(wanted, list(known.values()), ("runner_id",), "runner", "exo runners")
        return await self._tell_all(str(item["runner_id"]), str(item["node_id"]), params, tell)

    async def node_logs(self, params: Params, tell: Tell) -> Item:
        """`node_id` (or a name; else this node's), `lines`, `follow`; tells as `runner_logs`."""
        wanted = text(params, "node_id")
        if wanted is None:
            return await self._tell_all(_NODE, self._node.node_id, params, tell)
        item = chosen_node(wanted, node_items(self._node))
        return await self._tell_all(_NODE, str(item["node_id"]), params, tell)

    async def own_lines(self, params: Params, _tell: Tell) -> Item:
        """What this machine has: `of` is `node`, or the id of a runner; `place`, of the answer before; `whole`: also a
        line that has no end yet. The result has the `lines` behind it, and the `place` to go on from.
        """
        return await self._own(params)

    async def _own(self, params: Params) -> Item:
        before = _place(params.get("place"))
        path, whole = self._path(text(params, "of") or _NODE), bool(params.get("whole"))
        lines, place = await trio.to_thread.run_sync(lambda: lines_behind(path, before, whole=whole))
        return {"lines": lines, "place": place and list(place)}

    def _path(self, subject: str) -> Path:
        if subject == _NODE:
            return self._node.node_log_path
        # A name, and no way out of the folder.
        return log_path(self._node.runner_log_dir, Path(subject).name)

    async def _tell_all(self, subject: str, node_id: str, params: Params, tell: Tell) -> Item:
        count, follows = int(cast("int", params.get("lines", 50))), bool(params.get("follow"))
        asked: Params = {"of": subject, "whole": not follows}
        said = await self._look(node_id, asked)
        for line in _lines(said)[-count:] if count > 0 else ():
            await tell({"type": "line", "text": line})
        lost_at: float | None = None
        while follows:
            await trio.sleep(_HERE_SECONDS if node_id == self._node.node_id else _ELSEWHERE_SECONDS)
            try:
                said = await self._look(node_id, {**asked, "place": said.get("place")})
            except UnavailableError:
                lost_at = lost_at or trio.current_time()
                if trio.current_time() - lost_at > LOST_SECONDS:
                    raise
                continue
            lost_at = None
            for line in _lines(said):
                await tell({"type": "line", "text": line})
        return {}

    async def _look(self, node_id: str, params: Params) -> Item:
        """What the node says that has the file. Raises UnavailableError: it does not answer."""
        if node_id == self._node.node_id:
            return await self._own(params)
        try:
            return await answer_of(self._node, address_of(self._node, node_id), "own_lines", params)
        except UnavailableError as error:
            lost = f"node {node_id}, which has this log, cannot be reached: {error.message}"
            raise UnavailableError(lost, *error.hints) from None


def _place(given: object) -> Place | None:
    match given:
        case [int(inode), int(offset)] if offset >= 0:
            return Place(inode, offset)
        case _:
            return None


def _lines(said: Item) -> list[str]:
    """Another node may say anything."""
    lines = said.get("lines")
    return [each for each in cast("list[object]", lines) if isinstance(each, str)] if isinstance(lines, list) else []
