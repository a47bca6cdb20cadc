"""Replay a large log in parallel, each worker starting from the snapshot in its first segment's header.

The result is valid only if each partition ends at the index and state hash where the next begins. Otherwise the caller
falls back to a sequential replay, which reports the problem.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.protocol.log_format import BadLineError, Header
from exo_cli.engine.core.replay.fold import Fold
from exo_cli.engine.core.state import load
from exo_cli.engine.log.reader import Entry, Torn, scan
from exo_cli.engine.log.sources import PACKED
from exo_cli.engine.replay.source import Source
from exo_cli.engine.system.resources import cores

# Below this size, process startup costs more than parallelism saves.
LONG_BYTES = 48 << 20
_PARTS_MAX = 8
_TICK_RECORDS = 4096


def fold_in_parts(source: Source) -> Fold | None:
    """Replay a whole log in worker processes. Return None if that would not be faster or a worker hits a problem."""
    if source.folder is None or len(source.files) < 4:
        return None
    files = source.files
    sizes = [_unpacked_bytes(path) for path in files]
    n_partitions = min(cores(), _PARTS_MAX, len(files) // 2)
    if n_partitions < 2 or sum(sizes) < LONG_BYTES:
        return None
    file_partitions = [cumulative_bytes * n_partitions // (sum(sizes) + 1) for cumulative_bytes in accumulate(sizes)]
    boundaries = [
        0,
        *(file_partitions.index(number) for number in range(1, n_partitions) if number in file_partitions),
        len(files),
    ]
    # Each partition also gets the next segment, whose header it must match.
    partitions = [list(map(str, files[start : end + 1])) for start, end in pairwise(boundaries)]
    results = _run(partitions)
    return None if results is None else _joined(results)


def _unpacked_bytes(path: Path) -> int:
    """Estimate a segment's uncompressed size, assuming 10:1 compression."""
    return path.stat().st_size * (10 if path.suffix == PACKED else 1)


def _run(parts: Sequence[Sequence[str]]) -> list[dict[str, Any]] | None:
    """Run one worker per partition and return their results, or None if any fails or cannot start."""
    with ExitStack() as stack:
        outputs = [stack.enter_context(tempfile.TemporaryFile()) for _ in parts]
        progress_read_fd, progress_write_fd = os.pipe()
        stack.callback(os.close, progress_read_fd)
        processes: list[subprocess.Popen[bytes]] = []
        try:
            for number, (partition, output) in enumerate(zip(parts, outputs, strict=True)):
                argv = [str(progress_write_fd), "--last" if number == len(parts) - 1 else "--not-last", *partition]
                command = [sys.executable, "-P", "-m", "exo_cli.engine.replay.parallel", *argv]
                process = subprocess.Popen(
                    command, stdout=output, stderr=subprocess.DEVNULL, pass_fds=[progress_write_fd]
                )
                stack.callback(process.wait)
                stack.callback(process.kill)
                processes.append(process)
        except OSError:
            return None
        finally:
            os.close(progress_write_fd)
        _tell_progress(progress_read_fd)
        if any(process.wait() for process in processes):
            return None
        for output in outputs:
            output.seek(0)
        return [json.load(output) for output in outputs]


def _tell_progress(ticks: int) -> None:
    """Report progress until all workers exit. Each writes one byte per _TICK_RECORDS records."""
    n_ticks = 0
    while data := os.read(ticks, 4096):
        n_ticks += len(data)
        if Source.on_progress is not None:
            Source.on_progress(n_ticks * _TICK_RECORDS, None)


def _joined(told: Sequence[dict[str, Any]]) -> Fold:
    """Restore the last partition's fold, with counters combined from all partitions."""
    fold, merged = Fold(), told[-1]["mark"]
    all_metadata = [result["mark"] for result in told]
    merged |= {
        "events": sum(metadata["events"] for metadata in all_metadata),
        "first_index": next((metadata["first_index"] for metadata in all_metadata if metadata["events"]), None),
        "last_at": next((metadata["last_at"] for metadata in reversed(all_metadata) if metadata["last_at"]), None),
    }
    fold.resume(load(told[-1]["state"]), merged)
    if (torn := told[-1]["torn_tail"]) is not None:
        fold.tear(torn["path"], torn["offset"], torn["bytes"])
    return fold


def fold_part(files: Sequence[Path], *, is_last: bool, tick: Callable[[], object]) -> dict[str, Any] | None:
    """Replay one partition. Return None on a finding, a hash mismatch or a torn record in mid-log.

    Unless `is_last`, the final file belongs to the next partition and only its header is read.
    """
    fold = Fold()
    for number, path in enumerate(files):
        is_next_partition = not is_last and number == len(files) - 1
        for entry in scan(path):
            if isinstance(entry, Torn):
                if not (is_last and number == len(files) - 1):
                    return None
                fold.tear(entry.path, entry.offset, entry.bytes)
            elif isinstance(entry, Entry):
                fold.feed(entry.line, entry.size)
                if not entry.number % _TICK_RECORDS:
                    tick()
                if is_next_partition and isinstance(entry.line, Header):
                    break
    item = fold.result()
    if item["findings"] or fold.diverged:
        return None
    return {"mark": fold.mark(), "state": item["state"], "torn_tail": fold.torn_tail}


def main(words: Sequence[str]) -> int:
    """Replay a partition and print the result as JSON. Arguments: PROGRESS_FD --last|--not-last FILE..."""
    progress_fd, last_flag, *files = words
    try:
        result = fold_part(
            [Path(file) for file in files], is_last=last_flag == "--last", tick=lambda: os.write(int(progress_fd), b".")
        )
    except (ExoError, BadLineError, OSError):
        return 1
    if result is None:
        return 1
    json.dump(result, sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
