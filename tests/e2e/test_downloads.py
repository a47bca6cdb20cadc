"""Model downloads from a slow fake hub: progress, cancellation and resumption."""

import re
import signal
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import UsageError
from tests.e2e.cluster import filter_by_argument, wait_until
from tests.support.fake_hub import REQUIRED_FILES, SKIP_MODEL_CHECK, WEIGHTS_FILE, FakeHub, serve_hub
from tests.support.tiny_architectures import write_tiny_model


def extract_download_progress(records):
    events = [record["event"] for record in records]
    return [event["download_progress"] for event in events if event["type"] == "NodeDownloadProgress"]


@pytest.mark.long
def test_download_resumes_after_cancellation_and_node_crash(new_home):
    with serve_hub(FakeHub(chunk_delay_seconds=0.25, stall_at=400_000, fault_count=2)) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url, "HF_TOKEN": "hf_secret"}
        home.start()
        model_dir = home.paths.models / "org--tiny"
        partial = model_dir / f".{WEIGHTS_FILE}.partial"

        def place():
            return home.call("place", model="org/tiny", engine="mlx")["item"]["instance_id"]

        def wait_for_bytes(min_bytes):
            description = f"{min_bytes} bytes"
            return wait_until(
                lambda: partial.exists() and (size := partial.stat().st_size) >= min_bytes and size, description
            )

        def find_downloaders():
            return filter_by_argument(home.children(), "exo_cli.engine.store.hub")

        instance_id = place()
        wait_for_bytes(100_000)
        home.delete(instance_id)
        wait_until(lambda: not find_downloaders(), "the downloader to exit")
        resume_offset, hub.stall_at = partial.stat().st_size, 800_000

        place()
        wait_for_bytes(resume_offset + 100_000)
        assert hub.requested_ranges()[-1] == f"bytes={resume_offset}-"
        [downloader] = find_downloaders()
        assert "hf_secret" not in " ".join(downloader.cmdline())
        home.kill()
        wait_until(lambda: not find_downloaders(), "the downloader to exit with its node")

        resume_offset, record_count = partial.stat().st_size, len(home.records())
        home.start()
        wait_until(lambda: (model_dir / WEIGHTS_FILE).exists(), "the model")
        assert hub.requested_ranges()[-1] == f"bytes={resume_offset}-"
        assert {name: (model_dir / name).read_bytes() for name in REQUIRED_FILES} == REQUIRED_FILES
        downloads = extract_download_progress(home.records())
        interrupted, resumed, *_ = extract_download_progress(home.records()[record_count:])
        assert interrupted["kind"] == "DownloadPending"
        assert resumed["downloaded_bytes"] >= resume_offset, "progress includes existing bytes"
        assert {progress["kind"] for progress in downloads} >= {"DownloadOngoing", "DownloadPending"}
        assert len(downloads) < 30
        assert home.find_files_containing(b"hf_secret") == []
        home.clear()


@pytest.mark.long
def test_active_download_is_listed_with_progress(new_home):
    with serve_hub(FakeHub(chunk_delay_seconds=0.25, stall_at=800_000)) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        home.start()
        home.call("place", model="org/tiny", engine="mlx")

        def list_active_downloads():
            items = home.call("cluster_models")["items"]
            return [entry for entry in items if entry["state"] == "downloading" and entry["on_disk_bytes"]]

        [item] = wait_until(list_active_downloads, "a download in the list")
        assert item["model"] == "org/tiny"
        assert item["progress"] == f"{100 * item['on_disk_bytes'] // item['total_bytes']} %"
        home.clear()


@pytest.mark.long
def test_invalid_or_unavailable_model_is_rejected_without_side_effects(new_home):
    with serve_hub(FakeHub()) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url, "HF_TOKEN": "hf_secret"}
        home.start()

        def assert_rejected(name, *codes, argv=("place",)):
            result = home.exo(*argv, "--", name)
            error_line, *hints = result.err.splitlines()
            assert result.code in codes, result
            assert error_line.startswith("error: ")
            assert all(hint.startswith(("hint: ", "      (")) for hint in hints)
            assert "hf_secret" not in result.err

        for name in ("..", "../../etc", "/etc/passwd", "a/../../b", "", "a\tb", "a\nb", "/a\nb", "%2e%2e", "x" * 300):
            is_missing_path = name.startswith("../") and not Path(name).exists()
            assert_rejected(name, *((3,) if is_missing_path else (2, 12)))
            assert_rejected(name, 2, 12, argv=("models", "rm"))
        for method in ("place", "remove_model"):
            with pytest.raises(UsageError, match=r"a\\x00b"):
                home.call(method, model="a\0b")
        assert hub.requests == []
        for status, code in ((401, 4), (403, 4), (404, 3)):
            hub.status = status
            assert_rejected("org/tiny", code)
        assert len(hub.requests) == 3, "permanent errors are not retried"
        assert not home.paths.models.exists() or not any(home.paths.models.iterdir())
        assert home.call("instances")["items"] == []
        home.stop()

        hub.requests.clear()
        home.environment["HF_HUB_OFFLINE"] = "1"
        home.start()
        assert home.exo("runners").code == 0
        assert_rejected("org/tiny", 5)
        assert f"offline, and org/tiny is not in {home.paths.models}" in home.exo("place", "org/tiny").err
        assert hub.requests == []
        home.clear()


@pytest.mark.long
def test_sharded_model_is_downloaded_to_both_nodes_and_serves_chats(new_home, tmp_path):
    files = {path.name: path.read_bytes() for path in write_tiny_model(tmp_path / "m", "llama", narrow=True).iterdir()}
    with serve_hub(FakeHub(files=files, chunk_delay_seconds=0.6)) as hub:
        first, second = new_home(), new_home()
        for home, options in ((first, {"name": "a"}), (second, {"name": "b", "peer": first})):
            home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
            home.start(**options)

        placement = first.exo("place", "org/tiny", "--min-nodes", 2).ok()
        assert [item["status"] for item in first.call("instances")["items"]] == ["ready"]
        percentages = [int(match) for match in re.findall(r"downloading (\d+) %", placement.err)]
        assert percentages, placement.err
        assert not re.search(r"\bn-[a-z0-9]{12}|(\w+ing), \1", placement.err), "host names, and no repeated words"
        assert first.exo("chat", "--max-tokens", 3, "--temperature", 0, "hello").ok().out
        for home in (first, second):
            path = Path(home.exo("models", "path", "org/tiny").ok().out.strip())
            assert path == home.paths.models / "org--tiny"
            assert {name: (path / name).read_bytes() for name in files} == files
            assert home.exo("models", "rm", "org/tiny").code == 11, "a placed model cannot be removed"
            assert home.exo("models", "verify", "org/tiny", "-o", "json").ok().item["damaged"] == []

        # Files deleted after placement are downloaded again on the next load.
        (first.paths.models / "org--tiny" / WEIGHTS_FILE).unlink()
        first.exo("runners", "restart", placement.out.strip()).ok()
        assert (first.paths.models / "org--tiny" / WEIGHTS_FILE).read_bytes() == files[WEIGHTS_FILE]
        assert [item["failures"] for item in first.runners()] == [0, 0]
        assert hub.served_bytes == len(files[WEIGHTS_FILE]), "other copies came from the peer"
        weights = second.paths.models / "org--tiny" / WEIGHTS_FILE
        weights.write_bytes(files[WEIGHTS_FILE][:-4] + b"bad!")
        first.exo("runners", "restart", placement.out.strip()).ok()
        incidents = first.exo("replay", "-o", "json").ok().item["incidents"]
        cause = f"{WEIGHTS_FILE} was deleted or corrupt"
        assert [(item["host"], item["cause"]) for item in incidents] == [("a", cause), ("b", cause)]

        first.clear()
        assert first.exo("models", "rm", "org/tiny").code == 0
        assert not (first.paths.models / "org--tiny").exists()


@pytest.mark.long
def test_interrupted_pull_stops_download_and_next_pull_resumes(new_home):
    with serve_hub(FakeHub(stall_at=300_000)) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        home.start()
        partial = home.paths.models / "org--tiny" / f".{WEIGHTS_FILE}.partial"
        pull = home.spawn("models", "pull", "org/tiny")
        wait_until(lambda: partial.exists() and partial.stat().st_size > 100_000, "some bytes")
        pull.process.send_signal(signal.SIGINT)
        assert pull.wait().code == -signal.SIGINT
        wait_until(
            lambda: not filter_by_argument(home.children(), "exo_cli.engine.store.hub"), "the downloader to exit"
        )
        resume_offset = partial.stat().st_size
        assert home.exo("models", "pull", "org/tiny").ok().out == f"{partial.parent}\n"
        assert hub.requested_ranges()[-1] == f"bytes={resume_offset}-"
        assert {name: (partial.parent / name).read_bytes() for name in REQUIRED_FILES} == REQUIRED_FILES
        assert home.exo("models", "fit", "smollm2", "-o", "json").ok().out
        home.clear()


@pytest.mark.long
def test_place_warns_that_the_configured_disk_is_missing(new_home, tmp_path):
    with serve_hub(FakeHub()) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url, "EXO_MODELS_DIRS": str(tmp_path / "disk")}
        home.start()
        placing = home.exo("place", "org/tiny", "--engine", "mlx", "--no-wait").ok()
        assert f"{tmp_path}/disk is missing or read-only" in placing.err
