"""Recording of a replica's inputs and effects for `exo replay FILE --rerun`.

`core.replay.recording` defines the format. Each line is written, without fsync, before its effects run, so a killed
process loses at most one line. A write failure ends the recording with one warning and does not affect the node.
"""

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from io import FileIO
from pathlib import Path

from exo_cli.engine.core.consensus.effects import Effects, Input, Now
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.replay.recording import (
    MAX_RECORDING_LINE_BYTES,
    RecordingHeader,
    ReplyHandleIds,
    Start,
    StepInput,
    encode_recording_header,
    encode_step,
    serialize_effects,
    serialize_exception,
)

MAX_RECORDING_BYTES = 256 << 20
_LOG = logging.getLogger(__name__)


def check_recording_path(path: Path) -> None:
    """Raise UsageError if the recording would overwrite an existing path."""
    if os.path.lexists(path):
        raise UsageError(f"--record {path}: file already exists", f"mv {quote(path)} OTHER")


class Recorder:
    """Wraps a replica's `start` and `step` to record them. All steps must go through the recorder."""

    def __init__(
        self, path: Path, replica: Replica, seeds: Sequence[str] = (), limit_bytes: int = MAX_RECORDING_BYTES
    ) -> None:
        """Create the file with mode 0600 and write the initial state of a replica that has not started yet.

        Raises:
            UsageError: the file exists or cannot be created.
        """
        check_recording_path(path)
        self._path = path
        self._replica = replica
        self._limit_bytes = limit_bytes
        self._tokens = ReplyHandleIds()
        self._open_streams = 0
        self._size = 0
        self._file: FileIO | None
        try:
            # "x" is O_EXCL: it neither follows symlinks nor opens a file created since the check.
            self._file = FileIO(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))
        except OSError as error:
            directory = path.absolute().parent
            raise UsageError(
                f"cannot create recording {path}: {error.strerror}", f"ls -ld {quote(directory)}"
            ) from None
        header = RecordingHeader(
            version=replica.context.version,
            node_id=replica.node_id,
            incarnation=replica.context.incarnation,
            address=replica.address,
            facts=replica.facts,
            seeds=tuple(seeds),
            state=replica.state.dump(),
            voted=replica.election.last_vote,
            nonce=replica.context.nonce,
        )
        self._write_line(encode_recording_header(header))

    def start(self, now: Now) -> Effects:
        return self._run_and_record(Start(), now, partial(self._replica.start, now))

    def step(self, event: Input, now: Now) -> Effects:
        return self._run_and_record(event, now, partial(self._replica.step, event, now))

    def close(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            with suppress(OSError):
                file.close()

    def _run_and_record(self, event: StepInput, now: Now, run_step: Callable[[], Effects]) -> Effects:
        n_streams = self._replica.context.open_streams
        try:
            effects = run_step()
        except Exception as error:
            self._write_step(event, now, n_streams, partial(serialize_exception, error))
            raise
        self._write_step(event, now, n_streams, partial(serialize_effects, effects, self._tokens))
        return effects

    def _write_step(self, event: StepInput, now: Now, n_streams: int, encode_outcome: Callable[[], JsonObject]) -> None:
        """Write one step's line, unless the recording has ended. The open-stream count appears only if it changed."""
        if self._file is None:
            return
        changed_streams = None if n_streams == self._open_streams else n_streams
        self._open_streams = n_streams
        try:
            line = encode_step(event, now, changed_streams, encode_outcome(), self._tokens)
        except (ValueError, TypeError, RecursionError) as error:
            self._abort(f"cannot encode a step: {error}")
        else:
            self._write_line(line)

    def _write_line(self, line: bytes) -> None:
        assert self._file is not None, "the recording is closed"
        if len(line) > MAX_RECORDING_LINE_BYTES or self._size + len(line) > self._limit_bytes:
            self._abort(f"size limit reached ({self._size} bytes written, next line is {len(line)} bytes)")
            return
        try:
            written = self._file.write(line)
        except OSError as error:
            self._abort(str(error))
        else:
            self._size += written
            if written < len(line):
                self._abort("short write")

    def _abort(self, reason: str) -> None:
        _LOG.warning("stopped recording to %s (the node keeps running): %s", self._path, reason)
        self.close()
