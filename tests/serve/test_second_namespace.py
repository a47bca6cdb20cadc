"""The server's loopback address, reached from another network stack, as WSL2's mirrored networking lets Windows do."""

import os
import subprocess
import sys
from pathlib import Path

import openai
import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import create_lan, enter_namespace, run_ip
from tests.serve.client import MODELS
from tests.support.fake_rpc_server import reply_with, reply_with_chat
from tests.support.prerequisites import ROOT

pytestmark = [pytest.mark.long, pytest.mark.needs("root")]


@pytest.fixture
def machines(tmp_path):
    """Yield the server's machine, and one whose 127.0.0.1 leads there."""
    with create_lan(tmp_path, "linux", "windows") as (linux, windows):
        for machine in (linux, windows):
            with enter_namespace(machine.namespace):
                Path("/proc/sys/net/ipv4/conf/eth0/route_localnet").write_text("1")
        run_ip("-n", windows.namespace, "address", "flush", "dev", "lo")
        run_ip("-n", windows.namespace, "route", "add", "127.0.0.1", "via", linux.ip)
        yield linux, windows


def test_sdk_keeps_its_account_across_connections_by_a_key(node, socket_path, machines):
    linux, windows = machines
    node(chat=reply_with_chat("a"), instances=reply_with(MODELS))
    server = linux.spawn("serve", "--endpoint", f"unix:{socket_path}")
    wait_until(lambda: "serving" in server.err, "the server")

    def respond(machine, key, **fields):
        client = openai.OpenAI(base_url="http://127.0.0.1:8000/v1", api_key=key, max_retries=0)
        with enter_namespace(machine.namespace), client:
            return client.responses.create(model="m", input="hi", **fields).id

    token = "4f1c9be07a2d63859c0e"
    owners, tokens, placeholders = respond(linux, "any"), respond(windows, token), respond(windows, "ollama")
    owner_key = Path(server.err.split("give it the API key in ")[1].strip()).read_text().strip()
    assert respond(windows, owner_key, previous_response_id=owners)
    assert respond(windows, token, previous_response_id=tokens)
    for key, response_id in ((token, owners), (token[::-1], tokens), (owner_key, tokens), ("ollama", placeholders)):
        with pytest.raises(openai.BadRequestError, match=r"not found: .* API key"):
            respond(windows, key, previous_response_id=response_id)
    server.process.terminate()
    assert server.wait().code == 0


def test_servers_tests_pass_from_there(machines, short_tmp_path):
    linux, windows = machines
    argv = ["ip", "netns", "exec", linux.namespace, sys.executable, "-m", "pytest", f"--basetemp={short_tmp_path}"]
    argv += ["-p", "tests.serve.second_namespace", "-p", "no:cacheprovider", "tests/serve"]
    argv += ["-m", "not (long or system or slow or numerics or explore)"]
    environment = os.environ | {"EXO_TEST_CLIENT_NAMESPACE": windows.namespace}
    result = subprocess.run(argv, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
