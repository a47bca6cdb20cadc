"""The example `exo search`, as installed, against a fake node. tests/e2e/test_example_search.py has a real one."""

import base64
import json
import os
import stat
import struct
from pathlib import Path

import pytest

from exo_cli.api import FailedError, NotFoundError
from exo_cli.engine.system.home.paths import find_paths
from tests.support.fake_rpc_server import CHAT_RESULT, fail_with, reply_with, reply_with_chat, reply_with_events
from tests.support.packages import install_example

pytestmark = pytest.mark.long
TOPICS = ("key", "bike", "flour")
NOTES = {
    "house/key.md": "\n# House\nThe spare key is under the flower pot.\n",
    "bike.txt": "The bike takes 4.5 bar.\n",
    "recipe.md": "Pancakes need flour.\n",
}


def encode_vector(values):
    return base64.b64encode(struct.pack(f"<{len(values)}f", *values)).decode()


class FakeModels:
    """Embeds a text as its counts of `TOPICS`, and reranks by the word "spare". `embedded` has the passages."""

    def __init__(self):
        self.embedded = []
        self.fails_after = None

    def embed(self, params):
        yield {"type": "started"}
        texts = params["inputs"]
        if params.get("query"):
            return {"item": {"vectors": [encode_vector([text.count("spare")]) for text in texts]}}
        if self.fails_after is not None and len(self.embedded) >= self.fails_after:
            raise FailedError("the runner crashed", "exo runners")
        self.embedded += [text for text in texts if ":\n" in text]
        return {"item": {"vectors": [encode_vector([text.count(topic) for topic in TOPICS]) for text in texts]}}

    def take_files(self):
        """Return the files that were embedded since the last call."""
        files = {text.partition(":\n")[0] for text in self.embedded}
        self.embedded = []
        return files


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return install_example("exo-search", tmp_path_factory.mktemp("wheel"))


@pytest.fixture
def models():
    return FakeModels()


@pytest.fixture
def server(node, models):
    return node(
        ensure=reply_with({"item": {"instance_id": "i-1", "model": "m", "status": "ready", "changed": "unchanged"}}),
        identify_model=reply_with({"weights": ["m@1"]}),
        embed=models.embed,
        chat=reply_with_chat("Under ", "the pot."),
    )


@pytest.fixture
def search(program, site, server):
    return lambda *argv: program("search", *map(str, argv), PYTHONPATH=str(site))


@pytest.fixture
def notes(tmp_path):
    folder = tmp_path / "notes"
    (folder / "house").mkdir(parents=True)
    for name, text in NOTES.items():
        (folder / name).write_text(text)
    return folder


def list_params(server, method):
    return [frame["params"] for frame in server.requests if frame.get("method") == method]


def find_index():
    (path,) = (find_paths().cache / "search").iterdir()
    return path


def test_answer_lists_exactly_the_passages_of_its_prompt(search, notes, server):
    result = search("ask", notes, "Where is the key?", "--top", 1)
    answer, blank, _, source = result.out.splitlines()
    assert (result.code, answer, blank) == (0, "Under the pot.", "")
    assert source.split() == [str(notes / "house/key.md"), "2-3", "1.0"]
    prompt = list_params(server, "chat")[0]["messages"][0]["content"]
    assert [text.strip() in prompt for text in NOTES.values()] == [True, False, False]
    assert prompt.endswith("Where is the key?")

    item = json.loads(search("ask", notes, "Where is the key?", "--top", 2, "-o", "json").out)["item"]
    assert (item["text"], len(item["sources"])) == ("Under the pot.", 2)
    assert item["sources"][0]["text"] == NOTES["house/key.md"].strip()


def test_answer_leaves_out_passages_far_below_the_best(search, notes):
    (notes / "best.txt").write_text("spare " * 11)
    sources = json.loads(search("ask", notes, "key", "-o", "json").out)["item"]["sources"]
    assert [Path(source["path"]).name for source in sources] == ["best.txt", "key.md"]


def test_reranker_orders_only_the_nearest_passages(search, notes):
    for number in range(40):
        (notes / f"{number}.txt").write_text("key " * 9 + "flour " * 9)
    (notes / "far.txt").write_text("spare spare spare bike")
    (notes / "near.txt").write_text("key")
    (notes / "second.txt").write_text("spare spare key key key flour")
    paths = search("find", notes, "key", "--top", 2, "-o", "value=.path").out.splitlines()
    assert paths == [str(notes / "second.txt"), str(notes / "house/key.md")]


def test_update_embeds_only_changes_and_erases_deleted_text(search, notes, models):
    assert search("index", notes).out == "files: 3 added, 0 changed, 0 removed, 0 unchanged\n"
    assert models.take_files() == set(NOTES)
    assert b"flower pot" in find_index().read_bytes()

    before = (notes / "bike.txt").stat()
    (notes / "bike.txt").write_text("The bike takes 5.5 bar.\n")
    os.utime(notes / "bike.txt", ns=(before.st_atime_ns, before.st_mtime_ns))
    (notes / "recipe.md").write_bytes(NOTES["recipe.md"].replace("\n", "\r\n").encode("utf-8-sig"))
    (notes / "house/key.md").unlink()
    (notes / "new.md").write_text("New.")
    assert search("index", notes).out == "files: 1 added, 1 changed, 1 removed, 1 unchanged\n"
    assert models.take_files() == {"bike.txt", "new.md"}
    assert b"flower pot" not in find_index().read_bytes()

    (notes / "new.md").rename(notes / "moved.md")
    found = search("find", notes, "key", "-o", "value=.path").out.splitlines()
    assert {Path(path).name for path in found} == {"bike.txt", "recipe.md", "moved.md"}
    assert models.take_files() == {"moved.md"}


def test_index_keeps_its_model_and_never_mixes_weights(search, notes, models, server):
    search("index", notes, "--embedding-model", "org/mine")
    models.take_files()
    assert search("index", notes).code == 0
    assert (list_params(server, "ensure")[-1]["model"], models.take_files()) == ("org/mine", set())

    server.methods["identify_model"] = reply_with({"weights": ["m@2"]})
    search("index", notes)
    assert models.take_files() == set(NOTES)


def test_failed_update_resumes(search, notes, models):
    for number in range(200):
        (notes / f"{number}.txt").write_text("bike")
    models.fails_after = 1
    assert search("index", notes).code == 1
    assert len(models.embedded) == 128
    models.fails_after = None
    assert search("index", notes).code == 0
    assert len(models.embedded) == len(set(models.embedded)) == 200 + len(NOTES)


def test_unwanted_files_are_skipped_and_reported(search, notes, models):
    unwanted = {
        ".private/diary.md": b"diary",
        "node_modules/a.js": b"code",
        "photo.bin": b"\0\1\2",
        "prod.env": b"A=1",
        "latin.txt": "déjà été".encode("latin-1"),
        "huge.log": b"line\n" * (1 << 20),
    }
    for name, content in unwanted.items():
        (notes / name).parent.mkdir(exist_ok=True)
        (notes / name).write_bytes(content)
    (notes.parent / "outside.txt").write_text("outside")
    (notes / "link.txt").symlink_to(notes.parent / "outside.txt")
    result = search("index", notes)
    assert (result.code, models.take_files()) == (0, set(NOTES))
    assert [name for name in (*unwanted, "link.txt") if name.partition("/")[0] not in result.err] == []


def test_passages_cover_a_file_and_know_their_lines(search, tmp_path):
    lines = [*(f"Sentence {number} of the notes." for number in range(99)), "", "", "漢" * 700, "x" * 1000, "End."]
    folder = tmp_path / "long"
    folder.mkdir()
    (folder / "a.txt").write_text("\n".join(lines))
    items = json.loads(search("find", folder, "key", "--top", 32, "-o", "json").out)["items"]
    assert max(len(item["text"].encode()) for item in items) <= 800
    assert sorted("".join(word for item in items for word in item["text"].split())) == sorted(
        "".join(lines).replace(" ", "")
    )
    for item in items:
        pieces = item["text"].split("\n")
        shown = lines[item["first_line"] - 1 : item["last_line"]]
        assert all(piece in line for piece, line in zip(pieces, shown, strict=True))


def test_index_is_private_and_can_be_deleted_after_its_folder(search, notes):
    previous = os.umask(0)
    try:
        search("index", notes)
    finally:
        os.umask(previous)
    path = find_index()
    assert [stat.S_IMODE(each.stat().st_mode) for each in (path, path.parent)] == [0o600, 0o700]
    notes.rename(notes.with_name("moved"))
    assert search("forget", notes).code == 0
    assert list(path.parent.iterdir()) == []
    assert search("forget", notes).code == 3


def test_damaged_index_names_its_remedy(search, notes):
    search("index", notes)
    find_index().write_bytes(b"not a database" * 100)
    result = search("find", notes, "key")
    assert result.code == 1
    assert f"hint: exo search forget {notes}" in result.err
    search("forget", notes)
    assert search("find", notes, "key").code == 0


def test_bad_input_fails_before_any_model_loads(search, notes, server, tmp_path):
    (tmp_path / "empty").mkdir()
    cases = [
        (("ask", tmp_path / "missing", "Why?"), 3, "no such folder"),
        (("find", notes / "bike.txt", "Why?"), 3, "no such folder"),
        (("find", tmp_path / "empty", "Why?"), 3, "has no text files"),
        (("ask", notes, " "), 2, "the question is empty"),
    ]
    for argv, code, message in cases:
        result = search(*argv)
        assert (result.code, result.out) == (code, "")
        assert message in result.err
    assert list_params(server, "ensure") == []


def test_missing_model_and_missing_answer_are_failures(search, notes, server):
    server.methods["chat"] = reply_with_events(outcome={"item": CHAT_RESULT})
    result = search("ask", notes, "Why?")
    assert (result.code, result.out) == (7, "")

    server.methods["ensure"] = fail_with(NotFoundError("no model is placed", code="no_instance"))
    result = search("ask", notes, "Why?")
    assert result.code == 3
    assert "-m MODEL" in result.err
