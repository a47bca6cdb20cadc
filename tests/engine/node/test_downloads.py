"""The download manager and hub subprocess client: progress, resumption and failure isolation."""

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
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.metadata import fetch_manifest
from exo_cli.engine.store.hub.retry import RetryPolicy
from tests.support.builders import make_instance, make_state
from tests.support.fake_hub import (
    CARD,
    REQUIRED_FILES,
    SHARDED_CARD,
    SHARDED_FILES,
    WEIGHTS,
    WEIGHTS_FILE,
    FakeHub,
    select_sharded_files,
    serve_hub,
)


class FailingStore:
    """A store that raises `error` from the named method."""

    def __init__(self, error, failing_method):
        self.error, self.failing_method = error, failing_method

    def download_progress(self, card, layers):
        return 0, 0

    def list_incomplete_files(self, card, layers):
        return []

    async def check_files(self, card, on_progress, layers):
        pass

    async def compare_ranks(self, instance):
        pass

    def local_layers(self, card):
        return None

    def find(self, card, layers):
        if self.failing_method == "find":
            raise self.error

    async def fetch(self, card, on_progress, layers):
        on_progress(10, 100)
        if self.failing_method == "fetch":
            raise self.error
        return Path("/m")


async def run_download(downloads, instance):
    """Start a download and wait for it to finish."""
    async with trio.open_nursery() as nursery:
        downloads.start(instance, nursery)


@pytest.mark.parametrize("failing_method", ["find", "fetch"])
@pytest.mark.parametrize(
    ("error", "message", "permanent"),
    [
        (FailedError("no", details={"permanent": True}), "no", True),
        (FailedError("no", "df -h", "ls", details={"permanent": True}), "no (df -h)", True),
        (FailedError("no", "df -h", details={"permanent": False}), "no", False),
        (OSError("disk"), "disk", False),
        (KeyError("surprise"), "KeyError: 'surprise'", False),
    ],
)
async def test_store_exception_is_reported_as_failed_download(failing_method, error, message, permanent):
    updates = []

    async def submit_input(update):
        updates.append(update.progress)

    await run_download(DownloadManager(FailingStore(error, failing_method), "n-a", submit_input), make_instance())
    last = updates[-1]
    assert (last.kind, last.error_message, last.permanent) == (DownloadKind.FAILED, message, permanent)


async def test_store_exception_does_not_escape_ensure_downloaded(nursery):
    downloads = DownloadManager(FailingStore(PermissionError(13, "Permission denied"), "find"), "n-a", None)
    assert await downloads.ensure_downloaded(make_instance(), nursery) is None


class PausingStore(FailingStore):
    """A store that reports progress every 0.1 s, except during a 2 s pause."""

    async def fetch(self, card, on_progress, layers):
        for step in range(55):
            if not 15 <= step < 35:
                on_progress(step + 1, 55)
            await trio.sleep(0.1)
        return Path("/m")


async def test_progress_is_reported_once_per_second_and_only_on_change(autojump_clock):
    updates = []

    async def submit_input(update):
        updates.append((trio.current_time(), update.progress.kind, update.progress.downloaded_bytes))

    start = trio.current_time()
    await run_download(DownloadManager(PausingStore(None, None), "n-a", submit_input), make_instance())
    *ongoing, last = [(round(seconds - start), kind, n_bytes) for seconds, kind, n_bytes in updates]
    assert [kind for _, kind, _ in ongoing] == [DownloadKind.ONGOING] * len(ongoing)
    assert [seconds for seconds, _, _ in ongoing] == [0, 1, 2, 4, 5]
    assert [n_bytes for _, _, n_bytes in ongoing] == sorted({n_bytes for _, _, n_bytes in ongoing})
    assert last[1:] == (DownloadKind.COMPLETED, 55)


def stub_hub_process(monkeypatch, *lines):
    program = "import sys; sys.stdout.buffer.write(bytes.fromhex(sys.argv[1]))"
    output = b"".join(line + b"\n" for line in lines)
    monkeypatch.setattr(client, "HUB_COMMAND", (sys.executable, "-S", "-c", program, output.hex()))


async def test_hub_client_ignores_non_json_output(monkeypatch):
    progress = []
    noise = (b"Fetching: 10%", b"\xff\xfe", b"")
    stub_hub_process(monkeypatch, *noise, b'{"progress": [1, 2]}', *noise, b'{"answer": {"folder": "/m"}}', *noise)
    result = await client.call_hub(
        "files", "org/m", {}, Path("/m"), on_progress=lambda *counts: progress.append(counts)
    )
    assert (result, progress) == ({"folder": "/m"}, [(1, 2)])


@pytest.mark.parametrize("lines", [(), (b"Killed",), (b'{"progress": [1, 2]}',), (b"[1]",), (b'{"error": 1}',)])
async def test_hub_process_exit_without_result_is_retryable_error(monkeypatch, lines):
    stub_hub_process(monkeypatch, *lines)
    with pytest.raises(FailedError, match="exited with code 0") as caught:
        await client.call_hub("files", "org/m", {}, Path("/m"))
    assert caught.value.details == {"permanent": False}


class DownloadHarness:
    """A download manager with a real store that records progress updates."""

    def __init__(self, hub, home, **extra_env):
        environment = {"HOME": str(home), "PATH": os.environ["PATH"], "HF_ENDPOINT": hub.url} | extra_env
        self.progress = []
        self.store = ModelStore(home / "models", environment)
        self.downloads = DownloadManager(self.store, "n-a", self._submit_input)
        self.partial = home / "models" / "org--tiny" / f".{WEIGHTS_FILE}.partial"

    async def _submit_input(self, update):
        self.progress.append(update.progress)

    @property
    def kinds(self):
        return [progress.kind.removeprefix("Download") for progress in self.progress]


@pytest.fixture
def hub():
    with serve_hub(FakeHub()) as hub:
        yield hub


@pytest.mark.long
async def test_cancelled_download_resumes_from_partial_file(hub, tmp_path):
    hub.stall_at = 500_000
    harness = DownloadHarness(hub, tmp_path)
    instance = make_instance("i", ("n-a",), CARD)
    async with trio.open_nursery() as nursery:
        harness.downloads.start(instance, nursery)
        while hub.served_bytes < 500_000:  # noqa: ASYNC110 - a thread's count
            await trio.sleep(0.01)
        harness.downloads.cancel("org/tiny")
    assert harness.kinds[-1] == "Pending"
    assert harness.partial.read_bytes() == WEIGHTS[: harness.partial.stat().st_size]
    harness.downloads.cancel("org/tiny")

    # A restarted node resumes from the bytes on disk.
    partial_bytes, hub.stall_at, restarted = harness.partial.stat().st_size, None, DownloadHarness(hub, tmp_path)
    hub.requests.clear()
    await run_download(restarted.downloads, instance)
    assert restarted.kinds[-1] == "Completed"
    assert hub.requested_ranges() == [f"bytes={partial_bytes}-" if partial_bytes else None]
    assert all(progress.downloaded_bytes >= partial_bytes and progress.total_bytes for progress in restarted.progress)
    assert await restarted.downloads.find(instance) == tmp_path / "models" / "org--tiny"


async def test_download_can_be_cancelled_before_starting(hub, tmp_path):
    harness = DownloadHarness(hub, tmp_path)
    async with trio.open_nursery() as nursery:
        harness.downloads.start(make_instance("i", ("n-a",), CARD), nursery)
        harness.downloads.cancel("org/tiny")
    assert (harness.kinds, hub.requests) == (["Pending"], [])


@pytest.mark.long
async def test_concurrent_downloads_of_model_are_deduplicated(hub, tmp_path):
    harness = DownloadHarness(hub, tmp_path)
    instance = make_instance("i", ("n-a",), CARD)
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            harness.downloads.start(instance, nursery)
    assert harness.kinds.count("Completed") == 1
    assert hub.served_bytes == len(WEIGHTS)


@pytest.mark.long
async def test_progress_counts_files_already_on_disk(hub, tmp_path):
    harness = DownloadHarness(hub, tmp_path)
    instance = make_instance("i", ("n-a",), CARD)
    await run_download(harness.downloads, instance)
    (harness.partial.parent / WEIGHTS_FILE).unlink()
    harness.progress.clear()
    await run_download(harness.downloads, instance)
    local_bytes = sum(len(text) for name, text in REQUIRED_FILES.items() if name != WEIGHTS_FILE)
    assert (harness.progress[0].downloaded_bytes, harness.progress[0].total_bytes) == (
        local_bytes,
        local_bytes + len(WEIGHTS),
    )


async def test_failure_after_restart_reports_downloaded_bytes(hub, tmp_path):
    harness = DownloadHarness(hub, tmp_path)
    instance = make_instance("i", ("n-a",), CARD)
    harness.partial.parent.mkdir(parents=True)
    fetch_manifest(HubEndpoint(hub.url, None, RetryPolicy(), print), "org/tiny").write(harness.partial.parent)
    harness.partial.write_bytes(WEIGHTS[:1000])
    offline = DownloadHarness(hub, tmp_path, HF_HUB_OFFLINE="1")
    hub.requests.clear()
    await run_download(offline.downloads, instance)
    last = offline.progress[-1]
    assert (last.kind, last.permanent, last.downloaded_bytes) == (DownloadKind.FAILED, True, 1000)
    assert hub.requests == []


async def test_model_imported_on_peer_is_not_requested_from_hub(hub, tmp_path):
    harness = DownloadHarness(hub, tmp_path)
    card = CARD.model_copy(update={"model_id": "mine", "commit": None})
    await run_download(harness.downloads, make_instance("i", ("n-a",), card))
    last = harness.progress[-1]
    assert (last.kind, last.permanent, hub.requests) == (DownloadKind.FAILED, True, [])
    assert "exo models import PATH mine" in last.error_message


@pytest.mark.long
async def test_node_reports_local_layers_and_downloads_rest_on_demand(hub, tmp_path):
    hub.files = SHARDED_FILES
    harness = DownloadHarness(hub, tmp_path)
    sharded = make_instance("i", ("n-b", "n-a"), SHARDED_CARD)
    await run_download(harness.downloads, sharded)
    last = harness.progress[-1]
    assert (last.kind, last.layers) == (DownloadKind.COMPLETED, ((2, 4),))
    assert last.downloaded_bytes == last.total_bytes == sum(map(len, select_sharded_files(2, 3).values()))
    assert [last.has_layers(layers) for layers in (range(2, 4), range(3, 4), range(2), None)] == [
        True,
        True,
        False,
        False,
    ]

    unsharded = make_instance("j", ("n-a",), SHARDED_CARD)
    assert await harness.downloads.find(unsharded) is None
    assert await harness.downloads.find(sharded) == tmp_path / "models" / "org--tiny"
    harness.progress.clear()
    await run_download(harness.downloads, unsharded)
    assert harness.progress[0].has_layers(range(2, 4)), "existing layers stay available during the download"
    assert harness.progress[-1].layers is None
    assert harness.progress[-1].has_layers(None)


@pytest.mark.long
async def test_partial_model_resolves_offline_and_keeps_its_layers(hub, tmp_path):
    hub.files = SHARDED_FILES
    harness = DownloadHarness(hub, tmp_path)
    await run_download(harness.downloads, make_instance("i", ("n-b", "n-a"), SHARDED_CARD))
    offline = DownloadHarness(hub, tmp_path, HF_HUB_OFFLINE="1")
    assert await offline.store.resolve("org/tiny") == SHARDED_CARD
    await run_download(offline.downloads, make_instance("j", ("n-a",), SHARDED_CARD))
    last = offline.progress[-1]
    assert (last.kind, "is missing model-1.safetensors" in last.error_message) == (DownloadKind.FAILED, True)
    assert last.has_layers(range(2, 4))


async def test_spare_node_reports_when_it_gains_or_loses_a_placed_model(nursery, autojump_clock, monkeypatch):
    state, store = make_state(instances=[make_instance()]), FailingStore(None, None)
    send, receive = trio.open_memory_channel(0)
    nursery.start_soon(DownloadManager(store, "b", send.send).report_spare_copies, lambda: state, nursery)
    for path, kind in ((Path("/m"), DownloadKind.COMPLETED), (None, DownloadKind.PENDING)):
        monkeypatch.setattr(store, "find", lambda card, layers, path=path: path)
        while (progress := (await receive.receive()).progress) == state.downloads.get("b", {}).get("tiny"):
            pass  # repeated before the state had it
        assert progress.kind == kind
        state.downloads["b"] = {progress.model_id: progress}
