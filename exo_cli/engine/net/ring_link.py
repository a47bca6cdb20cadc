"""The reliable, encrypted connection between neighboring ranks of a pipeline."""

import atexit
import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable

import pynng

from exo_cli.engine.core.desired_state import PAUSE_SECONDS
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import join_address
from exo_cli.engine.net.nng import (
    RECONNECT_OPTIONS,
    build_url,
    start_listening,
    to_milliseconds,
    translate_to_os_errors,
)
from exo_cli.engine.net.nng_patches import BLOCKING_GRACE_SECONDS, close_endpoint, close_socket, psk_tls_config


class RingLink:
    """Blocking TLS connections from the previous rank of a ring and to the next one, which outlast a dropout.

    Messages are numbered from 0, kept until acknowledged, and sent again on each new connection (a *pipe* in nng).
    A thread sends the acknowledgments, which double as heartbeats, and redials when they stop, because TCP's own
    backoff would nearly double the length of an outage. Call `send` and `receive` from one thread.
    """

    _POLL_SECONDS, _IDLE_POLL_SECONDS = 0.2, 0.75
    _REDIAL_SECONDS = 3.0
    _GIVE_UP_SECONDS = PAUSE_SECONDS + 40.0
    _SEQUENCE_BYTES = 8

    def __init__(
        self,
        own: tuple[str, int],
        following: tuple[str, int],
        keys: tuple[Secret, Secret],
        receive_buffer: int,
        is_interrupted: Callable[[], bool] = lambda: False,
    ) -> None:
        """Listen and start dialing, with room for `receive_buffer` unread messages. Raises ExoError or OSError.

        `own` is this rank's (host, port), and `following` is the next rank's. `keys` are the TLS keys of the incoming
        and the outgoing hop. Each must be unique to its hop and group, or a redial that reaches another rank would
        deliver its messages there. Every wait ends with ConnectionError once `is_interrupted()`.
        """
        timeout_ms = to_milliseconds(self._POLL_SECONDS)
        incoming_key, outgoing_key = keys
        server_tls = psk_tls_config(incoming_key, is_server=True)
        client_tls = psk_tls_config(outgoing_key, is_server=False)
        self._own_address = join_address(*own)
        self._next_address = join_address(*following)
        self._is_interrupted = is_interrupted
        self._url = build_url(self._next_address, port_offset=0)
        self._unacknowledged = deque[bytes]()
        self._n_acknowledged = self._n_sent = self._n_queued = self._n_received = 0
        self._outgoing_pipes: list[int] = []
        self._newest_incoming_pipe: int | None = None
        self._last_ack_at = self._dialed_at = time.monotonic()
        self._send_lock = threading.Lock()
        self._closed = threading.Event()
        self._incoming = pynng.Pair0(  # A `recv_max_size` of 0 means no limit.
            tls_config=server_tls, recv_max_size=0, recv_buffer_size=receive_buffer, recv_timeout=timeout_ms
        )
        self._incoming.add_pre_pipe_connect_cb(self._on_incoming_pipe)
        start_listening(self._incoming, *own)
        self._outgoing = pynng.Pair0(tls_config=client_tls, send_timeout=timeout_ms, **RECONNECT_OPTIONS)
        with translate_to_os_errors():
            self._outgoing.dial(self._url, block=False)
        self._thread = threading.Thread(target=self._maintain, name="ring link", daemon=True)
        self._thread.start()
        atexit.register(self._stop_thread)  # before pynng shuts nng down

    def wait_connected(self, timeout_seconds: float) -> None:
        """Wait until both neighbors have authenticated. Raises OSError."""
        start = time.monotonic()
        while True:
            has_previous = bool(self._incoming.pipes)
            has_next = bool(self._outgoing.pipes)
            if has_previous and has_next:
                return
            if time.monotonic() > start + timeout_seconds:
                missing_neighbor = "previous" if has_next else "next"
                address = self._own_address if has_next else self._next_address
                raise TimeoutError(
                    f"no authenticated connection to the {missing_neighbor} rank within {timeout_seconds:g} s;"
                    f" a firewall may block TCP {address}, or the nodes have different secrets"  # nng hides which.
                )
            self._raise_if_interrupted_or_timed_out(start)
            time.sleep(0.01)

    def send(self, payload: bytes) -> None:
        """Queue a message for the next rank, waiting while the connection is busy or down."""
        start = time.monotonic()
        with self._send_lock:
            self._unacknowledged.append(self._n_queued.to_bytes(self._SEQUENCE_BYTES) + payload)
            self._n_queued += 1
            while not self._flush(block=True):
                self._raise_if_interrupted_or_timed_out(start)

    def receive(self, spin_seconds: float = 0.0) -> memoryview:
        """Return the previous rank's next message in sequence. Busy-poll for the first `spin_seconds`, then block."""
        start = time.monotonic()
        while True:
            should_block = time.monotonic() >= start + spin_seconds
            with translate_to_os_errors(), contextlib.suppress(pynng.Timeout, pynng.TryAgain):
                message = memoryview(self._incoming.recv(block=should_block))
                sequence = int.from_bytes(message[: self._SEQUENCE_BYTES])
                if sequence != self._n_received:
                    continue  # A duplicate, or it overtook a lost message and will be sent again after it.
                self._n_received += 1
                return message[self._SEQUENCE_BYTES :]
            if should_block:
                self._raise_if_interrupted_or_timed_out(start)
            else:
                os.sched_yield()

    def close(self) -> None:
        """Close both connections, dropping any queued messages."""
        self._stop_thread()
        atexit.unregister(self._stop_thread)
        close_socket(self._outgoing)
        close_socket(self._incoming)

    def _raise_if_interrupted_or_timed_out(self, start: float) -> None:
        if self._is_interrupted():
            raise ConnectionError("the runner was told to leave its group")
        if time.monotonic() - max(start, self._last_ack_at) > self._GIVE_UP_SECONDS:
            raise ConnectionError(f"{self._next_address} has not answered for {self._GIVE_UP_SECONDS:g} s")

    def _flush(self, *, block: bool) -> bool:
        """Discard acknowledged messages, and send the queued ones that the current connection has not carried yet.

        Return False if some remain unsent because the connection is busy or down. The caller must hold `_send_lock`.
        """
        pipe_ids = [pipe.id for pipe in self._outgoing.pipes]
        if pipe_ids != self._outgoing_pipes:  # The connection has changed, so send all unacknowledged messages again.
            self._outgoing_pipes = pipe_ids
            self._n_sent = 0
        oldest_sequence = self._n_queued - len(self._unacknowledged)  # The sequence number of `_unacknowledged[0]`.
        while oldest_sequence < self._n_acknowledged and self._unacknowledged:
            self._unacknowledged.popleft()
            oldest_sequence += 1
        self._n_sent = max(self._n_sent, oldest_sequence)  # Do not send again what was acknowledged.
        with translate_to_os_errors(), contextlib.suppress(pynng.Timeout, pynng.TryAgain):
            while self._n_sent < self._n_queued:
                self._outgoing.send(self._unacknowledged[self._n_sent - oldest_sequence], block=block)
                self._n_sent += 1
        return self._n_sent == self._n_queued

    def _on_incoming_pipe(self, pipe: pynng.Pipe) -> None:
        self._newest_incoming_pipe = pipe.id

    def _maintain(self) -> None:
        """Until the link is closed, periodically exchange acknowledgments, redial if needed and resend messages."""
        n_received_before = 0
        poll_seconds = self._POLL_SECONDS
        while not self._closed.wait(poll_seconds):
            with contextlib.suppress(pynng.NNGException, ConnectionError):
                self._exchange_acknowledgments()
                self._replace_dead_connections()
                self._flush_unless_sending()
            # Each round wakes nng's threads a dozen times, so poll less often while the link is healthy and idle.
            # A healthy link has had an acknowledgment within half of the redial timeout.
            is_healthy = time.monotonic() - self._last_ack_at < self._REDIAL_SECONDS / 2
            has_new_messages = self._n_received != n_received_before
            is_idle = not self._unacknowledged and not has_new_messages
            poll_seconds = self._IDLE_POLL_SECONDS if is_healthy and is_idle else self._POLL_SECONDS
            n_received_before = self._n_received

    def _flush_unless_sending(self) -> None:
        if self._send_lock.acquire(blocking=False):  # Otherwise `send` is flushing.
            try:
                self._flush(block=False)
            finally:
                self._send_lock.release()

    def _exchange_acknowledgments(self) -> None:
        """Tell the previous rank how many messages have arrived, and read the same count from the next rank."""
        with contextlib.suppress(pynng.TryAgain):
            self._incoming.send(self._n_received.to_bytes(self._SEQUENCE_BYTES), block=False)
        with contextlib.suppress(pynng.TryAgain):
            while True:
                self._n_acknowledged = int.from_bytes(self._outgoing.recv(block=False))
                self._last_ack_at = time.monotonic()

    def _replace_dead_connections(self) -> None:
        """Close all incoming connections but the newest, and redial the next rank if its acknowledgments stopped."""
        # A pair socket allows one connection, so an abandoned one would block the previous rank's redial.
        for pipe in self._incoming.pipes:
            if pipe.id != self._newest_incoming_pipe:
                pipe.close()
        if time.monotonic() - max(self._last_ack_at, self._dialed_at) > self._REDIAL_SECONDS:
            for dialer in self._outgoing.dialers:
                close_endpoint(dialer, BLOCKING_GRACE_SECONDS)
            self._dialed_at = time.monotonic()
            self._outgoing.dial(self._url, block=False)

    def _stop_thread(self) -> None:
        self._closed.set()
        self._thread.join()
