"""The lifetime of a solo node: the temporary node that a command starts when none is running.

A connection that asks for work is a *user* until it closes, even while it is silent. A user keeps the node from exiting
and from being replaced. A connection that only observes does neither.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.rpc.server import RpcMethod, bind
from exo_cli.engine.system.node_environment import FINGERPRINT_ENV, STARTER_ENV

_POLL_SECONDS = 0.25
_OBSERVER_METHODS = frozenset(
    method.name
    for method in (
        *(rpc.status, rpc.cluster, rpc.nodes, rpc.node, rpc.state, rpc.instances, rpc.runners, rpc.why, rpc.models),
        *(rpc.tasks, rpc.task, rpc.finished_tasks, rpc.events, rpc.watch, rpc.node_logs, rpc.runner_logs, rpc.complete),
    )
)
_LASTING_METHODS = frozenset(method.name for method in (rpc.place, rpc.apply, rpc.tune, rpc.drain))
"""The methods whose result a user expects to outlast the node."""


class SoloLifetime:
    """Sets `stop_requested` once the node has had no user for `idle_seconds`, or has no model worth keeping."""

    def __init__(
        self,
        idle_seconds: float,
        stop_requested: trio.Event,
        state: Callable[[], State],
        has_package_changed: Callable[[], bool],
    ) -> None:
        self._idle_seconds = idle_seconds
        self._stop_requested = stop_requested
        self._state = state
        self._has_package_changed = has_package_changed
        self.fingerprint = os.environ.get(FINGERPRINT_ENV, "")
        self._starter_pid = os.environ.get(STARTER_ENV)
        self._users = set[object]()
        self._claimants = set[object]()
        self._used_at: float | None = None

    @property
    def item(self) -> rpc.TemporaryNode:
        """When the node exits."""
        exits_in_seconds = None
        if not self._users and self._used_at is not None:
            exits_in_seconds = max(0.0, round(self._used_at + self._idle_seconds - trio.current_time(), 1))
        return {"idle_timeout_seconds": self._idle_seconds, "exits_in_seconds": exits_in_seconds}

    async def run(self) -> None:
        while True:
            await trio.sleep(_POLL_SECONDS)
            self._stop_if_unneeded()

    @contextmanager
    def open_session(self, methods: dict[str, RpcMethod]) -> Iterator[dict[str, RpcMethod]]:
        """Yield the methods of one connection, which add it to the users."""
        session = object()
        methods = methods | bind(rpc.claim, partial(self._claim, session))
        work = {name: method for name, method in methods.items() if name not in _OBSERVER_METHODS}
        try:
            yield methods | {name: partial(self._serve_user, session, name, method) for name, method in work.items()}
        finally:
            self._claimants.discard(session)
            if session in self._users:
                self._users.remove(session)
                self._used_at = trio.current_time()
                self._stop_if_unneeded()

    async def _serve_user(
        self, session: object, name: str, method: RpcMethod, params: JsonObject, emit: rpc.Emit[JsonObject]
    ) -> JsonObject:
        is_lasting = name in _LASTING_METHODS and not (params.get("again") or params.get("dry_run"))
        if is_lasting and not self._claimants:  # Beside a running command, a change lasts as long as that needs it.
            raise UnavailableError(
                "only a temporary node is running, which would lose this change when it exits",
                Hint("exo node start --detach", "replaces it"),
            )
        self._users.add(session)
        return await method(params, emit)

    async def _claim(self, session: object, params: rpc.ClaimParams, _emit: object) -> rpc.Claim:
        fingerprint = params.get("fingerprint")
        is_outdated = fingerprint is not None and (fingerprint != self.fingerprint or self._has_package_changed())
        if is_outdated and self._users == {session}:
            self._stop_requested.set()
        self._claimants.add(session)
        return {"is_outdated": is_outdated, "is_stopping": self._stop_requested.is_set()}

    def _stop_if_unneeded(self) -> None:
        if not self._users and not self._is_needed():
            self._stop_requested.set()

    def _is_needed(self) -> bool:
        """Return whether a node without users should stay."""
        if self._used_at is None:  # The command that started it is about to connect, unless it has died.
            return self._starter_pid == str(os.getppid())
        if trio.current_time() - self._used_at >= self._idle_seconds:
            return False
        # Exiting also ends the download or load of an interrupted command, and clears a failed model for the next.
        state = self._state()
        return bool(state.instances) and all(is_serving(state, instance) for instance in state.instances.values())
