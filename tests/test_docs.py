"""The links and commands in the Markdown pages."""

import os
import re
import tomllib
from pathlib import Path

import pytest

from exo_cli.commands import ALIASES
from exo_cli.completion.table import load_command_table

ROOT = Path(__file__).parents[1]
PAGES = [
    *ROOT.glob("*.md"),
    ROOT / "tests/README.md",
    *(
        page
        for folder in ("docs", "bench", "examples", "exo_cli", "exo_kernels", "exo_serve")
        for page in ROOT.glob(f"{folder}/**/*.md")
    ),
]
MANUAL = sorted(ROOT.glob("docs/**/*.md"))
LINK = re.compile(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)")
FENCED_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"(?:^|[|&;($]|\bif !|=\S+) *exo ([a-z-][^|&;)#>\n]*)", re.MULTILINE)
EXAMPLE_PLUGINS = {"where", "search", "loaded"}
# Options of other programs that the manual names on their own.
FOREIGN_OPTIONS = {"--direct-io", "--edit-format", "--load-mode", "--moe-cache-mib", "--test-cmd", "--yes-always"}


def list_anchors(page):
    headings = re.findall(r"^#+ (.*)", FENCED_BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def test_links_lead_to_files_and_headings():
    broken = []
    for page in PAGES:
        for path, anchor in LINK.findall(page.read_text()):
            target = Path(os.path.normpath(page.parent / path)) if path else page  # The source may be a symlink.
            if not target.exists() or (anchor and anchor not in list_anchors(target)):
                broken.append(f"{page.relative_to(ROOT)}: {path}#{anchor}")
    assert broken == []


def test_manual_links_to_nothing_outside_itself():
    """The site holds only docs/, and a user should not have to read the source."""
    targets = [(page.parent / path).resolve() for page in MANUAL for path, _ in LINK.findall(page.read_text())]
    assert [target for target in targets if not target.is_relative_to(ROOT.resolve() / "docs")] == []


def test_index_and_site_navigation_list_every_page():
    pages = {str(page.relative_to(ROOT / "docs")) for page in MANUAL if page.parent.name != "commands"}
    pages = pages - {"README.md"} | {"reference/commands/README.md"}
    assert {path for path, _ in LINK.findall((ROOT / "docs/README.md").read_text())} == pages
    _, *sections = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]["nav"]
    assert {path for section in sections for paths in section.values() for path in paths} == pages


def list_code(text):
    """Return the inline code and the shell commands of a page."""
    code = [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", FENCED_BLOCK.sub("", text))]
    for language, block in FENCED_BLOCK.findall(text):
        if language == "sh":
            code += block.replace("\\\n", " ").splitlines()
        elif language == "console":
            code += re.findall(r"^\w*\$ (.*)", block, re.MULTILINE)
    return code


def find_unknown_words(command):
    """Return the subcommands and options that exo lacks in a command line, which is given without `exo`."""
    name, *words = re.sub(r"\"[^\"]*\"|'[^']*'", "TEXT", command).partition(" -- ")[0].split()
    if name in EXAMPLE_PLUGINS:
        return []
    alias_options = load_command_table()["aliases"][name]["options"] if name in load_command_table()["aliases"] else {}
    node, previous, unknown = load_command_table(), "", []
    for word in (*ALIASES.get(name, name).split(), *words):
        if word in node["commands"]:
            node = node["commands"][word]
        elif re.match(r"--?[a-z]", word):
            if word.partition("=")[0] not in {*node["options"], *alias_options}:
                unknown.append(word)
        elif node["commands"] and not node["arguments"] and word.islower() and not previous.startswith("-"):
            unknown.append(word)
        previous = word
    return unknown


def list_options(node):
    return {
        *node["options"],
        *(option for child in node.get("commands", {}).values() for option in list_options(child)),
    }


def find_mistakes(text):
    code = list_code(text)
    return [word for line in code for command in COMMAND.findall(line) for word in find_unknown_words(command)]


@pytest.mark.parametrize(
    ("text", "mistakes"),
    [
        ("Run `exo plaice`, or `exo node\nbegin`.", ["plaice", "begin"]),
        ("```sh\nid=$(exo place m --nowait) && exo chat -z 'a --b'\n```", ["--nowait", "-z"]),
        ("```console\ndesk$ exo run m --keepalive 1m --keep 1m\nexo is ready\n```", ["--keep"]),
    ],
)
def test_mistakes_in_commands_are_found(text, mistakes):
    assert find_mistakes(text) == mistakes


def test_commands_and_their_options_exist():
    pages = [page for page in PAGES if page.name != "CHANGELOG.md"]
    assert [(str(page.relative_to(ROOT)), word) for page in pages for word in find_mistakes(page.read_text())] == []


def test_options_that_stand_alone_exist():
    known = (
        list_options(load_command_table())
        | list_options({"options": {}, "commands": load_command_table()["aliases"]})
        | FOREIGN_OPTIONS
    )
    code = [(page.name, line) for page in MANUAL for line in list_code(page.read_text())]
    options = [(name, match[0]) for name, line in code if (match := re.match(r"--[a-z][\w-]*", line))]
    assert [(name, option) for name, option in options if option not in known] == []


def test_first_run_job_installs_as_the_readme_says():
    _, first_block = FENCED_BLOCK.findall((ROOT / "README.md").read_text())[0]
    installation = [line for line in first_block.splitlines() if not line.startswith("exo ")]
    job = (ROOT / ".github/workflows/test.yml").read_text().split("\n  first-run:\n")[1]
    assert re.findall(r"id: install\n.*\n *run: (.*) 2>&1 \| tee ", job) == installation
    assert not re.search(r"\b(EXO|XDG)_\w+", job)


def test_commands_of_the_workflow_and_issue_templates_exist():
    files = [ROOT / ".github/workflows/test.yml", *ROOT.glob(".github/ISSUE_TEMPLATE/*.md")]
    text = "\n".join(file.read_text() for file in files).replace("run: ", "")
    commands = COMMAND.findall(text)
    assert commands
    assert [word for command in commands for word in find_unknown_words(command)] == []
