"""Alone: questions about models and this machine's files while no node runs, answered as a node would."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from exo_cli.engine.control import Params
from exo_cli.engine.core.items import Item
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.paths import find_paths
from exo_cli.engine.probe import node_facts
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.surface.of_models import of_models

_HERE = "this-machine"


@dataclass(frozen=True, slots=True)
class Nobody:
    """The owner of a machine without a node: its files, and no instances."""

    store: ModelStore
    state: State
    node_id: str = _HERE


def ask(method: str, params: Params, on_event: Callable[[Item], None]) -> Item:
    """The result of a method of `of_models`; events come while it works. An interrupt ends it at once.

    Raises:
        ExoError: what a node would refuse too.
    """

    async def tell(event: Item) -> None:
        on_event(event)

    paths = find_paths()
    state = _own_state(paths.cache) if method == "fit_models" else State()
    nobody = Nobody(ModelStore(paths.models, conversions=paths.converted), state)
    try:
        return {**trio.run(of_models(nobody)[method], params, tell), "revision": None}
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _own_state(cache: Path) -> State:
    """A cluster of this machine alone. What mlx can do here is measured once, which takes seconds."""
    return State(nodes={_HERE: Node(facts=node_facts("this machine", cache=cache))})
