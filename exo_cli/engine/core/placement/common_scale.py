"""Put times that rest on different evidence on one scale, so that they can be compared.

A prediction can be off severalfold for reasons that hold on any machine, such as a small model's fixed costs. A timing
therefore cannot be compared with a prediction. Whatever has not been timed is assumed to share the error of whatever
has, which leaves the two in the ratio of their predictions.
"""

from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from exo_cli.engine.core.placement.workloads import RequestTime

MIN_SPEED_RATIO = 1.25
"""Speeds that differ by less than this are within the error of a measurement."""
_MAX_SHARED_SLOWDOWN = 5
"""Beyond this, a slowdown is the hardware's own, as on a GPU with a bad driver, and other kinds do not borrow it."""


class Evidence(NamedTuple):
    """How closely the timed work resembles the predicted work. The fields are in order of importance."""

    is_timed: bool = False
    has_same_phase: bool = False
    has_similar_depth: bool = False


class Prediction(NamedTuple):
    """The time of some work on a processor, a plan or a replica.

    Attributes:
        kind: Predictions of one kind are the most likely to have the same error.
        prior_seconds: The time by a method that applies to all that are compared.
        timed_seconds: The time as timings correct it, if `evidence` has any.
        hardware: The kinds of processor that do the work, if they may differ among the predictions.
    """

    kind: object
    prior_seconds: float
    timed_seconds: float = 0.0
    evidence: Evidence = Evidence()
    hardware: Set[object] = frozenset()


class RequestPrediction(NamedTuple):
    """A prediction per phase, because each has its own error and evidence."""

    prefill: Prediction
    decode: Prediction

    @property
    def prior_seconds(self) -> float:
        return self.prefill.prior_seconds + self.decode.prior_seconds


def compare_seconds(predictions: Sequence[Prediction]) -> list[float]:
    """Return comparable times. The predictions with the best evidence keep theirs, and the others borrow a slowdown."""
    best = max((each.evidence for each in predictions), default=Evidence())
    references = [each for each in predictions if each.evidence == best and each.prior_seconds]
    if not best.is_timed or not references:
        return [each.prior_seconds for each in predictions]
    return [each.timed_seconds if each.evidence == best else _borrow_seconds(each, references) for each in predictions]


def _borrow_seconds(prediction: Prediction, references: Sequence[Prediction]) -> float:
    """Return a time with the least slowdown of the most similar references, so that what is untried can get tried."""
    seconds = prediction.prior_seconds
    of_same_kind = [each for each in references if each.kind == prediction.kind]
    twins = [each for each in of_same_kind if 1 / MIN_SPEED_RATIO < seconds / each.prior_seconds < MIN_SPEED_RATIO]
    borrowed = min(each.timed_seconds * (seconds / each.prior_seconds) for each in twins or of_same_kind or references)
    if prediction.hardware and all(prediction.hardware.isdisjoint(each.hardware) for each in references):
        return min(borrowed, _MAX_SHARED_SLOWDOWN * seconds)
    return borrowed


def extend_rates[Key](priors: Mapping[Key, float], known: Mapping[Key, float]) -> dict[Key, float]:
    """Return the rates of processors of one kind: those that are `known`, and the other `priors` on their scale."""
    predictions = list[Prediction]()
    for key, prior in priors.items():
        if key in known:
            predictions.append(Prediction(None, 1 / prior, 1 / known[key], Evidence(is_timed=True)))
        else:
            predictions.append(Prediction(None, 1 / prior))
    return {key: 1 / seconds for key, seconds in zip(priors, compare_seconds(predictions), strict=True)}


def compare_times(predictions: Sequence[RequestPrediction]) -> list[RequestTime]:
    """Return comparable times of one request on several plans or replicas."""
    prefill_seconds = compare_seconds([each.prefill for each in predictions])
    decode_seconds = compare_seconds([each.decode for each in predictions])
    return list(map(RequestTime, prefill_seconds, decode_seconds))
