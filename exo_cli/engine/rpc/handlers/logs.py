"""RPC handlers that read and follow node and runner log files anywhere in the cluster.

The node that owns a file is polled with a cursor, so it keeps no per-client state and may be briefly unreachable.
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
    """Handlers for node and runner log output."""

    def __init__(self, node: LogFileContext) -> None:
        self._node = node

    def methods(self) -> dict[str, Method]:
        return {"runner_logs": self.runner_logs, "node_logs": self.node_logs, "own_lines": self.own_lines}

    async def runner_logs(self, params: Params, tell: Tell) -> Item:
        """Emit the last `lines` log lines of `runner_id`; with `follow`, keep emitting new lines."""
        on_disk: list[Item] = [
            {"runner_id": path.stem, "node_id": self._node.node_id}
            for path in sorted(self._node.runner_log_dir.glob("*.log"))
        ]
        runners = {str(item["runner_id"]): item for item in [*on_disk, *runner_list(self._node)]}
        query = text(params, "runner_id") or ""
        item = chosen(query, list(runners.values()), ("runner_id",), "runner", "exo runners")
        return await self._tell_all(str(item["runner_id"]), str(item["node_id"]), params, tell)

    async def node_logs(self, params: Params, tell: Tell) -> Item:
        """Emit the log of `node_id` (ID or name; default: this node), like `runner_logs`."""
        query = text(params, "node_id")
        if query is None:
            return await self._tell_all(_NODE, self._node.node_id, params, tell)
        item = chosen_node(query, node_items(self._node))
        return await self._tell_all(_NODE, str(item["node_id"]), params, tell)

    async def own_lines(self, params: Params, _tell: Tell) -> Item:
        """Read a local log file and return its new `lines` and the next cursor (`place`).

        Params:
            of: `node` or a runner ID.
            place: the cursor from the previous response.
            whole: include an unterminated last line.
        """
        return await self._own(params)

    async def _own(self, params: Params) -> Item:
        cursor = _place(params.get("place"))
        path, include_partial = self._path(text(params, "of") or _NODE), bool(params.get("whole"))
        lines, next_cursor = await trio.to_thread.run_sync(lambda: lines_behind(path, cursor, whole=include_partial))
        return {"lines": lines, "place": next_cursor and list(next_cursor)}

    def _path(self, subject: str) -> Path:
        if subject == _NODE:
            return self._node.node_log_path
        # Use only the base name, to prevent path traversal.
        return log_path(self._node.runner_log_dir, Path(subject).name)

    async def _tell_all(self, subject: str, node_id: str, params: Params, tell: Tell) -> Item:
        count, follow = int(cast("int", params.get("lines", 50))), bool(params.get("follow"))
        request: Params = {"of": subject, "whole": not follow}
        response = await self._look(node_id, request)
        for line in _lines(response)[-count:] if count > 0 else ():
            await tell({"type": "line", "text": line})
        unreachable_since: float | None = None
        while follow:
            await trio.sleep(_HERE_SECONDS if node_id == self._node.node_id else _ELSEWHERE_SECONDS)
            try:
                response = await self._look(node_id, {**request, "place": response.get("place")})
            except UnavailableError:
                unreachable_since = unreachable_since or trio.current_time()
                if trio.current_time() - unreachable_since > LOST_SECONDS:
                    raise
                continue
            unreachable_since = None
            for line in _lines(response):
                await tell({"type": "line", "text": line})
        return {}

    async def _look(self, node_id: str, params: Params) -> Item:
        """Read log lines from the node that owns the file. Raises UnavailableError if it is unreachable."""
        if node_id == self._node.node_id:
            return await self._own(params)
        try:
            return await answer_of(self._node, address_of(self._node, node_id), "own_lines", params)
        except UnavailableError as error:
            message = f"cannot reach node {node_id}, which stores this log: {error.message}"
            raise UnavailableError(message, *error.hints) from None


def _place(given: object) -> Place | None:
    match given:
        case [int(inode), int(offset)] if offset >= 0:
            return Place(inode, offset)
        case _:
            return None


def _lines(said: Item) -> list[str]:
    """Return the string entries of `lines` from an untrusted peer response."""
    lines = said.get("lines")
    return [line for line in cast("list[object]", lines) if isinstance(line, str)] if isinstance(lines, list) else []
