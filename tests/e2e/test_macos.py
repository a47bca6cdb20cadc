"""The tests of a node's lifecycle and of the server, once more with `support/macos/` making Linux look like macOS."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tiers import sample

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="the shim runs on Linux")]
TESTS = Path(__file__).parents[1]
SUITES = {
    "lifecycle": (
        "engine/client/test_daemon.py",
        "engine/system/test_process_status.py",
        *(f"e2e/test_{name}.py" for name in ("node_lifecycle", "node_start", "node_restart")),
    ),
    "on-demand": ("e2e/test_on_demand.py",),
    "server": (
        "e2e/test_node_server.py",
        *(f"serve/test_{name}.py" for name in ("accounts", "auth", "guests", "http", "tls")),
    ),
}
# It imitates another user by changing a socket's owner, but on macOS, exo looks at the socket's process.
LINUX_ONLY = "tests/serve/test_accounts.py::test_each_other_user_is_a_guest_with_an_account"


def run_as_macos(*arguments):
    python_path = os.pathsep.join(filter(None, [str(TESTS / "support/macos"), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {"PYTHONPATH": python_path}
    return subprocess.run([sys.executable, *arguments], env=environment, cwd=TESTS.parent, check=False).returncode


def test_only_exo_sees_macos_and_no_proc():
    script = """
import pathlib, sys
from exo_cli.commands import version
from exo_cli.engine.system.machine.resources import read_text
status = pathlib.Path("/proc/self/status")
assert (sys.platform, eval("sys.platform", vars(version))) == ("linux", "darwin")
assert eval("{sys.platform for _ in range(100)}", vars(version)) == {"darwin"}
assert status.read_text() and not read_text(status)
assert status.exists() and not eval("status.exists()", vars(version), {"status": status})
"""
    assert run_as_macos("-c", script) == 0


@pytest.mark.timeout(1200)  # Each of the inner tests has the usual limit.
@pytest.mark.parametrize("suite", sample(SUITES, "lifecycle", "server", rest=pytest.mark.slow))
def test_suite_passes_as_on_macos(suite, short_tmp_path):
    options = ("-q", "-m", "not slow and not numerics and not explore", f"--basetemp={short_tmp_path}")
    files = [f"tests/{file}" for file in SUITES[suite]]
    assert run_as_macos("-m", "pytest", *options, f"--deselect={LINUX_ONLY}", *files) == 0
