"""A Chat Completions server that poses as vLLM, unless a test replaces its routes."""

import json
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

HANG = object()
"""An event at which the server waits for the client to hang up."""


class RefusalError(Exception):
    """A route's HTTP status and message."""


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
        self.answer(self.server.routes.get(self.path), None)

    def do_POST(self):
        server = self.server
        server.keys[self.path] = self.headers["Authorization"]
        server.body = body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if status := next(server.statuses, None):
            self.reply(status, {"error": {"message": f"{server.error} {self.headers['Authorization']}"}})
        else:
            default = server.events if body.get("stream") else {"choices": [{"message": {"content": "from"}}]}
            self.answer(server.routes.get(self.path, default), body)

    def answer(self, route, body):
        """Send a document, a list of events, or the result of a function of the body."""
        try:
            result = route(body) if callable(route) else route
        except RefusalError as error:
            status, message = error.args
            self.reply(status, {"error": {"message": message}})
            return
        if not isinstance(result, list):
            self.reply(404 if result is None else 200, result)
            return
        self.reply(200)
        with suppress(ConnectionError):
            for event in result:
                if event is HANG:
                    with suppress(OSError):
                        self.rfile.read()
                    self.server.has_hung_up.set()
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
