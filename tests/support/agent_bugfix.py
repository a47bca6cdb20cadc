"""A real coding agent fixes a one-line bug with real SmolLM3-3B, at the default settings of `exo launch`.

Sampling is random, so exo gets several attempts. If all fail, `llama-server` serves the same file as a reference.
If that fails too, the model is at fault and the test is skipped. The reference is a native build, because
opencode stops waiting before conda-forge's has prefilled its prompt.
"""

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
SECONDS, N_ATTEMPTS = 3 * 3600, 3
TIMEOUT_SECONDS = (N_ATTEMPTS + 1) * SECONDS


def run_on_exo(machine, model, agent, arguments):
    return machine.exo("launch", agent, "-m", model, "--", *arguments, seconds=SECONDS)


def run_on_llama_server(machine, model, agent, arguments):
    """Give the agent the same settings, except for a context that takes less memory."""
    program = require_llama_server_env()["EXO_LLAMA_SERVER"]
    backend = Backend("http://127.0.0.1:8000", "SmolLM3-3B", 24_576, n_parameters=3 * 10**9)
    options = ("--model", model, "--jinja", "--port", 8000, "-c", backend.context_tokens)
    server = machine.spawn_shell(shlex.join(map(str, ("exec", program, *options))))
    health = f"{sys.executable} -c 'import urllib.request as r; r.urlopen(\"{backend.url}/health\")'"
    wait_until(lambda: server.process.poll() is not None or machine.shell(health).code == 0, "llama-server", 600)
    assert server.process.poll() is None, server.err
    return machine.shell("\n".join(format_script(AGENTS[agent], backend, arguments)), SECONDS)


def try_fix(run, root, model, agent):
    """Return whether the agent fixed the bug."""
    with create_agent_machine(root, agent) as machine:
        result = run(machine, model, agent, format_unattended_arguments(agent, PROMPT, "calc.py")).ok()
        print(result.err, result.out)
        check = [sys.executable, "-B", "-c", "import calc; assert (calc.add(2, 3), calc.add(4, -1)) == (5, 3)"]
        isolated = ["ip", "netns", "exec", machine.namespace, *check]  # The model wrote this code.
        return subprocess.run(isolated, cwd=machine.working_dir, env=machine.environment, check=False).returncode == 0


def check_agent_fixes_the_bug(agent, model_cache, tmp_path_factory, record_metric):
    model = model_cache.gguf("3b", "Q4_K_M")
    for attempt in range(1, N_ATTEMPTS + 1):
        started_at = time.monotonic()
        if try_fix(run_on_exo, tmp_path_factory.mktemp(agent), model, agent):
            record_metric(agent, f"fixed at attempt {attempt}, in {time.monotonic() - started_at:.0f} s", "fixed")
            return
    assert not try_fix(run_on_llama_server, tmp_path_factory.mktemp(agent), model, agent), "only llama-server fixes it"
    pytest.skip("the model fixes the bug neither on exo nor on llama-server")
