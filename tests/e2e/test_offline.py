"""Offline mode: local commands work, missing models are reported, and no external connections are made."""

import re
import shutil
import subprocess

import pytest

from tests.support.tiers import sample

pytestmark = pytest.mark.long
STRACE = ("strace", "-f", "--seccomp-bpf", "-qq", "-e", "trace=connect,sendto", "-e", "signal=none")
LOCAL_ADDRESS = re.compile(r'AF_UNIX|AF_NETLINK|AF_UNSPEC|inet_addr\("127\.|"::1"|"::ffff:127\.')
SESSION = """
exo models list && exo node start --detach && exo models list && exo runners && exo status --check || exit 1
exo place org/absent; echo "exited with $?"
exo place smollm2 && exo chat "Say hello." --max-tokens 3 --no-stdin && exo node stop
"""


def test_offline_node_with_empty_cache_fails_only_on_missing_model(new_home):
    home = new_home()
    home.environment["EXO_OFFLINE"] = "1"
    home.start()
    assert home.exo("models", "list", "-o", "json").code == 0
    assert home.exo("runners", "-o", "json").ok().items == []
    assert home.exo("status", "--check", "-o", "json").ok().item["health"] == "ok"
    home.exo("place", "org/absent").failed(5, f"offline, and org/absent is not in {home.paths.models}")
    assert home.exo("status", "-o", "json").ok().item["instances"] == 0


@pytest.mark.system
@pytest.mark.parametrize("env_var", sample(["EXO_OFFLINE", "HF_HUB_OFFLINE"], "EXO_OFFLINE", rest=pytest.mark.explore))
def test_offline_mode_makes_no_external_connections(new_home, env_var):
    if shutil.which("strace") is None or subprocess.run([*STRACE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("not run: needs strace and ptrace permission")
    home = new_home()
    home.environment[env_var] = "1"
    (home.path / "session").write_text(SESSION)
    trace_file = home.path / "calls"
    result = home.shell(f"{' '.join(STRACE)} -o {trace_file} bash {home.path}/session", 280).ok()
    assert "exited with 5" in result.out
    lines = [line for line in trace_file.read_text().splitlines() if "sa_family=" in line]
    assert any("AF_UNIX" in line for line in lines), "strace captured no local connections"
    assert [line for line in lines if not LOCAL_ADDRESS.search(line)] == []
