"""What the reader of folders lists and skips, with Git as the reference for its ignore files."""

import subprocess
from glob import glob
from pathlib import Path
from random import Random

import pytest

from exo_cli.config.file_lists import FileLister, SkipReason
from exo_cli.engine.core.errors import BadDataError

# ruff: noqa: PTH207 - glob matches what a shell would


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "config"))
    write({"config": f"[core]\nexcludesFile = {tmp_path}/global", "global": "*.tmp"})


def write(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(content)


def git(folder, *args):
    return subprocess.check_output(["git", "-C", folder, *args], text=True).split()


def list_with_git(folder):
    names = git(folder, "ls-files", "--others", "--exclude-standard")
    return sorted(f"{folder}/{name}" for name in names if ".gitignore" not in name)


def test_copies_and_variants_of_secrets_are_skipped():
    private = (
        "prod.env.bak prod.env.local env.production server.key.old secrets.txt~ secrets.prod.yaml credentials.yml.enc "
        "client_secret_12.apps.json token.json hf_token.txt me.ppk terraform.tfstate.backup"
    )
    public = ["env.py", "secretary.txt", "secrets.md", "secrets.py", "special_tokens_map.json", "token.py"]
    write({f"a/{name}": "text" for name in (*private.split(), *public)})
    assert list(FileLister().walk("a")) == [f"a/{name}" for name in public]


def test_name_of_a_folder_does_not_make_it_secret():
    folders = [f"src/{name}" for name in ("credentials", "keys", "password", "secrets", "token")]
    write({f"{folder}/{name}": "text" for folder in folders for name in ("a.py", "b.pem")})
    assert list(FileLister().walk("src")) == [f"{folder}/a.py" for folder in folders]
    assert FileLister().check_names(folders, "ls") == folders


def test_link_is_read_only_if_its_target_is():
    write(dict.fromkeys(("a/note", "a/.env", "a/node_modules/x", "a/sub/y", "outside"), "text"))
    targets = {"in": "note", "out": "../outside", "env": ".env", "dep": "node_modules/x", "dir": "sub", "self": "self"}
    for name, target in targets.items():
        Path("a", name).symlink_to(target)
    lister = FileLister()
    assert list(lister.walk("a")) == ["a/in", "a/note", "a/sub/y"]
    assert {lister.skipped[f"a/{name}"] for name in targets.keys() - {"in"}} == {SkipReason.LINK}


def test_secret_is_found_in_the_named_encoding():
    write({"a/note": ""})
    Path("a/note").write_text("text", "utf-16-le")
    Path("a/setup").write_text(f"hf_{'a' * 34}", "utf-16-le")
    lister = FileLister(encoding="utf-16-le")
    assert (list(lister.walk("a")), lister.skipped) == (["a/note"], {"a/setup": SkipReason.SECRET})


@pytest.mark.parametrize(
    ("ignore_files", "expected"),
    [
        ({".gitignore": "logs/"}, ["a.log", "old/b.log"]),
        ({".gitignore": "*.log"}, ["a.log", "old/b.log"]),
        ({".gitignore": "logs/*"}, ["a.log", "old/b.log"]),
        ({"logs/.gitignore": "*\n!.gitignore"}, ["a.log", "old/b.log"]),
        ({".gitignore": "logs/\nb.log"}, ["a.log"]),
        ({".gitignore": "*", "logs/.gitignore": "old"}, ["a.log"]),
    ],
)
def test_git_never_empties_a_named_folder(ignore_files, expected):
    write({"logs/a.log": "a", "logs/old/b.log": "b", "logs/prod.env": "c", "logs/empty": "", **ignore_files})
    write({"logs/out": "an earlier run's output"})
    git(".", "init", "-q")
    lister = FileLister()
    assert list(lister.walk("logs", outputs={str(Path("logs/out").resolve())})) == [f"logs/{name}" for name in expected]
    assert not lister.skipped.keys() & {f"logs/{name}" for name in (*expected, "out")}


def test_pattern_does_not_make_git_give_way():
    write({".gitignore": "local.yaml", "local.yaml": "password: 1"})
    lister = FileLister()
    assert list(lister.walk(".", "**/*.yaml")) == []
    assert lister.skipped == {"local.yaml": SkipReason.IGNORED}


def test_empty_picture_is_skipped():
    write({"a/empty.png": "", "a/full.png": "\0"})
    assert list(FileLister().walk("a", binary_suffixes=(".png",))) == ["a/full.png"]


def test_file_is_read_only_when_its_turn_comes():
    """A chat that exceeds its limit must not first search gigabytes for secrets."""
    write({"a/first": "text", "a/second": "text"})
    files = FileLister().walk("a")
    assert next(files) == "a/first"
    write({"a/second": ""})
    assert list(files) == []


PATTERNS = ["*.o", "/z", "b/", "b", "a/*.c", "**/a/z", "top/b", "[xy].?", "# z", "/a", "a/**", "a/*", "*/", "*.tmp"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(25))
@pytest.mark.sweep(8)
def test_folder_has_the_files_that_git_does_not_ignore(seed):
    random = Random(seed)
    folders = ["r/top", "r/top/a", "r/top/a/b", "r/top/b", "r/top/b/a", "r/top/b/b"]
    write({f"{folder}/{name}": "text" for folder in folders for name in ("x.c", "y.o", "z", "w.tmp", "keep")})
    git("r", "init", "-q")
    for file in ("r/.git/info/exclude", "r/.gitignore", *(f"{folder}/.gitignore" for folder in folders[:3])):
        write({file: "\n".join(random.choice(["", "!"]) + pattern for pattern in random.sample(PATTERNS, 3))})
    with Path("r/.gitignore").open("a") as file:
        file.write("\n!/top")  # Git would not enter it, although it is named.
    assert sorted(FileLister().walk("r/top")) == list_with_git("r/top")


def test_each_repository_and_worktree_has_its_own_rules():
    git(".", "init", "-q", "all/main")
    git("all/main", "-c", "user.name=a", "-c", "user.email=a@a", "commit", "-q", "--allow-empty", "-m", "a")
    git("all/main", "worktree", "add", "-q", "../tree")
    write({"all/.gitignore": "*.c", "all/main/.git/info/exclude": "*.o"})
    write({f"all/{folder}/x.{suffix}": "text" for folder in ("main", "tree") for suffix in ("c", "o", "tmp")})
    listed = [*list_with_git("all/main"), *list_with_git("all/tree")]
    assert list(FileLister().walk("all")) == listed == ["all/main/x.c", "all/tree/x.c"]


def test_spaces_and_brackets_hide_no_secret():
    private = (
        "credentials (1).json", "credentials(1).json", "secrets copy.yaml", "Chrome Passwords.csv", "API key.txt",
        "[old] secrets.txt", "my (token).txt", "token (2).json", "keys - Copy (2).txt", "prod.env copy 2",
        "server.key (old)", "Copy of kubeconfig", "secrets\N{NO-BREAK SPACE}2026.toml",
        "id_rsa (1)", "id_ed25519_work copy",
    )  # fmt: skip
    public = ["env (1).py", "id_rsa (1).pub", "my secrets.md", "secretary (1).txt", "token counts.txt"]
    write({f"a/{name}": "text" for name in (*private, *public)})
    assert list(FileLister().walk("a")) == [f"a/{name}" for name in public]
    with pytest.raises(BadDataError, match="possibly secret"):
        FileLister().check_names([f"a/{public[0]}", f"a/{private[0]}"], "ls")


def read_names(lister, names):
    passed = lister.check_names(names, "ls")
    return [file for name in passed for file in (lister.walk(name) if Path(name).is_dir() else [name])]


@pytest.fixture(params=["repository", "plain folder"])
def _project(request, monkeypatch):
    names = (
        "a.py",
        "dump.sql",
        "config/db.yml",
        "logs/a",
        "private/a.csv",
        "private/old/b.csv",
        "src/b.py",
        "src/b.sql",
    )
    write({f"p/{name}": "text" for name in names})
    write({"p/.gitignore": "private/\n*.sql\nconfig/db.yml", "p/logs/.gitignore": "*"})
    monkeypatch.chdir("p")
    if request.param == "repository":
        git(".", "init", "-q")


@pytest.mark.usefixtures("_project")
def test_wildcard_sends_no_more_than_its_folder():
    by_wildcard, by_folder = FileLister(), FileLister()
    assert read_names(by_wildcard, sorted(glob("*"))) == list(by_folder.walk(".")) == ["a.py", "src/b.py"]
    ignored = {name for name, reason in by_wildcard.skipped.items() if reason is SkipReason.IGNORED}
    assert ignored == {"config/db.yml", "dump.sql", "logs/a", "private", "src/b.sql"}
    assert read_names(FileLister(), sorted(glob("*/*"))) == ["src/b.py"]
    assert read_names(FileLister(), ["private/", "./src"]) == ["src/b.py"]


@pytest.mark.usefixtures("_project")
@pytest.mark.parametrize(("pattern", "ignored"), [("*/*.csv", "private/a.csv"), ("[ad]*", "dump.sql")])
def test_ignored_file_among_others_is_skipped_and_reported(pattern, ignored):
    write({"src/c.csv": "text"})
    lister, names = FileLister(), sorted(glob(pattern))
    assert read_names(lister, names) == [name for name in names if name != ignored]
    assert lister.format_skipped() == [f"skipped as ignored by Git: {ignored}"]


@pytest.mark.parametrize("rule", ["data/", "data/*", "data/**", "*.csv"])
def test_names_are_read_with_a_note_if_git_ignores_them_all(rule):
    write({"data/feb/a.csv": "text", "data/jan/a.csv": "text", ".gitignore": rule})
    git(".", "init", "-q")
    lister = FileLister()
    assert read_names(lister, ["data/feb", "data/jan"]) == ["data/feb/a.csv", "data/jan/a.csv"]
    assert lister.format_skipped() == ["read although Git ignores them all: data/feb, data/jan"]


@pytest.mark.usefixtures("_project")
def test_ignored_name_that_was_typed_is_read():
    assert read_names(FileLister(), sorted(glob("private/*"))) == ["private/a.csv", "private/old/b.csv"]
    write({"logs/b": "text"})
    assert read_names(FileLister(), sorted(glob("logs/*"))) == ["logs/a", "logs/b"]
    lister = FileLister()
    read_names(lister, sorted(glob("*")))
    assert [*lister.walk("config"), *lister.walk("private")] == ["config/db.yml", "private/a.csv", "private/old/b.csv"]
    assert "private" not in lister.skipped
