"""How ranks work together: one module for each strategy, as the table in `core.strategies` names it.

It knows what such a module has to have, and nothing of any of them.
"""

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from exo_cli.engine.inference.mlx.model_runner import Forward, Stage
    from exo_cli.engine.inference.mlx.parallel.ring import Following, Ring


class Ranks(Protocol):
    """A module that makes the ranks of a strategy work together has these."""

    def cut(self, model: Any, ring: "Ring") -> None:
        """Take from the layers of a rank what others have of them: weights are in place, and not read yet."""

    Lead: "Callable[[Stage, Ring], Forward]"
    """Rank 0: the whole model as far as the requests can see."""

    Follower: "Callable[[Stage, Ring], Following]"
    """Any other rank."""
