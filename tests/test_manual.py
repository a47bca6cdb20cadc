"""Man pages: freshness, completeness, roff escaping and lint."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.command_table import build_root_command, iter_subcommands, visible_options
from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.invariants.convergence import CONVERGENCE_RULES
from exo_cli.engine.core.invariants.findings import PERMANENT_KINDS
from exo_cli.engine.core.replay.upstream import COUNTED_EVENT_TYPES, TRANSLATORS
from tests.support.system_requirements import require_programs
from tests.support.tiers import sample
from tools.manual import __main__ as manual
from tools.manual.roff import escape_roff, markdown_to_man

CHECKOUT = Path(__file__).parents[1]
PAGES = sorted((CHECKOUT / "man").glob("man*/*"))


@pytest.mark.long
def test_committed_pages_are_up_to_date():
    assert manual.main(["check"]) == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", sample(["1", "2"], "1", rest=pytest.mark.explore))
def test_generated_pages_are_independent_of_hash_seed(seed):
    """Some option names come from sets, whose order depends on the hash seed."""
    environment = {**os.environ, "PYTHONHASHSEED": seed}
    process = subprocess.run(
        [sys.executable, "-m", "tools.manual", "check"], capture_output=True, text=True, check=False, env=environment
    )
    assert (process.returncode, process.stderr) == (0, "")


@pytest.mark.long
def test_check_reports_stale_files_and_write_regenerates_them(tmp_path, monkeypatch, capsys):
    shutil.copytree(CHECKOUT / "man", tmp_path / "man")
    (tmp_path / "exo_cli").mkdir()
    monkeypatch.setattr(manual, "REPO_ROOT", tmp_path)
    page = tmp_path / "man/man1/exo-place.1"
    page.write_text(page.read_text() + "more\n")
    (tmp_path / "man/man1/exo-gone.1").write_text("")
    codes = tmp_path / "man/man7/exo-exit-codes.7"
    codes.write_text(codes.read_text().replace(".B 6 timeout", ".B 6 late"))
    assert manual.main(["check"]) == 1
    stderr = capsys.readouterr().err
    assert "man/man1/exo-place.1 is out of date; run: make docs" in stderr
    assert "exo-gone.1" in stderr
    assert "man/man7/exo-exit-codes.7: 6 is late, expected timeout" in stderr
    codes.write_text(codes.read_text().replace(".B 6 late", ".B 6 timeout"))
    assert manual.main(["write"]) == 0
    assert manual.main(["check"]) == 0


def test_generator_without_subcommand_exits_2():
    assert manual.main([]) == 2


def test_every_visible_option_is_documented():
    root, context = build_root_command()

    def check(command, context, name):
        page_text = (CHECKOUT / f"man/man1/{name}.1").read_text()
        for option in visible_options(command, context):
            for flag in (*option.opts, *option.secondary_opts):
                assert escape_roff(flag) in page_text, (name, flag)
        for child_name, child, child_context in iter_subcommands(command, context):
            check(child, child_context, f"{name}-{child_name}")

    check(root, context, "exo")


@pytest.mark.parametrize("code", list(ExitCode), ids=lambda code: code.name)
def test_every_exit_code_is_documented(code):
    page_text = (CHECKOUT / manual.EXIT_CODES_PAGE).read_text()
    assert f".B {code.value} {code.name.lower()}\n" in page_text


@pytest.mark.parametrize(
    ("text", "escaped"),
    [
        (".SH not a section", "\\&.SH not a section"),
        ("'quoted", "\\(aqquoted"),
        ("back\\slash", "back\\eslash"),
        ('a-b `c` ^ ~ "d"', "a\\-b \\(gac\\(ga \\(ha \\(ti \\(dqd\\(dq"),
    ],
)
def test_roff_special_characters_are_escaped(text, escaped):
    assert escape_roff(text) == escaped


def test_text_after_a_heading_and_code_starts_a_paragraph():
    page = markdown_to_man("# Title\n\n## Usage\n\n```sh\nexo\n```\n\nText\n", "exo", ".TH")
    assert page.endswith(".fi\n.PP\nText\n")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_pages_are_plain_ascii_with_a_name_line(page):
    text = page.read_bytes().decode("ascii")
    stem = page.name.rpartition(".")[0]
    assert f"\n.SH NAME\n{escape_roff(stem)} \\- " in text
    assert all(len(line) < 200 for line in text.splitlines())


@pytest.mark.system
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_pages_pass_mandoc_and_groff_lint(page):
    for check in (["mandoc", "-Tlint", "-W", "warning"], ["groff", "-man", "-ww", "-z", "-Tutf8"]):
        require_programs(check[0])
        process = subprocess.run([*check, page], capture_output=True, text=True, check=False)
        assert (process.stdout + process.stderr).strip() == ""


def test_findings_page_lists_every_finding_kind():
    text = (CHECKOUT / "man/man7/exo-findings.7").read_text()
    listed = re.findall(r"^\.(?:B|BR) ([a-z]+_?[a-z]*)(?: \" \*\")?$", text, re.MULTILINE)
    assert set(listed) == {
        *(rule.kind for rule in CONVERGENCE_RULES),
        *PERMANENT_KINDS,
        "failing_runner",
        "no_progress",
        "diverged",
        "spliced",
        "unreported",
    }
    assert set(re.findall(r'^\.BR ([a-z_]+) " \*"$', text, re.MULTILINE)) == PERMANENT_KINDS


def test_recordings_page_lists_every_upstream_event_type():
    text = (CHECKOUT / "man/man7/exo-recordings.7").read_text()
    documented = re.findall(r'^\.BR (\w+) " \((\w+)\)"$', text, re.MULTILINE)
    assert {kind for kind, use in documented if use == "counted"} == COUNTED_EVENT_TYPES
    assert {kind for kind, use in documented if use != "counted"} == TRANSLATORS.keys()


def test_scripting_help_includes_all_documented_examples(exo):
    help_text = " ".join(exo("help", "scripting").out.split())
    text = (CHECKOUT / "docs/guides/scripting.md").read_text()
    examples = [*re.findall(r"^```sh\n(.*?)^```", text, re.MULTILINE | re.DOTALL), *re.findall(r"`(exo [^`]+)`", text)]
    assert len(examples) > 25
    assert [example for example in examples if " ".join(example.split()) not in help_text] == []
