"""Reload the instances whose files have changed on this node. `weights.check_weights` asks for that."""

import logging

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.reconciler import DRAIN_GRACE_SECONDS
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver
from exo_cli.engine.rpc.weights import POLL_SECONDS, find_changes
from exo_cli.engine.store.progress import listen_to_progress

_ERROR_SECONDS = 5.0
"""How long a failed reload is reported, before the next check tries it again."""
_LOG = logging.getLogger(__name__)


class Reloader:
    """Runs one reload for each version of an instance's files, however many requests wait for it.

    Nothing here is replicated. Until the master has replaced an instance, every check finds it stale again, so it gets
    no new requests and a reload that was interrupted starts over.
    """

    def __init__(self, node: RpcContext, nursery: trio.Nursery) -> None:
        self._node = node
        self._nursery = nursery
        self._faults = dict[tuple[str, ...], rpc.Fault]()
        self._last_errors = dict[tuple[str, ...], rpc.Fault]()

    def start(self, instance: Instance, changes: dict[ModelCard, str], *, keeps_error: bool) -> rpc.Fault:
        """Begin to reload an instance unless that is under way, and return how far it is.

        With `keeps_error`, return instead why the last attempt with these files failed, if it did.
        """
        key = (instance.instance_id, *changes.values())
        if key not in self._faults:
            self._faults[key] = self._describe(instance, "reloading it")
            self._nursery.start_soon(self._run, key, instance, changes)
        if keeps_error and key in self._last_errors:
            return self._last_errors[key]
        return self._faults[key]

    def _describe(self, instance: Instance, progress: str, *, is_fatal: bool = False) -> rpc.Fault:
        what = f"({instance.served_card.model_id}) has changed on {self._node.name}; {progress}"
        fault: rpc.Fault = {"id": instance.instance_id, "what": what, "fatal": is_fatal}
        return {**fault, "remedy": f"exo delete {instance.instance_id}"} if is_fatal else fault

    async def _run(self, key: tuple[str, ...], instance: Instance, changes: dict[ModelCard, str]) -> None:
        try:
            await self._reload(key, instance, changes)
        except Exception as error:
            _LOG.warning("cannot reload %s: %s", instance.instance_id, error, exc_info=not isinstance(error, ExoError))
            self._faults[key] = self._describe(instance, f"cannot reload it: {error}", is_fatal=True)
            self._last_errors[key] = self._faults[key]
            await trio.sleep(_ERROR_SECONDS)
        finally:
            del self._faults[key]

    async def _reload(self, key: tuple[str, ...], instance: Instance, changes: dict[ModelCard, str]) -> None:
        """Submit the new files until the instance has drained. Give up if they change again, as while being written."""
        node = self._node

        async def record_progress(text: str) -> None:
            self._faults[key] = self._describe(instance, text)

        await trio.sleep(DRAIN_GRACE_SECONDS)  # The master also learns of the last requests in this time.
        command = None
        while instance.instance_id in node.state.instances and await find_changes(node, instance) == changes:
            if command is None:
                with listen_to_progress(record_progress):
                    command = await PlacementResolver(node).resolve_reload(instance, changes)
                continue  # That can be slow, so look at the files again.
            result = await InstanceHandlers(node).submit(command, {"client": "reload"})
            self._last_errors.pop(key, None)
            if result.changed == "unchanged":
                self._faults[key] = self._describe(instance, "reloading it once its running requests have finished")
            await trio.sleep(POLL_SECONDS)
