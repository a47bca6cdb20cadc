"""First-run setup on two machines.

The machines are network namespaces, which exercises address detection and default ports off loopback.
"""

import os
import shutil
import signal
import subprocess
import time
from itertools import count

import pytest

from tests.e2e.cluster import Home, wait_until

MINUTE = 60.0
_IDS = count()


class Machine(Home):
    """A home whose commands run in a network namespace."""

    namespace = ""

    def _spawn(self, argv, stdin, environment):
        return super()._spawn(("ip", "netns", "exec", self.namespace, *argv), stdin, environment)


def run_ip(*argv):
    """Run `ip` and return its stdout. Raises CalledProcessError on failure."""
    return subprocess.run(("ip", *argv), check=True, capture_output=True, text=True, timeout=10).stdout


@pytest.fixture
def namespaces():
    """Two isolated network namespaces joined by a veth pair. Their processes are killed on teardown."""
    if shutil.which("ip") is None:
        pytest.skip("not run: needs ip (Debian package iproute2)")
    names = [f"exo-{os.getpid()}-{number}" for number in (1, 2)]
    try:
        for name in names:
            run_ip("netns", "add", name)
        run_ip("-n", names[0], "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", names[1])
        for number, name in enumerate(names, 1):
            run_ip("-n", name, "link", "set", "lo", "up")
            run_ip("-n", name, "address", "add", f"10.77.0.{number}/24", "dev", "eth0")
            run_ip("-n", name, "link", "set", "eth0", "up")
    except subprocess.CalledProcessError as error:
        _remove_namespaces(names)
        pytest.skip(f"not run: needs network namespaces ({error.stderr.strip()})")
    yield names
    _remove_namespaces(names)


def _remove_namespaces(names):
    for name in set(names) & {line.split()[0] for line in run_ip("netns", "list").splitlines()}:
        for pid in run_ip("netns", "pids", name).split():
            os.kill(int(pid), signal.SIGKILL)
        run_ip("netns", "delete", name)


@pytest.fixture
def machines(namespaces, homes_root):
    """One fresh home per namespace, with a cold cache."""
    created = []
    for namespace in namespaces:
        number = next(_IDS)
        machine = Machine(homes_root / f"m{number}", homes_root / f"n{number}")
        machine.namespace = namespace
        created.append(machine)
    yield created
    for machine in created:
        if machine.show() is not None:
            machine.exo("node", "stop")
        machine.close()


@pytest.mark.long
@pytest.mark.model
def test_init_join_place_and_chat_finish_within_a_minute(machines):
    first, second = machines
    started_at = time.monotonic()
    join_argv = first.exo("cluster", "init").ok().out.split()
    assert join_argv[:3] == ["exo", "cluster", "join"]
    second.exo(*join_argv[1:]).ok()
    second.exo("place", "smollm2", "--min-nodes", 2, seconds=MINUTE).ok()
    output = first.exo("chat", "What is the capital of France?", "--temperature", 0, seconds=MINUTE).ok().out
    elapsed = time.monotonic() - started_at
    assert "Paris" in output
    assert {item["node_id"] for item in first.runners()} == {item["node_id"] for item in second.nodes()}
    assert elapsed < MINUTE


@pytest.mark.long
def test_address_change_reports_restart_hint_and_node_rejoins(machines):
    first, second = machines
    join_argv = first.exo("cluster", "init").ok().out.split()
    second.exo(*join_argv[1:]).ok()
    run_ip("-n", second.namespace, "address", "delete", "10.77.0.2/24", "dev", "eth0")
    run_ip("-n", second.namespace, "address", "add", "10.77.0.22/24", "dev", "eth0")
    warning = wait_until(lambda: second.show()["alone"], "the isolation warning", 40)
    assert warning.startswith(
        "this machine no longer has the address 10.77.0.2; "
        "to use the new one, run exo node stop && exo node start --detach"
    )
    second.exo("node", "stop").ok()
    second.exo("node", "start", "--detach").ok()
    wait_until(lambda: "10.77.0.22:7101" in str(first.nodes()), "the node at its new address", 20)
