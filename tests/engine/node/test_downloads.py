"""Downloads: what goes wrong in one ends it and nothing else; and a hub process that says odd things."""

import os
import sys
from pathlib import Path

import pytest
import trio

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.store import ModelStore
from exo_cli.engine.store.hub import client
from exo_cli.engine.store.hub.download import fetch_manifest
from exo_cli.engine.store.hub.http import HubEndpoint, RetryPolicy
from tests.support.builders import an_instance
from tests.support.fake_hub import CARD, CUT, CUT_CARD, LARGE, NEEDED, WEIGHTS, Hub, cut_files, running


class Odd:
    """A store with a fault."""

    def __init__(self, fault, at):
        self.fault, self.at = fault, at

    def download_progress(self, card, layers):
        return 0, 0

    def local_layers(self, card):
        return None

    def find(self, card, layers):
        if self.at == "find":
            raise self.fault

    async def fetch(self, card, on_progress, layers):
        on_progress(10, 100)
        if self.at == "fetch":
            raise self.fault
        return Path("/m")


async def bring(downloads, instance):
    """A download from its begin to its end."""
    async with trio.open_nursery() as nursery:
        downloads.start(instance, nursery)


@pytest.mark.parametrize("at", ["find", "fetch"])
@pytest.mark.parametrize(
    ("fault", "told", "permanent"),
    [
        (FailedError("no", details={"permanent": True}), "no", True),
        (FailedError("no", "df -h", "ls", details={"permanent": True}), "no (df -h)", True),
        (FailedError("no", "df -h", details={"permanent": False}), "no", False),
        (OSError("disk"), "disk", False),
        (KeyError("surprise"), "KeyError: 'surprise'", False),
    ],
)
async def test_no_surprise_leaves_a_download(at, fault, told, permanent):
    heard = []

    async def feed(said):
        heard.append(said.progress)

    await bring(DownloadManager(Odd(fault, at), "n-a", feed), an_instance())
    last = heard[-1]
    assert (last.kind, last.error_message, last.permanent) == (DownloadKind.FAILED, told, permanent)


async def test_no_surprise_leaves_a_second_look(nursery):
    downloads = DownloadManager(Odd(PermissionError(13, "Permission denied"), "find"), "n-a", None)
    assert await downloads.ensure_downloaded(an_instance(), nursery) is None


class Steady(Odd):
    """A store that moves ten times a second, rests, and moves again."""

    async def fetch(self, card, on_progress, layers):
        for at in range(55):
            if not 15 <= at < 35:
                on_progress(at + 1, 55)
            await trio.sleep(0.1)
        return Path("/m")


async def test_progress_is_told_once_a_second_and_only_when_there_is_some(autojump_clock):
    heard = []

    async def feed(said):
        heard.append((trio.current_time(), said.progress.kind, said.progress.downloaded_bytes))

    begun = trio.current_time()
    await bring(DownloadManager(Steady(None, None), "n-a", feed), an_instance())
    *moving, last = [(round(at - begun), kind, here) for at, kind, here in heard]
    assert [kind for _, kind, _ in moving] == [DownloadKind.ONGOING] * len(moving)
    assert [at for at, _, _ in moving] == [0, 1, 2, 4, 5]
    assert [here for _, _, here in moving] == sorted({here for _, _, here in moving})
    assert last[1:] == (DownloadKind.COMPLETED, 55)


def a_hub(monkeypatch, *lines):
    program = "import sys; sys.stdout.buffer.write(bytes.fromhex(sys.argv[1]))"
    said = b"".join(line + b"\n" for line in lines)
    monkeypatch.setattr(client, "HUB_COMMAND", (sys.executable, "-S", "-c", program, said.hex()))


async def test_what_a_library_prints_is_passed_over(monkeypatch):
    moved = []
    noise = (b"Fetching: 10%", b"\xff\xfe", b"")
    a_hub(monkeypatch, *noise, b'{"progress": [1, 2]}', *noise, b'{"answer": {"folder": "/m"}}', *noise)
    said = await client.call_hub("files", "org/m", {}, Path("/m"), on_progress=lambda *at: moved.append(at))
    assert (said, moved) == ({"folder": "/m"}, [(1, 2)])


@pytest.mark.parametrize("lines", [(), (b"Killed",), (b'{"progress": [1, 2]}',), (b"[1]",), (b'{"error": 1}',)])
async def test_no_answer_is_an_error_of_ours(monkeypatch, lines):
    a_hub(monkeypatch, *lines)
    with pytest.raises(FailedError, match="ended with code 0") as caught:
        await client.call_hub("files", "org/m", {}, Path("/m"))
    assert caught.value.details == {"permanent": False}


class Heard:
    """What a node hears of its downloads."""

    def __init__(self, hub, home, **more):
        environment = {"HOME": str(home), "PATH": os.environ["PATH"], "HF_ENDPOINT": hub.url} | more
        self.progress = []
        self.store = ModelStore(home / "models", environment)
        self.downloads = DownloadManager(self.store, "n-a", self._feed)
        self.partial = home / "models" / "org--tiny" / f".{LARGE}.partial"

    async def _feed(self, said):
        self.progress.append(said.progress)

    @property
    def kinds(self):
        return [each.kind.removeprefix("Download") for each in self.progress]


@pytest.fixture
def hub():
    with running(Hub()) as hub:
        yield hub


async def test_a_cancelled_download_keeps_what_has_come_and_the_next_goes_on(hub, tmp_path):
    hub.stalls = 500_000
    heard = Heard(hub, tmp_path)
    instance = an_instance("i", ("n-a",), CARD)
    async with trio.open_nursery() as nursery:
        heard.downloads.start(instance, nursery)
        while hub.served_bytes < 500_000:  # noqa: ASYNC110 - a thread's count
            await trio.sleep(0.01)
        heard.downloads.cancel("org/tiny")
    assert heard.kinds[-1] == "Pending"
    assert heard.partial.read_bytes() == WEIGHTS[: heard.partial.stat().st_size]
    heard.downloads.cancel("org/tiny")

    # Another life of the node: it begins with what is on the disk.
    kept, hub.stalls, again = heard.partial.stat().st_size, None, Heard(hub, tmp_path)
    hub.asked.clear()
    await bring(again.downloads, instance)
    assert again.kinds[-1] == "Completed"
    assert hub.spans() == [f"bytes={kept}-" if kept else None]
    assert all(each.downloaded_bytes >= kept and each.total_bytes for each in again.progress)
    assert await again.downloads.find(instance) == tmp_path / "models" / "org--tiny"


async def test_one_that_has_had_no_turn_yet_can_be_cancelled(hub, tmp_path):
    heard = Heard(hub, tmp_path)
    async with trio.open_nursery() as nursery:
        heard.downloads.start(an_instance("i", ("n-a",), CARD), nursery)
        heard.downloads.cancel("org/tiny")
    assert (heard.kinds, hub.asked) == (["Pending"], [])


async def test_who_needs_a_model_that_is_on_its_way_waits_for_it(hub, tmp_path):
    heard = Heard(hub, tmp_path)
    instance = an_instance("i", ("n-a",), CARD)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            heard.downloads.start(instance, nursery)
    assert heard.kinds.count("Completed") == 1
    assert hub.served_bytes == len(WEIGHTS)


async def test_of_files_that_are_gone_those_left_count(hub, tmp_path):
    heard = Heard(hub, tmp_path)
    instance = an_instance("i", ("n-a",), CARD)
    await bring(heard.downloads, instance)
    (heard.partial.parent / LARGE).unlink()
    heard.progress.clear()
    await bring(heard.downloads, instance)
    left = sum(len(text) for name, text in NEEDED.items() if name != LARGE)
    assert (heard.progress[0].downloaded_bytes, heard.progress[0].total_bytes) == (left, left + len(WEIGHTS))


async def test_a_failure_after_a_restart_tells_what_is_here(hub, tmp_path):
    heard = Heard(hub, tmp_path)
    instance = an_instance("i", ("n-a",), CARD)
    heard.partial.parent.mkdir(parents=True)
    fetch_manifest(HubEndpoint(hub.url, None, RetryPolicy(), print), "org/tiny").write(heard.partial.parent)
    heard.partial.write_bytes(WEIGHTS[:1000])
    offline = Heard(hub, tmp_path, HF_HUB_OFFLINE="1")
    hub.asked.clear()
    await bring(offline.downloads, instance)
    last = offline.progress[-1]
    assert (last.kind, last.permanent, last.downloaded_bytes) == (DownloadKind.FAILED, True, 1000)
    assert hub.asked == []


async def test_a_name_that_another_machine_gave_is_not_looked_for_on_the_hub(hub, tmp_path):
    heard = Heard(hub, tmp_path)
    card = CARD.model_copy(update={"model_id": "mine", "commit": None})
    await bring(heard.downloads, an_instance("i", ("n-a",), card))
    last = heard.progress[-1]
    assert (last.kind, last.permanent, hub.asked) == (DownloadKind.FAILED, True, [])
    assert "exo models import PATH mine" in last.error_message


async def test_a_node_tells_which_layers_it_has_and_brings_the_rest_when_it_needs_more(hub, tmp_path):
    hub.files = CUT
    heard = Heard(hub, tmp_path)
    split = an_instance("i", ("n-b", "n-a"), CUT_CARD)
    await bring(heard.downloads, split)
    last = heard.progress[-1]
    assert (last.kind, last.layers) == (DownloadKind.COMPLETED, ((2, 4),))
    assert last.downloaded_bytes == last.total_bytes == sum(map(len, cut_files(2, 3).values()))
    assert [last.has_layers(layers) for layers in (range(2, 4), range(3, 4), range(2), None)] == [
        True,
        True,
        False,
        False,
    ]

    alone = an_instance("j", ("n-a",), CUT_CARD)
    assert await heard.downloads.find(alone) is None
    assert await heard.downloads.find(split) == tmp_path / "models" / "org--tiny"
    heard.progress.clear()
    await bring(heard.downloads, alone)
    assert heard.progress[0].has_layers(range(2, 4)), "what was here still is, while more comes"
    assert heard.progress[-1].layers is None
    assert heard.progress[-1].has_layers(None)


async def test_what_is_here_in_part_can_be_placed_in_parts_without_a_network(hub, tmp_path):
    hub.files = CUT
    heard = Heard(hub, tmp_path)
    await bring(heard.downloads, an_instance("i", ("n-b", "n-a"), CUT_CARD))
    offline = Heard(hub, tmp_path, HF_HUB_OFFLINE="1")
    assert await offline.store.resolve("org/tiny") == CUT_CARD
    await bring(offline.downloads, an_instance("j", ("n-a",), CUT_CARD))
    last = offline.progress[-1]
    assert (last.kind, "lacks model-1.safetensors" in last.error_message) == (DownloadKind.FAILED, True)
    assert last.has_layers(range(2, 4))
