"""RPC handlers for the raw state and the event stream."""

import json
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial

import trio

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.event_cursor import EventCursor, parse_cursor
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.log.contract import EventLog
from exo_cli.engine.log.feed import EventFeed, get_head, locate_time
from exo_cli.engine.rpc.context import RpcContext

_CATCH_UP_SECONDS = 3.0


class EventLogHandlers:
    """Handlers that expose the raw state and event log."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def state(self, _params: rpc.Empty, _emit: object) -> rpc.StateResult:
        """Return the committed state in the snapshot format of a log segment header."""
        state = self._node.state
        return {"revision": state.index, "cursor": str(get_head(state)), "item": state.dump()}

    async def events(self, params: rpc.EventsParams, emit: rpc.Emit[rpc.RecordEvent]) -> rpc.Revision:
        """Emit `begun`, then a `record` event for each later committed record that matches; `follow` awaits more."""
        given = parse_cursor(params.get("cursor") or "")
        if given is None and "cursor" in params:
            raise UsageError("cursor must have the form INDEX:TERM:CLUSTER_ID")
        after = params.get("after")
        if after is not None and after < -1:
            raise UsageError("after must be a record index or -1")
        after_time = _parse_time(params.get("after_time"))
        now = self._node.now().at

        is_ahead = False
        if given is not None:
            cursor, warning = given, None
            with trio.move_on_after(_CATCH_UP_SECONDS):  # The cursor may come from a node that is slightly ahead.
                await self._wait_for_index(cursor.last_index)
        else:
            if after is not None and after > self._node.state.index:
                is_ahead = True
                warning = f"record {after} does not exist yet: this node's log ends at {self._node.state.index}"
                await emit({"type": "begun", "after": after, "warning": warning})
                if not params.get("follow"):
                    return {"revision": after}
                await self._wait_for_index(after)
            cursor, warning = await self._node.read_log(partial(_find_start, params, after_time, now))
        feed = await self._node.read_log(partial(EventFeed, cursor))
        if not is_ahead:
            begun: rpc.RecordEvent = {"type": "begun", "after": cursor.last_index, "cursor": str(cursor)}
            await emit({**begun, "warning": warning} if warning else begun)
        awaited_time = after_time if after_time is not None and after_time > now else None
        return await self._stream(feed, params, awaited_time, emit)

    async def _stream(
        self, feed: EventFeed, params: rpc.EventsParams, awaited_time: datetime | None, emit: rpc.Emit[rpc.RecordEvent]
    ) -> rpc.Revision:
        """Emit a feed's records of the requested types, from the first that is later than any `awaited_time`."""
        types = params.get("types")
        cursor = feed.cursor
        while True:
            records = await self._node.read_log(feed.read)
            for record in records:
                if awaited_time is not None and record.at > awaited_time:
                    awaited_time = None
                if awaited_time is None and (not types or record.event.type in types):
                    item = json.loads(encode_record(record))
                    del item["crc"]
                    cursor = EventCursor(record.index, record.term, feed.cursor.cluster_id)
                    await emit({"type": "record", "record": item, "cursor": str(cursor)})
            if records and cursor != feed.cursor:  # A client that reconnects must not fall behind the retained log.
                cursor = feed.cursor
                await emit({"type": "skipped", "cursor": str(cursor)})
            if records:
                continue
            if not params.get("follow"):
                return {"revision": cursor.last_index}
            is_current = feed.cursor == get_head(self._node.state)  # The state may have changed during the read.
            await self._node.wait_changed(1.0 if is_current else 0.05)

    async def _wait_for_index(self, index: int) -> None:
        while self._node.state.index < index:
            await self._node.wait_changed(1.0)


def _parse_time(text: str | None) -> datetime | None:
    """Parse the parameter `after_time`. Raises UsageError."""
    if text is None:
        return None
    with suppress(ValueError):
        at = datetime.fromisoformat(text)
        if at.tzinfo is not None:
            return at
    raise UsageError("after_time must be an RFC 3339 time with an offset")


def _find_start(
    params: rpc.EventsParams, after_time: datetime | None, now: datetime, log: EventLog, head: EventCursor
) -> tuple[EventCursor, str | None]:
    """Return the cursor for a request without one, and a warning if its index or time is ambiguous."""
    after = params.get("after")
    if after is None and after_time is not None:
        since = after_time + timedelta(microseconds=1) if after_time < now else after_time
        boundary = locate_time(log, since, now)
        index = log.first_index - 1 if boundary.last_index is None else boundary.last_index
        if index >= head.last_index:
            return head, boundary.doubt
        term = log.term_at(index)
        return EventCursor(index, head.term if term is None else term, head.cluster_id), boundary.doubt
    if after is None:
        if not params.get("whole"):
            return head, None
        after = log.first_index - 1
    elif "term" in params:
        return EventCursor(after, params["term"], head.cluster_id), None

    term = log.term_at(after)
    if term is None:  # The feed refuses a record that is not in the log, unless it is the head.
        term = head.term
    warning = None
    old_head = log.header.adopted_from or {}
    if log.first_index <= after <= old_head.get("index", -1) and log.term_at(old_head["index"]) != old_head.get("term"):
        warning = f"record {after} may have been replaced after a partition; pass its cursor instead, which can tell"
    return EventCursor(after, term, head.cluster_id), warning
