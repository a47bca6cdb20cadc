"""What the child program does beside being a runner: probe the machine for engines, make models, tell of itself.

The first two need mlx, which only this process may import. Each prints one line at most.
"""

import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.inference import EngineError


def probe() -> int:
    """Print one JSON line about what could run here, or one line on why nothing can (then the code is 1)."""
    from exo_cli.engine.inference.capabilities import facts

    try:
        found = facts()
    except EngineError as error:
        sys.stdout.write(f"{error}\n")
        return 1
    sys.stdout.write(json.dumps(found) + "\n")
    return 0


def convert(source: str, target: str) -> int:
    """Make the folder `target` of a GGUF file; what went wrong is one line on standard error."""
    from exo_cli.engine.inference.mlx.gguf import converted

    return _made(lambda: converted(Path(source), Path(target)))


def pack(source: str, target: str, bits: str) -> int:
    """Make the folder `target` of the one at `source`, with so many bits a weight; the same about what went wrong."""
    from exo_cli.engine.inference.mlx.device import backends

    try:
        backends()
    except EngineError as error:
        sys.stderr.write(f"{error}\n")
        return ExitCode.UNAVAILABLE
    from exo_cli.engine.inference.mlx.quantize import packed

    return _made(lambda: packed(Path(source), Path(target), int(bits)))


def _made(make: Callable[[], Path]) -> int:
    threading.Thread(target=_end_with_parent, args=(os.getppid(),), daemon=True).start()
    try:
        make()
    except (EngineError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


def _end_with_parent(parent: int) -> None:
    """Nobody wants what is made for somebody who is gone."""
    while os.getppid() == parent:
        time.sleep(1.0)
    os._exit(1)


ERRANDS: Mapping[str, Callable[..., int]] = {"--probe": probe, "--convert": convert, "--pack": pack}
"""What the child program is asked for by its first argument; the others are theirs."""


def print_stack(error: BaseException) -> None:
    """Say on standard error where an error happened, without its message: that may quote what somebody asked."""
    each: BaseException | None = error
    while each is not None:
        sys.stderr.write(f"{type(each).__name__}, whose message is not for this file, at:\n")
        traceback.print_tb(each.__traceback__)
        each = each.__cause__


def resident_bytes() -> int:
    """What this process holds in memory."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        import psutil  # Only where there is no /proc: 15 ms at each start are saved elsewhere.

        return int(psutil.Process().memory_info().rss)
