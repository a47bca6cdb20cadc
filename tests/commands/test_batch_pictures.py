"""Whether `exo batch` keeps the pictures in a folder of notes."""

import pytest

from exo_cli.api import NotFoundError
from tests.support.fake_rpc_server import fail_with, reply_with


@pytest.mark.parametrize("capabilities", [["completion"], ["completion", "vision"]])
def test_picture_among_notes_is_a_row_if_the_newly_placed_model_accepts_it(exo, node, tmp_path, capabilities):
    def ensure(params):
        instances["items"].append({"instance_id": "i-1", "model": "m", "capabilities": capabilities})
        return reply_with({"item": instances["items"][0]})(params)

    (tmp_path / "notes").mkdir()
    (tmp_path / "notes/a.gif").write_text("GIF89a")
    (tmp_path / "notes/b.md").write_text("b")
    instances = {"items": [], "matches": ["i-1"]}
    node(instances=reply_with(instances), ensure=ensure, identify_model=fail_with(NotFoundError("rows settled", "ls")))
    err = exo("batch", str(tmp_path / "notes"), "-m", "m", "--preview", "3", "--no-start").err
    assert ("rows settled" in err, "skipped 1 picture" in err) == (True, "vision" not in capabilities), err
