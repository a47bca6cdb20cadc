"""Separate a suggested command from its comment, which interactive zsh would take for arguments."""

import re
import shlex


def split_comment(hint: str) -> tuple[str, str]:
    """Return the command of `COMMAND  # comment`, and the comment if there is one. A quoted `#` starts none."""
    for match in re.finditer("  # ", hint):
        try:
            shlex.split(hint[: match.start()])
        except ValueError:
            continue
        return hint[: match.start()], hint[match.end() :]
    return hint, ""
