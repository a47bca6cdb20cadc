"""Export preserves state and findings for native and upstream logs, including ranges and redaction."""

import stat
from pathlib import Path

import pytest

from bench.synthetic_logs import generate_events, write_segments
from exo_cli.engine.core.errors import BadDataError, FailedError, UsageError
from exo_cli.engine.core.protocol.log_format import (
    SegmentFooter,
    decode_line,
    encode_footer,
)
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.export import export_log
from exo_cli.engine.replay.source import SkipPolicy

RECORDINGS = Path("tests/data/recordings")
LOGS = sorted(path for path in RECORDINGS.iterdir() if ".bin" in path.name)
STRICT = SkipPolicy(skip_bad=False, skip_unknown=False)
KIND_WITH_COMMAND_ID = "orphan_task"  # its upstream remedy cites a command ID, which native events lack


def run_export(path, file, **options):
    options = {"redact": False, "skip_policy": STRICT, **options}
    return export_log(str(path), str(file), **options)[0]


def get_hash_and_findings(path, **options):
    item = replay(str(path), check=True, **options)["item"]
    return item["state_hash"], [
        {**finding, "remedy": "", "look": ""} if finding["kind"] == KIND_WITH_COMMAND_ID else finding
        for finding in item["findings"]
    ]


def summarize_findings(path):
    return [
        (finding["kind"], finding["since_index"], finding["until_index"], finding["events"])
        for finding in get_hash_and_findings(path)[1]
    ]


@pytest.fixture(scope="module")
def native_log(tmp_path_factory):
    """Return a log with both compressed and uncompressed segments."""
    directory = tmp_path_factory.mktemp("own") / "log"
    return write_segments(directory, generate_events(4000), LogLimits(segment_bytes=1 << 17))


@pytest.mark.parametrize("path", LOGS, ids=lambda path: path.name)
def test_upstream_export_preserves_state_and_findings(tmp_path, path):
    n_events = run_export(path, tmp_path / "out.log")
    assert get_hash_and_findings(tmp_path / "out.log") == get_hash_and_findings(path)
    assert n_events == replay(str(path))["item"]["events"]


@pytest.mark.parametrize("path", LOGS, ids=lambda path: path.name)
def test_redacted_upstream_export_preserves_findings(tmp_path, path):
    run_export(path, tmp_path / "out.log", redact=True)
    assert summarize_findings(tmp_path / "out.log") == summarize_findings(path)


@pytest.mark.long
def test_native_export_preserves_state_and_findings(tmp_path, native_log):
    assert run_export(native_log, tmp_path / "out.log.zst") == 4000
    assert get_hash_and_findings(tmp_path / "out.log.zst") == get_hash_and_findings(native_log)


@pytest.mark.long
def test_redacted_native_export_has_same_findings_and_valid_hashes(tmp_path, native_log):
    run_export(native_log, tmp_path / "out.log", redact=True)
    assert summarize_findings(tmp_path / "out.log") == summarize_findings(native_log)
    lines = map(decode_line, (tmp_path / "out.log").read_bytes().splitlines())
    footers = [line for line in lines if isinstance(line, SegmentFooter)]
    assert all(line.state_hash for line in footers)
    assert footers


@pytest.mark.long
@pytest.mark.parametrize("redact", [False, True])
@pytest.mark.parametrize(("first", "last"), [(1000, 1100), (None, 700), (3990, None), (-5, None), (0, -10)])
def test_range_export_starts_from_preceding_state(tmp_path, native_log, first, last, redact):
    n_events = run_export(native_log, tmp_path / "out.log", first=first, last=last, redact=redact)
    begin = 0 if first is None else first % 4000
    end = 3999 if last is None else last % 4000
    item = replay(str(tmp_path / "out.log"), check=True)["item"]
    assert (item["first_index"], item["last_index"], item["events"]) == (begin, end, end - begin + 1)
    assert n_events == end - begin + 1
    if not redact:
        assert item["state"] == replay(str(native_log), at=end)["item"]["state"]


def test_upstream_range_export_preserves_state(tmp_path):
    path = RECORDINGS / "node-lost.bin.zst"
    run_export(path, tmp_path / "out.log", first=50, last=80)
    assert replay(str(tmp_path / "out.log"))["item"]["state"] == replay(str(path), at=80)["item"]["state"]


@pytest.mark.long
def test_export_preserves_hash_mismatch(tmp_path, native_log):
    lines = [line for path in sorted(native_log.glob("*.log")) for line in path.read_bytes().splitlines(keepends=True)]
    last = decode_line(lines[-1])
    lines[-1] = encode_footer(last.model_copy(update={"state_hash": "1" * 64}))
    (tmp_path / "in.log").write_bytes(b"".join(lines))
    for redact in (False, True):
        out = tmp_path / f"{redact}.log"
        run_export(tmp_path / "in.log", out, redact=redact)
        assert replay(str(out))["exit_code"] == replay(str(tmp_path / "in.log"))["exit_code"] == 13


def test_untimed_export_rejects_timestamp_lookup(tmp_path):
    run_export(LOGS[0], tmp_path / "out.log")
    with pytest.raises(UsageError, match="no timestamps"):
        replay(str(tmp_path / "out.log"), at="2026-01-01T00:00:00Z")


def test_export_does_not_overwrite_existing_file(tmp_path):
    (tmp_path / "out.log").write_text("mine")
    with pytest.raises(UsageError, match="already exists"):
        run_export(LOGS[0], tmp_path / "out.log")
    assert (tmp_path / "out.log").read_text() == "mine"


def test_export_is_readable_only_by_owner(tmp_path):
    run_export(LOGS[0], tmp_path / "out.log")
    assert stat.S_IMODE((tmp_path / "out.log").stat().st_mode) == 0o600


@pytest.mark.long
def test_failed_export_leaves_no_files(tmp_path, native_log):
    with pytest.raises(BadDataError, match="has no records in the requested range"):
        run_export(native_log, tmp_path / "out.log", first=9000)
    with pytest.raises(FailedError, match="cannot write"):
        run_export(native_log, tmp_path / "none" / "out.log")
    assert list(tmp_path.iterdir()) == []
