"""Workarounds that need the private interfaces of pynng and nng. `inference.patch_registry` lists them."""

import contextlib
import ctypes
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pynng

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.system.software.installation import pip_command
from exo_cli.engine.system.software.pins import PINNED_VERSIONS

PYNNG_REQUIREMENT = f"pynng=={PINNED_VERSIONS['pynng']}"
_PSK_IDENTITY = b"exo"  # required by TLS and sent in cleartext
# Time for a preempted nng thread to finish with a closed endpoint. The shorter one applies where the caller waits.
GRACE_SECONDS = 0.25
BLOCKING_GRACE_SECONDS = 0.02


@contextlib.contextmanager
def guard_pynng_internals() -> Iterator[None]:
    """Convert a failure in pynng's private API to a FailedError about an incompatible version."""
    try:
        yield
    except (AttributeError, TypeError, pynng.NNGException) as error:
        # Omit the exception text, which may quote the secret.
        message = f"pynng {pynng.__version__} is incompatible ({type(error).__name__})"
        raise FailedError(message, pip_command("install", PYNNG_REQUIREMENT)) from None


@functools.cache  # never evict: sockets point to the config without owning it
def psk_tls_config(secret: Secret, *, is_server: bool) -> pynng.TLSConfig:
    """Return a TLS config with the secret as pre-shared key. Raises FailedError."""
    with guard_pynng_internals():
        role = pynng.TLSConfig.MODE_SERVER if is_server else pynng.TLSConfig.MODE_CLIENT
        # No CA is configured, so no certificate verifies and only the PSK can authenticate a peer.
        config = pynng.TLSConfig(role, auth_mode=pynng.TLSConfig.AUTH_MODE_REQUIRED)
        # Avoid TLS 1.3: pynng's bundled Mbed TLS shares its key store without a lock, so concurrent handshakes
        # occasionally crash the process with a double free.
        version = pynng.lib.NNG_TLS_1_2
        pynng.check_err(pynng.lib.nng_tls_config_version(config._tls_config, version, version))
        pynng.check_err(pynng.lib.nng_tls_config_psk(config._tls_config, _PSK_IDENTITY, secret.key, len(secret.key)))
    return config


@functools.cache
def _load_refcount_api(kind: str) -> tuple[Any, Any] | None:
    """Return nng 1.11's private functions that acquire and release a "dialer" or "listener", if it exports them."""
    if pynng.ffi.string(pynng.lib.nng_version()).startswith(b"1.11."):
        with contextlib.suppress(AttributeError, OSError):
            library = ctypes.CDLL(pynng._nng.__file__)
            return library[f"nni_{kind}_find"], library[f"nni_{kind}_rele"]
    return None


def close_endpoint(endpoint: pynng.Dialer | pynng.Listener, grace_seconds: float, *, with_socket: bool = False) -> None:
    """Close a dialer or listener now, but hold a reference so that nng frees it only after `grace_seconds`.

    nng 1.11 frees an endpoint without waiting for a connect or accept that is just completing. The completing thread
    then locks a freed mutex and aborts. nng 1.12 fixes the cause (`nni_task_abort`), but pynng 0.9 bundles 1.11.

    Closing the endpoint's socket blocks while the reference is held. To avoid that wait, pass `with_socket`: a timer
    thread then closes the socket after the grace period.
    """
    kind = "dialer" if isinstance(endpoint, pynng.Dialer) else "listener"
    acquire_reference, release_reference = _load_refcount_api(kind) or (_do_nothing, _do_nothing)
    reference = ctypes.c_void_p()  # `acquire_reference` sets this pointer if it succeeds.

    # The socket's finalizer would block too. Capturing `endpoint` here keeps the socket from being garbage-collected.
    def end_grace_period() -> None:
        release_reference(reference)
        if with_socket:
            endpoint.socket.close()

    try:
        acquire_reference(ctypes.byref(reference), endpoint.id)
        endpoint.close()
    finally:
        if reference.value:
            _call_later(grace_seconds, end_grace_period)
        elif with_socket:  # No reference is held, so there is nothing to wait for.
            endpoint.socket.close()


def _do_nothing(*_args: object) -> None:
    """Stand in for a private function that this build of nng does not export."""


def _call_later(seconds: float, callback: Callable[[], None]) -> None:
    """Run `callback` on a timer thread after `seconds`, or at once if no thread can be started."""
    timer = threading.Timer(seconds, callback)
    timer.daemon = False  # must finish before pynng's exit handler shuts nng down
    try:
        timer.start()
    except RuntimeError:  # out of threads, or the interpreter is exiting
        callback()


def close_socket(sock: pynng.Socket) -> None:
    """Close a socket safely. nng 1.11 can crash if it frees a dialer or listener that is just completing a connection.

    Listeners and unconnected dialers are therefore closed first, and nng frees them only after a grace period.
    This function blocks for that period, except that an unconnected REQ socket is closed in the background.
    """
    has_unconnected_dialer = len(sock.pipes) < len(sock.dialers)  # A dialer has a pipe once it is connected.
    dialers_at_risk = sock.dialers if has_unconnected_dialer else ()  # Any of the dialers may be the unconnected one.
    if dialers_at_risk and isinstance(sock, pynng.Req0):
        # This case is routine while a peer is down, so do not block. exo's REQ sockets have one dialer and no listener.
        close_endpoint(dialers_at_risk[0], GRACE_SECONDS, with_socket=True)
        return
    for endpoint in (*dialers_at_risk, *sock.listeners):
        close_endpoint(endpoint, BLOCKING_GRACE_SECONDS)
    sock.close()  # This blocks until the grace periods end.


def reclaim_unsent_message(message: pynng.Message) -> None:
    """Let a message be freed after a failed send. pynng marks it as freed, but nng owns it only after a success."""
    message._mem_freed = False
