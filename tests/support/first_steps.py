"""The `exo` commands that the README and the tutorial give a new user, each with its machine: `desk` or `laptop`."""

import re
import shlex
from pathlib import Path

_ROOT = Path(__file__).parents[2]


def _read_readme(heading):
    text = (_ROOT / "README.md").read_text().split(heading, 1)[1].split("\n## ")[0]
    lines = re.findall(r"^exo (.*)", text, re.MULTILINE)
    return [("laptop" if "second machine" in line else "desk", shlex.split(line, comments=True)) for line in lines]


def _read_tutorial():
    text = (_ROOT / "docs/getting-started/tutorial.md").read_text()
    return [(name, shlex.split(line)) for name, line in re.findall(r"^(\w+)\$ exo ([^>\n]*)", text, re.MULTILINE)]


WITHOUT_SETUP = _read_readme("## One machine")
ONE_MACHINE, TWO_MACHINES, TUTORIAL = _read_readme("# "), _read_readme("## Two machines"), _read_tutorial()
