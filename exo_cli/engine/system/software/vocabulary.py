"""The words that a report may contain: those of exo's source, and of the system's error messages."""

import builtins
import errno
import os
import signal
from functools import cache

from exo_cli.engine.core.scrubbing import build_vocabulary
from exo_cli.engine.system.software.build import SOURCE_FOLDERS


@cache
def load_vocabulary() -> frozenset[str]:
    """Read the installed source, which takes a few tenths of a second."""
    texts = [*dir(builtins), *map(os.strerror, errno.errorcode)]
    texts += (f"{number.name} {signal.strsignal(number)}" for number in signal.Signals)
    texts += (file.read_text("utf-8", "replace") for folder in SOURCE_FOLDERS for file in folder.rglob("*.py"))
    return build_vocabulary(texts)
