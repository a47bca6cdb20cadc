"""RPC handlers that read and follow node and runner log files anywhere in the cluster.

The node that owns a file is polled with a cursor, so it keeps no per-client state and may be briefly unreachable.
"""

from pathlib import Path
from typing import cast

import trio

from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import runner_item, runner_items
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.names import match_runners, resolve_model_name, resolve_node
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.peers import call_peer, peer_address
from exo_cli.engine.runner.supervisor import log_path
from exo_cli.engine.system.filesystem.log_files import LogCursor, read_lines_after

UNREACHABLE_TIMEOUT_SECONDS = 60.0
_LOCAL_POLL_SECONDS, _REMOTE_POLL_SECONDS = 0.25, 1.0
_NODE_SUBJECT = "node"


class LogFileHandlers:
    """Handlers for node and runner log output."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def runner_logs(self, params: rpc.LogParams, emit: rpc.Emit[rpc.LogEvent]) -> rpc.Empty:
        """Emit the last `lines` log lines of `runner_id`; with `follow`, keep emitting new lines.

        `runner_id` may also name a model, an instance or a node. Among the ranks of an instance, the first with an
        error is chosen, else rank 0; a `selected` event names it.
        """
        query = await resolve_model_name(self._node, params.get("runner_id") or "")
        matches = match_runners(query, self._node.state, self._list_runners())
        # A runner ID is INSTANCE-RANK, so sorting by ID puts rank 0 before the other ranks.
        selected, *others = sorted(matches, key=lambda match: (not match.get("error"), match["runner_id"]))
        if others:
            other_ids = [other["runner_id"] for other in others]
            await emit({"type": "selected", "runner_id": selected["runner_id"], "others": other_ids})
        node_id = selected["node_id"] or self._node.node_id  # A runner that is known only by its log file has no node.
        return await self._stream_lines(selected["runner_id"], node_id, params, emit)

    def _list_runners(self) -> list[rpc.Runner]:
        """Return the cluster's runners, and the former ones whose log files are still on this node."""
        log_files = sorted(self._node.runner_log_dir.glob("*.log"))
        runners = {file.stem: runner_item(State(), file.stem, instance=None) for file in log_files}
        runners |= {item["runner_id"]: item for item in runner_items(self._node.state)}
        return list(runners.values())

    async def node_logs(self, params: rpc.LogParams, emit: rpc.Emit[rpc.LogEvent]) -> rpc.Empty:
        """Emit the log of `node_id` (ID or name; default: this node), like `runner_logs`."""
        query = params.get("node_id")
        if query is None:
            return await self._stream_lines(_NODE_SUBJECT, self._node.node_id, params, emit)
        item = resolve_node(query, node_items(self._node))
        return await self._stream_lines(_NODE_SUBJECT, item["node_id"], params, emit)

    async def local_lines(self, params: rpc.LogPageParams, _emit: object) -> rpc.LogPage:
        """Return the lines of a log file on this node, and the cursor for the next call.

        In `params`, `of` selects the log (a runner ID or "node") and `place` is the cursor to start from. `whole` asks
        for all of the text, including a partial last line that has no newline yet.
        """
        cursor = _parse_cursor(params.get("place"))
        path = self._log_path(params.get("of") or _NODE_SUBJECT)
        include_partial = bool(params.get("whole"))
        lines, next_cursor = await trio.to_thread.run_sync(
            lambda: read_lines_after(path, cursor, include_partial=include_partial)
        )
        return {"lines": lines, "place": list(next_cursor) if next_cursor else None}

    def _log_path(self, subject: str) -> Path:
        if subject == _NODE_SUBJECT:
            return self._node.node_log_path
        # Use only the base name, to prevent path traversal.
        return log_path(self._node.runner_log_dir, Path(subject).name)

    async def _stream_lines(
        self, subject: str, node_id: str, params: rpc.LogParams, emit: rpc.Emit[rpc.LogEvent]
    ) -> rpc.Empty:
        """Emit the last lines of the log of `subject`, which is a runner ID or "node". With `follow`, keep polling.

        Polling tolerates an unreachable node for `UNREACHABLE_TIMEOUT_SECONDS`, and then raises UnavailableError.
        """
        count = params.get("lines", 50)
        follow = params.get("follow")
        include_unfinished_line = not follow  # With `follow`, a later poll gets that line once it is complete.
        request: rpc.LogPageParams = {"of": subject, "whole": include_unfinished_line}
        response = await self._fetch_lines(node_id, request)
        tail = _extract_lines(response)[-count:] if count > 0 else []
        for line in tail:
            await emit({"type": "line", "text": line})
        unreachable_since: float | None = None
        while follow:
            await trio.sleep(_LOCAL_POLL_SECONDS if node_id == self._node.node_id else _REMOTE_POLL_SECONDS)
            try:
                file_cursor = response.get("place")
                response = await self._fetch_lines(node_id, {**request, "place": file_cursor})
            except UnavailableError:
                unreachable_since = unreachable_since or trio.current_time()
                if trio.current_time() - unreachable_since > UNREACHABLE_TIMEOUT_SECONDS:
                    raise
                continue
            unreachable_since = None
            for line in _extract_lines(response):
                await emit({"type": "line", "text": line})
        return {}

    async def _fetch_lines(self, node_id: str, params: rpc.LogPageParams) -> rpc.LogPage:
        """Read log lines from the node that owns the file. Raises UnavailableError if it is unreachable."""
        if node_id == self._node.node_id:
            return await self.local_lines(params, None)
        try:
            return await call_peer(self._node, peer_address(self._node, node_id), rpc.log_page(**params))
        except UnavailableError as error:
            message = f"cannot reach node {node_id}, which stores this log: {error.message}"
            raise UnavailableError(message, *error.hints) from None


def _parse_cursor(value: object) -> LogCursor | None:
    match value:
        case [int(inode), int(offset)] if offset >= 0:
            return LogCursor(inode, offset)
        case _:
            return None


def _extract_lines(response: rpc.LogPage) -> list[str]:
    """Return the string entries of `lines` from an untrusted peer response."""
    lines = cast("object", response.get("lines"))
    if not isinstance(lines, list):
        return []
    return [line for line in lines if isinstance(line, str)]
