"""Start, find and query a home's HTTP server."""

import json
import urllib.error
import urllib.request

from tests.e2e.cluster import wait_until
from tests.support.command_lines import add_defaults


def start_server(home, *options):
    """Start `exo serve` on a free port, and return its URL without a path."""
    server = home.spawn("serve", *add_defaults(options, ["--no-auto-place"], ["--listen", "127.0.0.1:0"]))
    return wait_until(lambda: server.err.partition("serving ")[2].partition("/v1\n")[0], "the server address")


def wait_for_server(home, previous_pid=None):
    """Return the description of the server that the node runs for `--serve`."""

    def find_server():
        server = (home.show() or {}).get("server", {})
        return server if server.get("pid") not in (None, previous_pid) else None

    return wait_until(find_server, "the HTTP server")


def get_tags(url, key=None):
    """Return the status and body of Ollama's model list."""
    request = urllib.request.Request(f"{url}/api/tags", headers={"x-api-key": key} if key else {})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as reply:
            return reply.status, json.load(reply)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, None
