"""Fail if a function in the source has a cyclomatic complexity above 20, as radon counts it.

Unlike ruff's C901, radon also counts conditional expressions, boolean operators and comprehensions.
"""

import sys
from pathlib import Path

from radon.complexity import add_inner_blocks, cc_visit
from radon.visitors import Function

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("exo_cli", "exo_kernels", "exo_serve", "tools/manual", "examples")
MAX_COMPLEXITY = 20

# Flat `match` statements with one case per type, which are easy to read at any length.
DISPATCH_TABLES = {
    "exo_cli/engine/core/replay/history.py:describe_event",
}


def find_complex_functions(root):
    """Return the complexity of each function, method and closure that exceeds the limit, by `path:name`."""
    found = {}
    for package in PACKAGES:
        for path in (root / package).rglob("*.py"):
            for block in add_inner_blocks(cc_visit(path.read_text(encoding="utf-8"))):
                if isinstance(block, Function) and block.complexity > MAX_COMPLEXITY:
                    found[f"{path.relative_to(root)}:{block.fullname}"] = block.complexity
    return found


def main():
    found = find_complex_functions(ROOT)
    for name in sorted(found.keys() - DISPATCH_TABLES):
        print(f"error: {name} has a complexity of {found[name]}; the limit is {MAX_COMPLEXITY}", file=sys.stderr)
    for name in sorted(DISPATCH_TABLES - found.keys()):
        print(f"error: {name} no longer needs its exemption; remove it from tools/complexity.py", file=sys.stderr)
    return 0 if found.keys() == DISPATCH_TABLES else 1


if __name__ == "__main__":
    sys.exit(main())
