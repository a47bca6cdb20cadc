"""Copy cached prefixes from one runner's memory to another's, through an encrypted tunnel.

The receiver listens, and states its weights and cache format. The sender then offers one prefix at a time. If the
receiver accepts it, its parts follow, and then an empty message. The receiver keeps a prefix only once it is whole.
"""

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial

from exo_cli.engine.core.protocol.secret import parse_secret
from exo_cli.engine.core.tasks import MAX_TRANSFER_ERROR_CHARS, TransferResult
from exo_cli.engine.inference import Engine, EngineError, ServerEngine
from exo_cli.engine.inference.cache_salt import use_salt
from exo_cli.engine.inference.llamacpp.rpc.tunnel import READ_BYTES, Frame, Tunnel
from exo_cli.engine.inference.prefixes import ExportedPrefix, PortableCache, PortableEngine, PrefixOffer
from exo_cli.engine.runner.oneshot import print_redacted_traceback
from exo_cli.engine.runner.protocol import Transfer
from exo_cli.engine.runner.worker import Inbox
from exo_cli.engine.system import ring_sockets

_SILENCE_SECONDS = 10.0
"""How long to wait for the other end, wherever it need not wait for its engine."""
_LENGTH_BYTES = 8
_END = b""
_MAY_EVICT, _ACCEPTED, _HELD, _NO_ROOM = b"may evict", b"accepted", b"held", b"no room"


class TransferEnd:
    """The sender or the receiver of one transfer. All transfers of a runner share `import_lock`."""

    def __init__(self, command: Transfer, engine: Engine | None, inbox: Inbox, import_lock: threading.Lock) -> None:
        self._command = command
        self._engine = engine
        self._inbox = inbox
        self._import_lock = import_lock
        self._deadline = time.monotonic() + command.timeout_seconds
        self._sent_tokens = self._sent_bytes = 0

    def run(self) -> TransferResult:
        """Return the result, whose error never quotes a prompt."""
        message = None
        try:
            self._exchange()
        except Exception as error:
            if isinstance(error, OSError) or (isinstance(error, EngineError) and error.code == "unsupported"):
                message = str(error)[:MAX_TRANSFER_ERROR_CHARS]
            else:
                print_redacted_traceback(error)
                message = f"the runner failed with {type(error).__name__}"
        return TransferResult(tokens=self._sent_tokens, size_bytes=self._sent_bytes, error_message=message)

    def _exchange(self) -> None:
        command, engine = self._command, self._engine
        connection = self._connect()
        self._socket = connection.socket
        with closing(Tunnel(connection, is_rank0=command.is_sender)) as self._tunnel:
            if not isinstance(engine, PortableEngine):
                raise EngineError("this engine cannot copy its cache", "unsupported")
            cache, cache_format = engine.get_portable_cache()
            if not command.is_sender:
                self._write(command.weights.encode())
                self._write(cache_format.encode())
                self._receive_prefixes(cache)
                return
            if self._read() != command.weights.encode():
                raise EngineError("the replicas have different weights", "unsupported")
            if (other_format := str(self._read(), "utf-8")) != cache_format:
                raise EngineError(f"the caches differ: ({cache_format}) and ({other_format})", "unsupported")
            self._write(_MAY_EVICT if command.params else _END)  # Only a prefix that is needed now displaces others.
            self._send_prefixes(self._export_prefixes(engine, cache))

    def _connect(self) -> ring_sockets.Connection:
        host, port = address = self._command.address
        key = parse_secret(self._command.key)
        deadline = min(self._deadline, time.monotonic() + _SILENCE_SECONDS)
        try:
            if self._command.is_sender:
                return ring_sockets.dial_peer(address, "the receiver", key, lambda: time.monotonic() > deadline)
            with ring_sockets.listen(address) as listener:
                return ring_sockets.accept_peer(listener, "the sender", key, lambda: time.monotonic() > deadline)
        except TimeoutError:
            raise TimeoutError(f"the runners could not connect on TCP port {port} of {host}") from None

    def _export_prefixes(self, engine: PortableEngine, cache: PortableCache) -> Iterable[ExportedPrefix]:
        """Return the prefixes to offer. That of a request waits for only one step of a busy engine."""
        if (params := self._command.params) is None:
            prefixes = cache.export_prefixes(None)
            return iter(lambda: self._call(lambda: next(prefixes, None)), None)
        tokenize = use_salt(params.cache_salt)(partial(engine.tokenize_prompt, params))
        if isinstance(engine, ServerEngine):
            return cache.export_prefixes(self._inbox.call_between_steps(tokenize))
        return self._inbox.call_between_steps(lambda: list(cache.export_prefixes(tokenize())))

    def _send_prefixes(self, prefixes: Iterable[ExportedPrefix]) -> None:
        has_lacked_room = False
        for prefix in prefixes:
            self._write(prefix.offer.model_dump_json().encode())
            answer = self._read(awaits_engine=True)
            has_lacked_room |= answer == _NO_ROOM
            if answer == _ACCEPTED:
                for part in prefix.parts:
                    self._write(part)
                self._write(_END)
                self._read(awaits_engine=True)
                self._sent_tokens += len(prefix.offer.tokens)
                self._sent_bytes += prefix.offer.size_bytes
        self._write(_END)
        if has_lacked_room:
            raise EngineError("the receiver's cache has no room", "unsupported")

    def _receive_prefixes(self, cache: PortableCache) -> None:
        may_evict = self._read(awaits_engine=True) == _MAY_EVICT
        while message := self._read(awaits_engine=True):
            offer = PrefixOffer.model_validate_json(bytes(message))
            with self._import_lock:
                if self._call(partial(cache.holds_prefix, offer)):
                    self._write(_HELD)
                    continue
                if not self._call(partial(cache.begin_import, offer, may_evict=may_evict)):
                    self._write(_NO_ROOM)
                    continue
                parts = list[memoryview]()
                try:
                    self._write(_ACCEPTED)
                    parts = list(iter(self._read, _END))
                finally:
                    self._call(partial(cache.end_import, offer, parts))
                self._write(_HELD)

    def _call[T](self, cache_method: Callable[[], T]) -> T:
        """Call the cache. That of a server is thread-safe, and would block the main thread while the server works."""
        if isinstance(self._engine, ServerEngine):
            return cache_method()
        return self._inbox.call_between_steps(cache_method)

    def _write(self, message: bytes | memoryview) -> None:
        self._set_timeout()
        self._tunnel.send(Frame.DATA, len(message).to_bytes(_LENGTH_BYTES))
        for start in range(0, len(message), READ_BYTES):
            self._set_timeout()
            self._tunnel.send(Frame.DATA, bytes(message[start : start + READ_BYTES]))

    def _read(self, *, awaits_engine: bool = False) -> memoryview:
        self._set_timeout(awaits_engine=awaits_engine)
        _, length = self._tunnel.receive()
        message = memoryview(bytearray(int.from_bytes(length)))
        for start in range(0, len(message), READ_BYTES):
            self._set_timeout()
            _, message[start : start + READ_BYTES] = self._tunnel.receive()
        return message

    def _set_timeout(self, *, awaits_engine: bool = False) -> None:
        seconds = self._deadline - time.monotonic()
        if seconds <= 0:
            raise TimeoutError("timed out")
        self._socket.settimeout(seconds if awaits_engine else min(seconds, _SILENCE_SECONDS))
