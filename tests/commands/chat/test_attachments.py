"""Files, folders and patterns, on the command line and in a session."""

import os
import re
import subprocess
from pathlib import Path
from random import Random

import pytest

from exo_cli.commands.chat import attachments
from exo_cli.config.file_lists import FileLister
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
        "src/env/pyvenv.cfg src/env/x.py src/local/x.py build/x.py server.pem ../outside.py"
    )
    write_files(public | binary | dict.fromkeys(private.split(), "private"))
    write_files({".git/info/exclude": "local", ".gitignore": "*.log\n!\nbuild/", "src/deploy": PRIVATE_KEY})
    write_files({"src/settings.py": f"private = 'hf_{'a' * 34}'".encode("utf-16")})
    Path("src/link.py").symlink_to("../../outside.py")
    Path("src/loop").symlink_to("..")
    os.mkfifo("src/pipe")


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["a.md", "b c.md", "a.md"], ["a.md", "b c.md"]),
        (["*.md"], ["a.md", "b c.md"]),
        (["src"], ["src/empty.py", "src/main.py"]),
        (["**/*.py"], ["src/empty.py", "src/main.py", "test/t.py"]),
        (["*/**/t.py"], ["test/t.py"]),
        (["*"], ["Makefile", "a.md", "b c.md", "src/empty.py", "src/main.py", "test/t.py"]),
        (["a.md", "src/run.log", "src/.env", "src/.hidden", "src/r*"], ["a.md"]),
        (["a.md", "server.pem", "build", "src/lib.so", "src/pipe", "test"], ["a.md", "test/t.py"]),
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
        "attached src/empty.py, src/main.py (1 B)",
        "skipped as hidden: src/.env, src/.hidden",
        "skipped as ignored: src/env, src/local, src/node_modules and 1 more",
        "skipped as images: src/logo.png",
        "skipped as links or special files: src/link.py, src/loop, src/pipe",
        "skipped as not readable as text: src/lib.so, src/paper.pdf",
        "skipped as possibly secret: src/credentials.json, src/deploy, src/prod.env and 1 more",
        "warning: empty, so only the name is sent: src/empty.py",
    ]


def test_copies_and_variants_of_secrets_are_skipped(tmp_path):
    private = (
        "prod.env.bak prod.env.local env.production server.key.old secrets.txt~ secrets.prod.yaml credentials.yml.enc "
        "client_secret_12.apps.json token.json hf_token.txt me.ppk terraform.tfstate.backup"
    )
    public = ["env.py", "secretary.txt", "secrets.md", "secrets.py", "special_tokens_map.json", "token.py"]
    write_files({tmp_path / "folder" / name: "text" for name in (*private.split(), *public)})
    assert [Path(file).name for file in FileLister(100).walk(str(tmp_path / "folder"))] == public


@pytest.mark.parametrize("name", ["src/.env", "server.pem", "src/link.py", "build", "src/.hidden", "build/*.py"])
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


def test_names_that_yield_nothing_are_an_error(exo, project):
    assert [exo("chat", "--file", name, "hi").code for name in ("*.rs", "**/*.rs", "*.pem")] == [3, 12, 12]


@pytest.mark.parametrize("seed", range(5))
def test_a_folder_has_the_files_that_git_does_not_ignore(tmp_path, monkeypatch, seed):
    random = Random(seed)
    monkeypatch.chdir(tmp_path)
    write_files({"config": f"[core]\nexcludesFile = {tmp_path}/global", "global": "*.tmp"})
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "config"))
    folders = ["r/top", "r/top/a", "r/top/a/b", "r/top/b", "r/top/b/a"]
    write_files({f"{folder}/{name}": "" for folder in folders for name in ("x.c", "y.o", "z", "w.tmp")})
    patterns = ["*.o", "/z", "b/", "a/*.c", "**/a/z", "top/b", "[xy].?", "# z", "/a", "a/**"]
    write_files({f"{folder}/.gitignore": "\n".join(random.sample(patterns, 2)) for folder in ("r", *folders[:2])})
    subprocess.run(["git", "init", "-q", "r"], check=True)
    listed = subprocess.check_output(["git", "-C", "r", "ls-files", "--others", "--exclude-standard"], text=True)
    assert sorted(FileLister(100).walk("r/top")) == [f"r/{n}" for n in listed.split() if ".gitignore" not in n]


def test_embed_says_when_it_gets_a_name_instead_of_a_text(exo, project):
    assert "exo embed --file a.md" in exo("embed", "--no-start", "a.md").err
    assert "embedding the name" not in exo("embed", "--no-start", "test").err
