"""A hub on loopback with one repository. It behaves like the real one, and misbehaves as its switches say."""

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
    """A file of weights: one tensor with `size` bytes that look like no others."""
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

# A model of four layers in three files. The middle one is all that a middle rank needs, and no use to the first.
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
    """What a node has that was given these files of weights."""
    return {name: text for name, text in CUT.items() if name not in _HELD or int(name[6]) in numbers}


@dataclass(frozen=True)
class Asked:
    """One question: for what, from which byte on, with which token, under which name of this machine."""

    path: str
    span: str | None
    token: str | None
    host: str

    @property
    def file(self) -> str:
        """The file's name."""
        return self.path.rpartition("/")[2]


@dataclass
class Hub:
    """The hub. All switches but `status` are about the weights alone, so that cards can be had.

    `status` answers everything, `fails` the first questions; `headers` go with such answers. A body ends at the byte
    `closes`, falls silent at `stalls`, or comes a byte at a time from `trickles` on, so many `times`; with `closes_by`
    every body ends at random.

    `ranges` may be honoured, ignored or refused. `wrong`: that many bodies have other bytes; `longer` is put at the end
    of all. `etag` is how the version is told; `elsewhere` sends to another host; `lists_sizes` is what some mirrors do
    not. Who asks while `at_once` are answered is sent away. `found` answers a search.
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
    ranges: str = "honoured"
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
        """From which byte on a file was asked for."""
        return [each.span for each in self.asked if each.file == file]

    def release(self) -> None:
        """Let go of connections that stall."""
        self._released.set()

    # Answering -------------------------------------------------------------------------------------------------------

    def answer(self, request: Any) -> None:
        """Answer one question."""
        asked = Asked(
            request.path, request.headers.get("Range"), request.headers.get("Authorization"), request.headers["Host"]
        )
        self.asked.append(asked)
        if self.status:
            return self._send(request, self.status, b'{"error": "no"}', self.headers)
        if asked.path.startswith("/api/models?"):
            return self._send(request, 200, json.dumps(self.found).encode())
        if asked.path.startswith("/api/models/org/tiny/revision/"):
            return self._send(request, 200, self._listing())
        text = self.files.get(asked.path.partition(f"/org/tiny/resolve/{self.commit}/")[2])
        if text is None:
            return self._send(request, 404, b"{}", {"X-Error-Code": "EntryNotFound"})
        if asked.file != LARGE:
            return self._send(request, 200, text, {"ETag": f'"{git_blob(text)}"'})
        with self._lock:
            self._open += 1
        try:
            return self._send_large(request, asked, text)
        finally:
            with self._lock:
                self._open -= 1

    def _listing(self) -> bytes:
        siblings: list[dict[str, object]] = []
        for name, text in self.files.items():
            entry: dict[str, object] = {"rfilename": name}
            if self.lists_sizes:
                entry |= {"size": len(text), "blobId": git_blob(text)}
                if name.endswith(".safetensors"):
                    entry["lfs"] = {"sha256": sha256(text), "size": len(text), "pointerSize": 1}
            siblings.append(entry)
        return json.dumps({"id": "org/tiny", "sha": self.commit, "siblings": siblings}).encode()

    def _send_large(self, request: Any, asked: Asked, text: bytes) -> None:
        if self.fails or self._open > self.at_once:
            return self._send(request, self.fails.pop(0) if self.fails else 429, b"<html>not now</html>", self.headers)
        version = {"ETag": self.etag.format(sha256(text))}
        if self.elsewhere and "localhost" not in asked.host:
            other = self.url.replace("127.0.0.1", "localhost") + asked.path
            return self._send(request, 302, b"", {"Location": other, "X-Linked-Etag": version["ETag"]})
        if self.wrong:
            self.wrong -= 1
            text = bytes(len(text) - 1) + b"x"
        text += self.longer
        start = int(asked.span.removeprefix("bytes=").rstrip("-")) if asked.span and self.ranges != "ignored" else 0
        if asked.span and (self.ranges == "refused" or start >= len(text)):
            return self._send(request, 416, b"<html>no such range</html>")
        if start:
            version["Content-Range"] = f"bytes {start}-{len(text) - 1}/{len(text)}"
        self._head(request, 206 if start else 200, len(text) - start, version)
        return self._send_body(request, text, start)

    def _send_body(self, request: Any, text: bytes, start: int) -> None:
        end = len(text) if self.closes_by is None else self.closes_by.randint(start, len(text))
        faults = [at for at in (self.closes, self.stalls, self.trickles) if at is not None]
        if faults and self.times:
            self.times -= 1
            end = max(start, *faults)
        for at in range(start, end, 1 << 16):
            self._write(request, text[at : min(end, at + (1 << 16))])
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
    """What the hub calls a large file."""
    return hashlib.sha256(text).hexdigest()


@lru_cache(maxsize=64)
def git_blob(text: bytes) -> str:
    """What it calls the others."""
    return hashlib.sha1(b"blob %d\0" % len(text) + text).hexdigest()


@contextmanager
def running(hub: Hub) -> Iterator[Hub]:
    """The hub, while it answers."""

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
