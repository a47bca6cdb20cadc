"""Replay a large log in parallel, each worker starting from the snapshot in its first segment's header.

The result is valid only if each partition ends at the index and state hash where the next begins. Otherwise the caller
falls back to a sequential replay, which reports the problem. Incidents can span partitions, so workers spool their
signals (the events that matter to incident tracking) and the parent correlates them in order.
A fold is the object that replays log lines. Its checkpoint has its counters, and a torn tail is an incomplete record.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from datetime import datetime
from itertools import accumulate, pairwise
from pathlib import Path
from typing import IO, Any

from pydantic import TypeAdapter

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.protocol.log_format import BadLineError, SegmentHeader
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import IncidentTracker
from exo_cli.engine.core.replay.signals import Signal, SignalSink
from exo_cli.engine.core.state import load
from exo_cli.engine.log.reader import ScannedLine, TornTail, scan_log
from exo_cli.engine.log.sources import ZSTD_SUFFIX
from exo_cli.engine.replay.source import LogSource
from exo_cli.engine.system.machine.resources import usable_cpu_count

# Below this size, process startup costs more than parallelism saves.
MIN_PARALLEL_BYTES = 48 << 20
_MIN_WORKERS = 2
_MAX_WORKERS = 8
_MIN_SEGMENTS_PER_WORKER = 2
_TICK_RECORDS = 4096


def fold_in_parallel(source: LogSource) -> LogFold | None:
    """Replay a whole log in worker processes. Return None if that would not be faster or a worker hits a problem."""
    if source.directory is None or len(source.files) < _MIN_WORKERS * _MIN_SEGMENTS_PER_WORKER:
        return None
    files = source.files
    sizes = [_estimate_uncompressed_bytes(path) for path in files]
    n_partitions = min(usable_cpu_count(), _MAX_WORKERS, len(files) // _MIN_SEGMENTS_PER_WORKER)
    if n_partitions < _MIN_WORKERS or sum(sizes) < MIN_PARALLEL_BYTES:
        return None
    partitions = _partition_files(files, sizes, n_partitions)
    incidents = IncidentTracker()
    results = _run_workers(partitions, incidents.observe)
    return None if results is None else _merge_results(results, incidents)


def _partition_files(files: Sequence[Path], sizes: Sequence[int], n_partitions: int) -> list[list[str]]:
    """Split a log's files into at most `n_partitions` consecutive partitions of about equal size.

    Each partition also gets the first file of the next, whose header has the state that the partition must end in.
    For example, four files of equal size and two partitions give [[a, b, c], [c, d]].
    """
    total_bytes = sum(sizes)
    # Divide the bytes into `n_partitions` equal ranges, and find the range in which each file ends.
    # The `+ 1` keeps the end of the last file inside the last range.
    range_by_file = [end_offset * n_partitions // (total_bytes + 1) for end_offset in accumulate(sizes)]
    # The first partition starts at file 0. Each later one starts at the first file that ends in its range.
    later_ranges = sorted(set(range_by_file) - {0})
    boundaries = [0, *(range_by_file.index(number) for number in later_ranges), len(files)]
    return [list(map(str, files[start : next_start + 1])) for start, next_start in pairwise(boundaries)]


def _estimate_uncompressed_bytes(path: Path) -> int:
    """Estimate a segment's uncompressed size, assuming 10:1 compression."""
    return path.stat().st_size * (10 if path.suffix == ZSTD_SUFFIX else 1)


def _run_workers(partitions: Sequence[Sequence[str]], on_signal: SignalSink) -> list[dict[str, Any]] | None:
    """Run one worker per partition and return their results, or None if any fails or cannot start."""
    with ExitStack() as stack:
        outputs = [stack.enter_context(tempfile.TemporaryFile()) for _ in partitions]
        progress_read_fd, progress_write_fd = os.pipe()
        stack.callback(os.close, progress_read_fd)
        processes: list[subprocess.Popen[bytes]] = []
        try:
            for number, (partition, output) in enumerate(zip(partitions, outputs, strict=True)):
                argv = [str(progress_write_fd), str(number), str(len(partitions)), *partition]
                command = [sys.executable, "-P", "-m", "exo_cli.engine.replay.parallel", *argv]
                process = subprocess.Popen(
                    command, stdout=output, stderr=subprocess.DEVNULL, pass_fds=[progress_write_fd]
                )
                stack.callback(process.wait)
                stack.callback(process.kill)  # Callbacks run in reverse: kill, then wait.
                processes.append(process)
        except OSError:
            return None
        finally:
            os.close(progress_write_fd)
        _relay_progress(progress_read_fd)
        if any(process.wait() != 0 for process in processes):
            return None
        return [_read_worker_output(output, on_signal) for output in outputs]


def _read_worker_output(output: IO[bytes], on_signal: SignalSink) -> dict[str, Any]:
    """Read a worker's JSON lines: pass each signal (an array) to `on_signal`, and return the final result object."""
    signal_adapter = TypeAdapter(Signal)
    output.seek(0)
    while True:
        value = json.loads(output.readline())
        if not isinstance(value, list):
            return dict(value)
        signal, index, at = value
        on_signal(signal_adapter.validate_python(signal), index, datetime.fromisoformat(at) if at else None)


def _write_signal(signal: Signal, index: int, at: datetime | None) -> None:
    sys.stdout.write(json.dumps([signal, index, at and at.isoformat()]) + "\n")


def _relay_progress(progress_read_fd: int) -> None:
    """Report progress until all workers exit. Each writes one byte per _TICK_RECORDS records."""
    n_ticks = 0
    while data := os.read(progress_read_fd, 4096):
        n_ticks += len(data)
        if LogSource.on_progress is not None:
            LogSource.on_progress(n_ticks * _TICK_RECORDS, None)


def _merge_results(results: Sequence[dict[str, Any]], incidents: IncidentTracker) -> LogFold:
    """Combine the results of `fold_partition` into one fold that has replayed the whole log.

    The state and any torn tail come from the last partition. `incidents` has already seen every partition's signals.
    """
    fold = LogFold()
    last_result = results[-1]
    checkpoints = [result["checkpoint"] for result in results]
    first_indexes = [checkpoint["first_index"] for checkpoint in checkpoints if checkpoint["events"] > 0]
    last_times = [checkpoint["last_at"] for checkpoint in checkpoints if checkpoint["last_at"]]
    merged_checkpoint = last_result["checkpoint"] | {
        "events": sum(checkpoint["events"] for checkpoint in checkpoints),  # The number of events applied.
        "first_index": first_indexes[0] if first_indexes else None,
        "last_at": last_times[-1] if last_times else None,
    }
    final_state = load(last_result["state"])
    fold.resume(final_state, merged_checkpoint, incidents)
    if (torn := last_result["torn_tail"]) is not None:
        fold.record_torn_tail(torn["path"], torn["offset"], torn["bytes"])
    return fold


def fold_partition(
    files: Sequence[Path], on_signal: SignalSink, *, is_first: bool, is_last: bool, tick: Callable[[], object]
) -> dict[str, Any] | None:
    """Replay one partition of a log, and return its checkpoint, final state and any torn tail.

    Return None if the log violates an invariant, has a wrong state hash, or has an incomplete record before its end.

    Args:
        files: The partition's segments. Unless `is_last`, they are followed by the next partition's first segment.
        on_signal: Receives the events that matter to incident tracking.
        tick: Reports progress.
    """
    fold = LogFold()
    # Ignore the signals of the first header, because the previous partition has already covered its snapshot.
    fold.on_signal = on_signal if is_first else _ignore_signal
    for path in files:
        is_last_segment_of_log = is_last and path == files[-1]
        belongs_to_next_partition = not is_last and path == files[-1]
        for entry in scan_log(path):
            if isinstance(entry, TornTail):
                if not is_last_segment_of_log:
                    return None
                fold.record_torn_tail(entry.path, entry.offset, entry.bytes)
            elif isinstance(entry, ScannedLine):
                fold.feed(entry.line, entry.size)
                if fold.on_signal is _ignore_signal:  # That line was the first header.
                    fold.on_signal = on_signal
                if entry.number % _TICK_RECORDS == 0:
                    tick()
                if belongs_to_next_partition and isinstance(entry.line, SegmentHeader):
                    break  # Only the header is needed. Feeding it has verified this partition's final state.
    result = fold.result()
    if result["findings"] or fold.diverged:
        return None
    return {"checkpoint": fold.checkpoint(), "state": result["state"], "torn_tail": fold.torn_tail}


def _ignore_signal(_signal: Signal, _index: int, _at: datetime | None) -> None:
    pass


def main(argv: Sequence[str]) -> int:
    """Replay a partition and print its signals and result. Arguments: PROGRESS_FD NUMBER N_PARTITIONS FILE..."""
    progress_fd, number, n_partitions, *files = argv
    try:
        result = fold_partition(
            [Path(file) for file in files],
            _write_signal,
            is_first=number == "0",
            is_last=int(number) + 1 == int(n_partitions),
            tick=lambda: os.write(int(progress_fd), b"."),
        )
    except (ExoError, BadLineError, OSError):
        return 1
    if result is None:
        return 1
    json.dump(result, sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
