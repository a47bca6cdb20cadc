"""The lifetime of a node that a command has started on demand.

A connection that asks for work is a *user* until it closes, even while it is silent. A user keeps the node from exiting
and from being replaced. A connection that only observes does neither.

An instance is a *leftover* from the time that the node has no user until a request takes it. It only saves time: a
command's result must not depend on whether an earlier command ended four minutes ago or six.
"""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.model_specs import is_broken
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.rpc.server import RpcMethod, bind
from exo_cli.engine.system.node_environment import SETTINGS_ENV, STARTER_ENV

_POLL_SECONDS = 0.25
_QUIET_SECONDS = 0.5
_OBSERVER_METHODS = frozenset(
    method.name
    for method in (
        *(rpc.status, rpc.cluster, rpc.nodes, rpc.node, rpc.state, rpc.instances, rpc.runners, rpc.why, rpc.models),
        *(rpc.tasks, rpc.task, rpc.finished_tasks, rpc.events, rpc.watch, rpc.node_logs, rpc.runner_logs, rpc.complete),
    )
)


class Lifetime:
    """Sets `stop_requested` once an on-demand node has had no user for `idle_seconds`, or has nothing to keep.

    Attributes:
        is_on_demand: False for a node that was started by hand, or that a command has made to last.
        settings: The hashes of what the node was started with; see `client/on_demand.py`.
    """

    def __init__(
        self, idle_seconds: float, stop_requested: trio.Event, state: Callable[[], State], *, is_on_demand: bool
    ) -> None:
        self.is_on_demand = is_on_demand
        self.settings: dict[str, str] = json.loads(os.environ.get(SETTINGS_ENV, "{}"))
        self.leftover_ids = set[str]()
        self._idle_seconds = idle_seconds
        self._stop_requested = stop_requested
        self._state = state
        self._starter_pid = os.environ.get(STARTER_ENV)
        self._users = set[object]()
        self._n_calls = 0
        self._used_at: float | None = None

    @property
    def item(self) -> rpc.TemporaryNode | None:
        """When the node exits."""
        if not self.is_on_demand:
            return None
        exits_in_seconds = None
        if not self._users and self._used_at is not None:
            exits_in_seconds = max(0.0, round(self._used_at + self._idle_seconds - trio.current_time(), 1))
        return {"idle_timeout_seconds": self._idle_seconds, "exits_in_seconds": exits_in_seconds}

    async def wait_until_quiet(self) -> None:
        """Wait until the caller's has been the only running call for a while. A command makes several in a row."""
        quiet_since = trio.current_time()
        while len(self._users) > 1 and trio.current_time() - quiet_since < _QUIET_SECONDS:
            await trio.sleep(_QUIET_SECONDS / 10)
            if self._n_calls > 1:
                quiet_since = trio.current_time()

    async def run(self) -> None:
        while self.is_on_demand:
            self._stop_if_unneeded()
            await trio.sleep(_POLL_SECONDS)

    @contextmanager
    def open_session(self, methods: dict[str, RpcMethod]) -> Iterator[dict[str, RpcMethod]]:
        """Yield the methods of one connection, which add it to the users."""
        session = object()
        methods = methods | bind(rpc.claim, partial(self._claim, session))
        work = {name: method for name, method in methods.items() if name not in _OBSERVER_METHODS and self.is_on_demand}
        try:
            yield methods | {name: partial(self._serve_user, session, method) for name, method in work.items()}
        finally:
            if session in self._users:
                self._users.remove(session)
                self._used_at = trio.current_time()
                if self.is_on_demand and not self._users:
                    self.leftover_ids = set(self._state().instances)
                self._stop_if_unneeded()

    async def _serve_user(
        self, session: object, method: RpcMethod, params: JsonObject, emit: rpc.Emit[JsonObject]
    ) -> JsonObject:
        self._users.add(session)
        self._n_calls += 1
        try:
            return await method(params, emit)
        finally:
            self._n_calls -= 1

    async def _claim(self, session: object, params: rpc.ClaimParams, _emit: object) -> rpc.Claim:
        if params.get("replace") and self.is_on_demand and self._users == {session}:
            self._stop_requested.set()
        return {"is_stopping": self._stop_requested.is_set()}

    def _stop_if_unneeded(self) -> None:
        if self.is_on_demand and not self._users and not self._is_needed():
            self._stop_requested.set()

    def _is_needed(self) -> bool:
        """Return whether a node without users should stay."""
        if self._used_at is None:  # The command that started it is about to connect, unless it has died.
            return self._starter_pid == str(os.getppid())
        if trio.current_time() - self._used_at >= self._idle_seconds:
            return False
        # Exiting ends the download or load of an interrupted command. A failed model stays, to be looked into.
        state = self._state()
        instances = [each for each in state.instances.values() if not each.is_adopted]
        return bool(instances) and all(is_serving(state, each) or is_broken(state, each) for each in instances)
