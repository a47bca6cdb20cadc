"""A Chat Completions server that poses as vLLM, unless a test replaces its routes."""

import json
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

HANG = object()
"""An event at which the server waits for the client to hang up."""


def make_event(finish_reason=None, **delta):
    return {"choices": [{"delta": delta, "finish_reason": finish_reason}]}


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def reply(self, status, document=None):
        self.send_response(status)
        self.send_header("Location", f"{self.server.url}/elsewhere")
        self.end_headers()
        if document is not None:
            self.wfile.write(json.dumps(document).encode())

    def do_GET(self):
        self.server.keys[self.path] = self.headers["Authorization"]
        self.reply(200 if self.path in self.server.routes else 404, self.server.routes.get(self.path))

    def do_POST(self):
        server = self.server
        server.keys[self.path] = self.headers["Authorization"]
        server.body = body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if status := next(server.statuses, None):
            self.reply(status, {"error": {"message": f"{server.error} {self.headers['Authorization']}"}})
        elif not body["stream"]:
            self.reply(200, {})
        else:
            self.reply(200)
            for event in server.events:
                if event is HANG:
                    with suppress(OSError):
                        self.rfile.read()
                    server.has_hung_up.set()
                    return
                self.wfile.write(f"data: {json.dumps(event)}\n\n".encode())
            self.wfile.write(b"data: [DONE]\n\n")


@contextmanager
def serve_chat(host="127.0.0.1"):
    """Yield a server. Each POST fails with the next of its `statuses`, if any, or else streams its `events`."""
    with ThreadingTCPServer((host, 0), Handler) as server:
        server.daemon_threads = True
        server.url = f"http://{host}:{server.server_address[1]}"
        server.routes = {"/v1/models": {"data": [{"id": "m", "owned_by": "vllm", "max_model_len": 4096}]}}
        usage = {"choices": [], "usage": {"prompt_tokens": 7, "completion_tokens": 3}}
        server.events = [make_event(content="from "), make_event("stop", content="afar"), usage]
        server.statuses, server.error, server.keys, server.has_hung_up = iter(()), "no", {}, threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
