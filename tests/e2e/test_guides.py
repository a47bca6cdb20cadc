"""Run the examples of the guides as written. The scripted engine stands in for every model."""

import json
import re
import shlex
from pathlib import Path

import pytest

from tests.support.system_requirements import require_programs

pytestmark = pytest.mark.long
CHECKOUT = Path(__file__).parents[2]
CONSOLE_STEP = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)


def extract_blocks(page, language):
    blocks = re.findall(rf"```{language}\n(.*?)```", (CHECKOUT / "docs" / page).read_text(), re.DOTALL)
    assert blocks, page
    return blocks


@pytest.fixture
def desk(new_home, script):
    """A node whose models echo the prompt."""
    desk = new_home()
    desk.start(engine=script("echo"))
    return desk


@pytest.fixture
def run_example(desk, tmp_path):
    return lambda text: desk.shell(f"set -euo pipefail\ncd {shlex.quote(str(tmp_path))}\n{text}").ok()


def test_presets_guide(run_example, tmp_path):
    (tmp_path / "brief.txt").write_text("Be brief.")
    add_and_chat, _saved_task, copy = extract_blocks("guides/presets.md", "sh")
    assert "Why is the sky blue?" in run_example(add_and_chat).out
    run_example(copy)
    assert run_example("exo show brief:v2 --system").out.strip() == "Be brief."
    (tmp_path / "Modelfile").write_text(*extract_blocks("guides/presets.md", "text"))
    assert run_example("exo create terse && exo show terse --system").out.endswith("Never explain.\n")


def test_saved_task_of_the_presets_guide(new_home, script, tmp_path):
    home = new_home()
    home.start(engine=script(r'token "\"bug\""'))
    (tmp_path / "ticket.txt").write_text("It crashes.")
    (tmp_path / "tickets.csv").write_text("id,text\n1,It crashes.\n")
    example = extract_blocks("guides/presets.md", "sh")[1]
    name, label, record = home.shell(f"set -e\ncd {shlex.quote(str(tmp_path))}\n{example}").ok().out.splitlines()
    assert (name, label, json.loads(record)["output"]) == ("triage", "bug", "bug")


def test_placement_file_and_its_history(desk, run_example, tmp_path):
    [placement_file] = extract_blocks("concepts/placement.md", "toml")
    place, undo = extract_blocks("concepts/placement.md", "sh")
    run_example(place)
    (tmp_path / "models.toml").write_text(placement_file)
    run_example("exo apply -f models.toml")
    assert [item["context_tokens"] for item in desk.call("instances")["items"]] == [16384] * 2
    run_example(undo)
    assert len(desk.call("instances")["items"]) == 1


@pytest.mark.system
def test_bug_report_guide(run_example):
    require_programs("jq")
    assert "no incidents" in run_example("".join(extract_blocks("guides/bug-reports.md", "sh"))).out


def test_log_debugging_guide_shows_the_real_output(new_home, tmp_path):
    home = new_home()
    (tmp_path / "tests").symlink_to(CHECKOUT / "tests")
    in_folder = f"cd {shlex.quote(str(tmp_path))}\n"
    home.shell(in_folder + extract_blocks("guides/log-debugging.md", "sh")[0]).ok()
    for command, shown in CONSOLE_STEP.findall("".join(extract_blocks("guides/log-debugging.md", "console"))):
        result = home.shell(in_folder + command)
        assert result.code == (1 if "--check" in command else 0), command
        assert set(shown.splitlines()) - {"..."} <= set(result.out.splitlines()), command
    assert "def test_" in (tmp_path / "test_stale_runner.py").read_text()
