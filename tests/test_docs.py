"""The links and commands in the Markdown pages."""

import re
import shlex
from pathlib import Path

import pytest

from exo_cli.completion.command_table import ALIASES, TABLE

ROOT = Path(__file__).parents[1]
PAGES = [
    *ROOT.glob("*.md"),
    *(page for folder in ("docs", "bench", "exo_cli", "exo_serve") for page in ROOT.glob(f"{folder}/**/*.md")),
]


def list_anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def test_links_lead_to_files_and_headings():
    broken = []
    for page in PAGES:
        for path, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", page.read_text()):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in list_anchors(target)):
                broken.append(f"{page.relative_to(ROOT)}: {path}#{anchor}")
    assert broken == []


@pytest.mark.parametrize("page", sorted(ROOT.glob("docs/**/*.md")), ids=lambda page: page.stem)
def test_inline_commands_and_their_options_exist(page):
    for command in re.findall(r"`exo ([a-z][^`|]*)`", page.read_text()):
        name, *words = shlex.split(command.partition(" -- ")[0])
        if name == "where":  # the example plugin
            continue
        node = TABLE
        for word in (*ALIASES.get(name, name).split(), *words):
            assert word in node["commands"] or node is not TABLE, command
            assert not word.startswith("--") or word.partition("=")[0] in node["options"], command
            node = node["commands"].get(word, node)
