"""Files, folders and patterns, on the command line and in a session."""

import json
import os
import re
from pathlib import Path

import pytest

from exo_cli.commands.chat import attachments
from tests.commands.chat.test_continue import chat  # noqa: F401 - a fixture
from tests.commands.chat.test_habits import PNG, cluster, get_last_request  # noqa: F401 - a fixture

# ruff: noqa: F811 - fixtures
PRIVATE_KEY = "-----BEGIN OPENSSH " + "PRIVATE KEY-----\nprivate\n"


def write_files(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())


def split_prompt(request):
    """Return the typed text and the names of the attached files."""
    content = request["messages"][-1]["content"]
    return content.partition("\n")[0], re.findall(r"^File (.*):$", content, re.MULTILINE)


@pytest.fixture
def project(cluster, tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    public = {"a.md": "a", "b c.md": "b", "Makefile": "all:", "src/main.py": "1", "src/empty.py": "", "test/t.py": "2"}
    binary = {"src/lib.so": bytes(5 << 20), "src/logo.png": PNG, "src/paper.pdf": "%PDF-1.7"}
    private = (
        "src/.env src/.hidden/x.py src/run.log src/prod.env src/credentials.json src/node_modules/x.py "
        "src/env/pyvenv.cfg src/env/x.py src/local/x.py node_modules/x.py .ssh/server.pem ../outside.py"
    )
    write_files(public | binary | dict.fromkeys(private.split(), "private"))
    write_files({"build/x.py": "3", "logs/a.log": "4", "logs/b.log": "5", ".notes": "6"})
    write_files({".git/info/exclude": "local", ".gitignore": "*.log\n!\nbuild/", "src/deploy": PRIVATE_KEY})
    write_files({"src/settings.py": f"private = 'hf_{'a' * 34}'".encode("utf-16")})
    Path("src/link.py").symlink_to("../../outside.py")
    Path("src/loop").symlink_to("..")
    os.mkfifo("src/pipe")


@pytest.mark.long
@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["a.md", "b c.md", "a.md"], ["a.md", "b c.md"]),
        (["*.md"], ["a.md", "b c.md"]),
        (["src"], ["src/main.py"]),
        (["**/*.py"], ["src/main.py", "test/t.py"]),
        (["*/**/t.py"], ["test/t.py"]),
        (["*"], ["Makefile", "a.md", "b c.md", "src/main.py", "test/t.py"]),
        (["src/main.py", "logs/a.log", ".notes"], ["src/main.py", ".notes"]),
        (["a.md", "src/empty.py", "node_modules"], ["a.md", "src/empty.py"]),
        (["logs"], ["logs/a.log", "logs/b.log"]),
        (["logs/*.log"], ["logs/a.log", "logs/b.log"]),
        (["logs/**/*.log"], ["logs/a.log", "logs/b.log"]),
    ],
)
def test_the_command_line_and_a_session_attach_the_same_files(chat, project, names, expected):
    _, request = chat("--file", *names, "Compare these")
    assert split_prompt(request) == ("Compare these", expected)
    assert "private" not in str(request)
    assert "images" not in request["messages"][0]
    typed = " ".join(name.replace(" ", "\\ ") for name in names)
    assert chat(lines=[f"/file {typed}", "Compare these"])[1]["messages"] == request["messages"]


def test_run_takes_several_files_too(exo, cluster, project):
    assert exo("run", "text", "--file", "a.md", "b c.md", "test", "Compare these").code == 0
    assert split_prompt(get_last_request(cluster)) == ("Compare these", ["a.md", "b c.md", "test/t.py"])


def test_everything_that_is_skipped_or_empty_gets_a_word(exo, project):
    assert sorted(set(exo("chat", "--file", "src", "hi").err.splitlines()) - {"smollm2 is busy"}) == [
        "attached src/main.py (1 B)",
        "skipped as dependencies or caches: src/env, src/node_modules",
        "skipped as empty: src/empty.py",
        "skipped as hidden: src/.env, src/.hidden",
        "skipped as ignored by Git: src/local, src/run.log",
        "skipped as images: src/logo.png",
        "skipped as links or special files: src/link.py, src/loop, src/pipe",
        "skipped as not readable as text: src/lib.so, src/paper.pdf",
        "skipped as possibly secret: src/credentials.json, src/deploy, src/prod.env, src/settings.py",
    ]
    assert "only the name is sent: src/empty.py" in exo("chat", "--file", "src/empty.py", "hi").err


def test_json_output_lists_what_was_skipped(exo, project):
    write_files({"test/.a": "a", "test/b.txt": "café".encode("cp1252"), "test/c.env": "c"})
    args = ("chat", "--file", "test", "--file", "test/c.env", "hi")
    skipped = [{"path": "test/.a", "reason": "hidden"}, {"path": "test/b.txt", "reason": "not_text"}]
    assert json.loads(exo(*args, "-o", "json").out)["item"]["skipped"] == skipped
    assert json.loads(exo(*args, "-o", "jsonl").out.splitlines()[-1])["skipped"] == skipped
    assert "skipped" not in json.loads(exo("chat", "--file", "a.md", "hi", "-o", "json").out)["item"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "code"),
    [
        *((name, 12) for name in ("src/.env", "src/deploy", "src/set*", "shortcut", "src/paper.pdf", "old.txt")),
        ("typo.py", 3),
    ],
)
def test_a_named_file_that_is_not_attached_fails_the_command(chat, exo, project, name, code):
    write_files({"old.txt": "café".encode("cp1252")})
    Path("shortcut").symlink_to("src/prod.env")
    outcome = exo("chat", "--file", "a.md", name, "Makefile", "Compare these")
    assert (outcome.code, name.rstrip("*") in outcome.err) == (code, True)
    assert split_prompt(chat(lines=[f"/file a.md {name}", "hi"])[1]) == ("hi", [])


@pytest.mark.parametrize("name", ["src/.env", "src/deploy", "src/link.py", "node_modules", "src/.hidden", "src/local"])
def test_what_is_named_alone_is_attached(chat, project, name):
    assert "\nprivate" in chat("--file", name, "hi")[1]["messages"][0]["content"]


@pytest.mark.parametrize(
    ("args", "prompt", "files", "warns"),
    [
        (["--file", "a.md", "test", "this"], "test this", ["a.md"], True),
        (["--file=a.md", "Makefile", "b c.md", "compare"], "compare", ["a.md", "Makefile", "b c.md"], False),
        (["Compare these", "--file", "a.md", "test"], "Compare these", ["a.md", "test/t.py"], False),
        (["--file", "a.md", "--", "b c.md"], "b c.md", ["a.md"], True),
        (["--file", "a.md", "Is ./a.md good?"], "Is ./a.md good?", ["a.md"], False),
        (["Explain src/main.py."], "Explain src/main.py.", [], True),
        (["Write a test / or two..."], "Write a test / or two...", [], False),
    ],
)
def test_names_are_told_from_words(chat, project, args, prompt, files, warns):
    err, request = chat(*args)
    assert (*split_prompt(request), "only the name of" in err) == (prompt, files, warns)


@pytest.mark.parametrize("option", ["--image", "--file"])
def test_a_wildcard_attaches_every_image(chat, option):
    write_files({"red.png": PNG + b"red"})
    [message] = chat(option, "blue.png", "red.png", "compare")[1]["messages"]
    assert (message["content"], len(message["images"])) == ("compare", 2)


@pytest.mark.parametrize("limit", ["MAX_FILES", "MAX_ENTRIES", "MAX_PROMPT_BYTES"])
def test_past_a_limit_nothing_is_attached(chat, exo, project, monkeypatch, limit):
    monkeypatch.setattr(attachments, limit, 1)
    assert exo("chat", "--file", ".", "hi").code == 2
    assert split_prompt(chat(lines=["/file .", "hi"])[1]) == ("hi", [])


def test_a_mistyped_name_does_not_become_a_word_of_the_prompt(exo, project):
    write_files({"main.py": "text"})
    result = exo("chat", "--file", "main.py", "mian.py", "Why")
    assert (result.code, "no such file: mian.py" in result.err) == (3, True)


def test_names_that_yield_nothing_are_an_error(exo, project):
    assert [exo("chat", "--file", name, "hi").code for name in ("*.rs", "**/*.rs", ".ssh")] == [3, 12, 12]


def test_embed_says_when_it_gets_a_name_instead_of_a_text(exo, project):
    assert "exo embed --file a.md" in exo("embed", "--no-start", "a.md").err
    assert "embedding the name" not in exo("embed", "--no-start", "test").err
