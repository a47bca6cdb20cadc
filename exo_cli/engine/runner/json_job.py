"""The node's side of the jobs in `oneshot.py` that print JSON."""

import json
import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from typing import Any

import trio

from exo_cli.engine.runner.launch import RUNNER_ARGV
from exo_cli.engine.system.gpu.kernel_compiler import COMPILE_REPORT_SECONDS, COMPILING_LINE, MAX_COMPILE_SECONDS

_TERMINATE_SECONDS = 5.0


async def run_json_job(arguments: Sequence[str], environment: Mapping[str, str], timeout_seconds: float) -> Any:
    """Run a job of the runner program and parse its last line. Raises OSError or ValueError.

    The time in which the job compiles GPU kernels does not count toward `timeout_seconds`.
    """
    with tempfile.TemporaryFile() as stderr:
        process = await trio.lowlevel.open_process(
            [*RUNNER_ARGV, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            env={**os.environ, **environment},
        )
        try:
            output = await _read_until_exit(process, timeout_seconds)
        finally:
            await _end_process(process)
        if process.returncode == 0:
            return json.loads(output.strip().rpartition(b"\n")[2])
        stderr.seek(0)
        last_error_line = stderr.read().decode(errors="replace").strip().rpartition("\n")[2]
    raise ChildProcessError(last_error_line[:500] or f"exit {process.returncode}")


async def _read_until_exit(process: trio.Process, timeout_seconds: float) -> bytes:
    assert process.stdout is not None, "started with a pipe"
    output = b""
    deadline = trio.current_time() + timeout_seconds
    with trio.move_on_at(deadline) as timeout:
        async with process.stdout:
            async for chunk in process.stdout:
                output += chunk
                compile_seconds = output.count(COMPILING_LINE) * COMPILE_REPORT_SECONDS
                timeout.deadline = deadline + min(compile_seconds, MAX_COMPILE_SECONDS)
        await process.wait()
        return output
    raise TimeoutError(f"no result within {timeout_seconds:g} s")


async def _end_process(process: trio.Process) -> None:
    """Reap a job. One that still runs gets time to stop its own children before it is killed."""
    with trio.CancelScope(shield=True):
        process.terminate()
        with trio.move_on_after(_TERMINATE_SECONDS):
            await process.wait()
        process.kill()
        await process.wait()
