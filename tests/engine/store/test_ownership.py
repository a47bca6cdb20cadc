"""exo deletes and replaces only the files that it wrote."""

import json
import os
import shutil
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest
import trio

from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import BadDataError, ExoError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.llamacpp.rpc.tensor_cache import TensorCache, digest_block
from exo_cli.engine.node.bootstrap import runner_command
from exo_cli.engine.replay import index
from exo_cli.engine.rpc.handlers.models import call_without_node
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.files import CONFIG
from exo_cli.engine.store.gguf_cache import cache_names
from exo_cli.engine.store.hub.download import download_model
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.metadata import fetch_manifest
from exo_cli.engine.store.llama_builds import record_build
from exo_cli.engine.store.manifest import Manifest, discard_manifest
from exo_cli.engine.store.peer_transfer import TransferSink
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.ui.console import Console
from exo_serve.context import ServerContext
from tests.compat.fixtures import V0_7
from tests.engine.store.hub.test_download import FAST_RETRIES, Downloader
from tests.engine.store.test_external_gguf import GGUF, write_file
from tests.serve.client import ServerHandle
from tests.support.fake_hub import (
    CARD,
    REQUIRED_FILES,
    WEIGHTS_FILE,
    FakeHub,
    make_safetensors,
    serve_hub,
    write_imported_model,
    write_stub_model,
)
from tests.support.fake_rpc_server import FakeNode

RETRAINED = make_safetensors(1 << 20, seed=1)


@pytest.fixture(scope="module")
def hub():
    with serve_hub(FakeHub()) as hub:
        yield hub


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """A directory in EXO_MODELS_DIRS."""
    monkeypatch.setenv("EXO_OFFLINE", "1")
    monkeypatch.setenv("EXO_MODELS_DIRS", str(tmp_path / "disk"))
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


@pytest.fixture
def answer(exo, monkeypatch):
    """Run a command on a terminal, and type a reply."""

    def run(reply, *argv):
        with monkeypatch.context() as patch:
            patch.setattr(Console, "stdin_is_tty", True)
            patch.setattr(Console, "can_ask", True)
            return exo(*argv, stdin=f"{reply}\n")

    return run


def list_names(folder):
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.parametrize("entry", ["photos/cat.jpg", "photos"])
def test_what_is_no_model_is_neither_removed_nor_replaced(exo, answer, disk, tmp_path, entry):
    photo = write_file(disk / entry, b"cat")
    assert answer("y", "rm", "photos").code == 3
    assert exo("models", "import", str(write_stub_model(tmp_path / "source")), "photos").code == 11
    assert [path for path in disk.rglob("*") if path.is_file()] == [photo]


def test_removal_names_what_stays(exo, home, disk, tmp_path):
    exo("models", "import", str(write_stub_model(tmp_path / "source")), "mine")
    notes = write_file(disk / "mine/notes.txt", b"notes")
    manual_copy = write_stub_model(home / "models/mine")
    outcome = exo("rm", "mine")
    assert (outcome.code, list_names(disk / "mine")) == (0, ["notes.txt"])
    assert list_names(manual_copy) == sorted(REQUIRED_FILES)
    remaining = outcome.out.partition("remaining")[2].strip().split(",")
    assert set(remaining) == {str(path) for path in (notes, *manual_copy.iterdir())}


def test_unrecorded_model_needs_a_confirmation_and_keeps_its_other_files(exo, answer, disk):
    others = {"train.json": b"[]", "train.py": b"#", "checkpoint-1.safetensors": b"x"}
    folder = write_stub_model(disk / "tuned", **others)
    assert exo("rm", "--force", "tuned", stdin="y\n").code == 2
    outcome = answer("n", "rm", "tuned")
    assert (outcome.code, list_names(folder)) == (1, sorted(REQUIRED_FILES | others))
    assert outcome.err.splitlines()[1:4] == [f"  {folder / name}" for name in REQUIRED_FILES]
    assert (answer("y", "rm", "tuned").code, list_names(folder)) == (0, sorted(others))


def test_confirmed_link_is_removed_without_its_target(exo, answer, disk, tmp_path):
    target = write_imported_model(tmp_path / "precious")
    names = list_names(target)
    (disk / "mine").symlink_to(target)
    assert exo("rm", "mine").code == 2
    assert (answer("y", "rm", "mine").code, list_names(disk), list_names(target)) == (0, [], names)


@pytest.mark.long
def test_models_of_0_7_0_can_be_removed(exo, answer, home, disk):
    models = shutil.copytree(V0_7 / "solo-home/models", home / "models")
    assert exo("rm", "--force", "org/tiny").code == 0
    for name in ("imported-folder", "imported-gguf", "converted"):
        assert (exo("rm", "--force", name).code, answer("y", "rm", "--force", name).code) == (2, 0)
    assert list(models.glob("[!.]*")) == []


@pytest.mark.parametrize("n_bytes", [1 << 10, 3 << 20])
def test_import_is_verified_and_a_replaced_file_needs_a_confirmation(exo, answer, disk, tmp_path, n_bytes):
    source = write_stub_model(tmp_path / "source", **{WEIGHTS_FILE: make_safetensors(n_bytes)})
    exo("models", "import", str(source), "v1")
    (source / WEIGHTS_FILE).write_bytes(make_safetensors(n_bytes, seed=1))
    assert json.loads(exo("models", "verify", "v1", "-o", "json").out)["item"]["verified"] == sorted(REQUIRED_FILES)
    shutil.copy2(source / WEIGHTS_FILE, disk / "v1")
    os.utime(disk / "v1" / WEIGHTS_FILE, (1, 1))  # The clock may not have ticked since the import.
    assert (exo("models", "verify", "v1").code, exo("rm", "v1").code) == (12, 2)
    assert (disk / "v1/config.json").exists()
    assert (answer("y", "rm", "v1").code, list_names(disk)) == (0, [])


def test_hard_linked_import_is_reported(exo, disk, tmp_path):
    (disk / "v1").mkdir()
    (disk / "v1/out.gguf").hardlink_to(write_file(tmp_path / "out.gguf"))
    assert "v1 is a hard link" in exo("models").err
    exo("models", "import", str(disk / "v1"), "v2")
    assert "v2 is a hard link" not in exo("models").err


async def test_hard_linked_import_is_refused_once_its_original_is_overwritten(disk, tmp_path):
    source = write_stub_model(tmp_path / "source")
    shutil.copytree(source, disk / "v1", copy_function=os.link)
    for path in (source / WEIGHTS_FILE, disk / "v1"):
        os.utime(path, (1, 1))
    store = ModelStore(tmp_path / "models")
    await store.check_import(await store.resolve("v1"))
    (source / WEIGHTS_FILE).write_bytes(RETRAINED)
    with pytest.raises(BadDataError, match="has been overwritten"):
        await store.check_import(await store.resolve("v1"))
    await store.check_import(await store.resolve(str(source)))


def test_script_confirms_with_yes(exo, disk):
    folder = write_stub_model(disk / "tuned", **{"train.json": b"[]"})
    assert "--yes" in exo("rm", "tuned").err
    assert (exo("rm", "--yes", "tuned").code, list_names(folder)) == (0, ["train.json"])


def test_copy_of_a_peers_local_model_is_private(tmp_path):
    TransferSink(tmp_path / "copy", Manifest("mine", "d" * 64, {CONFIG: 2}, {CONFIG: "e" * 64})).close()
    assert (tmp_path / "copy").stat().st_mode & 0o777 == 0o700


@pytest.mark.long
def test_interrupted_work_can_be_removed(exo, hub, disk):
    Downloader(hub, disk / "org--tiny").write_partial(b"x")
    write_file(disk / "org--unknown/.lock", b"")
    write_file(disk / ".killed.draft-abcdefgh/killed/model.safetensors")
    write_file(disk / ".killed.lock", b"")
    assert (exo("rm", "org/tiny", "org/unknown", "killed").code, list_names(disk)) == (0, [])


def test_download_that_lost_its_commit_can_be_removed(exo, hub, disk):
    Downloader(hub, disk / "org--tiny")()
    write_file(disk / f"org--tiny/.{WEIGHTS_FILE}.partial")
    discard_manifest(disk / "org--tiny")
    assert (exo("rm", "org/tiny").code, list_names(disk)) == (0, [])


def test_file_that_a_download_found_in_place_stays(exo, hub, disk):
    write_file(disk / "org--tiny" / WEIGHTS_FILE, REQUIRED_FILES[WEIGHTS_FILE])
    Downloader(hub, disk / "org--tiny")()
    assert (exo("rm", "org/tiny").code, list_names(disk / "org--tiny")) == (0, [WEIGHTS_FILE])


def test_manual_page_of_another_program_keeps_its_link(exo, tmp_path):
    link = Path.home() / ".local/share/man/man1/exo.1"
    link.parent.mkdir(parents=True)
    link.symlink_to(write_file(tmp_path / "exo.1", b"another program"))
    assert (exo("help", "--install").code, link.read_bytes()) == (0, b"another program")


class World:
    """A home in which exo and a user both write. `foreign` has the content of the user's files and links, by path."""

    def __init__(self, rng, root, hub, exo):
        self.rng, self.root, self.exo, self.paths = rng, root, exo, find_paths()
        self.hub = HubEndpoint(hub.url, None, FAST_RETRIES, lambda _: None)
        self.store = ModelStore(self.paths.models)
        self.download = root / "disk/org--tiny"
        self.source = write_stub_model(root / "outside/source")
        self.gguf = write_file(root / "outside/tiny.gguf", GGUF)
        self.conversion = "tiny-0123456789abcdef"
        self.foreign = {}
        for folder in (
            self.source,
            write_stub_model(root / "disk/tuned"),
            write_file(root / "disk/photos/a.jpg").parent,
        ):
            self.foreign |= {file: file.read_bytes() for file in folder.iterdir()}
        self.foreign[self.gguf] = GGUF

    def write_own_files(self):
        """Fill the store and every cache, as far as the user's files allow."""
        self.pull()
        self.import_model()
        self.exo("models", "add", "brief", "--from", "org/tiny", "--replace")
        own_files = [
            self.paths.converted / self.conversion / "config.json",
            self.paths.prefixes / ("a" * 32) / f"block-1-{'b' * 32}.1",
            self.paths.cache / "rpc-tensors" / ("a" * 16) / ("b" * 64),
            self.paths.cache / "llama.cpp-downloads/b1-cpu-01234567/llama-b1-bin-ubuntu-x64.tar.gz",
            self.paths.sidecars / f"{'a' * 32}.sqlite",
        ]
        if gguf := next(self.root.glob("disk/gguf/tiny.gguf"), None):
            own_files.append(self.paths.converted / cache_names([gguf])[-1] / "config.json")
        for file in own_files:
            if file not in self.foreign:
                write_file(file, b"{}")
        if not (build := self.paths.llama_builds / "b1-cpu-01234567").exists():
            record_build(write_file(build / "llama-server").parent)

    def add_foreign_entry(self):
        roots = [self.root / "disk", self.paths.home]
        folders = [Path(folder) for root in roots for folder, _, _ in os.walk(root) if ".presets" not in folder]
        folder = self.rng.choice(sorted(folders))
        names = ["notes.txt", "mine.sqlite", "a.tmp", ".a.partial", "x.safetensors", "vae", "mine", "more/data.json"]
        if folder.parent == self.root / "disk":  # Also replace what exo wrote, or will write.
            names += list(REQUIRED_FILES) * 2
        path = folder / self.rng.choice(names)
        if path in self.foreign or path.parent in self.foreign or path.is_dir():
            return
        path.parent.mkdir(exist_ok=True)
        path.unlink(missing_ok=True)
        match self.rng.choice(["file", "file", "hard link", "file link", "folder link"]):
            case "file":
                path.write_bytes(RETRAINED if path.name == WEIGHTS_FILE else self.rng.randbytes(20))
            case "hard link":
                path.hardlink_to(self.gguf)
            case link:
                path.symlink_to(self.gguf if link == "file link" else self.source)
        self.foreign[path] = self.read(path)

    def read(self, path):
        return path.readlink() if path.is_symlink() else path.read_bytes()

    def check(self):
        for path, content in list(self.foreign.items()):
            backups = sorted(set(path.parent.glob(f"{path.name}.changed-*")) - self.foreign.keys())
            if backups:  # A download has set it aside.
                self.foreign[backups[0]] = self.foreign.pop(path)
            assert self.read(backups[0] if backups else path) == content, path

    def choose_name(self):
        paths = [str(self.download), str(self.source), str(self.root / "disk/tuned")]
        return self.rng.choice(["org/tiny", "mine", "gguf", "tuned", "photos", "brief", "vae", self.conversion, *paths])

    def remove(self):
        command = self.rng.choice(["rm", "rm --force", "models rm", "models rm --force"])
        assert self.exo(*command.split(), self.choose_name(), self.choose_name(), stdin="y\n").code in (0, 2, 3, 12)

    def delete_over_http(self):
        def forward(method):
            def handle(params):
                return call_without_node(method(**params), print)
                yield

            return handle

        async def request():
            async with trio.open_nursery() as nursery:
                api = await ServerHandle.start(ServerContext(AsyncClient(Endpoint(f"unix:{node.path}"))), nursery)
                for name in ("brief", "org/tiny", self.choose_name()):
                    assert (await api.request("DELETE", "/api/delete", {"model": name})).status != 500
                api.stop()

        methods = {method.name: forward(method) for method in (rpc.models, rpc.remove_model, rpc.remove_download)}
        with closing(FakeNode(self.root / "node.sock", methods)) as node:
            trio.run(request)

    def pull(self):
        with suppress(OSError, ExoError):
            download_model(self.hub, self.rng.choice(["org/tiny", "org/tiny@v2"]), self.download, [], lambda *_: None)

    def transfer(self):
        def receive():
            with closing(TransferSink(self.download, fetch_manifest(self.hub, "org/tiny"))) as sink:
                for name, content in REQUIRED_FILES.items():
                    if not sink.offsets[name]:
                        sink.open(name)
                        sink.append(name, content)

        with suppress(OSError):
            trio.run(trio.to_thread.run_sync, receive)

    def repair(self):
        with suppress(OSError, ValueError, ExoError):
            trio.run(self.store.check_files, CARD, lambda *_: None)

    def import_model(self):
        self.exo("models", "import", str(self.source), self.rng.choice(["mine", "mine", "photos", "tuned"]))
        self.exo("models", "import", str(self.gguf), "gguf")

    def uninstall_engine(self):
        assert self.exo("engine", "uninstall").code == 0

    def evict_caches(self):
        prefixes = CacheFiles(self.paths.prefixes / ("c" * 32), limit_bytes=10)
        name = f"block-1-{'d' * 32}.1"
        prefixes.write(name, [memoryview(b"123456")], *prefixes.touch([name]), history_tag=0)
        prefixes.flush(60)
        with closing(TensorCache(self.paths.cache / "rpc-tensors", "model", max_bytes=1)) as tensors:
            tensors.store(digest_block(b"12"), b"12")
            tensors.read(digest_block(b"missing"))
        index.prune_sidecars(self.paths.sidecars)

    def disable_saved_prefixes(self):
        runner_command(NodeOptions(), self.paths)


ACTIONS = [
    *("remove", "remove", "remove", "delete_over_http", "pull", "transfer", "repair", "import_model"),
    *("uninstall_engine", "evict_caches", "disable_saved_prefixes"),
]


@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_no_foreign_byte_changes(exo, hub, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(index, "MAX_SIDECARS", 0)
    rng = Random(seed)
    world = World(rng, tmp_path, hub, exo)
    for _ in range(3):
        world.write_own_files()
        world.check()
        for _ in range(30):
            world.add_foreign_entry()
        for action in rng.sample(ACTIONS, len(ACTIONS)):
            getattr(world, action)()
            world.check()
