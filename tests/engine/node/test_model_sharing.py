"""Peer-to-peer model transfer with real stores and messages, including faulty peers."""

import os
from dataclasses import asdict, replace

import pytest
import trio

from exo_cli.engine.core.protocol import model_sharing as rules
from exo_cli.engine.core.protocol.messages import (
    Ack,
    Envelope,
    FileChunk,
    GetFileChunk,
    GetModelInventory,
    ModelInventory,
    decode_envelope,
    encode_envelope,
)
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.node import peer_download
from exo_cli.engine.node.model_sharing import SharingStore
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.metadata import fetch_manifest
from exo_cli.engine.store.hub.retry import RetryPolicy
from exo_cli.engine.store.manifest import Manifest, lock_model_folder, partial_path, read_manifest
from exo_cli.engine.store.peer_transfer import TRANSFER_CHUNK_BYTES
from tests.support.builders import make_node_facts
from tests.support.fake_hub import (
    CARD,
    COMMIT,
    FILES,
    REQUIRED_FILES,
    SHARDED_CARD,
    SHARDED_FILES,
    WEIGHTS,
    WEIGHTS_FILE,
    FakeHub,
    git_blob_id,
    select_sharded_files,
    serve_hub,
    sha256,
)

HASHES = {name: sha256(text) if name == WEIGHTS_FILE else git_blob_id(text) for name, text in REQUIRED_FILES.items()}
MANIFEST = Manifest("org/tiny", COMMIT, {name: len(text) for name, text in REQUIRED_FILES.items()}, HASHES)


class Cluster:
    """In-process nodes that exchange serialized messages. `handlers` overrides a node's request handler."""

    def __init__(self, hub, home):
        self.hub, self.home, self.state = hub, home, State()
        self.nodes, self.handlers, self.requests = {}, {}, []

    def join(self, node_id, trusts_code=False, **environment):
        variables = {"HOME": str(self.home / node_id), "PATH": os.environ["PATH"], "HF_ENDPOINT": self.hub.url}
        models = self.home / node_id / "models"

        async def send_request(address, message, _seconds):
            self.requests.append((node_id, address, message))
            handler = self.handlers.get(address) or self.nodes[address].handle_request
            response = await handler(
                node_id, decode_envelope(encode_envelope(Envelope(source=node_id, body=message))).body
            )
            return decode_envelope(encode_envelope(Envelope(source=address, body=response))).body

        args = (send_request, lambda: self.state, variables | environment)
        self.nodes[node_id] = SharingStore(models, node_id, *args, trusts_code=trusts_code)
        self.state.nodes[node_id] = Node(facts=make_node_facts(node_id, addresses=(node_id,)))
        return self.folder(node_id)

    def folder(self, node_id):
        return self.home / node_id / "models" / "org--tiny"

    def join_with_files(self, node_id, files=REQUIRED_FILES):
        folder = self.join(node_id)
        folder.mkdir(parents=True)
        MANIFEST.write(folder)
        for name, text in files.items():
            (folder / name).write_bytes(text)
        return folder

    async def fetch(self, node_id):
        """Fetch the model on a node, check its files and monotonic progress, and return its directory."""
        progress = []
        folder = await self.nodes[node_id].fetch(CARD, lambda *counts: progress.append(counts))
        assert progress == sorted(progress)
        assert read_files(folder) == REQUIRED_FILES
        return folder


def read_files(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if not path.name.startswith(".")}


@pytest.fixture
def hub():
    with serve_hub(FakeHub()) as hub:
        yield hub


@pytest.fixture
def cluster(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(peer_download, "_QUERIES_PER_SECOND", 100)
    return Cluster(hub, tmp_path)


async def test_model_on_peer_is_not_requested_from_hub(cluster, hub):
    cluster.join_with_files("a")
    cluster.join("b", HF_HUB_OFFLINE="1")
    folder = await cluster.fetch("b")
    assert hub.requests == []
    assert read_manifest(folder) == MANIFEST


@pytest.mark.long
async def test_concurrent_nodes_download_from_hub_once(cluster, hub):
    for node_id in "abcd":
        cluster.join(node_id)
    async with trio.open_nursery() as nursery:
        for node_id in "dbca":
            nursery.start_soon(cluster.fetch, node_id)
    assert hub.served_bytes == len(WEIGHTS)
    assert len(hub.requests) == 1 + len(REQUIRED_FILES)


@pytest.mark.long
async def test_concurrent_fetches_on_same_node_are_deduplicated(cluster, hub):
    cluster.join("a")
    cluster.join("b")
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(cluster.fetch, "b")
    assert len(hub.requests) == 1 + len(REQUIRED_FILES)


@pytest.mark.long
async def test_partial_downloads_are_combined_across_peers(cluster, hub):
    """The hub serves only the bytes that no node has."""
    small = {name: text for name, text in REQUIRED_FILES.items() if name != WEIGHTS_FILE}
    partial_path(cluster.join_with_files("a", small), WEIGHTS_FILE).write_bytes(WEIGHTS[:700_000])
    partial_path(cluster.join_with_files("b", {}), WEIGHTS_FILE).write_bytes(WEIGHTS[:300_000])
    await cluster.fetch("b")
    assert [request.byte_range for request in hub.requests] == ["bytes=700000-"]


@pytest.mark.long
async def test_remote_code_is_downloaded_only_from_hub(cluster, hub):
    """A hash supplied by a peer cannot be trusted for executable code."""
    code = FILES["modeling_evil.py"]
    files, hashes = {"modeling_evil.py": len(code)}, {"modeling_evil.py": git_blob_id(code)}
    manifest = replace(MANIFEST, files=MANIFEST.files | files, hashes=MANIFEST.hashes | hashes)
    folder = cluster.join_with_files("a", {**REQUIRED_FILES, "modeling_evil.py": code})
    manifest.write(folder)
    cluster.join("b", trusts_code=True)
    await cluster.nodes["b"].fetch(CARD.model_copy(update={"own_code": True}), lambda *_: None)
    assert read_files(cluster.folder("b")) == read_files(folder)
    assert [request.file for request in hub.requests] == ["modeling_evil.py"]


@pytest.mark.long
async def test_shard_files_are_downloaded_once_and_shared_between_peers(cluster, hub):
    """Nodes a and b both need the last file, but only one downloads it from the hub."""
    hub.files = SHARDED_FILES
    shards = {"a": (range(1), (1, 3)), "b": (range(3, 4), (3,)), "c": (range(2, 3), (2,))}
    for node_id in shards:
        cluster.join(node_id)

    async def fetch(node_id, layers=None):
        await cluster.nodes[node_id].fetch(SHARDED_CARD, lambda *_: None, layers)

    async with trio.open_nursery() as nursery:
        for node_id, (layers, _) in shards.items():
            nursery.start_soon(fetch, node_id, layers)
    for node_id, (_, files) in shards.items():
        assert read_files(cluster.folder(node_id)) == select_sharded_files(*files)
    hub_files = [request.file for request in hub.requests if request.file.endswith(".safetensors")]
    assert sorted(hub_files) == ["model-1.safetensors", "model-2.safetensors", "model-3.safetensors"]

    hub.requests.clear()
    await fetch("c")
    assert (read_files(cluster.folder("c")), hub.requests) == (SHARDED_FILES, [])


@pytest.mark.long
async def test_fetch_does_not_wait_for_peer_downloading_other_layers(cluster, hub):
    """The peer never finishes, but it already has the small files that all shards need."""
    hub.files = SHARDED_FILES
    manifest = fetch_manifest(HubEndpoint(hub.url, None, RetryPolicy(), print), "org/tiny")
    file_sizes = {name: len(text) for name, text in select_sharded_files().items()}

    async def handler(_source, body):
        if isinstance(body, GetModelInventory):
            return ModelInventory(doing="fetching", layers=(0, 1), manifest=asdict(manifest), here=file_sizes)
        return FileChunk(content=SHARDED_FILES[body.file][body.start :])

    cluster.join("b")
    cluster.join("a")
    cluster.handlers["a"] = handler
    with trio.fail_after(rules.PEER_STALL_SECONDS * 3 / 4):
        await cluster.nodes["b"].fetch(SHARDED_CARD, lambda *_: None, range(2, 3))
    assert read_files(cluster.folder("b")) == select_sharded_files(2)


def make_chunk_handler(make_chunk):
    """Return a peer handler that advertises all files and serves chunks from `make_chunk`."""

    async def handler(_source, body):
        file_sizes = {name: len(text) for name, text in REQUIRED_FILES.items()}
        return (
            ModelInventory(manifest=asdict(MANIFEST), here=file_sizes)
            if isinstance(body, GetModelInventory)
            else make_chunk(body)
        )

    return handler


def make_inventory_handler(**fields):
    """Return a peer handler that always responds with this inventory."""

    async def handler(_source, _body):
        return ModelInventory(**fields)

    return handler


async def drop_connection(_source, _body):
    raise trio.BrokenResourceError


BOGUS_FILE_SIZES = {**dict.fromkeys(REQUIRED_FILES, 1 << 40), "../../../outside": 9, "": 9}


@pytest.mark.long
@pytest.mark.parametrize(
    "handler",
    [
        make_chunk_handler(lambda _: FileChunk()),
        make_chunk_handler(lambda _: FileChunk(content=b"x")),
        make_chunk_handler(lambda _: FileChunk(content=b"x" * TRANSFER_CHUNK_BYTES)),
        make_chunk_handler(lambda body: FileChunk(content=bytes(len(REQUIRED_FILES[body.file]) - body.start))),
        make_chunk_handler(lambda _: Ack()),
        make_inventory_handler(),
        make_inventory_handler(here=BOGUS_FILE_SIZES),
        make_inventory_handler(manifest={"repository": 1}, here=BOGUS_FILE_SIZES),
        make_inventory_handler(manifest=asdict(replace(MANIFEST, commit="d" * 40)), here=BOGUS_FILE_SIZES),
        make_inventory_handler(manifest=asdict(replace(MANIFEST, repository="org/other")), here=BOGUS_FILE_SIZES),
        make_inventory_handler(
            manifest=asdict(replace(MANIFEST, files={"../../../outside": 9})), here=BOGUS_FILE_SIZES
        ),
        make_inventory_handler(manifest=asdict(replace(MANIFEST, files={WEIGHTS_FILE: -5})), here=BOGUS_FILE_SIZES),
        make_inventory_handler(manifest=asdict(replace(MANIFEST, hashes={})), here=BOGUS_FILE_SIZES),
        make_inventory_handler(manifest=asdict(MANIFEST), here=dict.fromkeys(REQUIRED_FILES, -5)),
        drop_connection,
    ],
)
async def test_fetch_falls_back_to_hub_when_peer_is_faulty(cluster, hub, handler):
    folder = cluster.join("b")
    cluster.join("a")
    cluster.handlers["a"] = handler
    assert await cluster.fetch("b") == folder
    assert hub.served_bytes == len(WEIGHTS)
    assert [path.name for path in cluster.home.rglob("*outside*")] == []
    assert len(cluster.requests) < 30


@pytest.mark.long
async def test_fetch_abandons_stalled_peer(cluster, hub, monkeypatch):
    monkeypatch.setattr(rules, "PEER_STALL_SECONDS", 0.1)
    cluster.join("b")
    cluster.join("a")
    cluster.handlers["a"] = make_inventory_handler(doing="fetching")
    await cluster.fetch("b")


async def test_only_manifest_files_are_served(cluster, tmp_path):
    folder = cluster.join_with_files("a")
    (tmp_path / "secret").write_text("12")  # Same size as the file that the symlink replaces.
    (folder / ".secret").write_text("secret")
    (folder / "tokenizer.json").unlink()
    (folder / "tokenizer.json").symlink_to(tmp_path / "secret")

    async def get_chunk(file, start=0, **overrides):
        fields = {"model_id": "org/tiny", "commit": COMMIT} | overrides
        return (await cluster.nodes["a"].handle_request("b", GetFileChunk(file=file, start=start, **fields))).content

    assert await get_chunk("config.json") == REQUIRED_FILES["config.json"]
    assert await get_chunk("config.json", 5) == REQUIRED_FILES["config.json"][5:]
    for file in ("../../../../secret", str(tmp_path / "secret"), ".secret", ".exo-files.json", "", "."):
        assert await get_chunk(file) == b""
    assert await get_chunk("tokenizer.json") == b"", "symlinks must not be served"
    assert await get_chunk("config.json", 1 << 60) == b""
    assert await get_chunk("config.json", commit="d" * 40) == b""
    assert await get_chunk("config.json", model_id="org/other") == b""


async def test_last_byte_is_withheld_until_checksum_is_verified(cluster):
    folder = cluster.join_with_files("a")
    (folder / WEIGHTS_FILE).rename(partial_path(folder, WEIGHTS_FILE))
    request = GetFileChunk(model_id="org/tiny", commit=COMMIT, file=WEIGHTS_FILE, start=0)
    assert (await cluster.nodes["a"].handle_request("b", request)).content == WEIGHTS[:-1]
    response = await cluster.nodes["a"].handle_request("b", GetModelInventory(model_id="org/tiny", commit=COMMIT))
    assert response.here[WEIGHTS_FILE] == len(WEIGHTS) - 1


@pytest.mark.parametrize("megabits", [None, 8, 1000, 40_000])
async def test_uploads_share_three_quarters_of_link_speed(cluster, mock_clock, megabits):
    cluster.join_with_files("a")
    cluster.state.nodes["a"] = Node(facts=make_node_facts("a", link_megabits=megabits))
    request = GetFileChunk(model_id="org/tiny", commit=COMMIT, file=WEIGHTS_FILE, start=0)
    delays = [(await cluster.nodes["a"].handle_request(node_id, request)).wait_seconds for node_id in "bc"]
    seconds = len(WEIGHTS) * 8 / (0.75e6 * megabits) if megabits else 0
    assert delays == pytest.approx([seconds, 2 * seconds])


@pytest.mark.long
async def test_fetch_waits_for_locked_model_directory(cluster, hub):
    cluster.join_with_files("a")
    folder = cluster.join("b")
    folder.mkdir(parents=True)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            with lock_model_folder(folder):
                nursery.start_soon(cluster.fetch, "b")
                await trio.sleep(0.5)
                assert read_files(folder) == {}


@pytest.mark.long
async def test_hashing_partial_file_can_be_cancelled(cluster):
    """The sparse 1 TiB file uses no disk space but would take an hour to read."""
    size = 1 << 40
    large = replace(MANIFEST, files=MANIFEST.files | {WEIGHTS_FILE: size})
    folder = cluster.join_with_files("b", {})
    large.write(folder)
    with partial_path(folder, WEIGHTS_FILE).open("wb") as file:
        file.truncate(size - 1)
    cluster.join("a")
    cluster.handlers["a"] = make_inventory_handler(manifest=asdict(large), here={WEIGHTS_FILE: size})
    with trio.move_on_after(0.5) as scope:
        await cluster.fetch("b")
    assert scope.cancelled_caught
    with lock_model_folder(folder):
        pass
