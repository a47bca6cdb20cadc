"""The speeds that finished requests have shown, per model and set of processors.

The node that admitted a request logs how much slower it was than the speed model's prediction. The reducer only
collects those ratios, so a change of the model never changes the state that an older log produces.

An engine's attention can be several times as far off as its matmuls, so deep requests have slowdowns of their own.
The *depth* of a phase is the mean length of the context during it.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from statistics import median_low
from typing import Annotated, Self

from pydantic import Field, model_validator

from exo_cli.engine.core.devices import Backend, Bytes, DeviceId, Throughput
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel, SparseModel

MAX_AGE = timedelta(days=14)
MAX_ENTRIES = 64
_MIN_SAMPLES, _MAX_SAMPLES, _TOLERANCE = 3, 9, 1.1
MIN_DEEP_TOKENS = 4096
_MAX_EXTRAPOLATION = 2

Slowdown = Annotated[float, Field(ge=1e-6, le=1e6)]
"""The time that a phase took, divided by the predicted time."""
Depth = Annotated[int, Field(ge=0)]


class Processor(FrozenModel):
    """A node's GPU with its backend, or else its CPU with the number of threads."""

    node_id: Identifier
    device_id: DeviceId | None = None
    backend: Backend | None = None
    threads: int | None = None


class ModelClass(SparseModel):
    """What models must share for the speed of one to predict that of another.

    Attributes:
        is_small: Whether a token reads so few weights that fixed costs dominate.
        batch_tokens: The prefill batch, if it is not the default.
        drafts_new_text: Whether a model or head drafts. The slowdown of decode then includes what that gains.
    """

    engine: str
    bits: int | None = None
    has_experts: bool = False
    is_small: bool = False
    batch_tokens: int | None = None
    has_expert_cache: bool = False
    drafts_new_text: bool = False


class SpeedBasis(SparseModel):
    """What ran where, and the rates that the prediction assumed. Those for prefill are absent before format 7.

    Attributes:
        token_bytes: The weights that a token reads, which tell the models of a class apart. Absent before format 9.
    """

    model_class: ModelClass
    token_bytes: Bytes = 0
    processors: tuple[Processor, ...] = Field(min_length=1)
    is_tensor_parallel: bool = False
    bytes_per_second: tuple[Throughput, ...]
    prefill_weights_per_second: tuple[Throughput, ...] = ()

    @model_validator(mode="after")
    def _check_rates(self) -> Self:
        count = len(self.processors)
        if len(self.bytes_per_second) != count or len(self.prefill_weights_per_second) not in (0, count):
            raise ValueError("there must be one rate per processor")
        return self

    def has_same_subject(self, other: Self) -> bool:
        """Return whether both describe the same model on the same processors, whatever their rates."""
        return (
            self.processors == other.processors
            and self.model_class == other.model_class
            and self.token_bytes == other.token_bytes
            and self.is_tensor_parallel == other.is_tensor_parallel
        )


class SpeedSample(SparseModel):
    """The slowdown of each phase of one request that was long enough to time, and from format 8 its depth."""

    basis: SpeedBasis
    prefill: Slowdown | None = None
    decode: Slowdown | None = None
    prefill_depth: Depth = 0
    decode_depth: Depth = 0


class SlowdownEstimate(FrozenModel):
    """The slowdown of one phase, once there are enough samples, and the latest of those with their depths."""

    value: Slowdown | None = None
    samples: tuple[Slowdown, ...] = ()
    depths: tuple[Depth, ...] = ()

    def add(self, sample: float | None, depth: int = 0) -> Self:
        """Return the estimate with one more sample, or unchanged for None.

        `value` becomes the median of the recent samples once there are enough. After that it moves only when the median
        differs by more than `_TOLERANCE`, so that noise does not change plans.
        """
        if sample is None:
            return self
        samples = (*self.samples, sample)[-_MAX_SAMPLES:]
        median = median_low(samples)
        depths = (*self.depths, depth)[-_MAX_SAMPLES:] if depth else self.depths
        if self.value is None:
            value = median if len(samples) >= _MIN_SAMPLES else None
        else:
            is_faster = median < self.value / _TOLERANCE
            # The last two samples must be slow too, so that a single slow request cannot tip the median.
            slow_threshold = self.value * _TOLERANCE
            is_slower = median > slow_threshold and all(recent > slow_threshold for recent in samples[-2:])
            value = median if is_faster or is_slower else self.value
        return self.model_copy(update={"value": value, "samples": samples, "depths": depths})

    def find_median(self, accepts_depth: Callable[[int], bool]) -> float | None:
        """Return the median of the recent samples at some depths, or None if they are too few."""
        newest_first = zip(reversed(self.depths), reversed(self.samples), strict=False)  # Older ones lack a depth.
        samples = [sample for depth, sample in newest_first if accepts_depth(depth)]
        return median_low(samples) if len(samples) >= _MIN_SAMPLES else None


class PhaseSlowdown(SlowdownEstimate):
    """The estimate for shallow requests, with another for deep ones."""

    deep: SlowdownEstimate | None = None

    def add(self, sample: float | None, depth: int = 0) -> Self:
        if sample is None or depth < MIN_DEEP_TOKENS:
            return super().add(sample, depth)
        return self.model_copy(update={"deep": (self.deep or SlowdownEstimate()).add(sample, depth)})

    @property
    def shallowest_value(self) -> float | None:
        return self.value or (self.deep.value if self.deep else None)

    def is_timed_near(self, depth: int) -> bool:
        """Return whether requests have been timed that were, like one at `depth`, shallow or deep."""
        estimate = self if depth < MIN_DEEP_TOKENS else self.deep
        return bool(estimate and estimate.value)

    def correct(self, predict_seconds: Callable[[int], float], depth: int) -> float:
        """Return `predict_seconds(depth)` times the slowdown at that depth.

        If attention and the rest each have a constant slowdown, that of their sum is linear in the predicted rate.
        """
        seconds = predict_seconds(depth)
        if not (seconds and self.deep and self.deep.value):
            return seconds * (self.value or 1)
        # The median of all samples would lag behind a growing conversation.
        newest_first = zip(reversed(self.deep.depths), reversed(self.deep.samples), strict=True)
        nearest = sorted(newest_first, key=lambda pair: abs(pair[0] - depth))[:_MIN_SAMPLES]
        deep_slowdown = median_low(sample for _, sample in nearest)
        if self.value is None:
            return seconds * deep_slowdown
        shallow_rate = 1 / predict_seconds(median_low(self.depths or [0]))
        deep_rate = 1 / predict_seconds(median_low(sample_depth for sample_depth, _ in nearest))
        if shallow_rate == deep_rate:  # The model's cache does not grow.
            return seconds * self.value
        position = (shallow_rate - 1 / seconds) / (shallow_rate - deep_rate)
        # Extrapolation magnifies noise, and a falling line would reach zero.
        max_position = _MAX_EXTRAPOLATION if deep_slowdown > self.value else 1
        return seconds * (self.value + (deep_slowdown - self.value) * min(max(position, 0), max_position))


class ObservedSpeed(FrozenModel):
    """What the requests with one basis have shown. `last_at` is the time of the latest."""

    basis: SpeedBasis
    prefill: PhaseSlowdown = PhaseSlowdown()
    decode: PhaseSlowdown = PhaseSlowdown()
    last_at: datetime

    @property
    def prefill_slowdown(self) -> float | None:
        """The slowdown of prefill, unless an older release timed it against a prediction that cannot be repeated."""
        return self.prefill.shallowest_value if self.basis.prefill_weights_per_second else None

    @property
    def decode_slowdown(self) -> float | None:
        return self.decode.shallowest_value


def add_sample(speeds: tuple[ObservedSpeed, ...], sample: SpeedSample, at: datetime) -> tuple[ObservedSpeed, ...]:
    """Return `speeds` with a sample added to the entry for its model and processors, which moves to the end.

    If the processors' assumed rates have changed, that entry starts over. The least recently updated entries come
    first, and are dropped beyond `MAX_ENTRIES`.
    """
    others = list[ObservedSpeed]()
    entry = ObservedSpeed(basis=sample.basis, last_at=at)
    for speed in speeds:
        if not speed.basis.has_same_subject(sample.basis):
            others.append(speed)
        elif speed.basis == sample.basis:
            entry = speed
    prefill = entry.prefill.add(sample.prefill, sample.prefill_depth)
    decode = entry.decode.add(sample.decode, sample.decode_depth)
    updated = ObservedSpeed(basis=sample.basis, prefill=prefill, decode=decode, last_at=at)
    return (*others, updated)[-MAX_ENTRIES:]


def drop_expired(speeds: tuple[ObservedSpeed, ...], now: datetime) -> tuple[ObservedSpeed, ...]:
    """Return `speeds` without those that no request has confirmed for `MAX_AGE`."""
    while speeds and now - speeds[0].last_at > MAX_AGE:
        speeds = speeds[1:]
    return speeds
