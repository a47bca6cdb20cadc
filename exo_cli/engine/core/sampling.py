"""Sampling parameters and their defaults."""

from typing import TYPE_CHECKING

from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.options_model import OptionsModel
from exo_cli.engine.core.sampling_options import SAMPLING_OPTIONS, SamplingOptions


class Sampling(SamplingOptions, OptionsModel, FrozenModel):
    """Sampling parameters. Unset values fall back to the model's recommended settings, then to built-in defaults.

    Without `seed`, a random one is drawn and returned with the response. `repetition_penalty` applies to the last
    `repetition_context` tokens, including the prompt. The presence and frequency penalties count only generated tokens.
    """

    if TYPE_CHECKING:  # mypy does not see that the mixin's options are fields.

        def __init__(self, **values: float | None) -> None: ...

    def with_defaults(self, other: Sampling) -> Sampling:
        return other.model_copy(update=self.model_dump(exclude_none=True))


DEFAULT_SAMPLING = Sampling(**{key: option.builtin_default for key, option in SAMPLING_OPTIONS.items()})
