"""Every name or path that a listing prints means the same model to each command that takes one.

The node is real, and so are its tiny models. The seed chooses their names.
"""

import json
from random import Random

import pytest

from exo_cli.api import Console
from tests.e2e.http_server import get_tags, wait_for_server
from tests.engine.inference.smollm import gguf_file
from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub
from tests.support.tiers import sample
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
WORDS = ("tiny", "Tiny", "my.model", "Coder_2", "smollm2-x", "7b", "i-x", "model", "latest", "n-1")


def draw_names(seed):
    """Return a name for an import, an import with an owner, a preset and a preset with a tag."""
    rng = Random(seed)
    first, second, third, fourth = (f"{word}{index}" for index, word in enumerate(rng.sample(WORDS, 4)))
    owner, tag = rng.choice(["me", "org", "Some-One"]), rng.choice(["v2", "Q4_K_M", "4b"])
    return first, f"{owner}/{second}", third, f"{fourth}:{tag}"


@pytest.fixture
def home(new_home, tmp_path, monkeypatch):
    folder = write_tiny_model(tmp_path / "folder", "llama", narrow=True)
    with serve_hub(FakeHub(files={path.name: path.read_bytes() for path in folder.iterdir()})) as hub:
        home = new_home(cache=None)
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        home.start("--serve", 0, "--engine", "mlx")
        monkeypatch.setenv("EXO_ENDPOINT", f"unix:{home.paths.control_socket}")
        monkeypatch.setenv("COLUMNS", "80")
        monkeypatch.chdir(tmp_path)
        yield home
        home.close()


def list_first_column(exo, monkeypatch, *argv):
    """Return the names that a command prints in a pipe and on a terminal."""
    piped = exo(*argv, "--no-headers").out
    with monkeypatch.context() as patch:
        patch.setattr(Console, "on_terminal", property(lambda _self: True))
        shown = exo(*argv, "--no-headers", "--color=never").out
    return {line.split()[0] for line in (piped + shown).splitlines() if line[:1].strip()}


def collect_failures(exo, name, commands):
    """Run each command, in which `{}` stands for the name, and describe those that fail."""
    lines = [[word.format(name) for word in command.split()] for command in commands]
    return [f"exo {' '.join(argv)}: {outcome.err}" for argv in lines if (outcome := exo(*argv)).code]


@pytest.mark.parametrize("seed", sample(range(4), 0, rest=pytest.mark.explore))
def test_listed_names_work_everywhere(home, exo, monkeypatch, tmp_path, seed):
    imported, owned, preset, tagged = draw_names(seed)
    (tmp_path / "loose.gguf").symlink_to(gguf_file())
    (tmp_path / "in").write_text("hi\n")
    for argv in (
        ["pull", "org/tiny"],
        ["models", "import", "folder", imported],
        ["models", "import", "folder", owned],
        ["cp", "org/tiny", preset],
        ["cp", "./loose.gguf", tagged],
        ["chat", "-m", "./loose.gguf", "--max-tokens", "1", "hi"],
    ):
        assert (outcome := exo(*argv)).code == 0, outcome
    assert exo("ls", "--cache", "-o", "value=.source").out.split().count("cache") == 1

    names = list_first_column(exo, monkeypatch, "ls") | list_first_column(exo, monkeypatch, "ps")
    for argv in (["ls", "-o", "name"], ["ls", "-o", "value=.path"], ["runners", "-o", "value=.model"]):
        names |= set(exo(*argv).out.split())
    names |= {line.partition("\t")[0] for line in home.call("complete", kind="model")["lines"]}
    names |= {tag["name"] for tag in get_tags(wait_for_server(home)["url"])[1]["models"]}
    assert names >= {"org/tiny", "tiny", "loose", imported, owned, preset, tagged}

    failures = []
    for name in sorted(names):
        failures += collect_failures(exo, name, ("show {}", "show {} --modelfile", "models path {}"))
        failures += collect_failures(
            exo, name, ("models verify {}", "pull {}", "models fit {}", "cp {} copy", "rm copy")
        )
        failures += collect_failures(exo, name, ("run {} --max-tokens 1 hi", "place {} --dry-run", "wait {}"))
        failures += collect_failures(
            exo, name, ("runners why {}", "runners logs {}", "batch -m {} in --out out --max-tokens 1")
        )
        for file in tmp_path.glob("out*"):
            file.unlink()
        if "too small" not in (launch := exo("launch", "aider", "-m", name, "--print")).err and launch.code:
            failures.append(launch.err)
        if not failures:
            planned = json.loads(exo("place", name, "--dry-run", "-o", "json").out)["item"]
            assert planned["instance_id"] in exo("ps", "-o", "name").out, f"{name} means another model to place"
    assert not failures, "\n".join(failures)

    # Each of these ends the life of a name, so it takes one of a model's names at random.
    rng = Random(seed)
    for name in (tagged, preset, owned, imported, "org/tiny"):
        item = json.loads(exo("show", name, "-o", "json").out)["item"]
        spellings = [name, f"model/{name}", *([] if item["source"] == "preset" else [item["path"]])]
        assert collect_failures(exo, rng.choice(spellings), ["stop {}"]) == []
        assert collect_failures(exo, rng.choice(spellings), ["rm {}"]) == []
        assert f"model/{name}" not in exo("ls", "-o", "name").out.split()
    assert exo("rm", "./loose.gguf").code == 3
    assert (tmp_path / "loose.gguf").exists()


def test_catalog_names_work_everywhere(exo):
    """Names are resolved without the hub only by the commands that read the catalog."""
    rows = [json.loads(line) for line in exo("models", "search", "-o", "jsonl").out.splitlines()]
    rows = [row for row in rows if ":" not in row["model"]]  # This node cannot run those that exist only as GGUF.
    for row in Random(0).sample(rows, 12):
        family, _, size = row["name"].rpartition("-")
        tagged = f"{family}:{size}" if family else f"{size}:latest"
        for name in (row["name"], row["model"], f"model/{row['model']}", f"hf.co/{row['model']}", tagged):
            assert row["name"] in exo("models", "fit", name, "-o", "value=.name").out.split(), name
