"""The node's side of the jobs in `oneshot.py` that print JSON."""

import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

import trio

from exo_cli.engine.runner.launch import RUNNER_ARGV


async def run_json_job(arguments: Sequence[str], environment: Mapping[str, str], timeout_seconds: float) -> Any:
    """Run a job of the runner program and parse its last line. Raises OSError or ValueError."""
    with trio.move_on_after(timeout_seconds):
        process = await trio.run_process(
            [*RUNNER_ARGV, *arguments],
            stdin=subprocess.DEVNULL,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env={**os.environ, **environment},
        )
        if process.returncode == 0:
            return json.loads(process.stdout.strip().rpartition(b"\n")[2])
        last_error_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise ChildProcessError(last_error_line[:500] or f"exit {process.returncode}")
    raise TimeoutError(f"no result within {timeout_seconds:g} s")
