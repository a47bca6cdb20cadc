"""What each client of `tests/soak.py` was told, checked against the guarantees in core/consensus/README.md.

Every `place` names a new model. A command that failed may still take effect, so it promises nothing.
"""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Answer:
    """The answer to a `place` or `delete`. Without an `error`, it is an acknowledgement."""

    method: str
    model: str
    start_time: float
    end_time: float
    is_replicated: bool = False
    error: str = ""


@dataclass
class CommandHistory:
    """All answers, and the intervals in which a majority of the nodes was certainly not running."""

    is_strict: bool
    answers: list[Answer] = field(default_factory=list)
    minority_intervals: list[tuple[float, float]] = field(default_factory=list)

    def find_violation(self, placed_models: list[str]) -> str:
        """Describe a guarantee that a settled node with these placements breaks, or return an empty string."""
        acknowledged = [answer for answer in self.answers if not answer.error]
        for start, end in self.minority_intervals:
            within = [answer for answer in acknowledged if start <= answer.start_time and answer.end_time <= end]
            if overstated := [answer for answer in within if self.is_strict or answer.is_replicated]:
                return f"acknowledged as stored without a majority: {overstated}"
            if not within and not self.is_strict:
                return "the last node acknowledged nothing"
        submitted = {(answer.method, answer.model) for answer in self.answers}
        for model, count in Counter(placed_models).items():
            if count > 1 or ("place", model) not in submitted:
                return f"{model} has more placements than commands"
        for answer in acknowledged:
            if not answer.is_replicated:
                if self.is_strict:
                    return f"acknowledged before it was replicated: {answer}"
            elif answer.model in placed_models:
                if answer.method == "delete":
                    return f"resurrected: {answer}"
            elif ("delete", answer.model) not in submitted:
                return f"lost: {answer}"
        return ""

    def summarize(self) -> str:
        counts = Counter(answer.method for answer in self.answers if not answer.error)
        n_unreplicated = sum(not answer.error and not answer.is_replicated for answer in self.answers)
        return (
            f"{counts['place']} placements and {counts['delete']} deletions acknowledged "
            f"({n_unreplicated} as unreplicated), {len(self.answers) - counts.total()} commands failed"
        )
