"""The examples of docs/scripting.md, in their order, on two nodes; and that the commands in its tables exist."""

import re
import shlex
from pathlib import Path

import pytest

from exo_cli._command_table import TABLE
from tests.e2e.cluster import wait_until
from tests.support.system_requirements import needs

PAGE = (Path(__file__).parents[2] / "docs" / "scripting.md").read_text()
STRICT = "set -euo pipefail\ncd {}\n{}"


def examples(title):
    """The blocks below a heading."""
    section = PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    found = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    assert found, title
    return found


@pytest.fixture(scope="module")
def desk(new_home, script):
    """A node with another one beside it, whose models say again what they are told."""
    needs("jq")
    desk, laptop = new_home(), new_home()
    engine = script("echo")
    desk.start(engine=engine, name="desk")
    laptop.start(engine=engine, name="laptop", peer=desk)
    wait_until(lambda: len(desk.nodes()) == 2, "two nodes")
    return desk


@pytest.fixture
def run(desk, tmp_path):
    """Run an example in a folder of its own."""
    return lambda text: desk.shell(STRICT.format(tmp_path, text), 60).ok()


def models(home):
    return [item["model"] for item in home.call("instances")["items"]]


@pytest.mark.system
def test_deploy_replace_and_drain(desk, run):
    first, guarded, later = examples("Deploy and wait")
    said = run(first).out.splitlines()
    assert said[0] == "What is the capital of France?"
    assert said[1].startswith("it answers as i-")
    run(guarded)
    assert run(later).out.strip().endswith("Why is the sky blue?")
    assert models(desk) == ["smollm2"]
    run(*examples("Replace a model without dropping requests"))
    assert models(desk) == ["qwen3-0.6b"]
    run(*examples("Declare placements in a file"))
    assert models(desk) == ["qwen3-0.6b"] * 2
    run(*examples("Drain a node for maintenance"))
    assert {item["cordon"] for item in desk.nodes()} == {None}


@pytest.mark.system
def test_a_list_of_questions(run, tmp_path):
    run(*examples("Run a batch of prompts"))
    asked, answered = ((tmp_path / name).read_text().splitlines() for name in ("questions.txt", "answers.txt"))
    assert sorted(asked) == sorted(answered)


@pytest.mark.system
def test_a_log_without_a_fault_and_a_failure_that_is_told_at_once(desk, run, script):
    run(*examples("Check the log in CI"))
    watch, events = (desk.begin_shell(each) for each in examples("React to changes"))
    engine = f"scripted:{script('on load raise no')}"
    deleted = []

    def is_told():
        """Of one that was deleted after the follower had connected."""
        deleted.append(desk.exo("place", "broken", "--engine", engine, "--no-wait").ok().out.strip())
        watch.wait_says(f"{deleted[-1]}-0 failed:")
        desk.exo("delete", deleted[-1]).ok()
        return not set(deleted).isdisjoint(events.out.split())

    wait_until(is_told, "a deletion is told", 30)


def test_the_tables_name_commands_that_exist():
    rows = [line.rpartition(" | ")[2] for line in PAGE.splitlines() if line.startswith("| `")]
    commands = [each for row in rows for each in re.findall(r"`(exo [^`]*)`", row)]
    assert len(commands) > 25
    for command in commands:
        node, at_top = TABLE, True
        for word in shlex.split(command)[1:]:
            if word.startswith("-"):
                assert word in node["options"], command
            elif word in node["commands"]:
                node, at_top = node["commands"][word], False
        assert not at_top, command
