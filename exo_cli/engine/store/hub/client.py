"""Client for the hub subprocess. A stalled library call cannot be canceled, so canceling kills the subprocess.

The subprocess also exits when this process dies, because only this process holds its stdin open.
"""

import json
import logging
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Literal, cast

import trio

from exo_cli.engine.core.errors import FailedError, error_class_for_exit_code

HUB_COMMAND = (sys.executable, "-P", "-m", "exo_cli.engine.store.hub")
_REAP_SECONDS = 5.0
_LOG = logging.getLogger(__name__)
_TRANSIENT: dict[str, object] = {"permanent": False}


async def call_hub(
    operation: Literal["config", "skeleton", "files", "search"],
    repository: str,
    environment: Mapping[str, str],
    *arguments: str | Path,
    on_progress: Callable[[int, int], None] = lambda _downloaded, _total: None,
) -> dict[str, object]:
    """Run one hub operation in a subprocess and return its result.

    See `hub.__main__` for the `arguments`. For `search`, `repository` is the query.

    Raises:
        ExoError: the operation failed; `details["permanent"]` is false if a retry may succeed.
    """
    command = [*HUB_COMMAND, operation, repository, *map(str, arguments)]
    try:
        process = await trio.lowlevel.open_process(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=dict(environment),
            start_new_session=True,
        )
    except OSError as error:
        raise FailedError(f"cannot start hub request for {repository}: {error.strerror}", details=_TRANSIENT) from None
    try:
        response = await _read_response(process, on_progress)
        exit_code = await process.wait()
    finally:
        await _kill_and_reap(process)
    return _unwrap_response(response, repository, exit_code)


def monotonic_progress(on_progress: Callable[[int, int], None]) -> Callable[[int, int], None]:
    """Wrap a progress callback so that the byte count never decreases, even when a file restarts."""
    max_bytes = -1

    def report_if_advanced(downloaded_bytes: int, total_bytes: int) -> None:
        nonlocal max_bytes
        if downloaded_bytes > max_bytes:
            max_bytes = downloaded_bytes
            on_progress(downloaded_bytes, total_bytes)

    return report_if_advanced


async def _read_response(process: trio.Process, on_progress: Callable[[int, int], None]) -> object:
    """Forward progress and log messages until EOF, then return the final response. Skip non-JSON library output."""
    assert process.stdout is not None, "started with a pipe"
    buffer = bytearray()
    response = cast("object", None)
    async for chunk in process.stdout:
        buffer += chunk
        if b"\n" not in chunk:  # Avoid rescanning the buffer: a line with GGUF headers has several megabytes.
            continue
        *lines, buffer = buffer.split(b"\n")
        for line in lines:
            try:
                message = json.loads(line)
            except ValueError:
                continue
            match message:
                case {"progress": [int(downloaded), int(total)]}:
                    on_progress(downloaded, total)
                case {"note": str(note)}:
                    _LOG.info("%s", note)
                case _:
                    response = message
    return response


async def _kill_and_reap(process: trio.Process) -> None:
    process.kill()
    with trio.move_on_after(_REAP_SECONDS, shield=True):
        await process.wait()
    for stream in (process.stdin, process.stdout):
        if stream is not None:
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(stream)


def _unwrap_response(response: object, repository: str, exit_code: int) -> dict[str, object]:
    """Return the answer in the subprocess's final message, or raise the error in it."""
    match response:
        case {"answer": dict() as result}:
            return result
        case {"error": {"exit": int(), "code": str(), "message": str(), "hints": list(), "details": dict()} as error}:
            error_class = error_class_for_exit_code(error["exit"])
            hints = map(str, error["hints"])
            raise error_class(error["message"], *hints, code=error["code"], details=error["details"])
        case _:
            raise FailedError(f"hub request for {repository} exited with code {exit_code}", details=_TRANSIENT)
