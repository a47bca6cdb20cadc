"""Diagnosis of one network path from TCP probes: when to probe it, and what the samples prove.

The peer's kernel answers a probe and its times are lower bounds, so a busy node or CPU cannot look like a bad link.
A routine probe makes one handshake, and then sends a small segment and a full-size segment. A thorough probe, sent only
on suspicion, adds enough handshakes to estimate loss, and a packet train to estimate speed.

A sample is the result of a probe. A symptom is the problem that one sample points to, and it becomes the path's fault
once further samples confirm it. A contact is any sign of life from the peer, such as a heartbeat.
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
_BORDERLINE_LOST_HANDSHAKES = _LOSSY_HANDSHAKES - 1
_RECOVERED_BYTES_PER_SECOND = 1.5 * SLOW_BYTES_PER_SECOND
_IDLE_BYTES_PER_SECOND = SLOW_BYTES_PER_SECOND
_BUSY_BYTES_PER_SECOND = 500_000  # a transfer this fast can cause loss by itself
_QUEUE_SECONDS = 0.05
_DELAY_SECONDS = 0.005
_RETRANSMIT_SECONDS = 0.15
_CONFIRMATIONS, _REFUTATIONS = 3, 2
_CONTACT_SPAN_SECONDS = 2.0  # longer than a stopped peer still counts as alive
_RECONNECT_SECONDS = 0.5
_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 4.0, 600.0
# The longest backoff between thorough probes, by the strength of the suspicion.
_LOSS_BACKOFF_SECONDS, _DELAY_BACKOFF_SECONDS, _JITTER_BACKOFF_SECONDS = 8.0, 20.0, _MAX_BACKOFF_SECONDS
_SHORT_INTERVAL_SECONDS, _LONG_INTERVAL_SECONDS = _MIN_BACKOFF_SECONDS, _DELAY_BACKOFF_SECONDS  # for a slow path
_CLEAN_PROBES_TO_SHRINK_BACKOFF = 3
_FAULTS_NEEDING_THOROUGH_PROBE = frozenset({ConditionKind.LINK_LOSSY, ConditionKind.LINK_SLOW})
_LONG_AGO, _NOT_YET = -inf, inf  # times before and after all others
_DUE_NOW, _PROBE_IN_FLIGHT = -inf, inf  # special values of `_next_probe_at`
_ETHERNET_BYTES = 1500
_N_PORTS, _HEARTBEAT_PORT_OFFSET = 3, 1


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
    is_congested = sample.rtt_seconds > min_rtt_seconds + _QUEUE_SECONDS
    if is_congested:  # A full queue drops packets even on a sound path, so judge only the speed.
        return _classify_speed(sample)
    if sample.lost >= _LOSSY_HANDSHAKES:
        if sample.traffic_bytes_per_second >= _BUSY_BYTES_PER_SECOND:  # The traffic itself may have caused the loss.
            return None
        return LinkFault(ConditionKind.LINK_LOSSY, f"{sample.lost / sample.handshakes:.0%} of round trips failed")
    small_segment_arrived = sample.small_seconds < inf  # The time is infinite if no acknowledgment came.
    full_segment_arrived = sample.is_delivered
    if small_segment_arrived and not full_segment_arrived:
        detail = f"small packets arrive, but TCP segments of {sample.segment_bytes} bytes do not"
        return LinkFault(ConditionKind.LINK_MTU, detail)
    return _classify_speed(sample) if full_segment_arrived else None


def _classify_speed(sample: PathSample) -> LinkFault | None:
    """Return a fault if a sample shows that the path is slow, or else None. Only a thorough probe measures speed."""
    if not sample.is_thorough:
        return None
    probe_rate = sample.bytes_per_second or 1  # Report a stalled path as 1, because callers read 0 as "not measured".
    rate = max(probe_rate, sample.traffic_bytes_per_second)  # Other traffic also proves that much capacity.
    if rate < SLOW_BYTES_PER_SECOND:
        return LinkFault(ConditionKind.LINK_SLOW, f"it carries about {format_bit_rate(rate)}", rate)
    return None


def _refutes(sample: PathSample, kind: ConditionKind) -> bool:
    """Return whether a sample shows that a fault of this kind is gone.

    Loss and speed must be clearly better than the thresholds for a fault, so that a borderline path does not flap.
    """
    if kind is ConditionKind.LINK_LOSSY:  # Only a thorough probe has enough handshakes to estimate loss.
        return sample.is_thorough and sample.lost < _BORDERLINE_LOST_HANDSHAKES
    if kind is ConditionKind.LINK_SLOW:
        return (sample.bytes_per_second or 0) >= _RECOVERED_BYTES_PER_SECOND
    if kind is ConditionKind.LINK_MTU:
        return sample.is_delivered  # This is true if the full-size segment arrived.
    return not sample.error  # The remaining kind is LINK_REFUSED, which any successful connection refutes.


@dataclass(frozen=True, slots=True)
class PathProbe:
    """A probe to send to `port_offset` ports above `address`. `contact_at` is the peer's last sign of life."""

    address: str
    port_offset: int
    handshakes: int
    contact_at: float


class PathDiagnosis:
    """Schedules the probes of one address. Its `fault` begins after three samples agree, and ends after two.

    The probes take turns among the peer's ports, which are given as offsets from the port in `address`.

    Attributes:
        has_delivered: Whether a full-size segment has ever reached the peer.
        is_testable: Whether this machine could send the latest probe.
        is_connectable: Whether the latest sample made a connection.
        is_settled: Whether the diagnosis is complete for now, so that no immediate probe is needed.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.fault: LinkFault | None = None
        self.has_delivered = False
        self.is_testable = True
        self.is_connectable = True
        self.is_settled = False
        self._next_probe_at = _DUE_NOW
        self._last_thorough_at = _LONG_AGO
        self._is_thorough_due = False
        self._port_offset = _HEARTBEAT_PORT_OFFSET
        self._min_rtt_seconds = inf
        self._symptom_kind: ConditionKind | None = None
        self._symptom_since = _LONG_AGO
        self._first_contact_during_symptom_at = _NOT_YET
        self._confirmations = 0  # The number of consecutive samples that showed the symptom.
        self._refutations = 0  # The number of consecutive samples that were free of the fault.
        self._n_clean_probes = 0  # The routine probes without loss or delay since the last delay or thorough probe.
        self._backoff_seconds = 0.0  # The wait between thorough probes of a healthy path.

    @property
    def _is_probe_in_flight(self) -> bool:
        return self._next_probe_at == _PROBE_IN_FLIGHT

    def take_due(self, contact_at: float, now: float) -> PathProbe | None:
        """Return the probe to send now, if any. No further probe is due until `record` receives this probe's result.

        `contact_at` is when the peer last showed a sign of life, which `record` uses to tell whether the peer is down.
        A probe is thorough if `suspect`, `recheck` or `record` has asked for that.
        """
        if now < self._next_probe_at:
            return None
        handshakes = THOROUGH_HANDSHAKES if self._is_thorough_due else 1
        self._next_probe_at = _PROBE_IN_FLIGHT
        self._is_thorough_due = False
        return PathProbe(self.address, port_offset=self._port_offset, handshakes=handshakes, contact_at=contact_at)

    def recheck(self) -> None:
        """Mark the diagnosis as not settled. Unless a probe is in flight, set up a probe and make it due now."""
        self.is_settled = False
        if self._is_probe_in_flight:
            return
        self._next_probe_at = _DUE_NOW
        if self.is_connectable:  # No failed port needs a retry, so return to the port at which the rotation starts.
            self._port_offset = _HEARTBEAT_PORT_OFFSET
        if self.fault is not None and self.fault.kind in _FAULTS_NEEDING_THOROUGH_PROBE:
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
        self.is_testable = sample is not None
        self._schedule_routine_probe(sample, now)
        if sample is None:
            return
        self._record_observations(probe, sample, now)
        self._update_fault(probe, sample, now)
        self._schedule_follow_up(probe, sample, now)  # This may replace the routine probe with a different probe.

    def _schedule_routine_probe(self, sample: PathSample | None, now: float) -> None:
        """Schedule the next probe at the routine interval, and mark the diagnosis as settled."""
        self.is_settled = True
        self._next_probe_at = now + CHECK_SECONDS
        uses_jumbo_frames = sample is not None and sample.is_delivered and sample.segment_bytes > _ETHERNET_BYTES
        if uses_jumbo_frames:  # Each probe then sends more bytes, so probe less often.
            self._next_probe_at += CHECK_SECONDS / 2

    def _record_observations(self, probe: PathProbe, sample: PathSample, now: float) -> None:
        """Store what a sample shows about the path, and choose the port for the next probe."""
        self.is_connectable = not sample.error
        self.has_delivered |= sample.is_delivered
        if sample.is_thorough:
            self._last_thorough_at = now
        if sample.lost < sample.handshakes:  # At least one handshake was timed.
            self._min_rtt_seconds = min(self._min_rtt_seconds, sample.rtt_seconds)
        # Move on to the next port only after a success, because a firewall may block just one of the ports.
        if self.is_connectable:
            self._port_offset = (probe.port_offset + 1) % _N_PORTS

    def _update_fault(self, probe: PathProbe, sample: PathSample, now: float) -> None:
        """End the fault once enough samples refute it, and begin a fault once enough samples show the same symptom."""
        symptom = classify_sample(sample, self._min_rtt_seconds)
        self._end_fault_if_refuted(sample)
        if self._symptom_kind is ConditionKind.LINK_LOSSY and sample.lost == _BORDERLINE_LOST_HANDSHAKES:
            return  # Loss just under the threshold neither confirms nor resets the symptom.
        self._count_symptom(probe, symptom.kind if symptom else None, now)
        if symptom is not None and self._confirmations >= _CONFIRMATIONS:
            self._apply_confirmed_symptom(probe, symptom)

    def _end_fault_if_refuted(self, sample: PathSample) -> None:
        if self.fault is None:
            return
        self._refutations = self._refutations + 1 if _refutes(sample, self.fault.kind) else 0
        if self._refutations >= _REFUTATIONS:
            self.fault = None
            self._refutations = 0

    def _count_symptom(self, probe: PathProbe, kind: ConditionKind | None, now: float) -> None:
        """Count the consecutive samples with one symptom, and note the peer's first sign of life since it began."""
        if kind != self._symptom_kind:
            self._symptom_kind = kind
            self._symptom_since = now
            self._confirmations = 0
            self._first_contact_during_symptom_at = _NOT_YET
        self._confirmations += 1
        if probe.contact_at > self._symptom_since:
            self._first_contact_during_symptom_at = min(self._first_contact_during_symptom_at, probe.contact_at)

    def _apply_confirmed_symptom(self, probe: PathProbe, symptom: LinkFault) -> None:
        """Make a confirmed symptom the path's fault, or clear the fault if a dead peer may explain the symptom."""
        if self.fault and self.fault.kind is symptom.kind:
            return
        # The peer counts as alive if its contacts have continued for _CONTACT_SPAN_SECONDS during the symptom.
        is_peer_alive = probe.contact_at >= self._first_contact_during_symptom_at + _CONTACT_SPAN_SECONDS
        may_be_dead_peer = symptom.kind is ConditionKind.LINK_REFUSED and not is_peer_alive
        self.fault = None if may_be_dead_peer else symptom
        self._refutations = 0  # Earlier signs of recovery were about the previous fault.
        self._backoff_seconds = 0.0  # The next sign of loss or delay will trigger a thorough probe at once.

    def _schedule_follow_up(self, probe: PathProbe, sample: PathSample, now: float) -> None:
        """Adjust the next probe to the path's condition: an unconfirmed symptom, a known fault, or good health."""
        fault = self.fault
        # The probe timed the acknowledgments of a small segment and of a full-size segment.
        slowest_ack_seconds = max(sample.small_seconds, sample.segment_seconds)
        delay_seconds = slowest_ack_seconds - self._min_rtt_seconds
        is_known_fault = fault is not None and fault.kind is self._symptom_kind
        if self._symptom_kind is not None and not is_known_fault:
            self._schedule_confirmation(probe, now)
        elif fault is not None:
            saw_loss_or_delay = sample.lost > 0 or delay_seconds > _DELAY_SECONDS
            self._schedule_fault_check(fault, now, saw_loss_or_delay=saw_loss_or_delay)
        else:
            self._watch_healthy_path(sample, delay_seconds, now)

    def _schedule_confirmation(self, probe: PathProbe, now: float) -> None:
        """Probe again promptly to confirm a new symptom, unless the peer seems to be down."""
        if self.is_connectable:
            self._next_probe_at = now
            self._is_thorough_due = True
            self.is_settled = False
            return
        has_recent_sign_of_life = now - probe.contact_at < CHECK_SECONDS
        if not has_recent_sign_of_life:
            return  # The peer seems to be down, so keep the routine probe that is already scheduled.
        self._next_probe_at = now + _RECONNECT_SECONDS
        # Heavy loss can also fail a connection. One thorough probe, after the first failure, rules out loss.
        is_first_failure = self._confirmations == 1
        self._is_thorough_due = is_first_failure

    def _watch_healthy_path(self, sample: PathSample, delay_seconds: float, now: float) -> None:
        """Ask for a thorough probe after loss or delay, and adapt the backoff between thorough probes.

        `suspect` does nothing until the backoff has passed. A stronger sign of trouble puts a lower cap on that wait.
        """
        if sample.is_thorough:  # The suspicion that prompted this probe was a false alarm.
            self._grow_backoff(sample)
            self._n_clean_probes = 0
        elif sample.lost:  # The thorough probe, once it is sent, resets `_n_clean_probes`.
            self.suspect(now, max_backoff_seconds=_LOSS_BACKOFF_SECONDS)
        elif delay_seconds > _DELAY_SECONDS:
            self._n_clean_probes = 0
            may_be_retransmit = delay_seconds > _RETRANSMIT_SECONDS  # A shorter delay counts as mere jitter.
            cap_seconds = _DELAY_BACKOFF_SECONDS if may_be_retransmit else _JITTER_BACKOFF_SECONDS
            self.suspect(now, max_backoff_seconds=cap_seconds)
        else:
            self._n_clean_probes += 1
            if self._n_clean_probes >= _CLEAN_PROBES_TO_SHRINK_BACKOFF:  # Each further clean probe halves the backoff.
                self._backoff_seconds /= 2

    def _grow_backoff(self, sample: PathSample) -> None:
        """Double the backoff between thorough probes if the link is idle, and keep the backoff within its bounds."""
        is_link_idle = sample.traffic_bytes_per_second < _IDLE_BYTES_PER_SECOND
        factor = 2 if is_link_idle else 1  # On a busy link, the probes add little to the traffic.
        backoff_seconds = max(_MIN_BACKOFF_SECONDS, factor * self._backoff_seconds)
        self._backoff_seconds = min(_MAX_BACKOFF_SECONDS, backoff_seconds)

    def _schedule_fault_check(self, fault: LinkFault, now: float, *, saw_loss_or_delay: bool) -> None:
        """Schedule the next probe of a faulty path. `saw_loss_or_delay` describes the latest sample."""
        may_have_recovered = self._refutations > 0  # The latest sample was free of the fault.
        self.is_settled = not may_have_recovered
        if fault.kind is ConditionKind.LINK_SLOW and not may_have_recovered:
            self._schedule_slow_path_check(now, seems_still_slow=saw_loss_or_delay)
            return
        self._is_thorough_due = fault.kind in _FAULTS_NEEDING_THOROUGH_PROBE
        self._next_probe_at = now if may_have_recovered else now + FAULT_CHECK_SECONDS

    def _schedule_slow_path_check(self, now: float, *, seems_still_slow: bool) -> None:
        """Schedule a slow path's next probe. Thorough probes use much of its bandwidth, so they are spaced out."""
        interval_seconds = _LONG_INTERVAL_SECONDS if seems_still_slow else _SHORT_INTERVAL_SECONDS
        self._is_thorough_due = now >= self._last_thorough_at + interval_seconds
        self._next_probe_at = now if self._is_thorough_due else now + FAULT_CHECK_SECONDS
