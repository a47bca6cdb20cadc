"""Record the requests of real coding agents as an engine receives them.

Each agent holds a conversation with tool steps, two subagents and a follow-up, then a second one, and a third in a
terminal. build/agent-recordings/AGENT.jsonl gets one `ChatParams` per line. Those prompts belong to the agents'
makers, so they must not be committed. The scripted engine supplies the answers.
"""

import json
import tempfile
from contextlib import closing
from pathlib import Path

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.system.filesystem.files import atomic_write
from tests.support.coding_agents import (
    ENTER,
    FIRST_RUN_DIALOGS,
    READY,
    AgentTerminal,
    create_agent_machine,
    format_unattended_arguments,
    start_scripted_node,
    token,
)

RECORDED_AGENTS = ("claude", "codex", "opencode")
RECORDINGS = Path(__file__).parents[2] / "build" / "agent-recordings"
FIRST, FOLLOW_UP = "Find the bug in calc.py.", "Now check the history."
SECOND, THIRD = "List the files of this project.", "Count the lines of this project."
SUBTASKS = {"Survey the sources.": "sources.txt", "Survey the commits.": "commits.txt"}
"""Each subagent's prompt, and the file that it writes."""
LAST_ANSWER = "It has two lines."


def call_shell(agent, command):
    return {
        "claude": ("Bash", {"command": command}),
        "codex": ("exec_command", {"cmd": command}),
        "opencode": ("bash", {"command": command, "description": "Run"}),
    }[agent]


def call_subagent(agent, prompt):
    task = {"description": "Survey", "prompt": prompt}
    return {
        "claude": ("Agent", task | {"subagent_type": "general-purpose", "run_in_background": False}),
        "codex": ("multi_agent_v1__spawn_agent", {"message": prompt}),
        "opencode": ("task", task | {"subagent_type": "general"}),
    }[agent]


def list_turns(agent):
    """Return the steps that answer each prompt. A step has a unique text, and then its calls."""
    wait = f"until cat {' '.join(SUBTASKS.values())}; do sleep 1; done; sleep 3"
    turns = {
        FIRST: [
            ("I will read the file.", call_shell(agent, "cat calc.py; seq 200")),
            ("I will delegate the surveys.", *(call_subagent(agent, prompt) for prompt in SUBTASKS)),
            ("I will collect the surveys.", call_shell(agent, wait)),
            ("The function subtracts.",),
        ],
        FOLLOW_UP: [("I will read the log.", call_shell(agent, "git log; seq 100")), ("It has one commit.",)],
        SECOND: [("I will list them.", call_shell(agent, "ls")), ("It has three files.",)],
        THIRD: [("I will count them.", call_shell(agent, "wc -l calc.py")), (LAST_ANSWER,)],
    }
    if agent == "claude":
        turns[FOLLOW_UP].insert(0, ("I will load a tool.", ("ToolSearch", {"query": "select:NotebookEdit"})))
    for prompt, file in SUBTASKS.items():
        turns[prompt] = [
            (f"I will prepare {file}.", call_shell(agent, "ls; seq 100")),
            (f"I will write {file}.", call_shell(agent, f"echo surveyed > {file}")),
            (f"I have written {file}.",),
        ]
    return turns


def write_script(agent, recording):
    lines = ["slots 4", f"record {recording}", token('{"title": "A title"}')]
    for prompt, steps in list_turns(agent).items():
        cue = prompt
        for text, *calls in steps:
            lines += [f"after {cue}:", token(f"<think>{'Let me think about this step. ' * 8}</think>"), token(text)]
            for name, arguments in calls:
                lines.append(token(f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"))
            cue = text
    return lines


def format_follow_up_arguments(agent):
    if agent == "codex":
        return "exec", "--sandbox", "workspace-write", "resume", "--last", FOLLOW_UP
    return *format_unattended_arguments(agent, FOLLOW_UP, ""), "--continue"


def record_requests(root, agent):
    """Run an agent's conversations in the empty folder `root`, and save and return their requests."""
    RECORDINGS.mkdir(parents=True, exist_ok=True)
    recording = root / f"{agent}.jsonl"
    script = root / "script.txt"
    script.write_text("\n".join(write_script(agent, recording)) + "\n")
    with create_agent_machine(root, agent) as machine:
        start_scripted_node(machine, script)
        launch = "launch", agent, "-m", "coder"
        first, second = (format_unattended_arguments(agent, prompt, "") for prompt in (FIRST, SECOND))
        for arguments in (first, format_follow_up_arguments(agent), second):
            machine.exo(*launch, "--", *arguments, seconds=400).ok()
        with closing(AgentTerminal(machine, machine.program, *launch)) as terminal:
            terminal.wait_for(READY[agent], FIRST_RUN_DIALOGS[agent])
            terminal.type(THIRD, ENTER)
            terminal.wait_for(LAST_ANSWER)
    atomic_write(RECORDINGS / recording.name, recording.read_bytes())
    return [ChatParams.model_validate_json(line) for line in recording.read_bytes().splitlines()]


def load_requests(agent):
    """Return an agent's saved requests as dictionaries, after recording them if there are none."""
    recording = RECORDINGS / f"{agent}.jsonl"
    if not recording.exists():
        with tempfile.TemporaryDirectory() as root:
            record_requests(Path(root), agent)
    return [json.loads(line) for line in recording.read_bytes().splitlines()]
