"""Connecting to a node: its reported address, wrong ports and suspended processes."""

import signal
import time

import psutil
import pytest

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(new_home):
    """A detached node, with the result of its start command in `start_result`."""
    home = new_home()
    home.start_result = home.exo("node", "start", "--detach", "--listen", home.address).ok()
    yield home
    home.exo("node", "stop")


def test_detached_start_prints_listen_address(home):
    node_id, pid = home.start_result.out.split()
    assert home.start_result.err.splitlines() == [
        f"node {node_id} ({home.show()['name']}) listening on {home.address}, pid {pid}"
    ]  # fmt: skip


def test_detached_start_json_includes_listen_address(new_home):
    home = new_home()
    item = home.exo("node", "start", "--detach", "--listen", home.address, "-o", "json").ok().item
    home.exo("node", "stop").ok()
    assert item["listen"] == home.address


@pytest.mark.parametrize("port_offset", [1, 2])
def test_wrong_port_error_suggests_control_port(home, port_offset):
    host = home.address.rpartition(":")[0]
    wrong_address = f"{host}:{home.port + port_offset}"
    result = home.exo("node", "list", "--endpoint", wrong_address)
    result.failed(5, f"error: the node is listening at {home.address}, not at {wrong_address} (from --endpoint)\n")
    [_, hint] = result.err.splitlines()
    assert hint == f"hint: exo node show --endpoint {home.address}"
    home.exo(*hint.split()[2:]).ok()


def test_suspended_node_is_reported_with_resume_hint(home):
    process = psutil.Process(int(home.start_result.out.split()[1]))
    process.send_signal(signal.SIGSTOP)
    try:
        result = home.exo("node", "stop").failed(5, f"error: the node is suspended (pid {process.pid})")
        assert f"hint: kill -CONT {process.pid}\n" in result.err
        patient = home.spawn("node", "show", "--endpoint", home.address)
        hurried = home.exo("wait", "m", "--timeout", 0, "--endpoint", home.address)
        hurried.failed(5, "error: the node is not responding")
        time.sleep(1)  # The pause also outlasts the other command's first dial.
    finally:
        process.send_signal(signal.SIGCONT)
    patient.wait().ok()
    home.exo("node", "show").ok()
