"""Recognition of macOS Local Network privacy denials.

Since macOS 15, a process without the permission gets EHOSTUNREACH for LAN addresses. Commands run from Terminal or SSH
and launchd daemons are exempt; launchd agents, and processes that outlive their SSH session, are not.
In any other terminal, the permission is that application's.
"""

import errno
import os
import sys

PRIVACY_NOTE = "macOS may be denying Local Network access"
PRIVACY_SETTING = "System Settings > Privacy & Security > Local Network"
_TERMINAL_NAMES = {"iTerm.app": "iTerm", "vscode": "VS Code", "ghostty": "Ghostty", "WarpTerminal": "Warp", "tmux": ""}


def find_restricted_terminal() -> str | None:
    """Return the application that needs the permission for this command, or None if the command is exempt."""
    program = os.environ.get("TERM_PROGRAM", "")
    if program == "Apple_Terminal" or os.environ.get("SSH_CONNECTION"):
        return None
    return _TERMINAL_NAMES.get(program, program) or "your terminal"


def describe_network_error(error: OSError, platform: str = sys.platform) -> str:
    """Return the message of a connect or send error, with a note if Local Network privacy may be the cause."""
    message = error.strerror or str(error)
    return f"{message} ({PRIVACY_NOTE})" if platform == "darwin" and error.errno == errno.EHOSTUNREACH else message
