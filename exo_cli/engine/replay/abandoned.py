"""Read the logs under `abandoned/`, which hold the records that a node dropped to follow another master."""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.log.reader import list_segments
from exo_cli.engine.replay.source import LogSource, SkipPolicy, fold_source, is_pipe, read_last_index
from exo_cli.engine.system.filesystem.files import quote_path

MAX_SUGGESTED_LOGS = 3
MAX_REPLAYED_LOGS = 10


def list_abandoned_logs(source: LogSource) -> list[Path]:
    """Return the directories under `abandoned/` that contain log segments."""
    abandoned_dir = source.directory / "abandoned" if source.directory is not None else None
    if abandoned_dir is None or not abandoned_dir.is_dir():
        return []
    return sorted(path for path in abandoned_dir.iterdir() if path.is_dir() and list_segments(path))


def replay_abandoned_logs(path: str) -> Iterator[tuple[Path, LogFold]]:
    """Replay what is readable of the latest abandoned logs of the log at `path`."""
    if is_pipe(path) or not Path(path).is_dir():
        return
    with LogSource(path) as source:
        logs = list_abandoned_logs(source)
    for log in logs[-MAX_REPLAYED_LOGS:]:
        fold = LogFold()
        with suppress(BadDataError), LogSource(str(log)) as source:
            fold_source(fold, source, SkipPolicy(skip_bad=True, skip_unknown=True))
        yield log, fold


def make_lookup_error(message: str, path: str, *hint_options: str, query: Sequence[str] = ()) -> NotFoundError:
    """Build the error for a failed lookup in the log at `path`, with `exo replay` commands as hints.

    The first hint runs `hint_options` on that log. The others repeat the options in `query` on its abandoned logs.
    """
    abandoned_logs: list[Path] = []
    if not is_pipe(path) and Path(path).is_dir():
        with LogSource(path) as source:
            # A node abandons an empty log when it first joins a cluster.
            abandoned_logs = [log for log in list_abandoned_logs(source) if read_last_index(str(log)) not in {None, -1}]
    if abandoned_logs:
        message += " (the dropped records in abandoned/ were not searched)"
    newest_logs = reversed(abandoned_logs[-MAX_SUGGESTED_LOGS:])
    abandoned_hints = [_format_replay_command(str(log), query) for log in newest_logs]
    return NotFoundError(message, _format_replay_command(path, hint_options), *abandoned_hints)


def _format_replay_command(path: str, options: Sequence[str]) -> str:
    return f"exo replay {quote_path(path)} {shlex.join(options)}".rstrip()
