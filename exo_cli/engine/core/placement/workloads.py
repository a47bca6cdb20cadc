"""The size and time of a request, and the typical requests by which plans, models and options are compared."""

from typing import NamedTuple

AGENT_CONTEXT_TOKENS = 32_768
"""The first request of a coding agent has 10,000 to 20,000 tokens."""


class RequestSize(NamedTuple):
    """A request that prefills `new_tokens` after the `cached_tokens` of its prompt, and then decodes."""

    new_tokens: int
    output_tokens: int
    cached_tokens: int = 0

    @property
    def prefill_depth(self) -> int:
        """The mean length of the context during prefill."""
        return self.cached_tokens + self.new_tokens // 2

    @property
    def decode_depth(self) -> int:
        """The mean length of the context during decode."""
        return self.cached_tokens + self.new_tokens + self.output_tokens // 2


class RequestTime(NamedTuple):
    """The time of a request that runs alone."""

    prefill_seconds: float
    decode_seconds: float

    @property
    def seconds(self) -> float:
        return self.prefill_seconds + self.decode_seconds

    def scale(self, actual: RequestTime, predicted: RequestTime) -> RequestTime:
        """Multiply each phase by its slowdown, which is `actual` over `predicted`. An empty phase stays empty."""
        return RequestTime(
            self.prefill_seconds * actual.prefill_seconds / (predicted.prefill_seconds or 1),
            self.decode_seconds * actual.decode_seconds / (predicted.decode_seconds or 1),
        )


class Workload(NamedTuple):
    """Requests of one size, of which `cold_fraction` miss the prefix cache."""

    request: RequestSize
    cold_fraction: float = 0.0


CHAT = Workload(RequestSize(new_tokens=1024, output_tokens=256))
AGENT = Workload(RequestSize(new_tokens=1250, output_tokens=520, cached_tokens=30_000), cold_fraction=1 / 12)
"""New tokens, output and cold starts are the means of the agent steps in TraceLab (github.com/uw-syfi/TraceLab)."""


def choose_workload(context_tokens: int | None, *, is_default_context: bool) -> Workload:
    """Return `AGENT` if the user or `exo launch` has asked for a context that holds its history, and else `CHAT`."""
    return AGENT if not is_default_context and (context_tokens or 0) >= AGENT_CONTEXT_TOKENS else CHAT
