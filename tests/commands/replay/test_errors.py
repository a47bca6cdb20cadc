"""Tests for `exo replay` with invalid input and with combined options."""

import os
import shlex
import shutil
from pathlib import Path

import pytest
import zstandard

from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.protocol.log_format import SegmentHeader, append_crc, encode_header, encode_record
from exo_cli.engine.core.state import State
from tests.support.builders import make_instance, make_record

STALE = str(Path("tests/data/recordings/stale-after-crash.bin").resolve())
DEEP_JSON = "[" * 100_000
REDUCERS_SOURCE = """
import sys

class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError

def exits(state, record):
    sys.exit(3)

def unprintable(state, record):
    raise Unprintable

def prints(state, record):
    from exo_cli.engine.core.reducer import apply
    print("reducer output")
    apply(state, record)
"""


@pytest.fixture(scope="module")
def zstd_bomb():
    return zstandard.ZstdCompressor().compress(bytes(1 << 28))


@pytest.fixture
def bad_inputs(tmp_path, monkeypatch, zstd_bomb):
    """Change to a directory of invalid inputs: FIFOs, a zstd bomb, deeply nested JSON, faulty reducers and more."""
    monkeypatch.chdir(tmp_path)
    Path("empty").touch()
    Path("state.json").write_text('{\n "instances": {}\n}\n')
    Path("loop").symlink_to("loop")
    os.mkfifo("pipe")
    os.mkfifo("pipe2")
    Path("bomb.zst").write_bytes(zstd_bomb)
    Path("deep.json").write_text(DEEP_JSON)
    Path("hostile_reducers.py").write_text(REDUCERS_SOURCE)
    shutil.copy(STALE, "a b;$(c).bin")
    Path("own").mkdir()
    Path("own/00000000000000000000.log").touch()
    return tmp_path


@pytest.mark.parametrize(
    ("args", "code", "expected"),
    [
        (("pipe", "--at", "-1"), 2, "requires a file, not a pipe"),
        (("pipe", "--from", "-1", "--events"), 2, "requires a file, not a pipe"),
        (("/dev/zero", "--at", "-1"), 2, "requires a file, not a pipe"),
        (("pipe", "pipe2", "--check"), 2, "cannot compare a pipe"),
        (("pipe", "--follow"), 2, "--follow requires a native log"),
        pytest.param(("bomb.zst", "--at", "-1"), 12, "not an event log", marks=pytest.mark.long),
        (("state.json",), 12, "state.json is not an event log"),
        pytest.param(("bomb.zst",), 12, "bomb.zst", marks=pytest.mark.long),
        (("empty", "--reducer", "exo_cli.engine.core.reducer:apply"), 12, "empty contains no event log"),
        (("x" * 5000,), 12, "File name too long"),
        (("x" * 5000, "--follow"), 12, "File name too long"),
        (("loop", "empty"), 12, "Too many levels"),
        pytest.param(
            ("/proc/self/mem",), 12, "Input/output error", marks=pytest.mark.skipif("sys.platform != 'linux'")
        ),
        (("empty", "--without", "0"), 12, "empty contains no event log"),
        (("empty", "--export", "-"), 12, "empty contains no event log"),
        ((STALE, "--at", "-99999"), 3, "has fewer than 99999 records"),
        ((STALE, "--without", "97"), 3, "has no record 97: valid indexes are 0 to 96"),
        ((STALE, "--at", str(1 << 64)), 3, "has no record 18446744073709551616"),
        ((STALE, "--at", "9" * 5000), 2, "invalid index or timestamp"),
        ((STALE, "--events", "--from", "9" * 4200, "--to", "x"), 2, "--to"),
        ((STALE, "--explain", "x", "--from", "9" * 4200), 3, "no ID in the log matches"),
        ((STALE, "--with", "9" * 5000 + "=deep.json"), 2, "expected INDEX=FILE"),
        ((STALE, "--with", "3=deep.json"), 12, "deep.json: invalid event"),
        ((STALE, "--with", "3=/dev/zero"), 12, "longer than"),
        ((STALE, "--bisect", f"term == {DEEP_JSON}"), 3, "never matches"),
        (("http://[::1",), 2, "no host in"),
        ((STALE, "--reducer", "hostile_reducers:exits"), 1, "SystemExit"),
        ((STALE, "--reducer", "hostile_reducers:unprintable"), 1, "raised at record 0: Unprintable"),
        ((STALE, "--node", "x"), 2, "--node requires --why"),
        ((STALE, "--show", "runners", "--explain", "x"), 2, "cannot be combined with"),
        ((STALE, "--export", "own/x.log"), 2, "must not contain other files"),
        ((STALE, "--html", "own/x.html"), 2, "must not contain other files"),
        (("a b;$(c).bin", "--at", "-99999"), 3, "a b;$(c).bin"),
    ],
)
def test_invalid_input_prints_one_error_with_runnable_hints(exo, bad_inputs, args, code, expected):
    outcome = exo("replay", *args)
    assert (outcome.code, outcome.out) == (code, "")
    first, *hints = outcome.err.splitlines()
    assert first.startswith("error: ")
    assert expected in outcome.err
    assert hints
    assert all(hint.startswith("hint: ") for hint in hints)
    assert all(shlex.split(hint.removeprefix("hint: ")) for hint in hints)
    assert not {"a", "b;$(c).bin"} & set(shlex.split(hints[0]))


def test_invalid_model_name_in_log_exits_12(exo, tmp_path):
    state = State()
    header = SegmentHeader(
        version="1",
        cluster_id="c",
        node_id="a",
        base_index=-1,
        base_term=0,
        state_hash=state.hash(),
        state=state.dump(),
    )
    line = encode_record(make_record(InstanceCreated(instance=make_instance())))
    body = line.partition(b',"crc":')[0].replace(b'"tiny"', b'"../../etc"') + b"}"
    (tmp_path / "log").write_bytes(encode_header(header) + append_crc(body) + line)
    outcome = exo("replay", str(tmp_path / "log"))
    assert (outcome.code, outcome.out) == (12, "")
    assert [err_line.partition(":")[0] for err_line in outcome.err.splitlines()] == ["error", "hint"]
    assert "'../../etc' is not a model name" in outcome.err


def test_custom_reducer_output_goes_to_stderr(exo, bad_inputs):
    outcome = exo("replay", STALE, "--reducer", "hostile_reducers:prints", "-o", "json")
    assert (outcome.code, outcome.out[:1]) == (0, "{")
    assert "reducer output" in outcome.err


def test_repeated_filter_matches_either_value(exo):
    def filter_events(*kinds):
        return exo("replay", STALE, *(arg for kind in kinds for arg in ("--filter", f"type={kind}"))).out.splitlines()

    both = filter_events("InstanceCreated", "InstanceDeleted")
    assert len(both) == len(filter_events("InstanceCreated")) + len(filter_events("InstanceDeleted")) == 2


def test_combined_queries_print_every_section(exo):
    runner = "runner-2217beaddbc496cb"
    out = exo("replay", STALE, "--at", "33", "--explain", runner, "--why", runner, "--stats").out
    for args in (("--at", "33", "--explain", runner), ("--at", "33", "--why", runner), ("--at", "33", "--stats")):
        assert exo("replay", STALE, *args).out.strip() in out
