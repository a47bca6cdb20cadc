"""Strategies: how a model is split. The table; for each of them one module says whether it can, and who gets what.

The command line takes the names from here, so that the modules are imported when their rules are asked for.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Protocol, cast

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard


class Strategy(Protocol):
    """The rules of one way to split a model. A module is one, if it has these."""

    families: frozenset[str]
    """Those that mlx can split so."""

    def fault(self, card: "ModelCard", n_nodes: int) -> str | None:
        """Why a card cannot be split over n nodes, or None."""

    def parts(self, n_nodes: int) -> int:
        """Into how many parts each layer is cut for n nodes, of which every node gets one."""

    def together(self, counts: Iterable[int]) -> int:
        """How many layers nodes carry that can hold so many each."""

    def split(self, n_layers: int, weights: Sequence[float], most: Sequence[int]) -> list[range] | None:
        """Layers [start, end) for each node, by weight and with at most so many each, or None."""


@dataclass(frozen=True, slots=True)
class Row:
    """`rules`: the module that is a `Strategy`. `ranks`: the one with which ranks work together, see `parallel`."""

    rules: str
    ranks: str


STRATEGIES: dict[str, Row] = {
    "pipeline": Row("exo_cli.engine.core.strategies.pipeline", "exo_cli.engine.inference.mlx.parallel.pipeline"),
    "tensor": Row("exo_cli.engine.core.strategies.tensor", "exo_cli.engine.inference.mlx.parallel.tensor"),
}


@cache
def rules_of(strategy: str) -> Strategy:
    """The rules of a strategy in the table."""
    return cast("Strategy", import_module(STRATEGIES[strategy].rules))
