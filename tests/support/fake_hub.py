"""A fake Hugging Face Hub on loopback, with one repository and configurable faults."""

import gzip
import hashlib
import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from typing import Any

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.store.checksums import record_file

CONFIG = {
    "model_type": "llama", "num_hidden_layers": 2, "hidden_size": 64, "num_attention_heads": 4, "vocab_size": 100,
    "max_position_embeddings": 512,
}  # fmt: skip
TOKENIZER = b'{"model": {"type": "BPE", "vocab": {"a": 0}, "merges": []}}'
COMMIT = "c" * 40
WEIGHTS_FILE = "model.safetensors"
SKIP_MODEL_CHECK = {"EXO_SKIP_MODEL_CHECK": "1"}
"""For nodes that download the random bytes below, or whose requests for weights are counted."""


def make_safetensors(size: int, seed: int = 0) -> bytes:
    """Build a safetensors file with one tensor of `size` pseudorandom bytes."""
    header = json.dumps({"w": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}).encode()
    return len(header).to_bytes(8, "little") + header + Random(seed).randbytes(size)


WEIGHTS = make_safetensors(1 << 20)
REQUIRED_FILES = {
    "config.json": json.dumps(CONFIG).encode(),
    WEIGHTS_FILE: WEIGHTS,
    "tokenizer.json": TOKENIZER,
}
CARD = card_from_config("org/tiny", CONFIG, len(WEIGHTS), commit=COMMIT)
FILES = {
    **REQUIRED_FILES,
    "modeling_evil.py": b"raise SystemExit",
    "onnx/model.onnx": b"x" * 100,
    "consolidated.safetensors": b"y" * 100,
    "../outside.json": b"{}",
}

# Four layers in three files. A middle rank needs only the second file, which the first rank does not need.
_TENSORS_BY_FILE = {
    "model-1.safetensors": ("model.embed_tokens.weight", "model.layers.0.w", "model.layers.1.w"),
    "model-2.safetensors": ("model.layers.1.v", "model.layers.2.w"),
    "model-3.safetensors": ("model.layers.3.w", "model.norm.weight"),
}
SHARDED_CONFIG = CONFIG | {"num_hidden_layers": 4}
SHARDED_FILES = {
    "config.json": json.dumps(SHARDED_CONFIG).encode(),
    "tokenizer.json": TOKENIZER,
    "model.safetensors.index.json": json.dumps(
        {"weight_map": {name: file for file, names in _TENSORS_BY_FILE.items() for name in names}}
    ).encode(),
    **{file: make_safetensors(100_000, seed) for seed, file in enumerate(_TENSORS_BY_FILE)},
}
SHARDED_CARD = card_from_config(
    "org/tiny", SHARDED_CONFIG, sum(len(SHARDED_FILES[file]) for file in _TENSORS_BY_FILE), commit=COMMIT
)


def write_stub_model(folder: Path, **files: bytes) -> Path:
    """Write a model that the store accepts but no engine can load. `files` replaces or adds files by name."""
    folder.mkdir(parents=True)
    for name, content in (REQUIRED_FILES | files).items():
        (folder / name).write_bytes(content)
    return folder


def write_imported_model(folder: Path, **files: bytes) -> Path:
    """Like `write_stub_model`, with the records that let exo delete it."""
    for file in list(write_stub_model(folder, **files).iterdir()):
        record_file(file)
    return folder


def select_sharded_files(*numbers: int) -> dict[str, bytes]:
    """Return the sharded model's metadata files plus the weight files with the given numbers."""
    return {
        name: content
        for name, content in SHARDED_FILES.items()
        if name not in _TENSORS_BY_FILE or int(name[6]) in numbers
    }


@dataclass(frozen=True)
class RecordedRequest:
    """The path and the Range, Authorization and Host headers of a received request."""

    path: str
    byte_range: str | None
    token: str | None
    host: str

    @property
    def file(self) -> str:
        return self.path.rpartition("/")[2]


@dataclass
class FakeHub:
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
        gzips_json: Whether JSON files are compressed, whatever the client accepts.
        head_headers: Headers of HEAD responses, which are not recorded.
        routes: Handlers for additional paths.
    """

    files: dict[str, bytes] = field(default_factory=lambda: dict(FILES))
    commit: str = COMMIT
    status: int | None = None
    error_statuses: list[int] = field(default_factory=list)
    headers: Mapping[str, str] = field(default_factory=dict)
    close_at: int | None = None
    close_rng: Random | None = None
    stall_at: int | None = None
    trickle_at: int | None = None
    fault_count: int = 1
    ranges: str = "honored"
    corrupt_count: int = 0
    extra_bytes: bytes = b""
    etag: str = '"{}"'
    redirect: bool = False
    lists_sizes: bool = True
    max_concurrent: int = 1000
    search_results: object = None
    chunk_delay_seconds: float = 0.0
    gzips_json: bool = False
    head_headers: Mapping[str, str] = field(default_factory=dict)
    routes: dict[str, Callable[[RecordedRequest], bytes]] = field(default_factory=dict)

    url: str = ""
    requests: list[RecordedRequest] = field(default_factory=list)
    served_bytes: int = 0
    _in_flight: int = 0
    _released: threading.Event = field(default_factory=threading.Event)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def requested_ranges(self, file: str = WEIGHTS_FILE) -> list[str | None]:
        """Return the Range header of each request for `file`."""
        return [request.byte_range for request in self.requests if request.file == file]

    def release(self) -> None:
        """Unblock stalled connections."""
        self._released.set()

    def handle_request(self, request: Any) -> None:
        recorded = RecordedRequest(
            request.path, request.headers.get("Range"), request.headers.get("Authorization"), request.headers["Host"]
        )
        self.requests.append(recorded)
        if self.status:
            return self._send(request, self.status, b'{"error": "no"}', self.headers)
        if route := self.routes.get(recorded.path):
            return self._send(request, 200, route(recorded))
        if recorded.path.startswith("/api/models?"):
            return self._send(request, 200, json.dumps(self.search_results).encode())
        if recorded.path.startswith("/api/models/org/tiny/revision/"):
            return self._send(request, 200, self._build_listing())
        content = self.files.get(recorded.path.partition(f"/org/tiny/resolve/{self.commit}/")[2])
        if content is None:
            return self._send(request, 404, b"{}", {"X-Error-Code": "EntryNotFound"})
        if recorded.file != WEIGHTS_FILE:
            headers = {"ETag": f'"{git_blob_id(content)}"'}
            if self.gzips_json and recorded.file.endswith(".json"):
                content, headers = gzip.compress(content), headers | {"Content-Encoding": "gzip"}
            return self._send(request, 200, content, headers)
        with self._lock:
            self._in_flight += 1
        try:
            return self._send_weights(request, recorded, content)
        finally:
            with self._lock:
                self._in_flight -= 1

    def _build_listing(self) -> bytes:
        siblings: list[dict[str, object]] = []
        for name, content in self.files.items():
            entry: dict[str, object] = {"rfilename": name}
            if self.lists_sizes:
                entry |= {"size": len(content), "blobId": git_blob_id(content)}
                if name.endswith((".safetensors", ".gguf")):
                    entry["lfs"] = {"sha256": sha256(content), "size": len(content), "pointerSize": 1}
            siblings.append(entry)
        return json.dumps({"id": "org/tiny", "sha": self.commit, "siblings": siblings}).encode()

    def _send_weights(self, request: Any, recorded: RecordedRequest, content: bytes) -> None:
        if self.error_statuses or self._in_flight > self.max_concurrent:
            return self._send(
                request,
                self.error_statuses.pop(0) if self.error_statuses else 429,
                b"<html>not now</html>",
                self.headers,
            )
        headers = {"ETag": self.etag.format(sha256(content))}
        if self.redirect and "localhost" not in recorded.host:
            location = self.url.replace("127.0.0.1", "localhost") + recorded.path
            return self._send(request, 302, b"", {"Location": location, "X-Linked-Etag": headers["ETag"]})
        if self.corrupt_count:
            self.corrupt_count -= 1
            content = bytes(len(content) - 1) + b"x"
        content += self.extra_bytes
        start = (
            int(recorded.byte_range.removeprefix("bytes=").partition("-")[0])
            if recorded.byte_range and self.ranges != "ignored"
            else 0
        )
        if recorded.byte_range and (self.ranges == "refused" or start >= len(content)):
            return self._send(request, 416, b"<html>no such range</html>")
        if start:
            headers["Content-Range"] = f"bytes {start}-{len(content) - 1}/{len(content)}"
        self._send_headers(request, 206 if start else 200, len(content) - start, headers)
        return self._send_body(request, content, start)

    def _send_body(self, request: Any, content: bytes, start: int) -> None:
        end = len(content) if self.close_rng is None else self.close_rng.randint(start, len(content))
        faults = [offset for offset in (self.close_at, self.stall_at, self.trickle_at) if offset is not None]
        if faults and self.fault_count:
            self.fault_count -= 1
            end = max(start, *faults)
        for offset in range(start, end, 1 << 16):
            self._write(request, content[offset : min(end, offset + (1 << 16))])
            if self.chunk_delay_seconds:
                time.sleep(self.chunk_delay_seconds)
        if end == self.stall_at:
            self._released.wait(30)
        while end == self.trickle_at and end < len(content) and not self._released.wait(0.02):
            self._write(request, b"t")

    def _write(self, request: Any, chunk: bytes) -> None:
        request.wfile.write(chunk)
        with self._lock:
            self.served_bytes += len(chunk)

    def _send_headers(self, request: Any, status: int, length: int, headers: Mapping[str, str]) -> None:
        request.send_response(status)
        for name, value in {"Content-Length": str(length), **headers}.items():
            request.send_header(name, value)
        request.end_headers()

    def _send(self, request: Any, status: int, content: bytes, headers: Mapping[str, str] | None = None) -> None:
        self._send_headers(request, status, len(content), headers or {})
        request.wfile.write(content)


@lru_cache(maxsize=64)
def sha256(content: bytes) -> str:
    """Return the hash that identifies an LFS file on the hub."""
    return hashlib.sha256(content).hexdigest()


@lru_cache(maxsize=64)
def git_blob_id(content: bytes) -> str:
    """Return the hash that identifies a non-LFS file on the hub."""
    return hashlib.sha1(b"blob %d\0" % len(content) + content).hexdigest()


@contextmanager
def serve_hub(hub: FakeHub, host: str = "127.0.0.1") -> Iterator[FakeHub]:
    """Serve `hub` from a background thread for the duration of the block."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            with suppress(ConnectionError):
                hub.handle_request(self)

        def do_HEAD(self) -> None:
            with suppress(ConnectionError):
                hub._send_headers(self, 200, 0, hub.head_headers)

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        daemon_threads = True
        request_queue_size = 64

    server = Server((host, 0), Handler)
    hub.url = f"http://{host}:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield hub
    finally:
        hub.release()
        server.shutdown()
        server.server_close()
        thread.join()
