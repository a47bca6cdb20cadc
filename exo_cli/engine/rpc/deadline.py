"""Deadlines for requests that wait while a model is downloaded and loaded."""

from collections.abc import Iterable

import trio

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.runners import RunnerLoading
from exo_cli.engine.core.state import State

IDLE_TIMEOUT_SECONDS = 600.0


class WaitDeadline:
    """A total limit if the request sets `timeout_seconds`, else a limit of `idle_seconds` without progress.

    Progress is a rise in downloaded bytes or a new high-water mark of runner status or loaded layers, so a runner that
    keeps restarting does not extend the wait.
    """

    def __init__(self, params: rpc.Timeouts) -> None:
        self.is_total = params.get("timeout_seconds") is not None
        seconds = params["timeout_seconds"] if self.is_total else params.get("idle_seconds")
        self.seconds = IDLE_TIMEOUT_SECONDS if seconds is None else seconds
        self.expires_at = trio.current_time() + self.seconds
        self._baselines = dict[tuple[str, str, str], int]()  # The values to exceed in order to count as progress.
        self._last_downloaded_bytes = dict[tuple[str, str, str], int]()
        self._scope: trio.CancelScope | None = None

    def cancel_scope(self) -> trio.CancelScope:
        """Return a new cancel scope that follows this deadline."""
        self._scope = trio.move_on_at(self.expires_at)
        return self._scope

    def observe(self, state: State, instances: Iterable[Instance]) -> None:
        """Extend the deadline if a download or runner of `instances` has made progress."""
        for instance in instances:
            for download in state.downloads_of(instance):
                key = (download.node_id, download.model_id, download.kind)
                # Compare with the last count, not the highest, because the count can restart, as it does after hashing.
                last_bytes = self._last_downloaded_bytes.get(key)
                if last_bytes is None or download.downloaded_bytes > last_bytes:
                    self.extend()
                self._last_downloaded_bytes[key] = download.downloaded_bytes
            self._observe_runners(state, instance)

    def _observe_runners(self, state: State, instance: Instance) -> None:
        """Count each status that a runner reaches for the first time as progress, and each further layer it loads."""
        for node_id, runner_id in zip(instance.node_ids, instance.runner_ids, strict=True):
            if runner := state.runners.get(runner_id):
                key = (node_id, instance.model_card.model_id, runner.status.type)
                layers_loaded = runner.status.layers_loaded if isinstance(runner.status, RunnerLoading) else 0
                self._advance(key, layers_loaded)

    def observe_progress(self, progress: str) -> None:
        """Restart an idle limit if the progress message of a model that is not placed yet is new."""
        self._advance(("", "", progress), 0)

    def _advance(self, key: tuple[str, str, str], value: int) -> None:
        """Extend the deadline if `value` exceeds the baseline of `key`, or if `key` is new. Raise the baseline too."""
        if value > self._baselines.get(key, -1):
            self._baselines[key] = value
            self.extend()

    def extend(self) -> None:
        """Restart an idle limit. A total limit never moves."""
        if self.is_total:
            return
        self.expires_at = trio.current_time() + self.seconds
        if self._scope is not None:
            self._scope.deadline = self.expires_at
