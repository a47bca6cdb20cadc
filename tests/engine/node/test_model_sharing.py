"""Model files from node to node: stores, hub and messages are real, and some of the nodes lie."""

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
    """Nodes in one process. A message goes through its written form; `answers` has what stands for a node's own."""

    def __init__(self, hub, home):
        self.hub, self.home, self.state = hub, home, State()
        self.nodes, self.answers, self.asked = {}, {}, []

    def join(self, node_id, trusts_code=False, **environment):
        variables = {"HOME": str(self.home / node_id), "PATH": os.environ["PATH"], "HF_ENDPOINT": self.hub.url}
        models = self.home / node_id / "models"

        async def ask(address, message, _seconds):
            self.asked.append((node_id, address, message))
            answer = self.answers.get(address) or self.nodes[address].handle_request
            said = await answer(node_id, decode_envelope(encode_envelope(Envelope(source=node_id, body=message))).body)
            return decode_envelope(encode_envelope(Envelope(source=address, body=said))).body

        more = (ask, lambda: self.state, variables | environment)
        self.nodes[node_id] = SharingStore(models, node_id, *more, trusts_code=trusts_code)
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
        """The folder of a node once it has the model; progress is told as it has to be."""
        told = []
        folder = await self.nodes[node_id].fetch(CARD, lambda *moved: told.append(moved))
        assert told == sorted(told)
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


async def test_what_a_node_has_is_not_asked_of_the_hub(cluster, hub):
    cluster.fill("a")
    cluster.join("b", HF_HUB_OFFLINE="1")
    folder = await cluster.fetch("b")
    assert hub.asked == []
    assert read_manifest(folder) == MANIFEST


async def test_of_many_at_once_one_asks_the_hub(cluster, hub):
    for node_id in "abcd":
        cluster.join(node_id)
    async with trio.open_nursery() as nursery:
        for node_id in "dbca":
            nursery.start_soon(cluster.fetch, node_id)
    assert hub.served_bytes == len(WEIGHTS)
    assert len(hub.asked) == 1 + len(NEEDED)


async def test_who_needs_a_model_that_this_node_brings_already_waits_for_it(cluster, hub):
    cluster.join("a")
    cluster.join("b")
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(cluster.fetch, "b")
    assert len(hub.asked) == 1 + len(NEEDED)


async def test_parts_that_lie_about_are_put_together(cluster, hub):
    """One node has the end of it, another one only its beginning: the hub is asked for what nobody has."""
    small = {name: text for name, text in NEEDED.items() if name != LARGE}
    partial_path(cluster.fill("a", small), LARGE).write_bytes(WEIGHTS[:700_000])
    partial_path(cluster.fill("b", {}), LARGE).write_bytes(WEIGHTS[:300_000])
    await cluster.fetch("b")
    assert [each.span for each in hub.asked] == ["bytes=700000-"]


async def test_code_is_taken_from_nobody_but_the_hub(cluster, hub):
    """Which hash it has is another node's word."""
    code = FILES["modeling_evil.py"]
    files, hashes = {"modeling_evil.py": len(code)}, {"modeling_evil.py": git_blob(code)}
    listed = replace(MANIFEST, files=MANIFEST.files | files, hashes=MANIFEST.hashes | hashes)
    folder = cluster.fill("a", {**NEEDED, "modeling_evil.py": code})
    listed.write(folder)
    cluster.join("b", trusts_code=True)
    await cluster.nodes["b"].fetch(CARD.model_copy(update={"own_code": True}), lambda *_: None)
    assert files_in(cluster.folder("b")) == files_in(folder)
    assert [each.file for each in hub.asked] == ["modeling_evil.py"]


async def test_shards_come_from_outside_once_and_the_rest_from_each_other(cluster, hub):
    """The last file is needed by both of the first two: one has it from the hub, the other from there."""
    hub.files = CUT
    parts = {"a": (range(1), (1, 3)), "b": (range(3, 4), (3,)), "c": (range(2, 3), (2,))}
    for node_id in parts:
        cluster.join(node_id)

    async def fetch(node_id, layers=None):
        await cluster.nodes[node_id].fetch(CUT_CARD, lambda *_: None, layers)

    async with trio.open_nursery() as nursery:
        for node_id, (layers, _) in parts.items():
            nursery.start_soon(fetch, node_id, layers)
    for node_id, (_, files) in parts.items():
        assert files_in(cluster.folder(node_id)) == cut_files(*files)
    asked = [each.file for each in hub.asked if each.file.endswith(".safetensors")]
    assert sorted(asked) == ["model-1.safetensors", "model-2.safetensors", "model-3.safetensors"]

    hub.asked.clear()
    await fetch("c")
    assert (files_in(cluster.folder("c")), hub.asked) == (CUT, [])


async def test_who_fetches_other_layers_is_not_waited_for(cluster, hub):
    """It fetches for ever. That it has the small files, which all need, is why it is in nobody's way."""
    hub.files = CUT
    listed = fetch_manifest(HubEndpoint(hub.url, None, RetryPolicy(), print), "org/tiny")
    here = {name: len(text) for name, text in cut_files().items()}

    async def answer(_source, body):
        if isinstance(body, GetModelInventory):
            return ModelInventory(doing="fetching", layers=(0, 1), manifest=asdict(listed), here=here)
        return FileChunk(content=CUT[body.file][body.start :])

    cluster.join("b")
    cluster.join("a")
    cluster.answers["a"] = answer
    with trio.fail_after(rules.PEER_STALL_SECONDS * 3 / 4):
        await cluster.nodes["b"].fetch(CUT_CARD, lambda *_: None, range(2, 3))
    assert files_in(cluster.folder("b")) == cut_files(2)


def gives(content):
    """A node that has everything, and sends this instead."""

    async def answer(_source, body):
        here = {name: len(text) for name, text in NEEDED.items()}
        return (
            ModelInventory(manifest=asdict(MANIFEST), here=here)
            if isinstance(body, GetModelInventory)
            else content(body)
        )

    return answer


def says(**said):
    """A node that says this of what it has."""

    async def answer(_source, _body):
        return ModelInventory(**said)

    return answer


async def breaks(_source, _body):
    raise trio.BrokenResourceError


HERE = {**dict.fromkeys(NEEDED, 1 << 40), "../../../outside": 9, "": 9}


@pytest.mark.parametrize(
    "answer",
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
async def test_who_gives_nothing_good_only_costs_time(cluster, hub, answer):
    folder = cluster.join("b")
    cluster.join("a")
    cluster.answers["a"] = answer
    assert await cluster.fetch("b") == folder
    assert hub.served_bytes == len(WEIGHTS)
    assert [path.name for path in cluster.home.rglob("*outside*")] == []
    assert len(cluster.asked) < 30


async def test_a_node_that_fetches_and_gets_no_further_is_left(cluster, hub, monkeypatch):
    monkeypatch.setattr(rules, "PEER_STALL_SECONDS", 0.1)
    cluster.join("b")
    cluster.join("a")
    cluster.answers["a"] = says(doing="fetching")
    await cluster.fetch("b")


async def test_only_what_the_manifest_names_is_given(cluster, tmp_path):
    folder = cluster.fill("a")
    (tmp_path / "secret").write_text("12")  # as long as the file that links to it
    (folder / ".secret").write_text("secret")
    (folder / "tokenizer.json").unlink()
    (folder / "tokenizer.json").symlink_to(tmp_path / "secret")

    async def ask(file, start=0, **more):
        asked = {"model_id": "org/tiny", "commit": COMMIT} | more
        return (await cluster.nodes["a"].handle_request("b", GetFileChunk(file=file, start=start, **asked))).content

    assert await ask("config.json") == NEEDED["config.json"]
    assert await ask("config.json", 5) == NEEDED["config.json"][5:]
    for file in ("../../../../secret", str(tmp_path / "secret"), ".secret", ".exo-files.json", "", "."):
        assert await ask(file) == b""
    assert await ask("tokenizer.json") == b"", "it is a link"
    assert await ask("config.json", 1 << 60) == b""
    assert await ask("config.json", commit="d" * 40) == b""
    assert await ask("config.json", model_id="org/other") == b""


async def test_the_last_byte_is_given_when_the_hash_is_proved(cluster):
    folder = cluster.fill("a")
    (folder / LARGE).rename(partial_path(folder, LARGE))
    question = GetFileChunk(model_id="org/tiny", commit=COMMIT, file=LARGE, start=0)
    assert (await cluster.nodes["a"].handle_request("b", question)).content == WEIGHTS[:-1]
    said = await cluster.nodes["a"].handle_request("b", GetModelInventory(model_id="org/tiny", commit=COMMIT))
    assert said.here[LARGE] == len(WEIGHTS) - 1


@pytest.mark.parametrize(("megabits", "least"), [(None, 0.1), (8, 2 * 4 / 3)])
async def test_who_asks_for_more_rests_as_long_as_all_together_have_taken(cluster, monkeypatch, megabits, least):
    monkeypatch.setattr(model_sharing, "MAX_UPLOAD_BYTES_PER_SECOND", 20 * len(WEIGHTS))
    cluster.fill("a")
    cluster.state.nodes["a"] = Node(facts=a_node("a", link_megabits=megabits))
    question = GetFileChunk(model_id="org/tiny", commit=COMMIT, file=LARGE, start=0)
    begun = trio.current_time()
    for number, node_id in enumerate("bc", 1):
        said = await cluster.nodes["a"].handle_request(node_id, question)
        assert trio.current_time() + said.wait_seconds >= begun + number * least / 2


async def test_a_folder_that_somebody_else_fills_is_left_to_them(cluster, hub):
    cluster.fill("a")
    folder = cluster.join("b")
    folder.mkdir(parents=True)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            with lock_model_folder(folder):
                nursery.start_soon(cluster.fetch, "b")
                await trio.sleep(0.5)
                assert files_in(folder) == {}


async def test_reading_what_is_there_can_be_cancelled(cluster):
    """A terabyte of zeros, which takes no room but an hour to read."""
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
