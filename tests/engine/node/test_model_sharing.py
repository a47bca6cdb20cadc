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
from exo_cli.engine.node import model_sharing
from exo_cli.engine.node.model_sharing import SharingStore
from exo_cli.engine.store.hub.download import fetch_manifest
from exo_cli.engine.store.hub.http import HubEndpoint, RetryPolicy
from exo_cli.engine.store.manifest import Manifest, lock_model_folder, partial_path, read_manifest
from exo_cli.engine.store.peer_transfer import TRANSFER_CHUNK_BYTES
from tests.support.builders import a_node
from tests.support.fake_hub import (
    CARD,
    COMMIT,
    CUT,
    CUT_CARD,
    FILES,
    LARGE,
    NEEDED,
    WEIGHTS,
    Hub,
    cut_files,
    git_blob,
    running,
    sha256,
)

HASHES = {name: sha256(text) if name == LARGE else git_blob(text) for name, text in NEEDED.items()}
MANIFEST = Manifest("org/tiny", COMMIT, {name: len(text) for name, text in NEEDED.items()}, HASHES)


class Cluster:
    """In-process nodes that exchange serialized messages. `handlers` overrides a node's request handler."""

    def __init__(self, hub, home):
        self.hub, self.home, self.state = hub, home, State()
        self.nodes, self.answers, self.asked = {}, {}, []

    def join(self, node_id, trusts_code=False, **environment):
        variables = {"HOME": str(self.home / node_id), "PATH": os.environ["PATH"], "HF_ENDPOINT": self.hub.url}
        models = self.home / node_id / "models"

        async def ask(address, message, _seconds):
            self.asked.append((node_id, address, message))
            handler = self.answers.get(address) or self.nodes[address].handle_request
            response = await handler(
                node_id, decode_envelope(encode_envelope(Envelope(source=node_id, body=message))).body
            )
            return decode_envelope(encode_envelope(Envelope(source=address, body=response))).body

        args = (ask, lambda: self.state, variables | environment)
        self.nodes[node_id] = SharingStore(models, node_id, *args, trusts_code=trusts_code)
        self.state.nodes[node_id] = Node(facts=a_node(node_id, addresses=(node_id,)))
        return self.folder(node_id)

    def folder(self, node_id):
        return self.home / node_id / "models" / "org--tiny"

    def fill(self, node_id, files=NEEDED):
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
        assert files_in(folder) == NEEDED
        return folder


def files_in(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if not path.name.startswith(".")}


@pytest.fixture
def hub():
    with running(Hub()) as hub:
        yield hub


@pytest.fixture
def cluster(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(model_sharing, "_QUERIES_PER_SECOND", 100)
    return Cluster(hub, tmp_path)


async def test_model_on_peer_is_not_requested_from_hub(cluster, hub):
    cluster.fill("a")
    cluster.join("b", HF_HUB_OFFLINE="1")
    folder = await cluster.fetch("b")
    assert hub.asked == []
    assert read_manifest(folder) == MANIFEST


async def test_concurrent_nodes_download_from_hub_once(cluster, hub):
    for node_id in "abcd":
        cluster.join(node_id)
    async with trio.open_nursery() as nursery:
        for node_id in "dbca":
            nursery.start_soon(cluster.fetch, node_id)
    assert hub.served_bytes == len(WEIGHTS)
    assert len(hub.asked) == 1 + len(NEEDED)


async def test_concurrent_fetches_on_same_node_are_deduplicated(cluster, hub):
    cluster.join("a")
    cluster.join("b")
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(cluster.fetch, "b")
    assert len(hub.asked) == 1 + len(NEEDED)


async def test_partial_downloads_are_combined_across_peers(cluster, hub):
    """The hub serves only the bytes that no node has."""
    small = {name: text for name, text in NEEDED.items() if name != LARGE}
    partial_path(cluster.fill("a", small), LARGE).write_bytes(WEIGHTS[:700_000])
    partial_path(cluster.fill("b", {}), LARGE).write_bytes(WEIGHTS[:300_000])
    await cluster.fetch("b")
    assert [request.span for request in hub.asked] == ["bytes=700000-"]


async def test_remote_code_is_downloaded_only_from_hub(cluster, hub):
    """A hash supplied by a peer cannot be trusted for executable code."""
    code = FILES["modeling_evil.py"]
    files, hashes = {"modeling_evil.py": len(code)}, {"modeling_evil.py": git_blob(code)}
    manifest = replace(MANIFEST, files=MANIFEST.files | files, hashes=MANIFEST.hashes | hashes)
    folder = cluster.fill("a", {**NEEDED, "modeling_evil.py": code})
    manifest.write(folder)
    cluster.join("b", trusts_code=True)
    await cluster.nodes["b"].fetch(CARD.model_copy(update={"own_code": True}), lambda *_: None)
    assert files_in(cluster.folder("b")) == files_in(folder)
    assert [request.file for request in hub.asked] == ["modeling_evil.py"]


async def test_shard_files_are_downloaded_once_and_shared_between_peers(cluster, hub):
    """Nodes a and b both need the last file, but only one downloads it from the hub."""
    hub.files = CUT
    shards = {"a": (range(1), (1, 3)), "b": (range(3, 4), (3,)), "c": (range(2, 3), (2,))}
    for node_id in shards:
        cluster.join(node_id)

    async def fetch(node_id, layers=None):
        await cluster.nodes[node_id].fetch(CUT_CARD, lambda *_: None, layers)

    async with trio.open_nursery() as nursery:
        for node_id, (layers, _) in shards.items():
            nursery.start_soon(fetch, node_id, layers)
    for node_id, (_, files) in shards.items():
        assert files_in(cluster.folder(node_id)) == cut_files(*files)
    hub_files = [request.file for request in hub.asked if request.file.endswith(".safetensors")]
    assert sorted(hub_files) == ["model-1.safetensors", "model-2.safetensors", "model-3.safetensors"]

    hub.asked.clear()
    await fetch("c")
    assert (files_in(cluster.folder("c")), hub.asked) == (CUT, [])


async def test_fetch_does_not_wait_for_peer_downloading_other_layers(cluster, hub):
    """The peer never finishes, but it already has the small files that all shards need."""
    hub.files = CUT
    manifest = fetch_manifest(HubEndpoint(hub.url, None, RetryPolicy(), print), "org/tiny")
    file_sizes = {name: len(text) for name, text in cut_files().items()}

    async def answer(_source, body):
        if isinstance(body, GetModelInventory):
            return ModelInventory(doing="fetching", layers=(0, 1), manifest=asdict(manifest), here=file_sizes)
        return FileChunk(content=CUT[body.file][body.start :])

    cluster.join("b")
    cluster.join("a")
    cluster.answers["a"] = answer
    with trio.fail_after(rules.PEER_STALL_SECONDS * 3 / 4):
        await cluster.nodes["b"].fetch(CUT_CARD, lambda *_: None, range(2, 3))
    assert files_in(cluster.folder("b")) == cut_files(2)


def gives(content):
    """Return a peer handler that advertises all files and serves chunks from `make_chunk`."""

    async def answer(_source, body):
        file_sizes = {name: len(text) for name, text in NEEDED.items()}
        return (
            ModelInventory(manifest=asdict(MANIFEST), here=file_sizes)
            if isinstance(body, GetModelInventory)
            else content(body)
        )

    return answer


def says(**fields):
    """Return a peer handler that always responds with this inventory."""

    async def answer(_source, _body):
        return ModelInventory(**fields)

    return answer


async def breaks(_source, _body):
    raise trio.BrokenResourceError


HERE = {**dict.fromkeys(NEEDED, 1 << 40), "../../../outside": 9, "": 9}


@pytest.mark.parametrize(
    "handler",
    [
        gives(lambda _: FileChunk()),
        gives(lambda _: FileChunk(content=b"x")),
        gives(lambda _: FileChunk(content=b"x" * TRANSFER_CHUNK_BYTES)),
        gives(lambda body: FileChunk(content=bytes(len(NEEDED[body.file]) - body.start))),
        gives(lambda _: Ack()),
        says(),
        says(here=HERE),
        says(manifest={"repository": 1}, here=HERE),
        says(manifest=asdict(replace(MANIFEST, commit="d" * 40)), here=HERE),
        says(manifest=asdict(replace(MANIFEST, repository="org/other")), here=HERE),
        says(manifest=asdict(replace(MANIFEST, files={"../../../outside": 9})), here=HERE),
        says(manifest=asdict(replace(MANIFEST, files={LARGE: -5})), here=HERE),
        says(manifest=asdict(replace(MANIFEST, hashes={})), here=HERE),
        says(manifest=asdict(MANIFEST), here=dict.fromkeys(NEEDED, -5)),
        breaks,
    ],
)
async def test_fetch_falls_back_to_hub_when_peer_is_faulty(cluster, hub, handler):
    folder = cluster.join("b")
    cluster.join("a")
    cluster.answers["a"] = handler
    assert await cluster.fetch("b") == folder
    assert hub.served_bytes == len(WEIGHTS)
    assert [path.name for path in cluster.home.rglob("*outside*")] == []
    assert len(cluster.asked) < 30


async def test_fetch_abandons_stalled_peer(cluster, hub, monkeypatch):
    monkeypatch.setattr(rules, "PEER_STALL_SECONDS", 0.1)
    cluster.join("b")
    cluster.join("a")
    cluster.answers["a"] = says(doing="fetching")
    await cluster.fetch("b")


async def test_only_manifest_files_are_served(cluster, tmp_path):
    folder = cluster.fill("a")
    (tmp_path / "secret").write_text("12")  # Same size as the file that the symlink replaces.
    (folder / ".secret").write_text("secret")
    (folder / "tokenizer.json").unlink()
    (folder / "tokenizer.json").symlink_to(tmp_path / "secret")

    async def ask(file, start=0, **overrides):
        fields = {"model_id": "org/tiny", "commit": COMMIT} | overrides
        return (await cluster.nodes["a"].handle_request("b", GetFileChunk(file=file, start=start, **fields))).content

    assert await ask("config.json") == NEEDED["config.json"]
    assert await ask("config.json", 5) == NEEDED["config.json"][5:]
    for file in ("../../../../secret", str(tmp_path / "secret"), ".secret", ".exo-files.json", "", "."):
        assert await ask(file) == b""
    assert await ask("tokenizer.json") == b"", "symlinks must not be served"
    assert await ask("config.json", 1 << 60) == b""
    assert await ask("config.json", commit="d" * 40) == b""
    assert await ask("config.json", model_id="org/other") == b""


async def test_last_byte_is_withheld_until_checksum_is_verified(cluster):
    folder = cluster.fill("a")
    (folder / LARGE).rename(partial_path(folder, LARGE))
    request = GetFileChunk(model_id="org/tiny", commit=COMMIT, file=LARGE, start=0)
    assert (await cluster.nodes["a"].handle_request("b", request)).content == WEIGHTS[:-1]
    response = await cluster.nodes["a"].handle_request("b", GetModelInventory(model_id="org/tiny", commit=COMMIT))
    assert response.here[LARGE] == len(WEIGHTS) - 1


@pytest.mark.parametrize(("megabits", "min_seconds"), [(None, 0.1), (8, 2 * 4 / 3)])
async def test_upload_rate_limit_is_shared_across_peers(cluster, monkeypatch, megabits, min_seconds):
    monkeypatch.setattr(model_sharing, "MAX_UPLOAD_BYTES_PER_SECOND", 20 * len(WEIGHTS))
    cluster.fill("a")
    cluster.state.nodes["a"] = Node(facts=a_node("a", link_megabits=megabits))
    request = GetFileChunk(model_id="org/tiny", commit=COMMIT, file=LARGE, start=0)
    start = trio.current_time()
    for number, node_id in enumerate("bc", 1):
        response = await cluster.nodes["a"].handle_request(node_id, request)
        assert trio.current_time() + response.wait_seconds >= start + number * min_seconds / 2


async def test_fetch_waits_for_locked_model_directory(cluster, hub):
    cluster.fill("a")
    folder = cluster.join("b")
    folder.mkdir(parents=True)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            with lock_model_folder(folder):
                nursery.start_soon(cluster.fetch, "b")
                await trio.sleep(0.5)
                assert files_in(folder) == {}


async def test_hashing_partial_file_can_be_cancelled(cluster):
    """The sparse 1 TiB file uses no disk space but would take an hour to read."""
    size = 1 << 40
    large = replace(MANIFEST, files=MANIFEST.files | {LARGE: size})
    folder = cluster.fill("b", {})
    large.write(folder)
    with partial_path(folder, LARGE).open("wb") as file:
        file.truncate(size - 1)
    cluster.join("a")
    cluster.answers["a"] = says(manifest=asdict(large), here={LARGE: size})
    with trio.move_on_after(0.5) as scope:
        await cluster.fetch("b")
    assert scope.cancelled_caught
    with lock_model_folder(folder):
        pass
