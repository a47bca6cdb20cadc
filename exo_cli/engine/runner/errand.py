"""An errand: what the child program does beside being a runner, for somebody who waits for it. Cancelling ends it."""

import subprocess
from pathlib import Path

import trio

from exo_cli.engine.core.errors import BadDataError, ExitCode, FailedError
from exo_cli.engine.installation import backend_install_command
from exo_cli.engine.runner.supervisor import CHILD


async def run(*arguments: str | Path) -> None:
    """Have the child program do one thing, which `arguments` say.

    Raises:
        BadDataError: it cannot be done with this model, or without mlx; its one line says why.
        FailedError: the child ended without a word; killed, most often, for want of memory.
    """
    command = [*CHILD, *map(str, arguments)]
    done = await trio.run_process(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, capture_stderr=True, check=False,
        start_new_session=True,
    )  # fmt: skip
    said = done.stderr.decode(errors="replace").strip().splitlines()
    if done.returncode == ExitCode.UNAVAILABLE and said:
        raise BadDataError(said[-1][:500], backend_install_command())
    if done.returncode == 1 and said:
        raise BadDataError(said[-1][:500], "exo models search  # models that mlx reads as they are")
    if done.returncode:
        raise FailedError(f"the process that works on the model ended with code {done.returncode}", "exo node list")
