"""The network fault model shared by `MemoryNetwork` and `--chaos`. It performs no I/O and reads no clock."""

import heapq
import itertools
import math
import random
import re
from dataclasses import dataclass

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.net.contract import TopicMessage

MAX_QUEUED_MESSAGES = 8192  # overflow drops the oldest, as in a real socket
_EXAMPLE = "exo node start --chaos drop=5%,lose=1%,delay=10ms-200ms,seed=7"
_EXPECTED_VALUES = {
    "drop": "a percentage such as 5%",
    "lose": "a percentage such as 1%",
    "delay": "a duration such as 50ms or 2s, or a range such as 10ms-200ms",
    "seed": "a non-negative integer",
}


@dataclass(frozen=True, slots=True)
class NetworkFaults:
    """Loss probabilities from 0 to 1, and the range of the one-way delay."""

    drop: float = 0.0  # per published message and subscriber
    lose_request: float = 0.0  # the connection breaks before the handler runs
    lose_response: float = 0.0  # the connection breaks after the handler runs
    delay_seconds: tuple[float, float] = (0.0, 0.0)


class FaultSampler:
    """A seeded, deterministic source of fault decisions and delays."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def should_inject(self, probability: float) -> bool:
        """Return True with the given probability. A probability of zero consumes no randomness."""
        return probability > 0 and self._random.random() < probability

    def sample_delay(self, faults: NetworkFaults) -> float:
        """Sample a one-way delay in seconds."""
        low, high = faults.delay_seconds
        return self._random.uniform(low, high) if high > 0 else 0.0


class DelayQueue:
    """A bounded queue that delays published messages while preserving FIFO order per channel."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, TopicMessage]] = []
        self._sequence = itertools.count()
        self._last_due: dict[str, float] = {}

    def put(self, channel: str, message: TopicMessage, due: float) -> None:
        """Schedule a message for `due`, or after its channel's previous message. Overflow drops the oldest message."""
        due = max(due, self._last_due.get(channel, -math.inf))
        self._last_due[channel] = due
        heapq.heappush(self._heap, (due, next(self._sequence), message))
        if len(self._heap) > MAX_QUEUED_MESSAGES:
            heapq.heappop(self._heap)

    @property
    def next_due(self) -> float:
        """The delivery time of the next message, or infinity if the queue is empty."""
        return self._heap[0][0] if self._heap else math.inf

    def pop_ready(self, now: float) -> list[TopicMessage]:
        messages: list[TopicMessage] = []
        while self.next_due <= now:
            _, _, message = heapq.heappop(self._heap)
            messages.append(message)
        return messages


def parse_chaos_spec(text: str) -> tuple[NetworkFaults, int]:
    """Parse a `--chaos` value such as `drop=5%,delay=50ms` into faults and a seed (default 0).

    `lose` is split evenly between lost requests and lost responses.

    Raises:
        UsageError: a setting is unknown, repeated or invalid.
    """
    settings: dict[str, tuple[float, float]] = {}  # Each is (low, high). The ends differ only for `delay`.
    for setting in text.split(","):
        name, _, value = setting.partition("=")
        if name not in _EXPECTED_VALUES:
            expected = ", ".join(f"{key}=" for key in _EXPECTED_VALUES)
            raise UsageError(f"--chaos: unknown setting {setting!a} (expected one of {expected})", _EXAMPLE)
        if name in settings:
            raise UsageError(f"--chaos: {name} is set more than once", _EXAMPLE)
        if (parsed := _parse_setting(name, value)) is None:
            raise UsageError(f"--chaos: {name}={value!a} is not {_EXPECTED_VALUES[name]}", _EXAMPLE)
        settings[name] = parsed
    unset = (0.0, 0.0)
    drop_rate, _ = settings.get("drop", unset)
    loss_rate, _ = settings.get("lose", unset)
    seed, _ = settings.get("seed", unset)
    faults = NetworkFaults(
        drop=drop_rate,
        lose_request=loss_rate / 2,
        lose_response=loss_rate / 2,
        delay_seconds=settings.get("delay", unset),
    )
    return faults, int(seed)


def _parse_setting(name: str, value: str) -> tuple[float, float] | None:
    """Parse the value of a `--chaos` setting into (low, high), or return None if it is invalid.

    Only `delay` can be a range. A seed or a probability is returned as both ends, so that all settings have one type.
    """
    if name == "seed":
        return (float(value), float(value)) if re.fullmatch("[0-9]{1,15}", value) else None
    if name == "delay":
        return _parse_delay_range(value)
    percentage = re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,6})?)%", value)
    if percentage is None:
        return None
    probability = float(percentage[1]) / 100
    return (probability, probability) if probability <= 1 else None


def _parse_delay_range(text: str) -> tuple[float, float] | None:
    low_text, dash, high_text = text.partition("-")
    low = _parse_seconds(low_text)
    high = _parse_seconds(high_text) if dash else low
    if low is None or high is None or low > high:
        return None
    return low, high


def _parse_seconds(text: str) -> float | None:
    match = re.fullmatch(r"([0-9]{1,6}(?:\.[0-9]{1,6})?)(ms|s)", text)
    if match is None:
        return None
    number, unit = match.groups()
    return float(number) / 1000 if unit == "ms" else float(number)
