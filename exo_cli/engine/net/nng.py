"""The sockets of nng, typed and with its traps closed: the only room that knows pynng. No trio at import.

The traps, all measured: a cancelled `asend` leaks its message, so it is freed here; nng sends a request again by
itself, so that is switched off; a peer may claim any message size, so every socket has a limit; nng calls back in its
own threads; a fork after use aborts, so children are started anew, never forked.

With a secret every connection is TLS, and both ends prove that they know it; nothing is said in the clear.

What nng can do and pynng has no words for: TLS with a secret, and what nng counts. It reaches into private parts.

Checked when a socket is made, so that another pynng is refused at the start and never half works.
"""

import contextlib
import functools
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pynng

from exo_cli.engine.core.errors import AuthError, ExoError, FailedError, UsageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.addresses import PUBLISHED, join_address, port_taken, split_address
from exo_cli.engine.system.installation import pip_command

_KEY_NAME = b"exo"  # TLS wants one, and sends it in the clear
_LET_GO_SECONDS = 5.0

WRONG_SECRET = "wrong_secret"
# What nng counts for each listener and dialer, and what it is called here. The rest are ends of good connections.
_COUNTED = {b"auth": WRONG_SECRET, b"proto": "no_node", b"timeout": "silent"}


@contextlib.contextmanager
def _this_pynng() -> Iterator[None]:
    """Around what pynng has no words for. Raises FailedError: it is another one than this was written for."""
    try:
        yield
    except (AttributeError, TypeError, pynng.NNGException) as error:
        # Not the error itself: it may quote what it was given, and that may be the secret.
        what = f"pynng {pynng.__version__} is not as it should be ({type(error).__name__})"
        raise FailedError(what, pip_command("install", "pynng>=0.9,<1")) from None


@functools.cache  # for good: a socket points to it and does not hold it
def keyed(secret: Secret | None, *, listens: bool) -> pynng.TLSConfig | None:
    """What makes a socket prove the secret and ask for it. Raises FailedError."""
    if secret is None:
        return None
    with _this_pynng():
        role = pynng.TLSConfig.MODE_SERVER if listens else pynng.TLSConfig.MODE_CLIENT
        # No certificate is ever good enough: without the secret there is no other way in.
        made = pynng.TLSConfig(role, auth_mode=pynng.TLSConfig.AUTH_MODE_REQUIRED)
        # Not 1.3: the Mbed TLS that pynng brings keeps its keys for that in common, without a lock. Of many thousand
        # handshakes some come at the same moment, and the process ends by a double free.
        version = pynng.lib.NNG_TLS_1_2
        pynng.check_err(pynng.lib.nng_tls_config_version(made._tls_config, version, version))
        pynng.check_err(pynng.lib.nng_tls_config_psk(made._tls_config, _KEY_NAME, secret.key, len(secret.key)))
    return made


class Called:
    """What is known of those who call at a socket that listens."""

    _socket: pynng.Socket

    def rekey(self, secret: Secret) -> None:
        """Begin all connections anew, with another secret: those that stand, and those that begin, end."""
        listeners, dialers = self._socket.listeners, self._socket.dialers
        places = [end.url.partition("://")[2] for end in (*listeners, *dialers)]
        for end in (*listeners, *dialers):
            end.close()
        self._socket.tls_config = keyed(secret, listens=bool(listeners))
        for place in places:
            if listeners:
                _listen_again(self._socket, f"tls+tcp://{place}")
            else:
                self._socket.dial(f"tls+tcp://{place}", block=False)

    @property
    def refused(self) -> Counter[str]:
        """Connections that came to nothing, by reason."""
        return refused(self._socket)

    @property
    def callers(self) -> set[int]:
        """From which ports they call, each at its own end, once nng has let them in."""
        found = set[int]()
        for each in self._socket.pipes:
            with contextlib.suppress(pynng.NNGException):  # it has just gone
                found.add(socket.ntohs(each.remote_address.port))
        return found


def _listen_again(opened: pynng.Socket, url: str) -> None:
    """Where it listened until now: nng lets go of a port a moment after it said so."""
    end = time.monotonic() + _LET_GO_SECONDS
    while True:
        try:
            opened.listen(url)
        except pynng.AddressInUse:
            if time.monotonic() > end:
                raise
            time.sleep(0.001)
        else:
            return


def refused(opened: pynng.Socket) -> Counter[str]:
    """The connections of a socket that came to nothing, by reason."""
    counts: Counter[str] = Counter()
    with _counts() as root:
        ends = [pynng.lib.nng_stat_find_listener(root, each.listener) for each in opened.listeners]
        ends += [pynng.lib.nng_stat_find_dialer(root, each.dialer) for each in opened.dialers]
        for end in filter(None, ends):
            for name, each in _parts(end):
                if name in _COUNTED:
                    counts[_COUNTED[name]] += pynng.lib.nng_stat_value(each)
    return counts


def renewed(opened: pynng.Socket, before: dict[int, int]) -> dict[int, int]:
    """Begin those connections anew that brought nothing since `before`; how much each has brought so far, by its id.

    nng misses the end of one with TLS when that comes together with the last messages, as after a sleep.
    """
    counts = _received(opened)
    for pipe in opened.pipes:
        if pipe.id in counts and counts[pipe.id] == before.get(pipe.id):
            with contextlib.suppress(pynng.NNGException):  # it has just gone
                pipe.close()
    return counts


def _received(opened: pynng.Socket) -> dict[int, int]:
    with _counts() as root:
        known = {pynng.lib.nng_stat_value(each): each for name, each in _parts(root) if name == b"pipe"}
        return {
            pipe.id: sum(pynng.lib.nng_stat_value(each) for name, each in _parts(known[pipe.id]) if name == b"rx_msgs")
            for pipe in opened.pipes
            if pipe.id in known
        }


@contextlib.contextmanager
def _counts() -> Iterator[Any]:
    """What nng counts anyway; asking is quick."""
    with _this_pynng():
        root = pynng.ffi.new("nng_stat **")
        pynng.check_err(pynng.lib.nng_stats_get(root))
        try:
            yield root[0]
        finally:
            pynng.lib.nng_stats_free(root[0])


def _parts(counts: Any) -> Iterator[tuple[bytes, Any]]:
    each = pynng.lib.nng_stat_child(counts)
    while each:
        yield pynng.ffi.string(pynng.lib.nng_stat_name(each)), each
        each = pynng.lib.nng_stat_next(each)


_RECONNECT = {"reconnect_time_min": 50, "reconnect_time_max": 2000}
_NO_RESEND = -1
_TAKEN_AT_ONCE = 1024  # so that a flood does not keep other tasks from running
_BEYOND_BYTES = 1 << 20  # a request that is larger by less is read, so that somebody can count it

# The names in trio. What is not here broke at the other end, or on the way.
_TRIO_ERRORS = {pynng.Closed: "ClosedResourceError", pynng.Timeout: "TooSlowError"}


@dataclass(frozen=True, slots=True)
class Limits:
    """Sizes in bytes, buffers in messages (nng counts them so). The oldest message goes when a buffer is full."""

    message_bytes: int = 64 << 20
    published_bytes: int = 16 << 20
    publish_buffer: int = 4096
    events_buffer: int = 8192
    gossip_buffer: int = 1024


@contextlib.contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except pynng.NNGException as error:
        raise _as_trio(error) from error


def _as_trio(error: pynng.NNGException) -> Exception:
    import trio  # commands that use the blocking requester do without

    kind: type[Exception] = getattr(trio, _TRIO_ERRORS.get(type(error), "BrokenResourceError"))
    return kind(str(error))


class Exchange:
    """One question and one answer on a socket that has many at once."""

    def __init__(self, context: pynng.Context) -> None:
        """Borrow the context."""
        self._context = context

    async def send(self, payload: bytes) -> None:
        """Hand over to the connection; waits while that is busy. Safe to cancel."""
        message = pynng.Message(payload)
        with _translated():
            try:
                await self._context.asend_msg(message)
            except BaseException:
                # pynng takes the message for sent, but nng owns it only once sending succeeded: let it be freed.
                message._mem_freed = False
                raise

    async def receive(self) -> bytes:
        """Wait for a message. Cancelling loses none."""
        with _translated():
            message: bytes = await self._context.arecv()
        return message


class Exchanges(Called):
    """A REP socket that listens, or a REQ socket that dials one node (one that dials two would share them out)."""

    def __init__(self, opened: pynng.Socket) -> None:
        """Take over an open socket."""
        self._socket = opened

    @contextlib.contextmanager
    def exchange(self) -> Iterator[Exchange]:
        """A context that is closed at the end, whatever happens; a late answer to it is dropped by nng."""
        with _translated():
            context = self._socket.new_context()
        try:
            yield Exchange(context)
        finally:
            with contextlib.suppress(pynng.Closed):  # the socket went first and took its contexts along
                context.close()

    def close(self) -> None:
        """Pending exchanges raise ClosedResourceError."""
        self._socket.close()


def replier(host: str, port: int, limits: Limits, secret: Secret | None) -> Exchanges:
    """Answers those who ask at this port. Whoever reads has to refuse what is over the limit by a little."""
    key = keyed(secret, listens=True)
    opened = pynng.Rep0(recv_max_size=limits.message_bytes + _BEYOND_BYTES, tls_config=key)
    _listen(opened, host, port, secret)
    return Exchanges(opened)


def requester(
    address: str, which: int, limits: Limits, secret: Secret | None, on_change: Callable[[int, bool], None]
) -> Exchanges:
    """Asks one socket of one node. A thread of nng calls `on_change(connection, is_there)`, in order."""
    with _translated():
        return Exchanges(_dialled(address, which, limits, secret, on_change))


def _dialled(
    address: str, which: int, limits: Limits, secret: Secret | None, on_change: Callable[[int, bool], None]
) -> pynng.Socket:
    url, key = _url(address, which, secret), keyed(secret, listens=False)
    opened = pynng.Req0(recv_max_size=limits.message_bytes, resend_time=_NO_RESEND, tls_config=key, **_RECONNECT)
    opened.add_post_pipe_connect_cb(lambda pipe: on_change(pipe.id, True))
    opened.add_post_pipe_remove_cb(lambda pipe: on_change(pipe.id, False))
    opened.dial(url, block=False)
    return opened


class Publisher(Called):
    """Sends to whoever follows, and never waits for them."""

    def __init__(self, host: str, port: int, limits: Limits, secret: Secret | None) -> None:
        """Listen."""
        self._socket = pynng.Pub0(send_buffer_size=limits.publish_buffer, tls_config=keyed(secret, listens=True))
        _listen(self._socket, host, port, secret)

    def send(self, topic: str, payload: bytes) -> None:
        """Leave it in the buffers of the followers."""
        with _translated():
            self._socket.send(b"%b|%b" % (topic.encode(), payload), block=False)

    def close(self) -> None:
        """What still lies in the buffers is lost."""
        self._socket.close()


class Subscriber:
    """One topic of all the nodes that are followed. Each topic has its own queue, so gossip cannot push out events."""

    def __init__(self, topic: str, buffer: int, limits: Limits, secret: Secret | None) -> None:
        """Follow nobody yet."""
        self._topic, self._secret = topic, secret
        self._dialers: dict[str, pynng.Dialer] = {}
        self._received = dict[int, int]()
        key = keyed(secret, listens=False)
        self._socket = pynng.Sub0(
            recv_max_size=limits.published_bytes, recv_buffer_size=buffer, tls_config=key, **_RECONNECT
        )
        self._socket.subscribe(f"{topic}|".encode())
        self.descriptor: int = self._socket.recv_fd

    def follow(self, address: str) -> None:
        """Connect, and connect again whenever it is lost."""
        if address not in self._dialers:
            with _translated():
                self._dialers[address] = self._socket.dial(_url(address, PUBLISHED, self._secret), block=False)

    def unfollow(self, address: str) -> None:
        """Hang up."""
        dialer = self._dialers.pop(address, None)
        if dialer is not None:
            dialer.close()

    def rekey(self, secret: Secret) -> None:
        """Connect to all anew, with another secret."""
        followed = tuple(self._dialers)
        for address in followed:
            self.unfollow(address)
        self._secret, self._socket.tls_config = secret, keyed(secret, listens=False)
        for address in followed:
            self.follow(address)

    def renew_silent(self) -> None:
        """Connect anew to those who have said nothing since the last time."""
        self._received = renewed(self._socket, self._received)

    def take(self) -> list[tuple[str, bytes]]:
        """All that is ready, up to a bound."""
        taken: list[tuple[str, bytes]] = []
        with _translated(), contextlib.suppress(pynng.TryAgain):
            while len(taken) < _TAKEN_AT_ONCE:
                taken.append(self._heard(self._socket.recv(block=False)))
        return taken

    async def take_one(self) -> tuple[str, bytes]:
        """Wait for one. Cancelling loses none."""
        with _translated():
            return self._heard(await self._socket.arecv())

    def _heard(self, message: bytes) -> tuple[str, bytes]:
        return self._topic, message[len(self._topic) + 1 :]

    def close(self) -> None:
        """Hang up on all."""
        self._socket.close()


class Line:
    """Asks one socket of one node, for programs without an event loop. One thread at a time."""

    def __init__(self, address: str, which: int, limits: Limits, secret: Secret | None) -> None:
        """Begin to connect. Raises OSError."""
        self._arrived = threading.Event()
        with _as_os_error():
            self._socket = _dialled(address, which, limits, secret, self._on_change_in_thread)

    def _on_change_in_thread(self, _connection: int, is_there: bool) -> None:
        if is_there:
            self._arrived.set()

    def arrives(self, within_seconds: float) -> bool:
        """Whether it was connected by then."""
        return self._arrived.wait(within_seconds)

    @property
    def is_connected(self) -> bool:
        """Whether it still is."""
        return bool(self._socket.pipes)

    @property
    def is_refused(self) -> bool:
        """Whether the other end does not know the secret."""
        return refused(self._socket)[WRONG_SECRET] > 0

    def send(self, payload: bytes, within_seconds: float) -> bool:
        """Hand over a question. False: nobody has seen it, since the other side is busy, or gone. Raises OSError."""
        self._socket.send_timeout = _milliseconds(within_seconds)
        with _as_os_error():
            try:
                self._socket.send(payload)
            except pynng.Timeout:
                return False
        return True

    def receive(self, within_seconds: float) -> bytes:
        """The answer. Raises TimeoutError, or ConnectionError."""
        self._socket.recv_timeout = _milliseconds(within_seconds)
        with _as_os_error():
            said: bytes = self._socket.recv_msg().bytes  # recv() cannot take an empty message
        return said

    def close(self) -> None:
        """Hang up."""
        self._socket.close()


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except pynng.Timeout as error:
        raise TimeoutError(str(error)) from error
    except pynng.NNGException as error:
        raise ConnectionError(f"lost the connection: {error}") from error


def _milliseconds(seconds: float) -> int:
    return max(1, int(seconds * 1000))


def _url(address: str, which: int, secret: Secret | None) -> str:
    host, port = split_address(address)
    return f"{_scheme(secret)}://{join_address(host, port + which)}"


def _scheme(secret: Secret | None) -> str:
    return "tcp" if secret is None else "tls+tcp"


def _listen(opened: pynng.Socket, host: str, port: int, secret: Secret | None) -> None:
    try:
        opened.listen(f"{_scheme(secret)}://{join_address(host, port)}")
    except pynng.NNGException as error:
        opened.close()
        raise _listen_error(error, host, port) from error


def _listen_error(error: pynng.NNGException, host: str, port: int) -> ExoError:
    where = join_address(host, port)
    if isinstance(error, pynng.AddressInUse):
        return port_taken(host, port)
    if isinstance(error, pynng.PermissionDenied):
        return AuthError(f"this user may not listen on {where}", "exo node start")
    return UsageError(f"cannot listen on {where}: {error}", "exo node start")
