"""A log in which 0.7.0 appended a restored master's history to the one that it replaced."""

import json

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.protocol.log_format import encode_footer, encode_header, encode_record
from tests.engine.core.replay.test_fold import RECORDS, make_footer, make_header, state_at
from tests.support.builders import make_instance, make_record


def write_log(directory, **footer):
    """Record 1 is of the replaced history, so the runner of records 2 to 4 has no instance until the snapshot."""
    replaced = make_record(InstanceCreated(instance=make_instance("replaced")), 1)
    spliced = [RECORDS[0], replaced, *RECORDS[2:5]]
    snapshot = make_header(state_at(4), adopted_from={"index": 4, "term": 1})
    directory.mkdir()
    (directory / f"{0:020}.log").write_bytes(
        b"".join([encode_header(make_header(format=8)), *map(encode_record, spliced)])
    )
    (directory / f"{5:020}.log").write_bytes(
        b"".join(
            [
                encode_header(snapshot),
                *map(encode_record, RECORDS[5:]),
                encode_footer(make_footer(state_at(6), **footer)),
            ]
        )
    )
    return str(directory)


def test_replay_names_the_splice_and_continues_from_the_snapshot(exo, tmp_path):
    result = exo("replay", write_log(tmp_path / "log"), "-o", "json")
    item = json.loads(result.out)["item"]
    [finding] = item["findings"]
    assert (result.code, finding["kind"], item["state_hash"]) == (ExitCode.DIVERGED, "spliced", state_at(6).hash())
    assert "restored from a backup" in finding["why"]
    assert finding["remedy"].endswith("--from 5")


@pytest.mark.parametrize("options", [(), ("--check",), ("--events",)])
@pytest.mark.parametrize(("first", "code"), [("4", ExitCode.DIVERGED), ("5", ExitCode.OK)])
def test_only_a_range_that_includes_the_splice_fails(exo, tmp_path, options, first, code):
    result = exo("replay", write_log(tmp_path / "log"), "--from", first, *options)
    assert result.code == code
    assert ("two histories" in result.out + result.err) == (code == ExitCode.DIVERGED)
    assert code == ExitCode.DIVERGED or "stale_runner" not in result.out


def test_hashes_after_the_splice_are_still_verified(exo, tmp_path):
    result = exo("replay", write_log(tmp_path / "log", state_hash="0" * 64), "--from", "5")
    assert (result.code, "state hash mismatch at record 6" in result.out) == (ExitCode.DIVERGED, True)
