"""What nng can do and pynng has no words for: TLS with a secret, and what nng counts. It reaches into private parts.

Checked when a socket is made, so that another pynng is refused at the start and never half works.
"""

import contextlib
import functools
import socket
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pynng

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.secret import Secret
from exo_cli.engine.installation import pip_command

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
