"""Real coding agents finish long sessions through `exo launch`, and never send a request twice.

The scripted engine supplies the answers. Sessions run side by side. Those that outlast the agents' timeouts take about
13 minutes; EXO_TEST_SLOW_SECONDS shortens them.
"""

import json
import os
from contextlib import ExitStack

import pytest

from tests.support.coding_agents import create_agent_machine, start_scripted_node, token

SLOW_SECONDS = float(os.environ.get("EXO_TEST_SLOW_SECONDS", 660))
N_CALLS, N_LINES, LINE = 20, 660, 'line {n} <é> \\\\ \\"quoted\\"'
PROMPT, ANSWER = "Do the work.", "All done."
AGENTS = {
    "claude": ("Bash", "command", ("-p", PROMPT, "--allowedTools", "Bash")),
    "codex": ("exec_command", "cmd", ("exec", "--sandbox", "workspace-write", PROMPT)),
    "opencode": ("bash", "command", ("run", "--title", "test", PROMPT)),
}
"""Each agent's shell tool, that tool's argument, and the arguments for an unattended session."""
IDLE_TIMEOUTS = {
    "claude": (
        "--settings",
        json.dumps({"env": {"CLAUDE_STREAM_IDLE_TIMEOUT_MS": "300000", "API_TIMEOUT_MS": "300000"}}),
    ),
    "codex": ("-c", "model_providers.exo.stream_idle_timeout_ms=300000"),
}
"""Arguments that undo the long timeouts of `exo launch`, so that only keep-alives hold the connection."""
SESSIONS = [
    *((agent, "calls") for agent in AGENTS),
    *(pytest.param(agent, "first_token", marks=pytest.mark.explore) for agent in AGENTS),
    *(pytest.param(agent, "long_call", marks=pytest.mark.explore) for agent in AGENTS),
    *(pytest.param(agent, "keep_alive", marks=pytest.mark.explore) for agent in IDLE_TIMEOUTS),
]

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "agents"), pytest.mark.timeout(SLOW_SECONDS + 600)]


def write_script(agent, case):
    """Return the directives of each request in a session."""
    tool, argument, _ = AGENTS[agent]
    start, end = token(f'<tool_call>{{"name": "{tool}", "arguments": {{"{argument}": "'), token('"}}</tool_call>')
    if case == "calls":
        turns = [[start, token(f"echo {number} >> out.txt"), end] for number in range(N_CALLS)]
    elif case != "long_call":
        turns = [[f"sleep {SLOW_SECONDS}", start, token("echo late > out.txt"), end]]
    else:
        lines = [f"rate {N_LINES / SLOW_SECONDS}", f"repeat {N_LINES} " + token(LINE + "\\n"), "rate 0"]
        turns = [[start, token("cat > out.txt <<'END'\\n"), *lines, token("END"), end]]
    return [*turns, [token(ANSWER)]]


def expect_file(case):
    if case == "long_call":
        return "".join(json.loads(f'"{LINE}\\n"').replace("{n}", str(number + 2)) for number in range(N_LINES))
    return "late\n" if case != "calls" else "".join(f"{number}\n" for number in range(N_CALLS))


@pytest.fixture(scope="module")
def sessions(request, homes_root, script):
    """Start the session of every selected test."""
    selected = [item.callspec.params for item in request.session.items if item.module is request.module]
    started = {}
    with ExitStack() as stack:
        for agent, case in ((params["agent"], params["case"]) for params in selected):
            machine = stack.enter_context(create_agent_machine(homes_root / f"{agent}-{case}", agent))
            turns = enumerate(write_script(agent, case), 1)
            lines = (line for number, turn in turns for line in (f"request {number}:", *turn))
            start_scripted_node(machine, script(*lines))
            timeouts = IDLE_TIMEOUTS[agent] if case == "keep_alive" else ()
            command = machine.spawn("launch", agent, "-m", "coder", "--", *timeouts, *AGENTS[agent][2])
            started[agent, case] = machine, command, machine.working_dir
        yield started


@pytest.mark.parametrize(("agent", "case"), SESSIONS)
def test_agent_finishes_without_resending(sessions, agent, case):
    machine, command, project = sessions[agent, case]
    result = command.wait(SLOW_SECONDS + 300).ok()
    assert ANSWER in result.out, result
    assert (project / "out.txt").read_text() == expect_file(case)
    n_requests, n_turns = machine.record_counts()["TaskCreated"], len(write_script(agent, case))
    events = [record["event"] for record in machine.records()]
    longest = max(event.get("seconds") or 0 for event in events)
    assert n_requests == n_turns
    assert case == "calls" or longest >= SLOW_SECONDS - 1
