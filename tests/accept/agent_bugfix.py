"""aider and opencode fix a one-line bug with real SmolLM3-3B, at the default settings of `exo launch`.

EXO_TEST_AGENT_MODEL names the model's directory. EXO_TEST_AGENT_GGUF names a GGUF file of it, which `llama-server`
serves as a reference: if both fail, the model is at fault. Sampling is random, so compare several runs.
tests/support/coding_agents.py says what else this needs.
"""

import os
import shlex
import subprocess
import sys
import time

import pytest

from exo_serve.launch.agents import AGENTS
from exo_serve.launch.script import format_script
from exo_serve.launch.settings import Backend
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_llama_server_env
from tests.support.coding_agents import create_agent_machine, format_unattended_arguments

PROMPT = "add(2, 3) in calc.py returns -1, but should return 5. Fix the bug."
SECONDS = 3 * 3600
_ENVIRONMENT = dict(os.environ)  # Tests run without exo's variables.

pytestmark = pytest.mark.timeout(SECONDS + 600)


def require_path(variable):
    if not (path := _ENVIRONMENT.get(variable)):
        pytest.skip(f"set {variable}")
    return os.path.abspath(path)  # noqa: PTH100


def run_on_exo(machine, agent, arguments):
    return machine.exo("launch", agent, "-m", require_path("EXO_TEST_AGENT_MODEL"), "--", *arguments, seconds=SECONDS)


def run_on_llama_server(machine, agent, arguments):
    """Give the agent the same settings, except for a context that takes less memory."""
    program = require_llama_server_env()["EXO_LLAMA_SERVER"]
    backend = Backend("http://127.0.0.1:8000", "SmolLM3-3B", 24_576, n_parameters=3 * 10**9)
    options = ("--model", require_path("EXO_TEST_AGENT_GGUF"), "--jinja", "--port", 8000, "-c", backend.context_tokens)
    server = machine.spawn_shell(shlex.join(map(str, ("exec", program, *options))))
    health = f"{sys.executable} -c 'import urllib.request as r; r.urlopen(\"{backend.url}/health\")'"
    wait_until(lambda: server.process.poll() is not None or machine.shell(health).code == 0, "llama-server", 600)
    assert server.process.poll() is None, server.err
    return machine.shell("\n".join(format_script(AGENTS[agent], backend, arguments)), SECONDS)


@pytest.mark.parametrize("run", [run_on_exo, run_on_llama_server], ids=["exo", "reference"])
@pytest.mark.parametrize("agent", ["aider", "opencode"])
def test_agent_fixes_the_bug(request, tmp_path_factory, record_metric, agent, run):
    with create_agent_machine(tmp_path_factory.mktemp(agent), agent) as machine:
        started_at = time.monotonic()
        result = run(machine, agent, format_unattended_arguments(agent, PROMPT, "calc.py"))
        print(result.err, result.out)
        check = [sys.executable, "-B", "-c", "import calc; assert (calc.add(2, 3), calc.add(4, -1)) == (5, 3)"]
        isolated = ["ip", "netns", "exec", machine.namespace, *check]  # The model wrote this code.
        is_fixed = (
            subprocess.run(isolated, cwd=machine.working_dir, env=machine.environment, check=False).returncode == 0
        )
    outcome = f"{'fixed' if is_fixed else 'not fixed'} in {time.monotonic() - started_at:.0f} s"
    record_metric(request.node.callspec.id, outcome, "fixed")
    assert is_fixed
    result.ok()
