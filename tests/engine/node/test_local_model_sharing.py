"""Transfers without the hub, and the checks that all ranks hold the same files."""

import os
import shutil
import threading
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import NotFoundError, UnavailableError
from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.protocol import model_sharing as rules
from exo_cli.engine.core.protocol.instance_json import needed_downloads
from exo_cli.engine.core.protocol.messages import ErrorResponse, GetFileChunk
from exo_cli.engine.node import model_server, model_sharing, peer_download
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.store import checksums, hub_source, models, progress
from exo_cli.engine.store.checksums import ChecksumCache
from exo_cli.engine.store.manifest import Manifest, read_manifest
from exo_cli.engine.store.pinned import content_digest
from tests.engine.core.test_gguf import make_gguf
from tests.engine.node.test_model_sharing import (
    HASHES,
    MANIFEST,
    Cluster,
    drop_connection,
    make_inventory_handler,
    read_files,
)
from tests.support.builders import make_instance
from tests.support.fake_hub import (
    CARD,
    COMMIT,
    REQUIRED_FILES,
    SHARDED_FILES,
    WEIGHTS_FILE,
    FakeHub,
    select_sharded_files,
    serve_hub,
    sha256,
)

ETAG_MANIFEST = replace(MANIFEST, hashes=dict.fromkeys(REQUIRED_FILES, "etag:" + "x" * 35))


class OfflineCluster(Cluster):
    """Three nodes without hub access. `reports` has each node's last download report."""

    def __init__(self, hub, home):
        super().__init__(hub, home)
        self.reports = {}
        for node_id in "abc":
            self.restart(node_id)

    def restart(self, node_id):
        self.join(node_id, EXO_OFFLINE="1")

    def place(self, card, nodes="ab"):
        self.state.instances["i"] = make_instance("i", tuple(nodes), card)

    async def place_path(self, path, nodes="ab"):
        card = await self.nodes["a"].resolve(str(path))
        self.place(card := await self.nodes["a"].add_digest(card.model_copy(update={"origin": "a"})), nodes)
        return card

    async def load(self, node_id, local_path=None):
        """Return the path that a rank would load. Only node a sees the placed path; others see `local_path` there."""
        instance = self.state.instances["i"]
        if node_id != "a":
            card = instance.model_card.model_copy(update={"path": local_path and str(local_path)})
            instance = instance.model_copy(update={"model_card": card})

        async def report(update):
            self.reports[node_id] = update.progress

        async with trio.open_nursery() as nursery:
            return await DownloadManager(self.nodes[node_id], node_id, report).ensure_downloaded(instance, nursery)

    def take_transferred_files(self):
        files = {message.file for _, _, message in self.requests if isinstance(message, GetFileChunk)}
        self.requests.clear()
        return files


@pytest.fixture(scope="module")
def hub():
    with serve_hub(FakeHub()) as hub:
        yield hub


@pytest.fixture
def cluster(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(peer_download, "_QUERIES_PER_SECOND", 1000)
    monkeypatch.setattr(rules, "PEER_STALL_SECONDS", 0.0)
    monkeypatch.setattr(model_server, "_INVENTORY_WAIT_SECONDS", 60.0)
    monkeypatch.setattr(checksums, "SMALL_FILE_BYTES", 10_000)
    return OfflineCluster(hub, tmp_path)


def write_files(folder, files=REQUIRED_FILES, manifest=None):
    folder.mkdir(parents=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    if manifest:
        manifest.write(folder)
    return folder


def write_hf_cache(home):
    repo = home / ".cache/huggingface/hub/models--org--tiny"
    write_files(repo / "blobs", {HASHES[name]: content for name, content in REQUIRED_FILES.items()})
    write_files(repo / "refs", {"main": COMMIT.encode()})
    snapshot = write_files(repo / "snapshots" / COMMIT, {".gitattributes": b""})
    for name, blob in HASHES.items():
        (snapshot / name).symlink_to(f"../../blobs/{blob}")
    return snapshot


def corrupt(file):
    """Zero some weights, keeping the file's size, inode and mtime."""
    before = file.stat()
    with file.open("r+b") as stream:
        stream.seek(before.st_size // 2)
        stream.write(bytes(1000))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    while file.stat().st_ctime_ns == before.st_ctime_ns:  # The kernel's clock is coarse.
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("manifest", [MANIFEST, ETAG_MANIFEST, None], ids=["hashes", "etags", "hf-cache"])
async def test_hub_model_is_resolved_and_fetched_from_peer(cluster, manifest):
    if manifest:
        write_files(cluster.folder("a"), manifest=manifest)
    else:
        write_hf_cache(cluster.home / "a")
    assert await cluster.nodes["c"].resolve("org/tiny") == CARD
    await cluster.fetch("c")


async def test_interrupted_hashless_download_adopts_peer_checksums(cluster):
    write_files(cluster.folder("a"), manifest=ETAG_MANIFEST)
    write_files(cluster.folder("b"), {}, ETAG_MANIFEST)
    await cluster.fetch("b")
    for node_id in "ab":
        assert read_manifest(cluster.folder(node_id)).hashes == {n: sha256(c) for n, c in REQUIRED_FILES.items()}


async def test_peer_answers_when_hub_hangs(cluster, monkeypatch):
    async def hang(_store, _name):
        await trio.sleep_forever()

    monkeypatch.setattr(models.ModelStore, "_remote_card", hang)
    monkeypatch.setattr(model_sharing, "HUB_HEAD_START_SECONDS", 0)
    write_files(cluster.folder("a"), manifest=MANIFEST)
    assert await cluster.nodes["b"].resolve("org/tiny") == CARD


async def test_model_on_no_peer_keeps_original_error(cluster):
    with pytest.raises(UnavailableError, match="offline"):
        await cluster.nodes["b"].resolve("org/tiny")
    with pytest.raises(NotFoundError, match="unknown model"):
        await cluster.nodes["b"].resolve("mine")


@pytest.mark.long
async def test_only_model_files_of_folder_are_served(cluster, tmp_path):
    private = dict.fromkeys(("credentials.json", "notes.txt", ".env", "train.py", "optimizer.safetensors"), b"{}")
    folder = write_files(tmp_path / "mine", REQUIRED_FILES | private)
    card = await cluster.place_path(folder)
    replica = await cluster.load("b")
    assert (replica.parent, read_files(replica)) == (tmp_path / "b/models", REQUIRED_FILES)
    assert await cluster.load("a") == folder
    assert {file.name for file in folder.iterdir()} == {*REQUIRED_FILES, *private}
    (folder / "notes.txt").replace(folder / "tokenizer.json")
    for file in (*private, "../mine/config.json", str(folder / ".env"), "tokenizer.json"):
        request = GetFileChunk(model_id="mine", commit=card.digest, file=file, start=0)
        assert (await cluster.nodes["a"].handle_request("b", request)).content == b"", file


@pytest.mark.long
async def test_symlink_to_other_file_is_not_served(cluster, tmp_path):
    (tmp_path / "diary").write_text("private")
    (write_files(tmp_path / "mine") / "merges.txt").symlink_to(tmp_path / "diary")
    await cluster.place_path(tmp_path / "mine")
    assert await cluster.load("b") is None
    assert "merges.txt on a is missing or is a symlink" in cluster.reports["b"].error_message


@pytest.mark.parametrize(("name", "has_digest"), [("../../outside", True), ("config.json", False)])
async def test_invalid_manifest_writes_nothing(cluster, tmp_path, name, has_digest):
    hashes = {name: sha256(b"")}
    digest = content_digest(hashes) if has_digest else "d" * 64
    cluster.place(CARD.model_copy(update={"model_id": "mine", "commit": None, "digest": digest}))
    manifest = asdict(Manifest("mine", digest, {name: 1}, hashes))
    cluster.handlers["a"] = make_inventory_handler(manifest=manifest, here={name: 1})
    assert await cluster.load("b") is None
    assert (list(tmp_path.glob("b/**/*")), cluster.take_transferred_files()) == ([], set())


@pytest.mark.long
async def test_own_copy_is_used_only_while_identical(cluster, tmp_path):
    await cluster.place_path(write_files(tmp_path / "mine"))
    copy = write_files(tmp_path / "copy")
    assert (await cluster.load("b", copy), cluster.take_transferred_files()) == (copy, set())
    corrupt(copy / WEIGHTS_FILE)
    changed = read_files(copy)
    assert read_files(await cluster.load("b", copy)) == REQUIRED_FILES
    assert read_files(copy) == changed


async def test_unreadable_copy_is_logged_as_unreadable(cluster, tmp_path, monkeypatch, caplog):
    await cluster.place_path(write_files(tmp_path / "mine"))
    copy = write_files(tmp_path / "copy")
    path_open = type(copy).open

    def deny(path, *arguments, **options):
        if path == copy / WEIGHTS_FILE and options.get("buffering") == 0:  # Hashing reads without a buffer.
            raise PermissionError(13, "Permission denied", str(path))
        return path_open(path, *arguments, **options)

    monkeypatch.setattr(type(copy), "open", deny)
    assert await cluster.load("b", copy) not in (None, copy)
    assert f"not using {copy}: cannot read {copy / WEIGHTS_FILE}: Permission denied" in caplog.messages
    assert "differs" not in caplog.text


async def test_node_without_sharing_refuses_differing_copy(cluster, tmp_path):
    await cluster.place_path(write_files(tmp_path / "mine"))
    cluster.nodes["b"] = models.ModelStore(tmp_path / "b/models", {"HOME": str(tmp_path / "b")})
    corrupt(write_files(tmp_path / "copy") / WEIGHTS_FILE)
    assert await cluster.load("b", tmp_path / "copy") is None
    assert cluster.reports["b"].permanent
    assert "copy differs from the model that was placed" in cluster.reports["b"].error_message


@pytest.mark.long
async def test_pipeline_rank_fetches_and_repairs_only_its_files(cluster, tmp_path):
    await cluster.place_path(write_files(tmp_path / "mine", SHARDED_FILES))
    replica = await cluster.load("b")
    assert cluster.take_transferred_files() == set(select_sharded_files(2, 3))
    assert cluster.reports["b"].layers == ((2, 4),)
    corrupt(replica / "model-3.safetensors")
    backup = {"model-3.safetensors.changed-1": (replica / "model-3.safetensors").read_bytes()}
    assert read_files(await cluster.load("b")) == select_sharded_files(2, 3) | backup
    assert cluster.take_transferred_files() == {"model-3.safetensors"}


@pytest.mark.long
async def test_weights_are_hashed_once_across_restarts(cluster, tmp_path, monkeypatch):
    hashed, run = [], ChecksumCache._run
    monkeypatch.setattr(ChecksumCache, "_run", lambda cache, file, job: (hashed.append(file), run(cache, file, job)))
    del cluster.state.nodes["c"]
    folder = write_files(tmp_path / "mine")
    for _ in range(2):
        await cluster.place_path(folder)
        for node_id in "ab":
            cluster.restart(node_id)
            assert await cluster.load(node_id)
    assert hashed == [folder / WEIGHTS_FILE]


async def test_resolving_reports_the_progress_of_a_peer_that_is_hashing(cluster, tmp_path, monkeypatch):
    write_files(tmp_path / "a/models/mine")
    gate = cluster.nodes["a"].checksums._slots = threading.Semaphore(0)
    monkeypatch.setattr(model_server, "CARD_WAIT_SECONDS", 0.05)
    monkeypatch.setattr(progress, "REPORT_SECONDS", 0.01)
    reports = []

    async def release_at_progress(text):
        reports.append(text)
        if "%" in text:
            monkeypatch.setattr(model_server, "CARD_WAIT_SECONDS", 60)
            gate.release()

    with progress.listen_to_progress(release_at_progress):
        assert (await cluster.nodes["b"].resolve("mine")).digest
    assert "hashing mine: 0 % on a" in reports


@pytest.mark.long
async def test_replacement_fetches_from_replica_once_it_is_reachable(cluster, tmp_path):
    card = await cluster.place_path(write_files(tmp_path / "mine"))
    await cluster.load("b")
    shutil.rmtree(tmp_path / "mine")
    del cluster.state.nodes["a"]
    cluster.place(card, "bc")
    cluster.handlers["b"] = drop_connection
    assert await cluster.load("c") is None
    assert (cluster.reports["c"].kind, cluster.reports["c"].permanent) == (DownloadKind.FAILED, False)
    cluster.handlers.clear()
    cluster.restart("b")
    assert read_files(await cluster.load("c")) == REQUIRED_FILES
    assert (await cluster.nodes["c"].resolve("mine")).digest == card.digest


async def test_truncated_original_must_be_restored_instead_of_placed_again(cluster, tmp_path):
    await cluster.place_path(folder := write_files(tmp_path / "mine"))
    weights = (folder / WEIGHTS_FILE).read_bytes()
    (folder / WEIGHTS_FILE).write_bytes(weights[:-1])
    assert await cluster.load("a") is None
    assert (cluster.reports["a"].cause, cluster.reports["a"].path) == ("file_missing", str(folder))
    (folder / WEIGHTS_FILE).write_bytes(weights)
    assert await cluster.load("a") == folder


@pytest.mark.long
async def test_original_changed_after_placement_fails_only_split_instance(cluster, tmp_path):
    card = await cluster.place_path(folder := write_files(tmp_path / "mine"))
    corrupt(folder / WEIGHTS_FILE)
    for node_id, message in (("a", "differs from the model that was placed"), ("b", "files on a have changed")):
        assert await cluster.load(node_id) is None
        assert cluster.reports[node_id].permanent
        assert message in cluster.reports[node_id].error_message
    cluster.place(card, "a")
    assert await cluster.load("a") == folder


async def test_origin_without_sharing_fails_permanently(cluster, tmp_path):
    async def refuse(_source, _body):
        return ErrorResponse(code="unexpected", reason="")

    await cluster.place_path(write_files(tmp_path / "mine"))
    cluster.handlers = {"a": refuse, "c": drop_connection}
    assert await cluster.load("b") is None
    assert cluster.reports["b"].permanent
    assert "a was started with --no-share" in cluster.reports["b"].error_message


@pytest.mark.long
async def test_edited_model_transfers_only_changed_files(cluster, tmp_path):
    await cluster.place_path(folder := write_files(tmp_path / "mine"))
    first = await cluster.load("b")
    cluster.requests.clear()
    (folder / "tokenizer.json").write_text("[]")
    await cluster.place_path(folder)
    second = await cluster.load("b")
    assert (read_files(first), read_files(second)) == (REQUIRED_FILES, read_files(folder))
    assert cluster.take_transferred_files() == {"tokenizer.json"}
    assert set(cluster.nodes["b"].remove("mine")) == {first, second}


@pytest.mark.parametrize("name", ["mine", "org/tiny-4bit"])
async def test_imported_model_is_placed_from_another_node(cluster, tmp_path, name):
    write_files(tmp_path / "a/models" / name.replace("/", "--"))
    cluster.place(await cluster.nodes["b"].resolve(name), "b")
    assert read_files(await cluster.load("b")) == REQUIRED_FILES
    assert [model.is_complete for model in cluster.nodes["b"].models(name)] == [True]


async def test_gguf_headers_and_file_come_from_peer(cluster, tmp_path):
    write_files(tmp_path / "a/models/mine", {"my model.gguf": make_gguf()})
    cluster.place(card := await cluster.nodes["b"].resolve("mine"), "b")
    headers = await cluster.nodes["b"].gguf_headers(card.model_copy(update={"path": None}))
    assert headers == await cluster.nodes["a"].gguf_headers(card)
    assert (await cluster.load("b")).read_bytes() == make_gguf()


async def test_damaged_download_is_fetched_again(cluster):
    cluster.place(CARD)
    for node_id in "ab":
        write_files(cluster.folder(node_id), manifest=MANIFEST)
        assert await cluster.load(node_id)
    corrupt(cluster.folder("b") / WEIGHTS_FILE)
    backup = {f"{WEIGHTS_FILE}.changed-1": (cluster.folder("b") / WEIGHTS_FILE).read_bytes()}
    assert read_files(await cluster.load("b")) == REQUIRED_FILES | backup


async def test_damaged_file_of_another_program_is_refused_and_kept(cluster):
    cluster.place(CARD)
    corrupt(file := write_hf_cache(cluster.home / "b") / WEIGHTS_FILE)
    assert await cluster.load("b") is None
    assert f"{file} does not match its checksum" in cluster.reports["b"].error_message
    assert file.exists()


@pytest.mark.parametrize("manifest", [ETAG_MANIFEST, None])
@pytest.mark.parametrize("order", ["ab", "ba"])
async def test_ranks_without_reference_checksums_compare_files(cluster, manifest, order):
    cluster.place(CARD)
    for node_id in "ab":
        write_files(cluster.folder(node_id), manifest=manifest)
    corrupt(cluster.folder("b") / WEIGHTS_FILE)
    await cluster.load(order[0])
    assert await cluster.load(order[1]) is None
    assert f"{WEIGHTS_FILE} of org/tiny differs between" in cluster.reports[order[1]].error_message


async def test_folder_named_like_catalog_model_is_transferred(cluster, tmp_path):
    await cluster.place_path(write_files(tmp_path / "smollm2"))
    replica = await cluster.load("b")
    assert read_files(replica) == REQUIRED_FILES
    assert cluster.nodes["b"].remove(replica.name) == [replica]


@pytest.mark.parametrize("kind", [DownloadKind.PENDING, DownloadKind.FAILED])
def test_download_of_deleted_instance_is_not_listed(cluster, kind):
    downloads = cluster.state.downloads["b"] = {
        "org/tiny": DownloadProgress(node_id="b", model_id="org/tiny", kind=kind)
    }
    cluster.place(CARD)
    assert needed_downloads(cluster.state, "b") == downloads
    cluster.state.instances.clear()
    assert needed_downloads(cluster.state, "b") == {}


async def test_hub_gguf_is_resolved_fetched_and_repaired_from_peer(cluster, tmp_path):
    name, content = "tiny-Q4_K_M.gguf", make_gguf()
    manifest = Manifest("org/tiny:Q4_K_M", COMMIT, {name: len(content)}, {name: sha256(content)})
    write_files(tmp_path / "a/models/org--tiny--Q4_K_M", {name: content}, manifest)
    cluster.place(card := await cluster.nodes["b"].resolve("hf.co/org/tiny:q4_k_m"))
    assert await cluster.nodes["b"].gguf_headers(card) == await cluster.nodes["a"].gguf_headers(card)
    file = await cluster.load("b")
    assert (file, file.read_bytes()) == (tmp_path / "b/models/org--tiny--Q4_K_M" / name, content)
    (tmp_path / "damaged").write_bytes(content[::-1])
    (tmp_path / "damaged").replace(file)
    assert (await cluster.load("b")).read_bytes() == content


async def test_peers_are_not_asked_for_gguf_headers_of_safetensors(cluster):
    assert (await cluster.nodes["b"].gguf_headers(CARD), cluster.requests) == ([], [])


@pytest.mark.long
async def test_rescheduled_rank_fetches_only_missing_files_if_they_fit(cluster, tmp_path, monkeypatch):
    card = await cluster.place_path(write_files(tmp_path / "mine", SHARDED_FILES))
    replica = await cluster.load("b")
    present = cluster.take_transferred_files()
    cluster.place(card, "bc")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=0))
        assert await cluster.load("b") is None
    assert "not enough disk space" in cluster.reports["b"].error_message
    assert (cluster.reports["b"].layers, cluster.take_transferred_files()) == (((2, 4),), set())
    assert await cluster.load("b") == replica
    assert cluster.take_transferred_files() == {"model-1.safetensors"} == read_files(replica).keys() - present


async def test_replica_shares_weights_with_hub_download(cluster):
    write_files(cluster.folder("a"), REQUIRED_FILES | {"tokenizer.json": b"[]"})
    download = write_files(cluster.folder("b"), manifest=MANIFEST)
    await cluster.place_path("org/tiny")
    assert (await cluster.load("b") / WEIGHTS_FILE).samefile(download / WEIGHTS_FILE)
    assert (cluster.take_transferred_files(), read_files(download)) == ({"tokenizer.json"}, REQUIRED_FILES)


async def test_hub_outage_is_retried_when_peers_cannot_supply_model(cluster, tmp_path, monkeypatch):
    async def time_out(*_args, **_kwargs):
        raise UnavailableError("timed out", details={"permanent": False})

    monkeypatch.setattr(hub_source.client, "call_hub", time_out)
    write_files(cluster.folder("a"))
    await cluster.place_path("org/tiny")
    cluster.nodes["b"] = models.ModelStore(tmp_path / "b/models", {"HOME": str(tmp_path / "b")})
    assert await cluster.load("b") is None
    assert not cluster.reports["b"].permanent
    assert "timed out" in cluster.reports["b"].error_message


@pytest.mark.long
async def test_pull_waits_for_hashing_and_finds_replica_beside_failed_download(cluster, monkeypatch):
    write_files(cluster.folder("a"))
    write_files(cluster.folder("b"), {})
    gate = cluster.nodes["a"].checksums._slots = threading.Semaphore(0)
    monkeypatch.setattr(model_server, "CARD_WAIT_SECONDS", 0.05)

    async def emit(_event):
        monkeypatch.setattr(model_server, "CARD_WAIT_SECONDS", 60)
        gate.release()

    handlers = LocalModelHandlers(SimpleNamespace(store=cluster.nodes["b"], state=cluster.state, node_id="b"))
    item = (await handlers.pull_model({"model": "org/tiny"}, emit))["item"]
    assert item["model"].startswith("org/tiny@local-")
