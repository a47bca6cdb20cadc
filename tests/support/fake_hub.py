"""A fake Hugging Face Hub on loopback, with one repository and configurable faults."""

import hashlib
import json
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from typing import Any

from exo_cli.engine.core.cards import card_from_config

CONFIG = {
    "model_type": "llama", "num_hidden_layers": 2, "hidden_size": 64, "num_attention_heads": 4, "vocab_size": 100,
    "max_position_embeddings": 512,
}  # fmt: skip
COMMIT = "c" * 40
LARGE = "model.safetensors"


def safetensors(size: int, seed: int = 0) -> bytes:
    """Build a safetensors file with one tensor of `size` pseudorandom bytes."""
    header = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
    return len(header).to_bytes(8, "little") + header + Random(seed).randbytes(size)


WEIGHTS = safetensors(1 << 20)
NEEDED = {
    "config.json": json.dumps(CONFIG).encode(),
    LARGE: WEIGHTS,
    "tokenizer.json": b"{}",
}
CARD = card_from_config("org/tiny", CONFIG, len(WEIGHTS), commit=COMMIT)
FILES = {
    **NEEDED,
    "modeling_evil.py": b"raise SystemExit",
    "onnx/model.onnx": b"x" * 100,
    "consolidated.safetensors": b"y" * 100,
    "../outside.json": b"{}",
}

# Four layers in three files. A middle rank needs only the second file, which the first rank does not need.
_HELD = {
    "model-1.safetensors": ("model.embed_tokens.weight", "model.layers.0.w", "model.layers.1.w"),
    "model-2.safetensors": ("model.layers.1.v", "model.layers.2.w"),
    "model-3.safetensors": ("model.layers.3.w", "model.norm.weight"),
}
CUT_CONFIG = CONFIG | {"num_hidden_layers": 4}
CUT = {
    "config.json": json.dumps(CUT_CONFIG).encode(),
    "tokenizer.json": b"{}",
    "model.safetensors.index.json": json.dumps(
        {"weight_map": {name: file for file, names in _HELD.items() for name in names}}
    ).encode(),
    **{file: safetensors(100_000, seed) for seed, file in enumerate(_HELD)},
}
CUT_CARD = card_from_config("org/tiny", CUT_CONFIG, sum(len(CUT[file]) for file in _HELD), commit=COMMIT)


def cut_files(*numbers: int) -> dict[str, bytes]:
    """Return the sharded model's metadata files plus the weight files with the given numbers."""
    return {name: content for name, content in CUT.items() if name not in _HELD or int(name[6]) in numbers}


@dataclass(frozen=True)
class Asked:
    """The path and the Range, Authorization and Host headers of a received request."""

    path: str
    span: str | None
    token: str | None
    host: str

    @property
    def file(self) -> str:
        return self.path.rpartition("/")[2]


@dataclass
class Hub:
    """Hub contents and injected faults. Except for `status`, faults affect only the weights file.

    Attributes:
        status: HTTP status returned for every request.
        error_statuses: HTTP statuses returned for the first requests.
        headers: Extra headers of those error responses.
        close_at: Byte offset at which the connection closes.
        close_rng: If set, closes every connection at a random offset.
        stall_at: Byte offset at which the response stalls.
        trickle_at: Byte offset from which the response is sent one byte at a time.
        fault_count: Number of responses affected by `close_at`, `stall_at` or `trickle_at`.
        ranges: Handling of the Range header: "honored", "ignored" or "refused".
        corrupt_count: Number of responses with corrupted content.
        extra_bytes: Bytes appended to every response.
        etag: Format string of the ETag header.
        redirect: Whether to redirect to another host name.
        lists_sizes: Whether listings include sizes and hashes, which some mirrors omit.
        max_concurrent: Concurrent requests beyond this limit get a 429.
        search_results: Response to model searches.
    """

    files: dict[str, bytes] = field(default_factory=lambda: dict(FILES))
    commit: str = COMMIT
    status: int | None = None
    fails: list[int] = field(default_factory=list)
    headers: Mapping[str, str] = field(default_factory=dict)
    closes: int | None = None
    closes_by: Random | None = None
    stalls: int | None = None
    trickles: int | None = None
    times: int = 1
    ranges: str = "honored"
    wrong: int = 0
    longer: bytes = b""
    etag: str = '"{}"'
    elsewhere: bool = False
    lists_sizes: bool = True
    at_once: int = 1000
    found: object = None
    slowness_seconds: float = 0.0

    url: str = ""
    asked: list[Asked] = field(default_factory=list)
    served_bytes: int = 0
    _open: int = 0
    _released: threading.Event = field(default_factory=threading.Event)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def spans(self, file: str = LARGE) -> list[str | None]:
        """Return the Range header of each request for `file`."""
        return [request.span for request in self.asked if request.file == file]

    def release(self) -> None:
        """Unblock stalled connections."""
        self._released.set()

    def answer(self, request: Any) -> None:
        recorded = Asked(
            request.path, request.headers.get("Range"), request.headers.get("Authorization"), request.headers["Host"]
        )
        self.asked.append(recorded)
        if self.status:
            return self._send(request, self.status, b'{"error": "no"}', self.headers)
        if recorded.path.startswith("/api/models?"):
            return self._send(request, 200, json.dumps(self.found).encode())
        if recorded.path.startswith("/api/models/org/tiny/revision/"):
            return self._send(request, 200, self._listing())
        content = self.files.get(recorded.path.partition(f"/org/tiny/resolve/{self.commit}/")[2])
        if content is None:
            return self._send(request, 404, b"{}", {"X-Error-Code": "EntryNotFound"})
        if recorded.file != LARGE:
            return self._send(request, 200, content, {"ETag": f'"{git_blob(content)}"'})
        with self._lock:
            self._open += 1
        try:
            return self._send_large(request, recorded, content)
        finally:
            with self._lock:
                self._open -= 1

    def _listing(self) -> bytes:
        siblings: list[dict[str, object]] = []
        for name, content in self.files.items():
            entry: dict[str, object] = {"rfilename": name}
            if self.lists_sizes:
                entry |= {"size": len(content), "blobId": git_blob(content)}
                if name.endswith(".safetensors"):
                    entry["lfs"] = {"sha256": sha256(content), "size": len(content), "pointerSize": 1}
            siblings.append(entry)
        return json.dumps({"id": "org/tiny", "sha": self.commit, "siblings": siblings}).encode()

    def _send_large(self, request: Any, asked: Asked, text: bytes) -> None:
        if self.fails or self._open > self.at_once:
            return self._send(request, self.fails.pop(0) if self.fails else 429, b"<html>not now</html>", self.headers)
        headers = {"ETag": self.etag.format(sha256(text))}
        if self.elsewhere and "localhost" not in asked.host:
            location = self.url.replace("127.0.0.1", "localhost") + asked.path
            return self._send(request, 302, b"", {"Location": location, "X-Linked-Etag": headers["ETag"]})
        if self.wrong:
            self.wrong -= 1
            text = bytes(len(text) - 1) + b"x"
        text += self.longer
        start = int(asked.span.removeprefix("bytes=").rstrip("-")) if asked.span and self.ranges != "ignored" else 0
        if asked.span and (self.ranges == "refused" or start >= len(text)):
            return self._send(request, 416, b"<html>no such range</html>")
        if start:
            headers["Content-Range"] = f"bytes {start}-{len(text) - 1}/{len(text)}"
        self._head(request, 206 if start else 200, len(text) - start, headers)
        return self._send_body(request, text, start)

    def _send_body(self, request: Any, text: bytes, start: int) -> None:
        end = len(text) if self.closes_by is None else self.closes_by.randint(start, len(text))
        faults = [offset for offset in (self.closes, self.stalls, self.trickles) if offset is not None]
        if faults and self.times:
            self.times -= 1
            end = max(start, *faults)
        for offset in range(start, end, 1 << 16):
            self._write(request, text[offset : min(end, offset + (1 << 16))])
            if self.slowness_seconds:
                time.sleep(self.slowness_seconds)
        if end == self.stalls:
            self._released.wait(30)
        while end == self.trickles and end < len(text) and not self._released.wait(0.02):
            self._write(request, b"t")

    def _write(self, request: Any, piece: bytes) -> None:
        request.wfile.write(piece)
        with self._lock:
            self.served_bytes += len(piece)

    def _head(self, request: Any, status: int, length: int, headers: Mapping[str, str]) -> None:
        request.send_response(status)
        for name, value in {"Content-Length": str(length), **headers}.items():
            request.send_header(name, value)
        request.end_headers()

    def _send(self, request: Any, status: int, text: bytes, headers: Mapping[str, str] | None = None) -> None:
        self._head(request, status, len(text), headers or {})
        request.wfile.write(text)


@lru_cache(maxsize=64)
def sha256(text: bytes) -> str:
    """Return the hash that identifies an LFS file on the hub."""
    return hashlib.sha256(text).hexdigest()


@lru_cache(maxsize=64)
def git_blob(text: bytes) -> str:
    """Return the hash that identifies a non-LFS file on the hub."""
    return hashlib.sha1(b"blob %d\0" % len(text) + text).hexdigest()


@contextmanager
def running(hub: Hub) -> Iterator[Hub]:
    """Serve `hub` from a background thread for the duration of the block."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            with suppress(ConnectionError):
                hub.answer(self)

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        daemon_threads = True
        request_queue_size = 64

    server = Server(("127.0.0.1", 0), Handler)
    hub.url = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield hub
    finally:
        hub.release()
        server.shutdown()
        server.server_close()
        thread.join()
