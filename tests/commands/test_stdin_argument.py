"""`-` means stdin to `exo embed` and `exo image`, as it does to `exo chat`."""

import pytest

from exo_cli.commands import embed, image
from exo_cli.engine.core.errors import UsageError


@pytest.fixture(autouse=True)
def _redirect_stdin(tmp_path, monkeypatch):
    (tmp_path / "stdin").write_text("a fox\n")
    with (tmp_path / "stdin").open() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        yield


def test_embed_reads_lines():
    assert list(embed._read_input(None, ["-"], None)) == [(1, "a fox")]


def test_image_reads_its_prompt():
    with pytest.raises(UsageError, match="only one"):
        image._read_prompt(None, "-", "-")
    assert image._read_prompt(None, "-", None) == "a fox"
