"""A node without I/O, on which the real placement handlers plan catalog models for any cluster state.

`tools/compare_plans.py` runs this module against older commits, so it must keep working with release 0.4.0.
"""

import sys
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import trio

from exo_cli.engine.core.consensus.proposals import rejected_result
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import NotFoundError, Rejection, UnavailableError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.model_search import ModelSearchHandlers
from exo_cli.engine.store.catalogue import load_catalog, resolve_short_name
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.system.node_options import NodeOptions

_NOWHERE = Path("/nonexistent/exo-stand-in")
_NOW = datetime(2026, 1, 1, tzinfo=UTC)


@cache
def find_catalog_card(model_id):
    """Return the card of a catalog repository or GGUF file, with a commit as from the hub. Raises NotFoundError."""
    for entry in load_catalog().values():
        if model_id in entry.model_ids:
            card = entry.card if model_id == entry.repository else entry.gguf_card
            return card.model_copy(update={"commit": "0" * 40})
    raise NotFoundError(f"{model_id} is not in the catalog", "exo models search")


class CatalogStore(ModelStore):
    """A store that has the catalog's cards and no files. `stored_ids` count as downloaded.

    A GGUF card is an estimate: it has a `gguf_layout` but no headers, so only llama.cpp can size it.
    """

    def __init__(self, stored_ids=()):
        super().__init__(_NOWHERE / "models", {"HOME": str(_NOWHERE), "HF_HUB_OFFLINE": "1"})
        self._stored_ids = tuple(stored_ids)

    def models(self, name=None):
        return [SimpleNamespace(name=each, is_complete=True) for each in self._stored_ids if name in (None, each)]

    def names(self):
        return set(self._stored_ids)

    def describe_download_fallback(self, card):
        return None

    async def resolve(self, name):
        return find_catalog_card(resolve_short_name(name))

    async def gguf_headers(self, card):
        return []

    async def check_model(self, card):
        return card


class StandInNode:
    """The master of `state`, which it changes in place. It has a secret, reaches no peer and measures no speed.

    `place` and `fit_models` are synchronous, take the RPC's params and raise its errors. `records` is what it logged.
    """

    leftover_ids = frozenset()

    def __init__(self, state, *, stored_ids=()):
        self.state, self.node_id, self.records = state, state.master, []
        self.store = CatalogStore(stored_ids)
        self.options = NodeOptions()
        self.secret, self.has_cluster_secret = object(), True
        facts = state.nodes[self.node_id].facts
        self.name, self.address = facts.name, facts.addresses[0]
        self.replica = Replica(self.node_id, 1, self.address, facts, state, facts.version)

    def place(self, model, **params):
        """Return the response of the `place` RPC, e.g. for `dry_run=True, min_nodes=2`."""
        params = {"model": model, "command_id": f"x-{self.state.index}", **params}
        with _keep_estimates_on_llamacpp():
            return trio.run(InstanceHandlers(self).place, params, None)

    def ensure(self, params, on_event=print):
        """Return the response of the `ensure` RPC, without waiting for the instance."""
        from exo_cli.engine.rpc.handlers.ensure import EnsureHandlers  # Older commits lack it.
        from exo_cli.engine.rpc.handlers.router import RequestRouter

        async def emit(event):
            on_event(event)

        self.replica.follower.link.phase = "following"  # The router refuses to place while a node seeks a master.
        params = {key: value for key, value in params.items() if value is not None} | {"wait": False}
        return trio.run(EnsureHandlers(self, RequestRouter(self)).ensure, params, emit)

    def fit_models(self, words=""):
        """Return the response of the `fit_models` RPC."""
        return trio.run(ModelSearchHandlers(self).fit_models, {"words": words}, None)

    # What the handlers require of a node

    async def publish_servers(self):
        pass

    def engine_name(self, requested):
        return requested or "auto"

    def start_speed_probe(self):
        return False

    def list_conditions(self):
        return []

    async def request_peer(self, address, message, seconds):
        raise UnavailableError(f"a stand-in node cannot reach {address}")

    async def submit(self, submission):
        state, command, command_id = self.state, submission.command, submission.command_id
        decision = decide(state, command, command_id)
        if isinstance(decision, Rejection):
            return rejected_result(command_id, decision)
        last_by = submission.by.model_copy(update={"command_id": command_id})
        for event in decision:
            by = last_by if event is decision[-1] else submission.by
            self.records.append(Record(index=state.index + 1, term=state.term, at=_NOW, by=by, cause=None, event=event))
            apply(state, self.records[-1])
        result = {"command_id": command_id, "status": "committed", "index": state.index}
        if decision:
            outcome = state.outcomes[command_id]
            return CommandResult(**result, subject=outcome.subject, changed=outcome.changed)
        existing = find_existing_instance(state, command) if isinstance(command, PlaceInstance) else None
        return CommandResult(**result, subject=existing and existing.instance_id)


@contextmanager
def _keep_estimates_on_llamacpp():
    """Keep the engine choice of 0.4.0, which trusts mlx with a GGUF card that has no headers, from picking mlx."""
    policy = sys.modules.get("exo_cli.engine.core.scheduler.placement_policy")
    if not (hasattr(policy, "select_engine") and hasattr(policy, "resolve_engine")):
        yield
        return
    original = policy.resolve_engine

    def resolve_engine(state, command, *arguments):
        if command.engine == "auto" and command.model_card.gguf_layout:
            command = command.model_copy(update={"engine": "llamacpp"})
        return original(state, command, *arguments)

    policy.resolve_engine = resolve_engine
    try:
        yield
    finally:
        policy.resolve_engine = original
