"""Data-driven replica tests, one scenario per .txt file.

Lines starting with `> ` are commands (see harness.py) and lines starting with `#` are comments. All other lines are
the expected output of the preceding command. To update them, run pytest with `--rewrite` and review the diff.
"""

from pathlib import Path

import pytest

from tests.engine.core.consensus.scenarios.harness import ScenarioCluster

SCENARIO_FILES = sorted(Path(__file__).parent.glob("*.txt"))


def run_scenario(text: str) -> str:
    """Run the scenario's commands and return its text with the output regenerated."""
    cluster, output = ScenarioCluster(), []
    for line in text.splitlines():
        if line.startswith("> "):
            output += [line, *cluster.execute(line[2:])]
        elif line.startswith("#") or not line:
            output.append(line)
    return "\n".join(output) + "\n"


@pytest.mark.long
@pytest.mark.parametrize("path", SCENARIO_FILES, ids=lambda path: path.stem)
def test_scenario_output_matches_file(path, request):
    expected = path.read_text()
    actual = run_scenario(expected)
    if request.config.getoption("--rewrite"):
        path.write_text(actual)
    else:
        assert actual == expected, f"{path.name} differs; to update it, rerun with --rewrite and review the diff"


def test_core_scenarios_are_collected():
    names = {path.stem for path in SCENARIO_FILES}
    assert {
        "instance-placement",
        "instance-delete",
        "runner-crash-loop",
        "stale-status",
        "node-join",
        "node-lost",
    } <= names


def test_every_harness_command_is_used_by_a_scenario():
    verbs = {name.removeprefix("do_") for name in vars(ScenarioCluster) if name.startswith("do_")}
    used = {
        line.split()[1] for path in SCENARIO_FILES for line in path.read_text().splitlines() if line.startswith("> ")
    }
    assert used == verbs
