"""Idle sleep prevention on macOS."""

import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

CAFFEINATE = "/usr/bin/caffeinate"
ALLOW_SLEEP_ENV = "EXO_ALLOW_SLEEP"
_LOG = logging.getLogger(__name__)


@contextmanager
def prevent_idle_sleep(platform: str = sys.platform) -> Iterator[None]:
    """Keep a Mac awake until the block ends or this process dies. Closing the lid still suspends it."""
    with ExitStack() as stack:
        if platform == "darwin" and os.environ.get(ALLOW_SLEEP_ENV, "") in {"", "0"}:
            argv = (CAFFEINATE, "-i", "-w", str(os.getpid()))
            null = subprocess.DEVNULL
            try:
                process = stack.enter_context(subprocess.Popen(argv, stdin=null, stdout=null, stderr=null))
                stack.callback(process.kill)
            except OSError as error:
                _LOG.warning("cannot prevent idle sleep: %s", error)
        yield
