"""Run the commands of the tutorial as written, with a real model on two machines that are network namespaces."""

import re
from pathlib import Path

import pytest

from tests.e2e.namespaces import create_lan

PAGE = (Path(__file__).parents[2] / "docs/getting-started/tutorial.md").read_text()
STEP = re.compile(r"^(desk|laptop)\$ (.*)\n((?:(?!\w+\$ |```).*\n)*)", re.MULTILINE)
JOIN_COMMAND = re.compile(r"^exo cluster join \S+", re.MULTILINE)


@pytest.mark.long
@pytest.mark.model
def test_tutorial_works_as_written(homes_root, cache):
    steps = STEP.findall(PAGE)
    assert len(steps) == PAGE.count("$ exo ")
    with create_lan(homes_root, "desk", "laptop", cache=cache) as created:
        machines, join_command, answers = {machine.name: machine for machine in created}, "", 0
        for machine in created:
            machine.hostname = machine.name
            del machine.environment["EXO_NODE_START_IDLE_TIMEOUT"]  # The reader's node stays after a chat.
        for name, command, shown in steps:
            # The reader pastes the code that the first machine printed.
            output = machines[name].shell(JOIN_COMMAND.sub(join_command, command), 120).ok().out
            if match := JOIN_COMMAND.search(output):
                join_command = match[0]
            if command.startswith("exo chat"):
                assert "Paris" in output
                answers += 1
            elif header := re.match(r"[A-Z]+ +[A-Z]+ .*", shown):
                assert set(header[0].split()) <= set(output.splitlines()[0].split()), command
                assert len(output.splitlines()) == len(shown.splitlines()), command
        assert answers == 2
        assert [machine.show() for machine in created] == [None, None], "the tutorial leaves nothing running"
