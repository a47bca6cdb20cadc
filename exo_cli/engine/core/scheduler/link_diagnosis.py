"""Diagnosis of one network path from TCP probes: when to probe it, and what the samples prove.

The peer's kernel answers a probe and its times are lower bounds, so a busy node or CPU cannot look like a bad link.
A routine probe is one handshake and one full-size segment. A thorough one, sent only on suspicion, has enough
handshakes to estimate loss, and a packet train to estimate speed. A symptom is what one sample points to; it becomes
the path's fault once further samples confirm it.
"""

from dataclasses import dataclass
from math import inf

from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.lib.units import format_bit_rate

CHECK_SECONDS = 7.0
"""The interval between routine probes of a healthy path. Each costs about 2 kB."""
FAULT_CHECK_SECONDS = 3.0
_UNUSED_PATH_CHECK_SECONDS = 15.0
THOROUGH_HANDSHAKES = 32
SLOW_BYTES_PER_SECOND = 50_000
_LOSSY_HANDSHAKES = 3  # of 32: reached in 97% of probes at 20% loss, and in 0.4% at 1%
_BUSY_BYTES_PER_SECOND = 500_000  # a transfer this fast can cause loss by itself
_QUEUE_SECONDS = 0.05
_DELAY_SECONDS = 0.005
_RETRANSMIT_SECONDS = 0.15
_CONFIRMATIONS, _REFUTATIONS = 3, 2
_CONTACT_SPAN_SECONDS = 2.0  # longer than a stopped peer still counts as alive
_MIN_BACKOFF_SECONDS = 4.0
# The longest backoff between thorough probes, by the strength of the suspicion.
_LOSS_BACKOFF_SECONDS, _DELAY_BACKOFF_SECONDS, _JITTER_BACKOFF_SECONDS = 8.0, 20.0, 600.0
_CALM_PROBES = 3
_ETHERNET_BYTES = 1500
_N_PORTS, _PUBLISH_PORT = 3, 1


@dataclass(frozen=True, slots=True)
class PathSample:
    """The result of a probe.

    Attributes:
        lost: How many of the `handshakes` failed or needed a retransmission.
        error: Why no connection was made, or "" if one was.
        rtt_seconds: The median time of the handshakes that were not lost.
        small_seconds: The time until a small segment was acknowledged; infinite if it was not.
        segment_seconds: The same for a full-size segment of `segment_bytes`, which follows the small one.
        bytes_per_second: The speed of the packet train, if one was sent.
        traffic_bytes_per_second: The load on the local interface during a thorough probe, in its busier direction.
    """

    handshakes: int = 1
    lost: int = 0
    error: str = ""
    rtt_seconds: float = 0.0
    small_seconds: float = 0.0
    segment_seconds: float = 0.0
    segment_bytes: int = 1448
    bytes_per_second: int | None = None
    traffic_bytes_per_second: int = 0

    @property
    def is_thorough(self) -> bool:
        return self.handshakes > 1

    @property
    def is_delivered(self) -> bool:
        """Whether the full-size segment arrived."""
        return not self.error and self.segment_seconds < inf


@dataclass(frozen=True, slots=True)
class LinkFault:
    """What is wrong with a path, and the evidence. `bytes_per_second` is the speed of a slow one."""

    kind: ConditionKind
    detail: str = ""
    bytes_per_second: int | None = None

    @property
    def is_fatal(self) -> bool:
        """Whether the path cannot carry requests at all."""
        return self.kind in {ConditionKind.LINK_REFUSED, ConditionKind.LINK_MTU}


def classify_sample(sample: PathSample, min_rtt_seconds: float) -> LinkFault | None:
    """Return the fault that one sample points to, or None. `min_rtt_seconds` is the round trip without queueing."""
    if sample.error:
        return LinkFault(ConditionKind.LINK_REFUSED, sample.error)
    # A full queue drops packets too, and large ones first.
    is_congested = sample.rtt_seconds > min_rtt_seconds + _QUEUE_SECONDS
    traffic_rate = sample.traffic_bytes_per_second
    if sample.lost >= _LOSSY_HANDSHAKES and not is_congested:
        if traffic_rate >= _BUSY_BYTES_PER_SECOND:  # The traffic itself may have caused the loss.
            return None
        return LinkFault(ConditionKind.LINK_LOSSY, f"{sample.lost / sample.handshakes:.0%} of round trips failed")
    is_small_delivered = sample.small_seconds < inf
    if is_small_delivered and not sample.is_delivered and not is_congested:
        detail = f"small packets arrive, but TCP segments of {sample.segment_bytes} bytes do not"
        return LinkFault(ConditionKind.LINK_MTU, detail)
    # Only a thorough probe measures speed. A lost segment says nothing about speed, unless a queue explains it.
    if sample.is_thorough and (is_congested or sample.is_delivered):
        rate = max(sample.bytes_per_second or 1, traffic_rate)  # Other traffic also proves that much capacity.
        if rate < SLOW_BYTES_PER_SECOND:
            return LinkFault(ConditionKind.LINK_SLOW, f"it carries about {format_bit_rate(rate)}", rate)
    return None


def _refutes(sample: PathSample, kind: ConditionKind) -> bool:
    """Return whether a sample is clearly free of a fault. The margins keep a borderline path from flapping."""
    if kind is ConditionKind.LINK_LOSSY:
        return sample.is_thorough and sample.lost < _LOSSY_HANDSHAKES - 1
    if kind is ConditionKind.LINK_SLOW:
        return (sample.bytes_per_second or 0) >= 1.5 * SLOW_BYTES_PER_SECOND
    return sample.is_delivered if kind is ConditionKind.LINK_MTU else not sample.error


@dataclass(frozen=True, slots=True)
class PathProbe:
    """A probe to send to `port_offset` ports above `address`. `contact_at` is the peer's last sign of life."""

    address: str
    port_offset: int
    handshakes: int
    contact_at: float


class PathDiagnosis:
    """Schedules the probes of one address. Its `fault` begins after three samples agree, and ends after two."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.fault: LinkFault | None = None
        self.has_delivered = False
        self.is_testable = True
        """Whether this machine could send the latest probe."""
        self.is_connectable = True
        self.is_settled = False
        """Whether a sample since the last `recheck` has left nothing to confirm."""
        self._next_probe_at = -inf  # infinite while a probe is in flight
        self._last_thorough_at = -inf
        self._is_thorough_due = False
        self._port_offset = _PUBLISH_PORT
        self._min_rtt_seconds = inf
        self._symptom: ConditionKind | None = None
        self._symptom_since = 0.0
        self._first_contact_at = inf  # since the symptom began
        self._confirmations = self._refutations = self._calm_probes = 0
        self._backoff_seconds = 0.0

    @property
    def _is_probe_in_flight(self) -> bool:
        return self._next_probe_at == inf

    def take_due(self, contact_at: float, now: float) -> PathProbe | None:
        """Return the probe to send now, if any. The next is due only after `record`."""
        if now < self._next_probe_at:
            return None
        handshakes = THOROUGH_HANDSHAKES if self._is_thorough_due else 1
        self._next_probe_at = inf
        self._is_thorough_due = False
        return PathProbe(self.address, self._port_offset, handshakes, contact_at)

    def recheck(self) -> None:
        """Make a probe due now, unless one is in flight."""
        self.is_settled = False
        if self._is_probe_in_flight:
            return
        self._next_probe_at = -inf
        if self.is_connectable:  # Start with the heartbeat port, unless another one is failing.
            self._port_offset = _PUBLISH_PORT
        if self.fault is not None and not self.fault.is_fatal:  # Only a thorough probe can refute loss or low speed.
            self._is_thorough_due = True

    def suspect(self, now: float, max_backoff_seconds: float = _LOSS_BACKOFF_SECONDS) -> None:
        """Make a thorough probe of a healthy path due, subject to a backoff that keeps a jittery link cheap."""
        backoff_seconds = min(self._backoff_seconds, max_backoff_seconds)
        may_probe = not self._is_probe_in_flight and self.fault is None and self.is_connectable
        if may_probe and now >= self._last_thorough_at + backoff_seconds:
            self._next_probe_at = now
            self._is_thorough_due = True
            self.is_settled = False

    def postpone(self, now: float) -> None:
        """Probe rarely while a confirmed fault lasts, because another path works."""
        if self.fault and self.is_settled:
            self._next_probe_at = now + _UNUSED_PATH_CHECK_SECONDS

    def record(self, probe: PathProbe, sample: PathSample | None, now: float) -> None:
        """Update the fault from a probe's `sample` (None if it could not be sent), and schedule the next probe."""
        # Assume a routine probe comes next. `_schedule_next_probe` overrides both fields if there is more to find out.
        self._next_probe_at = now + CHECK_SECONDS
        self.is_settled = True
        self.is_testable = sample is not None
        if sample is None:
            return
        self.is_connectable = not sample.error
        self.has_delivered |= sample.is_delivered
        if sample.is_thorough:
            self._last_thorough_at = now
        if self.is_connectable:  # A firewall may close only one port, so stay on one that fails.
            self._port_offset = (probe.port_offset + 1) % _N_PORTS
        if sample.lost < sample.handshakes:  # At least one handshake was timed.
            self._min_rtt_seconds = min(self._min_rtt_seconds, sample.rtt_seconds)
        if sample.is_delivered and sample.segment_bytes > _ETHERNET_BYTES:
            self._next_probe_at += CHECK_SECONDS / 2  # jumbo frames cost more
        symptom = classify_sample(sample, self._min_rtt_seconds)
        self._end_fault_if_refuted(sample)
        is_borderline_loss = self._symptom is ConditionKind.LINK_LOSSY and sample.lost == _LOSSY_HANDSHAKES - 1
        if not is_borderline_loss:  # Loss just under the threshold neither confirms nor resets the symptom.
            self._count_symptom(probe, symptom.kind if symptom else None, now)
            if symptom is not None and self._confirmations >= _CONFIRMATIONS:
                self._begin_fault(probe, symptom)
        self._schedule_next_probe(probe, sample, now)

    def _end_fault_if_refuted(self, sample: PathSample) -> None:
        if self.fault is None:
            return
        self._refutations = self._refutations + 1 if _refutes(sample, self.fault.kind) else 0
        if self._refutations >= _REFUTATIONS:
            self.fault = None
            self._refutations = 0

    def _count_symptom(self, probe: PathProbe, kind: ConditionKind | None, now: float) -> None:
        """Count the consecutive samples with one symptom, and note the peer's first sign of life since it began."""
        if kind != self._symptom:
            self._symptom = kind
            self._symptom_since = now
            self._confirmations = 0
            self._first_contact_at = inf
        self._confirmations += 1
        if probe.contact_at > self._symptom_since:
            self._first_contact_at = min(self._first_contact_at, probe.contact_at)

    def _begin_fault(self, probe: PathProbe, symptom: LinkFault) -> None:
        """Make a confirmed symptom the path's fault, unless it already has one of that kind."""
        if self.fault and self.fault.kind is symptom.kind:
            return
        # A dead node is not a firewall: the peer must have kept running while the probes failed.
        has_peer_kept_running = probe.contact_at >= self._first_contact_at + _CONTACT_SPAN_SECONDS
        may_be_dead = symptom.kind is ConditionKind.LINK_REFUSED and not has_peer_kept_running
        self.fault = None if may_be_dead else symptom
        self._refutations = 0
        self._backoff_seconds = 0.0

    def _schedule_next_probe(self, probe: PathProbe, sample: PathSample, now: float) -> None:
        """Choose when the next probe is sent and whether it is thorough."""
        fault = self.fault
        delay_seconds = max(sample.small_seconds, sample.segment_seconds) - self._min_rtt_seconds
        has_new_symptom = self._symptom is not None and (fault is None or fault.kind is not self._symptom)
        if has_new_symptom:
            self._schedule_confirmation(probe, now)
        elif fault is not None:
            self._schedule_fault_check(fault, now, is_delayed=sample.lost > 0 or delay_seconds > _DELAY_SECONDS)
        else:
            self._watch_healthy_path(sample, delay_seconds, now)

    def _schedule_confirmation(self, probe: PathProbe, now: float) -> None:
        """Probe again promptly to confirm a new symptom, unless the peer seems to be down."""
        if self.is_connectable:
            self._next_probe_at = now
            self._is_thorough_due = True
            self.is_settled = False
        elif now - probe.contact_at < CHECK_SECONDS:  # The peer is alive but accepts no connection.
            self._next_probe_at = now + 0.5
            self._is_thorough_due = self._confirmations == 1  # One thorough probe tells a firewall from heavy loss.

    def _watch_healthy_path(self, sample: PathSample, delay_seconds: float, now: float) -> None:
        """Ask for a thorough probe after loss or delay, and adapt the backoff between such probes."""
        if sample.is_thorough:
            # It found nothing. Back off, except on a busy link: probes cost little there, and a fault may follow.
            factor = 2 if sample.traffic_bytes_per_second < SLOW_BYTES_PER_SECOND else 1
            backoff_seconds = max(_MIN_BACKOFF_SECONDS, factor * self._backoff_seconds)
            self._backoff_seconds = min(_JITTER_BACKOFF_SECONDS, backoff_seconds)
            self._calm_probes = 0
        elif sample.lost:
            self.suspect(now)
        elif delay_seconds > _DELAY_SECONDS:
            self._calm_probes = 0
            may_be_retransmit = delay_seconds > _RETRANSMIT_SECONDS
            self.suspect(now, _DELAY_BACKOFF_SECONDS if may_be_retransmit else _JITTER_BACKOFF_SECONDS)
        else:  # While the path stays calm, the backoff shrinks.
            self._calm_probes += 1
            if self._calm_probes >= _CALM_PROBES:
                self._backoff_seconds /= 2

    def _schedule_fault_check(self, fault: LinkFault, now: float, *, is_delayed: bool) -> None:
        """Schedule the next probe of a faulty path: at once if the last sample refuted the fault."""
        is_refuted = self._refutations > 0
        self.is_settled = not is_refuted
        self._next_probe_at = now if is_refuted else now + FAULT_CHECK_SECONDS
        if fault.kind is ConditionKind.LINK_SLOW and not is_refuted:
            # A thorough probe takes much of a slow link's bandwidth, so space them out, more so while it is delayed.
            wait_seconds = _DELAY_BACKOFF_SECONDS if is_delayed else _MIN_BACKOFF_SECONDS
            self._is_thorough_due = now >= self._last_thorough_at + wait_seconds
            if self._is_thorough_due:
                self._next_probe_at = now
        else:  # A routine probe shows whether a fatal fault is gone. Loss and speed need a thorough one.
            self._is_thorough_due = not fault.is_fatal
