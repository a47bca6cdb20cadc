"""A real node and a hub that is slow: a download that is cancelled, gone on with, and survives its node."""

import re
import signal
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import UsageError
from tests.e2e.cluster import called, wait_until
from tests.engine.inference.tiny_models import write_model
from tests.support.fake_hub import LARGE, NEEDED, Hub, running


def told(records):
    """What the log says of downloads."""
    events = [each["event"] for each in records]
    return [event["download_progress"] for event in events if event["type"] == "NodeDownloadProgress"]


@pytest.mark.long
def test_a_download_goes_on_where_it_was_whatever_happens(new_home):
    with running(Hub(slowness_seconds=0.25)) as hub:
        home = new_home()
        home.environment |= {"HF_ENDPOINT": hub.url, "HF_TOKEN": "hf_secret"}
        home.start()
        folder = home.paths.models / "org--tiny"
        partial = folder / f".{LARGE}.partial"

        def place():
            return home.call("place", model="org/tiny", engine="mlx")["item"]["instance_id"]

        def reaches(least):
            what = f"{least} bytes"
            return wait_until(lambda: partial.exists() and (size := partial.stat().st_size) >= least and size, what, 20)

        def fetchers():
            return called(home.children(), "exo_cli.engine.store.hub")

        first = place()
        reaches(100_000)
        home.delete(first)
        wait_until(lambda: not fetchers(), "the fetch to end", 5)
        kept = partial.stat().st_size

        place()
        reaches(kept + 100_000)
        assert hub.spans()[-1] == f"bytes={kept}-"
        [fetching] = fetchers()
        assert "hf_secret" not in " ".join(fetching.cmdline())
        home.kill()
        wait_until(lambda: not fetchers(), "the fetch to end with its node", 5)

        kept, known = partial.stat().st_size, len(home.records())
        home.start()
        wait_until(lambda: (folder / LARGE).exists(), "the model", 30)
        assert hub.spans()[-1] == f"bytes={kept}-"
        assert {name: (folder / name).read_bytes() for name in NEEDED} == NEEDED
        downloads = told(home.records())
        assert told(home.records()[known:])[0]["downloaded_bytes"] >= kept, "what is here counts from the start"
        assert {each["kind"] for each in downloads} >= {"DownloadOngoing", "DownloadPending"}
        assert len(downloads) < 30
        assert home.files_with(b"hf_secret") == []
        home.clear()


@pytest.mark.long
def test_a_download_is_listed_with_how_far_it_is(new_home):
    with running(Hub(slowness_seconds=0.25)) as hub:
        home = new_home()
        home.environment |= {"HF_ENDPOINT": hub.url}
        home.start()
        home.call("place", model="org/tiny", engine="mlx")

        def coming():
            items = home.call("cluster_models")["items"]
            return [each for each in items if each["status"] == "downloading" and each["here_bytes"]]

        [item] = wait_until(coming, "a download in the list", 20)
        assert item["model"] == "org/tiny"
        assert item["progress"] == f"{100 * item['here_bytes'] // item['total_bytes']} %"
        home.clear()


@pytest.mark.long
def test_what_cannot_be_placed_is_refused_in_one_line_and_touches_nothing(new_home):
    with running(Hub()) as hub:
        home = new_home()
        home.environment |= {"HF_ENDPOINT": hub.url, "HF_TOKEN": "hf_secret"}
        home.start()

        def refused(name, *codes, words=("place",)):
            ended = home.exo(*words, "--", name)
            first, *hints = ended.err.splitlines()
            assert ended.code in codes, ended
            assert first.startswith("error: ")
            assert all(each.startswith("hint: ") for each in hints)
            assert "hf_secret" not in ended.err

        for name in ("..", "../../etc", "/etc/passwd", "a/../../b", "", "a\tb", "a\nb", "/a\nb", "%2e%2e", "x" * 300):
            is_gone = name.startswith("../") and not Path(name).exists()
            refused(name, *((3,) if is_gone else (2, 12)))
            refused(name, 2, 12, words=("models", "rm"))
        for method in ("place", "remove_model"):
            with pytest.raises(UsageError, match=r"a\\x00b"):
                home.call(method, model="a\0b")
        assert hub.asked == []
        for status, code in ((401, 4), (403, 4), (404, 3)):
            hub.status = status
            refused("org/tiny", code)
        assert len(hub.asked) == 3, "nothing is asked twice"
        assert not home.paths.models.exists() or not any(home.paths.models.iterdir())
        assert home.call("instances")["items"] == []
        home.stop()

        hub.asked.clear()
        home.environment["HF_HUB_OFFLINE"] = "1"
        home.start()
        assert home.exo("runners").code == 0
        refused("org/tiny", 5)
        assert f"offline, and org/tiny is not in {home.paths.models}" in home.exo("place", "org/tiny").err
        assert hub.asked == []
        home.clear()


@pytest.mark.long
def test_each_node_has_a_model_that_then_answers_as_one(new_home, tmp_path):
    files = {path.name: path.read_bytes() for path in write_model(tmp_path / "m", "llama").iterdir()}
    with running(Hub(files=files, slowness_seconds=0.6)) as hub:
        first, second = new_home(), new_home()
        for home, options in ((first, {}), (second, {"peer": first})):
            home.environment["HF_ENDPOINT"] = hub.url
            home.start(**options)
        wait_until(lambda: len(first.nodes()) == len(second.nodes()) == 2, "two nodes")

        placed = first.exo("place", "org/tiny", "--min-nodes", 2, "-o", "json", seconds=90).ok()
        assert placed.item["status"] == "ready"
        parts = [int(each) for each in re.findall(r"downloading (\d+) %", placed.err)]
        assert len(set(parts)) > 1, placed.err
        assert first.exo("chat", "--max-tokens", 3, "hello", seconds=60).ok().out
        for home in (first, second):
            path = Path(home.exo("models", "path", "org/tiny").ok().out.strip())
            assert path == home.paths.models / "org--tiny"
            assert {name: (path / name).read_bytes() for name in files} == files
            assert home.exo("models", "rm", "org/tiny").code == 11, "it is placed"
            assert home.exo("models", "verify", "org/tiny", "-o", "json").ok().item["damaged"] == []

        # Files that go while it is placed are fetched again when they are to be loaded.
        (first.paths.models / "org--tiny" / LARGE).unlink()
        first.exo("runners", "restart", placed.item["instance_id"], seconds=90).ok()
        assert (first.paths.models / "org--tiny" / LARGE).read_bytes() == files[LARGE]
        assert [item["failures"] for item in first.runners()] == [0, 0]
        assert hub.served_bytes == len(files[LARGE]), "all else came from the other node"

        first.clear()
        assert first.exo("models", "rm", "org/tiny").code == 0
        assert not (first.paths.models / "org--tiny").exists()


@pytest.mark.long
def test_a_model_that_is_pulled_through_a_node_stops_and_goes_on_with_who_asked(new_home):
    with running(Hub(slowness_seconds=0.1)) as hub:
        home = new_home()
        home.environment["HF_ENDPOINT"] = hub.url
        home.start()
        partial = home.paths.models / "org--tiny" / f".{LARGE}.partial"
        pulling = home.begin("models", "pull", "org/tiny")
        wait_until(lambda: partial.exists() and partial.stat().st_size > 100_000, "some bytes", 20)
        pulling.process.send_signal(signal.SIGINT)
        assert pulling.wait(5).code == -signal.SIGINT
        wait_until(lambda: not called(home.children(), "exo_cli.engine.store.hub"), "the fetch to end", 5)
        kept = partial.stat().st_size
        assert home.exo("models", "pull", "org/tiny").ok().out == f"{partial.parent}\n"
        assert hub.spans()[-1] == f"bytes={kept}-"
        assert {name: (partial.parent / name).read_bytes() for name in NEEDED} == NEEDED
        assert home.exo("models", "fit", "smollm2", "-o", "json").ok().out
        home.clear()
