"""Sampling parameters and their defaults."""

from pydantic import Field

from exo_cli.engine.core.lib.frozen import FrozenModel


class Sampling(FrozenModel):
    """Sampling parameters. Unset values fall back to the model's recommended settings, then to built-in defaults.

    Without `seed`, a random one is drawn and returned with the response. `repetition_penalty` applies to the last
    `repetition_context` tokens, including the prompt. The presence and frequency penalties count only generated tokens.
    """

    temperature: float | None = Field(default=None, ge=0, le=10)
    top_p: float | None = Field(default=None, gt=0, le=1)
    top_k: int | None = Field(default=None, ge=0)
    min_p: float | None = Field(default=None, ge=0, le=1)
    repetition_penalty: float | None = Field(default=None, gt=0, le=10)
    repetition_context: int | None = Field(default=None, ge=1)
    presence_penalty: float | None = Field(default=None, ge=-2, le=2)
    frequency_penalty: float | None = Field(default=None, ge=-2, le=2)
    max_tokens: int | None = Field(default=None, ge=1)
    seed: int | None = Field(default=None, ge=0, lt=2**32)

    def with_defaults(self, other: "Sampling") -> "Sampling":
        return other.model_copy(update=self.model_dump(exclude_none=True))


DEFAULT_SAMPLING = Sampling(
    temperature=0.7,
    top_p=1.0,
    top_k=0,
    min_p=0.0,
    repetition_penalty=1.0,
    repetition_context=64,
    presence_penalty=0.0,
    frequency_penalty=0.0,
)
