"""Run the examples in docs/guides/scripting.md in order on two nodes."""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster import wait_until
from tests.support.system_requirements import require_programs

PAGE = (Path(__file__).parents[2] / "docs/guides/scripting.md").read_text()
SCRIPT_TEMPLATE = "set -euo pipefail\ncd {}\n{}"


def extract_examples(title):
    """Return the shell code blocks under a heading."""
    section = PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    assert blocks, title
    return blocks


@pytest.fixture(scope="module")
def desk(new_home, script):
    """The master of a two-node cluster whose models echo the prompt."""
    require_programs("jq")
    desk, laptop = new_home(), new_home()
    engine = script("echo")
    desk.start(engine=engine, name="desk")
    laptop.start(engine=engine, name="laptop", peer=desk)
    return desk


@pytest.fixture
def run_example(desk, tmp_path):
    """Return a function that runs an example in a temporary directory."""
    return lambda text: desk.shell(SCRIPT_TEMPLATE.format(tmp_path, text)).ok()


def list_placed_models(home):
    return [item["model"] for item in home.call("instances")["items"]]


@pytest.mark.system
def test_deploy_replace_apply_and_drain_examples_succeed(desk, run_example):
    first, guarded, later = extract_examples("Deploy and wait")
    lines = run_example(first).out.splitlines()
    assert lines[0] == "What is the capital of France?"
    assert lines[1].startswith("placed as i-")
    run_example(guarded)
    assert run_example(later).out.strip().endswith("Why is the sky blue?")
    assert list_placed_models(desk) == ["smollm2"]
    run_example(*extract_examples("Replace a model without dropping requests"))
    assert list_placed_models(desk) == ["qwen3-0.6b"]
    run_example(*extract_examples("Declare placements in a file"))
    assert list_placed_models(desk) == ["qwen3-0.6b"] * 2
    run_example(*extract_examples("Drain a node for maintenance"))
    assert {item["cordon"] for item in desk.nodes()} == {None}


@pytest.mark.system
def test_batch_example_answers_every_prompt(run_example, tmp_path):
    run_example(*extract_examples("Run a batch of prompts"))
    questions, lines = ((tmp_path / name).read_text().splitlines() for name in ("questions.txt", "answers.jsonl"))
    assert [row["output"] for row in map(json.loads, lines)] == questions


@pytest.mark.system
def test_python_example_lists_nodes_and_chats(run_example):
    [program] = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    nodes, answer = run_example(f"{shlex.quote(sys.executable)} - <<'END'\n{program}END").out.splitlines()
    assert ("'desk'" in nodes, "'laptop'" in nodes, answer) == (True, True, "Name a colour.")


@pytest.mark.system
def test_log_check_passes_and_watch_examples_report_changes(desk, run_example, script):
    run_example(*extract_examples("Check the log in CI"))
    run_example(*extract_examples("Resume from a cursor"))
    watch, events = (desk.spawn_shell(snippet) for snippet in extract_examples("React to changes"))
    engine = f"scripted:{script('on load raise no')}"
    deleted = []

    def delete_and_check_event():
        """Place and delete a failing instance. Return whether the event stream has reported any deletion yet."""
        deleted.append(desk.exo("place", "broken", "--engine", engine, "--no-wait").ok().out.strip())
        watch.wait_for_output(f"{deleted[-1]}-0 failed:")
        desk.exo("delete", deleted[-1]).ok()
        return not set(deleted).isdisjoint(events.out.split())

    wait_until(delete_and_check_event, "a deletion event")


@pytest.mark.system
def test_json_output_needs_no_cutting_or_joining(desk):
    desk.clear()
    desk.exo("node", "drain", "desk").ok()
    placed = desk.exo("place", "named", "-o", "json").ok()
    assert placed.item["node_names"] == ["laptop"]
    assert all("notice" in json.loads(line) for line in placed.err.splitlines())
    assert "laptop" in desk.exo("ps", "named", "-o", "wide").ok().out
    drain = desk.exo("node", "drain", "laptop", "-o", "json").failed(9)
    assert "node laptop" in json.loads(drain.err)["error"]["message"]
    for name in ("desk", "laptop"):
        desk.call("uncordon", node_id=name)
    deleted = desk.exo("delete", "named", "-o", "json").ok()
    assert (deleted.items[0]["status"], deleted.err) == ("deleted", "")
    assert json.loads(deleted.out)["revision"] > json.loads(placed.out)["revision"]
    assert f"term {desk.call('status')['item']['term_label']}" in desk.exo("status").out
