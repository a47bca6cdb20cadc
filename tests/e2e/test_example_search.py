"""The example `exo search`, as installed, on a real node with tiny models. The example engine repeats its prompt."""

import os

import pytest

from tests.models.embedding_reference import DATA
from tests.support.fake_hub import write_stub_model
from tests.support.packages import install_example

pytestmark = pytest.mark.long


def test_question_is_answered_from_a_folder(new_home, tmp_path):
    home = new_home(forks=False)
    sites = [install_example(name, tmp_path / name) for name in ("exo-search", "exo-echo")]
    home.environment["PYTHONPATH"] = os.pathsep.join(map(str, sites))
    home.start()
    home.exo("place", write_stub_model(tmp_path / "model"), "--engine", "echo").ok()
    notes = tmp_path / "notes"
    notes.mkdir()
    (notes / "old.md").write_text("The key is under the pot.")
    home.exo("search", "index", notes, "--embedding-model", DATA / "bert").ok()

    (notes / "old.md").unlink()
    (notes / "new.md").write_text("The key is in the shed.")
    reranker = DATA / "modernbert-reranker"
    answer = home.exo("search", "ask", notes, "Where is the key?", "--reranker", reranker, "-o", "json").ok().item
    assert answer["text"].startswith("new.md:\nThe key is in the shed.")
    assert [source["path"] for source in answer["sources"]] == [str(notes / "new.md")]
