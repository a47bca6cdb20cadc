"""The lifetime of a solo node: the temporary node that a command starts when none is running.

A connection that asks for work is a *user* until it closes, even while it is silent. A user keeps the node from exiting
and from being replaced. A connection that only observes does neither.

An instance is a *leftover* if nobody has used it since the node last had no user. It only saves time: a command's
choice of model must not depend on whether an earlier command ended four minutes ago or six.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial

import trio

from exo_cli.engine.core.errors import ConflictError, UnavailableError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement.eligibility import idle_since
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.rpc.server import RpcMethod, bind, discard_event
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
_PLACING_METHODS = frozenset(method.name for method in (rpc.place, rpc.ensure, rpc.chat, rpc.embed, rpc.image))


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
        self._last_uses = dict[str, datetime | None]()  # Of each instance, when the node last had no user.

    @property
    def item(self) -> rpc.TemporaryNode:
        """When the node exits."""
        exits_in_seconds = None
        if not self._users and self._used_at is not None:
            exits_in_seconds = max(0.0, round(self._used_at + self._idle_seconds - trio.current_time(), 1))
        return {"idle_timeout_seconds": self._idle_seconds, "exits_in_seconds": exits_in_seconds}

    def list_leftovers(self) -> list[str]:
        """Return the IDs of the instances that only remain from finished commands."""
        last_uses = self._find_last_uses()
        if not self._users:
            return list(last_uses)
        return [instance_id for instance_id, _ in last_uses.items() & self._last_uses.items()]

    def _find_last_uses(self) -> dict[str, datetime | None]:
        state = self._state()
        return {instance_id: idle_since(state, instance) for instance_id, instance in state.instances.items()}

    async def run(self) -> None:
        while True:
            await trio.sleep(_POLL_SECONDS)
            self._stop_if_unneeded()

    @contextmanager
    def open_session(self, methods: dict[str, RpcMethod]) -> Iterator[dict[str, RpcMethod]]:
        """Yield the methods of one connection, which add it to the users."""
        session = object()
        methods = methods | bind(rpc.claim, partial(self._claim, session))
        for name in _PLACING_METHODS:
            methods[name] = partial(self._replace_namesakes, methods[name], methods[rpc.delete.name])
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
        if not self._users:
            self._last_uses = self._find_last_uses()
        self._users.add(session)
        return await method(params, emit)

    async def _replace_namesakes(
        self, method: RpcMethod, delete: RpcMethod, params: JsonObject, emit: rpc.Emit[JsonObject]
    ) -> JsonObject:
        """Call a method that may place a model. Delete any leftover that has the model's name, but other files."""
        while True:
            try:
                return await method(params, emit)
            except ConflictError as error:
                namesake_id = error.details.get("namesake_id")
                if namesake_id not in self.list_leftovers() or len(self._claimants) > 1:
                    raise
                await delete({"instance_id": namesake_id}, discard_event)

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
