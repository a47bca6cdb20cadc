"""SmolLM2-135M moves between two nodes that have no hub and cannot see each other's files."""

import os
import shlex
import shutil
import subprocess

import pytest

from tests.e2e.cluster import PROGRAM, Home, wait_until
from tests.engine.inference.smollm import QUESTION
from tests.models.model_cache import REPOS
from tests.support.ports import free_port

SECONDS = 400
pytestmark = [pytest.mark.long, pytest.mark.timeout(2 * SECONDS)]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("peers")
    yield root
    shutil.rmtree(root)


@pytest.fixture(scope="module")
def nodes(root, model_cache):
    """Nodes a and b in mount namespaces. The path `disk` shows `disk-b` on node b, and other homes look empty."""
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("needs unprivileged mount namespaces")
    model_cache.checkpoint("135m")
    for name in ("disk", "disk-b", "empty"):
        (root / name).mkdir()
    a, b = (Home(root / name, root / f"{name}-user") for name in "ab")
    mounts = {"a": {b.path: "empty"}, "b": {a.path: "empty", model_cache.root: "empty", root / "disk": "disk-b"}}
    try:
        for name, home in (("a", a), ("b", b)):
            home.environment |= {"HF_ENDPOINT": f"http://127.0.0.1:{free_port()}", "HF_HUB_CACHE": str(model_cache.hub)}
            steps = [
                shlex.join(["mount", "--bind", str(root / source), str(target)])
                for target, source in mounts[name].items()
            ]
            command = shlex.join(["unshare", "-rm", "sh", "-c", " && ".join([*steps, 'exec "$0" "$@"']), str(PROGRAM)])
            home.program = root / f"exo-{name}"
            home.program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            home.program.chmod(0o755)
            home.start(name=name, peer=a if home is b else None)
            home.program = PROGRAM
        wait_until(lambda: len(a.nodes()) == len(b.nodes()) == 2, "two nodes", SECONDS)
        yield a, b
    finally:
        a.close()
        b.close()


def run_split(home, model):
    """Split a model over both nodes and return its greedy answer."""
    home.exo("place", model, "--layers", "a=15,b=15", "--context", 512, "--force", seconds=SECONDS).ok()
    try:
        answer = home.exo("chat", QUESTION, "--max-tokens", 10, "--temperature", 0, seconds=SECONDS).ok().out
    finally:
        home.clear()
    assert "Paris" in answer
    assert home.call("status")["item"]["downloads"] == []
    return answer


def zero_weights(file):
    before = file.stat()
    with file.open("r+b") as stream:
        stream.seek(before.st_size // 2)
        stream.write(bytes(60_000_000))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.slow
def test_hub_model_is_placed_from_node_that_lacks_it(nodes):
    _, b = nodes
    run_split(b, REPOS["135m"])
    assert (
        "model.safetensors" in b.call("verify_model", model=REPOS["135m"], deadline_seconds=SECONDS)["item"]["verified"]
    )


def test_folder_is_transferred_and_damaged_copies_are_not_loaded(nodes, root, model_cache):
    a, b = nodes
    folder = shutil.copytree(model_cache.checkpoint("135m"), root / "disk/mine")
    (folder / "notes.txt").write_text("private")
    expected = run_split(a, folder)
    [replica] = b.paths.models.glob("mine@local-*")
    assert not (replica / "notes.txt").exists()
    for copy in (replica, shutil.copytree(folder, root / "disk-b/mine")):
        zero_weights(copy / "model.safetensors")
    assert run_split(a, folder) == expected


@pytest.mark.slow
def test_imported_split_gguf_is_placed_from_other_node(nodes, model_cache):
    a, b = nodes
    a.exo("models", "import", model_cache.split_gguf("135m")[0], "parts", seconds=SECONDS).ok()
    run_split(b, "parts")
    assert len(list(b.paths.models.glob("parts@local-*/*.gguf"))) == len(model_cache.split_gguf("135m"))


@pytest.mark.slow
def test_converted_model_is_transferred(nodes):
    a, _ = nodes
    run_split(
        a, a.exo("models", "convert", REPOS["135m"], "--bits", 8, "-o", "json", seconds=SECONDS).ok().item["model"]
    )


@pytest.mark.slow
def test_failure_does_not_outlive_its_instance(nodes, root, model_cache):
    a, _ = nodes
    folder = shutil.copytree(model_cache.checkpoint("135m"), root / "disk/linked")
    (folder / "vocab.txt").symlink_to(folder / "config.json")
    a.exo("place", folder, "--layers", "a=15,b=15", "--force", seconds=SECONDS).failed(7, "vocab.txt on a")
    a.clear()
    (folder / "vocab.txt").unlink()
    run_split(a, folder)
