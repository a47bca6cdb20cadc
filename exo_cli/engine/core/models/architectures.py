"""The listed architectures of all families, keyed by `model_type` in config.json.

Any model that mlx-lm loads can be pipelined, once `mlx/stages/split_check.py` has verified that on a shrunken copy. One
that is listed needs no such trial. Its tiny model must give the same output whole, split and under plain mlx_lm.
"""

from collections.abc import Mapping

from exo_cli.engine.core.models.families import FAMILIES
from exo_cli.engine.core.models.families.record import Architecture

ARCHITECTURES: Mapping[str, Architecture] = {
    model_type: architecture for family in FAMILIES for model_type, architecture in family.architectures.items()
}
BASELINE_ARCHITECTURES = {name: entry for name, entry in sorted(ARCHITECTURES.items()) if entry.is_baseline}
"""The architectures that 0.1.0 could split. Old logs replay against this set."""


def needs_split_check(model_type: str) -> bool:
    """Return whether only a trial can tell where a model of this type can be cut into pipeline stages."""
    return model_type not in ARCHITECTURES or ARCHITECTURES[model_type].may_share_state
