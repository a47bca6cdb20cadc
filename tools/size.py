"""Print the source lines of each package and their change since a commit: `size.py [BASE]`.

BASE defaults to the commit at which this branch left main, or to the previous commit if nothing differs from main.
"""

import subprocess
import sys
from collections import Counter

SOURCES = ("exo_cli/*.py", "exo_kernels/*.py", "exo_serve/*.py")


def git(*arguments):
    """Return the output of a git command, which is empty if the command fails."""
    return subprocess.run(["git", *arguments], capture_output=True, text=True, check=False).stdout.strip()


def find_base():
    base = git("merge-base", "HEAD", "origin/main") or git("merge-base", "HEAD", "main") or "HEAD"
    return base if git("diff", "--name-only", base) else git("rev-parse", "--quiet", "--verify", f"{base}~") or base


def count_lines(revision):
    """Count lines by package. Packages below `exo_cli/engine/*` and `exo_cli/*` count toward their parents."""
    lines = Counter()
    for row in git("grep", "--count", "-e", "", revision, "--", *SOURCES).splitlines():
        *_, path, count = row.split(":")
        folders = path.split("/")[:-1]
        lines[".".join(folders[: 3 if folders[1:2] == ["engine"] else 2])] += int(count)
    return lines


def main():
    base = sys.argv[1] if sys.argv[1:] else find_base()
    if not (commit := git("rev-parse", "--short", "--quiet", "--verify", f"{base}^{{commit}}")):
        if sys.argv[1:]:
            sys.exit(f"error: {base} is not a commit")
        print("not run: needs a git checkout")
        return
    before, after = count_lines(commit), count_lines("--untracked")
    rows = [(package, before[package], after[package]) for package in sorted(before | after)]
    print(f"{'PACKAGE':32}{'LINES':>8}  SINCE {commit}")
    for package, old, new in [*rows, ("total", before.total(), after.total())]:
        print(f"{package:32}{new:8,}  {f'{new - old:+,}' if new != old else ''}".rstrip())


if __name__ == "__main__":
    main()
