"""`-` means stdin to `exo embed`, `exo image` and `exo cluster join`, as it does to `exo chat`."""

import os
from types import SimpleNamespace

import pytest

from exo_cli.commands import cluster, embed, image
from exo_cli.engine.core.errors import UsageError

HOST = SimpleNamespace(console=SimpleNamespace(info=pytest.fail, note=pytest.fail))


@pytest.fixture(autouse=True)
def _redirect_stdin(tmp_path, monkeypatch):
    (tmp_path / "stdin").write_text("a fox\n")
    with (tmp_path / "stdin").open() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        yield


def test_embed_reads_lines():
    assert list(embed._read_input(HOST, ["-"], None)) == [(1, "a fox")]


def test_image_reads_its_prompt():
    with pytest.raises(UsageError, match="only one"):
        image._read_prompt(HOST, "-", "-")
    assert image._read_prompt(HOST, "-", None) == "a fox"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_join_reads_its_code_without_waiting_for_eof(monkeypatch, encoding):
    reader, writer = os.pipe()
    with os.fdopen(reader) as stdin, os.fdopen(writer, "wb", buffering=0) as pipe:
        pipe.write("\r\ncode@host\r\n".encode(encoding))
        monkeypatch.setattr("sys.stdin", stdin)
        assert cluster._read_first_line() == "code@host"
