"""Recognition of macOS Local Network privacy denials.

Since macOS 15, a process without the permission gets EHOSTUNREACH for LAN addresses. Commands run from Terminal or SSH
and launchd daemons are exempt; launchd agents, and processes that outlive their SSH session, are not.
"""

import errno
import sys

PRIVACY_NOTE = "macOS may be denying Local Network access"


def describe_network_error(error: OSError, platform: str = sys.platform) -> str:
    """Return the message of a connect or send error, with a note if Local Network privacy may be the cause."""
    message = error.strerror or str(error)
    return f"{message} ({PRIVACY_NOTE})" if platform == "darwin" and error.errno == errno.EHOSTUNREACH else message
