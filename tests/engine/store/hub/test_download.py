"""Fetching from a hub that misbehaves: after each fault, the exact bytes on disk, or one line that says why not."""

import errno
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from random import Random

import pytest

from exo_cli.engine.core import errors
from exo_cli.engine.core.models.weight_files import FileSelection
from exo_cli.engine.store.files import FULL_MODEL, MANIFEST, missing_files
from exo_cli.engine.store.hub import download
from exo_cli.engine.store.hub.download import fetch_card_metadata, fetch_manifest, search_models
from exo_cli.engine.store.hub.http import HubEndpoint, RetryPolicy
from exo_cli.engine.store.manifest import read_manifest, runnable_layers
from tests.support.fake_hub import (
    CONFIG,
    CUT,
    CUT_CONFIG,
    FILES,
    LARGE,
    NEEDED,
    WEIGHTS,
    Hub,
    cut_files,
    running,
    safetensors,
)

QUICK = RetryPolicy(max_attempts=3, initial_backoff_seconds=0.001)
# Only for a hub that falls silent: a busy machine may do so too, for less than this.
HASTY = replace(QUICK, stall_seconds=0.25, slow_seconds=0.25, slow_bytes=1000)
TOKEN = "hf_secret"


class Fetch:
    """Fetches from a hub into a folder, and what was said meanwhile."""

    def __init__(self, hub, folder):
        self.hub, self.folder = hub, folder
        self.seen, self.notes = [], []

    def __call__(self, name="org/tiny", copies=(), patience=QUICK, need=FULL_MODEL):
        endpoint = HubEndpoint(self.hub.url, TOKEN, patience, self.notes.append)
        say = lambda here, total: self.seen.append((here, total))  # noqa: E731
        download.download_model(endpoint, name, self.folder, list(copies), say, need)

    def files(self):
        return {path.name: path.read_bytes() for path in self.folder.iterdir() if not path.name.startswith(".")}

    def partial(self):
        found = self.folder / f".{LARGE}.partial"
        return found.read_bytes() if found.exists() else None

    def begin(self, partial):
        """What a fetch that was cut short among the weights left."""
        self.folder.mkdir()
        fetch_manifest(HubEndpoint(self.hub.url, None, QUICK, print), "org/tiny").write(self.folder)
        for name in NEEDED.keys() - {LARGE}:
            (self.folder / name).write_bytes(NEEDED[name])
        (self.folder / f".{LARGE}.partial").write_bytes(partial)
        self.hub.asked.clear()


def patience_for(fault):
    return HASTY if fault.keys() & {"stalls", "trickles"} else QUICK


@pytest.fixture
def hub():
    with running(Hub()) as hub:
        yield hub


@pytest.fixture
def fetch(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(download, "_PROGRESS_INTERVAL_SECONDS", 0.0)
    return Fetch(hub, tmp_path / "org--tiny")


def test_what_a_runner_needs_and_no_more(hub, fetch):
    fetch()
    assert fetch.files() == NEEDED
    assert {path.name for path in fetch.folder.iterdir()} == {*NEEDED, MANIFEST, ".lock"}
    total = sum(map(len, NEEDED.values()))
    assert fetch.seen == sorted(set(fetch.seen))
    assert (fetch.seen[0], fetch.seen[-1]) == ((0, total), (total, total))
    assert {asked.token for asked in hub.asked} == {f"Bearer {TOKEN}"}
    assert missing_files(fetch.folder) == []
    hub.asked.clear()
    fetch()
    assert hub.asked == []


def test_code_comes_only_where_it_is_needed(hub, fetch):
    fetch()
    hub.asked.clear()
    fetch(need=FileSelection(code=True))
    assert [asked.file for asked in hub.asked] == ["modeling_evil.py"]
    assert fetch.files() == {**NEEDED, "modeling_evil.py": FILES["modeling_evil.py"]}


def test_of_a_shard_only_the_files_with_its_layers_come(hub, fetch):
    hub.files = CUT
    fetch(need=FileSelection(range(2, 3)))
    assert fetch.files() == cut_files(2)
    total = sum(map(len, cut_files(2).values()))
    assert (fetch.seen, fetch.seen[-1]) == (sorted(set(fetch.seen)), (total, total))
    assert runnable_layers(fetch.folder) == ((2, 3),)
    assert missing_files(fetch.folder, FileSelection(range(2, 3))) == []
    assert missing_files(fetch.folder) == ["model-1.safetensors", "model-3.safetensors"]

    hub.asked.clear()
    fetch(need=FileSelection(range(2)))
    assert {asked.file for asked in hub.asked} == {"model-1.safetensors", "model-3.safetensors"}
    assert (fetch.files(), missing_files(fetch.folder)) == (CUT, [])


@pytest.mark.parametrize(
    "change",
    [{"model_type": "no_family"}, {"quantization_config": {"quant_method": "awq"}}, {"model_file": "evil.py"}],
    ids=lambda change: next(iter(change)),
)
def test_where_names_do_not_tell_the_layer_all_files_come(hub, fetch, change):
    hub.files = CUT | {"config.json": json.dumps(CUT_CONFIG | change).encode()}
    fetch(need=FileSelection(range(2, 3)))
    assert fetch.files() == hub.files


@pytest.mark.parametrize(
    ("partial", "ranges", "spans"),
    [
        (WEIGHTS[:500_000], "honoured", ["bytes=500000-"]),
        (WEIGHTS, "honoured", []),
        (WEIGHTS[:1000], "ignored", ["bytes=1000-"]),
        (WEIGHTS[:1000], "refused", ["bytes=1000-", None]),
        (WEIGHTS + b"more", "honoured", [None]),
        (b"z" * len(WEIGHTS), "honoured", [None]),
        (b"z" * 1000, "honoured", ["bytes=1000-", None]),
    ],
    ids=["good", "whole", "range ignored", "416", "longer", "same size", "other bytes"],
)
def test_what_is_there_is_gone_on_with_or_begun_anew(hub, fetch, partial, ranges, spans):
    fetch.begin(partial)
    hub.ranges = ranges
    fetch()
    assert fetch.files() == NEEDED
    assert hub.spans() == spans
    assert not [asked for asked in hub.asked if "/api/" in asked.path], "the manifest says it"
    small = sum(map(len, NEEDED.values())) - len(WEIGHTS)
    assert fetch.seen[0][0] == min(small + len(partial), small + len(WEIGHTS)), "right from the start"
    assert fetch.seen == sorted(set(fetch.seen))


@pytest.mark.parametrize(
    "fault",
    [
        {"closes": len(WEIGHTS) * 97 // 100},
        {"stalls": len(WEIGHTS) * 97 // 100},
        {"trickles": len(WEIGHTS) // 2},
        {"closes_by": Random(7)},
        {"closes_by": Random(8), "at_once": 1},
        {"fails": [429, 503, 502, 500]},
        {"wrong": 1},
        {"elsewhere": True},
        {"elsewhere": True, "closes": 70_000},
        {"etag": 'W/"{}"'},
        {"etag": '"{}-gzip"'},
        {"etag": '"1234-5"'},
        {"lists_sizes": False},
        {"lists_sizes": False, "etag": '"1234-5"'},
    ],
    ids=lambda fault: " ".join(f"{name}={value}" for name, value in fault.items() if name != "closes_by") or "random",
)
def test_faults_that_pass(hub, fetch, fault):
    for name, value in fault.items():
        setattr(hub, name, value)
    fetch(patience=replace(patience_for(fault), tries=10))
    assert fetch.files() == NEEDED
    assert fetch.partial() is None
    assert fetch.seen == sorted(set(fetch.seen))


def test_the_token_goes_to_the_endpoint_alone(hub, fetch):
    hub.elsewhere = True
    fetch()
    assert {asked.token for asked in hub.asked if "localhost" in asked.host} == {None}
    assert {asked.token for asked in hub.asked if "localhost" not in asked.host} == {f"Bearer {TOKEN}"}


@pytest.mark.parametrize(
    ("fault", "kind", "said", "kept"),
    [
        ({"closes": 1000, "times": 9}, errors.UnavailableError, r"closed at 1000 of \d+ bytes", 1000),
        ({"stalls": 1000, "times": 9}, errors.UnavailableError, "sends nothing", 1000),
        ({"fails": [503] * 9}, errors.UnavailableError, "answers 503", 0),
        ({"fails": [403]}, errors.AuthError, "access to org/tiny is not granted", 0),
        ({"fails": [401]}, errors.AuthError, "this node's token may not see it", 0),
        ({"wrong": 2}, errors.FailedError, f"{LARGE} is not what its hash says, twice", None),
        ({"longer": b"x"}, errors.FailedError, "is another file on the hub than the one that it lists, twice", None),
        ({"etag": '"' + "0" * 64 + '"'}, errors.FailedError, "is another file on the hub", None),
    ],
    ids=["closes", "stalls", "503", "403", "401", "damaged", "longer", "etag"],
)
def test_faults_that_stay(hub, fetch, fault, kind, said, kept):
    for name, value in fault.items():
        setattr(hub, name, value)
    with pytest.raises(errors.ExoError, match=said) as caught:
        fetch(patience=patience_for(fault))
    assert type(caught.value) is kind
    assert caught.value.details["permanent"] is (kind is not errors.UnavailableError)
    assert "\n" not in caught.value.message
    assert LARGE not in fetch.files()
    assert fetch.partial() == (None if kept is None else WEIGHTS[:kept])
    assert len(hub.spans()) == {errors.AuthError: 1, errors.FailedError: 2}.get(kind, 3), "asked no more than that"
    everything = [caught.value.message, *caught.value.hints, *fetch.notes, *map(str, caught.value.details.values())]
    assert TOKEN not in "".join(everything)


@pytest.mark.parametrize(
    "headers",
    [
        {"Retry-After": "1000"},
        {"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"},
        {"RateLimit": '"api";r=0;t=1000'},
        {"Retry-After": "soon", "RateLimit": '"api";r=0;t=1000'},
    ],
)
def test_the_hub_is_left_alone_as_long_as_it_asks_within_reason(hub, fetch, headers):
    hub.fails, hub.headers = [429], headers
    fetch(patience=replace(QUICK, max_retry_after_seconds=0.1))
    assert fetch.files() == NEEDED
    assert re.fullmatch(r"org/tiny: 127.0.0.1:\d+ answers 429; tries again in 0.1 s", *fetch.notes)


def test_no_room_is_said_before_the_fetch(hub, fetch, monkeypatch):
    free = shutil.disk_usage(fetch.folder.parent)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: free)
    with pytest.raises(
        errors.FailedError, match=r"no room for org/tiny in .*: needs \d+ bytes more, 1000 are free"
    ) as no:
        fetch()
    assert (no.value.code, no.value.details["permanent"]) == ("no_space", True)
    assert hub.spans() == []


def test_a_commit_is_kept_until_another_is_asked_for(hub, fetch):
    fetch.begin(WEIGHTS[:1000])
    hub.files = {**FILES, "config.json": b"{}", "tokenizer.json": b"[]"}
    fetch()
    assert fetch.files() == NEEDED, "what was begun"
    hub.commit = "d" * 40
    hub.asked.clear()
    fetch(f"org/tiny@{hub.commit}")
    assert fetch.files() == {**NEEDED, "config.json": b"{}", "tokenizer.json": b"[]"}
    assert hub.spans() == [], "the same weights are not fetched again"
    assert read_manifest(fetch.folder).commit == hub.commit


def test_weights_of_another_commit_go(hub, fetch):
    fetch()
    parts = {f"model-0000{at}-of-00002.safetensors": safetensors(100, at) for at in (1, 2)}
    index = {"weight_map": {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}}
    new = {**parts, "model.safetensors.index.json": str(index).replace("'", '"').encode()}
    hub.files, hub.commit = {**FILES, **new}, "d" * 40
    fetch(f"org/tiny@{hub.commit}")
    assert fetch.files() == {**{name: text for name, text in NEEDED.items() if name != LARGE}, **new}


def test_what_another_folder_has_is_not_fetched(hub, fetch, tmp_path):
    other = tmp_path / "elsewhere"
    other.mkdir()
    (other / LARGE).write_bytes(WEIGHTS)
    (other / "tokenizer.json").write_bytes(b"[]")
    fetch(copies=[tmp_path / "nowhere", other])
    assert fetch.files() == NEEDED
    assert hub.spans() == []


def test_files_that_somebody_copied_stay_if_they_are_right(hub, fetch):
    fetch.folder.mkdir()
    (fetch.folder / LARGE).write_bytes(WEIGHTS)
    (fetch.folder / "tokenizer.json").write_bytes(b"[]")
    fetch()
    assert fetch.files() == NEEDED
    assert hub.spans() == []


def test_nothing_is_written_through_links(hub, fetch, tmp_path):
    (tmp_path / "precious").write_bytes(b"precious")
    (tmp_path / "outside").mkdir()
    fetch.folder.symlink_to(tmp_path / "outside")
    with pytest.raises(errors.FailedError, match="is a link"):
        fetch()
    fetch.folder.unlink()
    fetch.begin(b"")
    for name in (f".{LARGE}.partial", ".lock"):
        (fetch.folder / name).unlink()
        (fetch.folder / name).symlink_to(tmp_path / "precious")
        with pytest.raises(OSError, match="symbolic links") as caught:
            fetch()
        assert caught.value.errno == errno.ELOOP
        (fetch.folder / name).unlink()
    (fetch.folder / "config.json").unlink()
    (fetch.folder / "config.json").symlink_to(tmp_path / "precious")
    fetch()
    assert fetch.files() == NEEDED
    assert (tmp_path / "precious").read_bytes() == b"precious"
    assert not any((tmp_path / "outside").iterdir())


def test_a_card_needs_no_weights(hub):
    hub.fails = [500] * 99
    wanted = fetch_card_metadata(HubEndpoint(hub.url, None, QUICK, print), "org/tiny")
    assert wanted == {"config": CONFIG, "weight_bytes": len(WEIGHTS), "commit": hub.commit, "own_code": False}
    assert hub.spans() == []


@pytest.mark.parametrize(
    ("files", "said"),
    [
        ({"config.json": b"{}", "pytorch_model.bin": b"x"}, "no weights as safetensors"),
        ({"config.json": b"{}", "consolidated.safetensors": b"x"}, "no weights as safetensors"),
        ({LARGE: b"x"}, "no weights as safetensors"),
        ({**FILES, "model.safetensors.index.json": b'{"weight_map": {"a": "gone.safetensors"}}'}, "lacks gone"),
        ({**FILES, "model.safetensors.index.json": b'{"weight_map": {"a": "../x.safetensors"}}'}, "elsewhere"),
        ({**FILES, "model.safetensors.index.json": b"{}"}, "names no files"),
        ({**FILES, "config.json": b"<html>"}, r"config.json is no JSON"),
    ],
)
def test_repositories_that_cannot_be_run(hub, files, said):
    hub.files = files
    with pytest.raises(errors.ExoError, match=said) as caught:
        fetch_card_metadata(HubEndpoint(hub.url, None, QUICK, print), "org/tiny")
    assert caught.value.details["permanent"] is True


@pytest.mark.parametrize(
    ("status", "kind", "said"),
    [
        (401, errors.AuthError, "does not exist on the hub, or needs a token"),
        (403, errors.AuthError, "access to org/tiny is not granted"),
        (404, errors.NotFoundError, "there is no org/tiny on the hub"),
        (418, errors.FailedError, "answers 418"),
        (429, errors.UnavailableError, "answers 429"),
        (500, errors.UnavailableError, "answers 500"),
    ],
)
def test_refusals(hub, status, kind, said):
    hub.status = status
    with pytest.raises(errors.ExoError, match=said) as caught:
        fetch_card_metadata(HubEndpoint(hub.url, None, QUICK, lambda _: None), "org/tiny")
    assert type(caught.value) is kind
    assert caught.value.hints or status == 418
    assert len(hub.asked) == (QUICK.max_attempts if kind is errors.UnavailableError else 1)


@pytest.mark.parametrize(
    ("address", "token"),
    [
        ("huggingface.co", None),
        ("ftp://x", None),
        ("http://", None),
        ("http://x:y", None),
        ("https://me:secret@mirror", None),
        ("http://x", "sec\nret"),
        ("http://x", "sec ret"),
        ("http://x", "secrét"),
    ],
)
def test_settings_that_cannot_be_used(address, token):
    with pytest.raises(errors.UsageError, match=r"HF_ENDPOINT|the token") as caught:
        HubEndpoint(address, token, QUICK, print)
    assert "sec" not in caught.value.message


# The process ---------------------------------------------------------------------------------------------------------


def start(hub, folder, *before, stdout=subprocess.DEVNULL):
    """The hub process, as the node starts it; `before` may be a program that starts it in a world of its own."""
    command = [*before, sys.executable, "-P", "-m", "exo_cli.engine.store.hub", "files", "org/tiny", "all", str(folder)]
    environment = os.environ | {"HF_ENDPOINT": hub.url}
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=stdout, env=environment)


def last_word(process):
    """What the process says in the end."""
    with process:
        return json.loads(list(process.stdout)[-1])


def test_a_disk_that_takes_no_more_is_for_people_and_what_has_come_stays(hub, fetch):
    limit = ("sh", "-c", 'ulimit -f 1000 && exec "$@"', "sh")
    error = last_word(start(hub, fetch.folder, *limit, stdout=subprocess.PIPE))["error"]
    assert re.fullmatch(r"no room for org/tiny in /.*: File too large", error["message"])
    assert (error["code"], error["details"]["permanent"]) == ("no_space", True)
    assert fetch.partial() == WEIGHTS[: 1000 * 512]
    assert len(hub.spans()) == 1
    fetch()
    assert fetch.files() == NEEDED
    assert hub.spans()[1:] == ["bytes=512000-"]


SMALL_DISK = """
mount -t tmpfs -o size=$1 none "$2" || exit 99
(until [ -s "$2/.model.safetensors.partial" ]; do sleep 0.01; done; cat /dev/zero >"$2/other") 2>/dev/null &
shift 2
"$@"
kill $! 2>/dev/null
"""


@pytest.mark.system
@pytest.mark.parametrize(("size", "said"), [("600k", r"needs \d+ bytes more, \d+ are free"), ("4m", "No space left.*")])
def test_a_full_disk(hub, fetch, size, said):
    hub.slowness_seconds = 0.1
    fetch.folder.mkdir()
    own_world = ("unshare", "--map-root-user", "--mount", "sh", "-c", SMALL_DISK, "sh", size, str(fetch.folder))
    with start(hub, fetch.folder, *own_world, stdout=subprocess.PIPE) as process:
        lines = list(process.stdout)
    if not lines:
        pytest.skip("not run: needs a machine that lets us mount a disk of our own")
    error = json.loads(lines[-1])["error"]
    assert re.fullmatch(f"no room for org/tiny in /.*: {said}", error["message"])
    assert (error["code"], error["details"]["permanent"]) == ("no_space", True)
    assert len(hub.spans()) == (size == "4m"), "nothing is tried again"


@pytest.mark.parametrize(("kills", "places"), [(4, 0), pytest.param(100, 10, marks=pytest.mark.long)])
def test_a_killed_fetch_leaves_no_wrong_file_and_is_gone_on_with(hub, fetch, kills, places):
    dice = random.Random(kills)
    hub.slowness_seconds = 0.002

    def steps():
        return len(hub.asked) + hub.served_bytes // (1 << 16)

    whole = 0
    while kills or not whole:
        with start(hub, fetch.folder) as process:
            last = steps() + dice.randint(1, 22)
            while process.poll() is None and (not kills or steps() < last):
                time.sleep(0.001)
            if process.returncode is None:
                time.sleep(dice.uniform(0, 0.005))
                process.kill()
                kills -= 1
        if process.returncode == 0:
            assert fetch.files() == NEEDED
            whole += 1
            shutil.rmtree(fetch.folder)
        else:
            assert process.returncode == -signal.SIGKILL
            assert fetch.files().items() <= NEEDED.items()
    assert len(set(hub.spans())) > places, "gone on with from that many places"


def test_it_ends_with_its_parent(hub, fetch):
    hub.stalls = 1000
    with start(hub, fetch.folder) as process:
        while not hub.served_bytes:
            assert process.poll() is None
        process.stdin.close()
        assert process.wait(5) == 1


def test_a_question_imports_little():
    """Each of these would take half a second of every look-up."""
    code = "import sys, exo_cli.engine.store.hub; print({'pydantic', 'trio'} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "set()\n"


def test_a_search_believes_nothing():
    tensors = {"parameters": {"BF16": 10, "U32": 100, "odd": 1}, "total": 111}
    answer = [
        {"id": "org/a", "downloads": 7, "gated": "auto", "safetensors": tensors},
        {"id": "org/b", "downloads": "many", "safetensors": {"parameters": {"F32": "x"}}},
    ]
    with running(Hub(found=answer)) as hub:
        endpoint = HubEndpoint(hub.url, None, QUICK, print)
        assert search_models(endpoint, "qwen3 8b&limit=9 %2e")["models"] == [
            {"repository": "org/a", "bytes": 421, "downloads": 7, "gated": True},
            {"repository": "org/b", "bytes": None, "downloads": None, "gated": False},
        ]
        assert "filter=mlx&search=qwen3%208b%20limit%209%202e&sort" in hub.asked[0].path
        for nonsense in (None, {"error": "no"}, [{"name": "a"}], ["a"]):
            hub.found = nonsense
            with pytest.raises(errors.BadDataError, match="has no search"):
                search_models(endpoint, "a")
