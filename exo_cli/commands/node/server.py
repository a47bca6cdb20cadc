"""Check and report the HTTP server of a node that is started with `--serve`."""

import time
from dataclasses import replace

from exo_cli.api import Client, Host
from exo_cli.engine.client.daemon import connect_if_running
from exo_cli.engine.client.server_command import SERVER_START_TIMEOUT_SECONDS, check_server
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.waits import waiting_for


def check_typed_server(
    host: Host, options: NodeOptions, typed: JsonObject, node_command: str = "exo node start"
) -> None:
    """Raise ExoError if --serve or --api-key-file is among the `typed` (command-line) options and cannot work.

    A server that comes only from remembered options is not checked, since the node starts anyway and retries it.
    The error's hints name `node_command`.
    """
    if typed.keys().isdisjoint({"serve", "api_key_file"}):
        return
    if not options.serves_http:
        if "api_key_file" in typed:
            host.console.info("warning: --api-key-file has no effect without --serve")
        return
    address, colon, port = str(options.serve).rpartition(":")
    # If the running node's server has the port, a restart will free it. Check with port 0 (any free port) instead.
    if _find_running_url().endswith(f":{port}"):
        options = replace(options, serve=f"{address}{colon}0")
    check_server(options, host.paths, node_command)


def _find_running_url() -> str:
    """Return the URL of the local node's HTTP server, or "" if there is no node or no server."""
    if (client := connect_if_running(any_version=True)) is None:
        return ""
    with client:
        return _fetch_server(client).get("url", "")


def _fetch_server(client: Client) -> rpc.Server:
    return client.call(rpc.node())["item"].get("server") or rpc.Server(state="off")


@waiting_for("the HTTP server to start")
def report_server(host: Host, client: Client) -> rpc.Server:
    """Wait for the node's server, if it has one, and print its address or why it is down."""
    deadline = time.monotonic() + SERVER_START_TIMEOUT_SECONDS
    server = _fetch_server(client)
    while server["state"] == "starting" and time.monotonic() < deadline:
        time.sleep(0.05)
        server = _fetch_server(client)
    if "url" in server:
        host.console.info(f"serving {server['url']}")
    elif server["state"] != "off":
        host.console.info(f"warning: the HTTP server is down, and will be retried: {server.get('error', 'timed out')}")
    for hint in server.get("hints", ()):
        host.console.hint(hint)
    return server
