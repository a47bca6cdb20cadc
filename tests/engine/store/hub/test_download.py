"""Downloads from a faulty hub produce either the exact files or a one-line error."""

import errno
import json
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from random import Random

import huggingface_hub
import pytest

from exo_cli.engine.core import errors
from exo_cli.engine.core.errors import AuthError
from exo_cli.engine.core.models.weight_files import FileSelection
from exo_cli.engine.store.files import FULL_MODEL, MANIFEST, missing_files
from exo_cli.engine.store.hub import download
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.metadata import fetch_card_metadata, fetch_manifest, search_models
from exo_cli.engine.store.hub.retry import RetryPolicy
from exo_cli.engine.store.manifest import is_intact, read_manifest, runnable_layers
from tests.support import hub_fork_server
from tests.support.fake_hub import (
    CONFIG,
    FILES,
    REQUIRED_FILES,
    SHARDED_CONFIG,
    SHARDED_FILES,
    WEIGHTS,
    WEIGHTS_FILE,
    FakeHub,
    make_safetensors,
    select_sharded_files,
    serve_hub,
)

FAST_RETRIES = RetryPolicy(max_attempts=3, initial_backoff_seconds=0.001)
# Used only for stall faults. Long enough to tolerate pauses on a loaded machine.
SHORT_TIMEOUTS = replace(FAST_RETRIES, stall_seconds=0.25, slow_seconds=0.25, slow_bytes=1000)
TOKEN = "hf_secret"
OTHER_TOKENIZER = REQUIRED_FILES["tokenizer.json"].replace(b'"a"', b'"b"')


class Downloader:
    """Downloads from the fake hub into a directory, recording progress and log messages."""

    def __init__(self, hub, folder):
        self.hub, self.folder = hub, folder
        self.progress, self.notes = [], []

    def __call__(self, name="org/tiny", copies=(), retry_policy=FAST_RETRIES, selection=FULL_MODEL):
        endpoint = HubEndpoint(self.hub.url, TOKEN, retry_policy, self.notes.append)
        on_progress = lambda done, total: self.progress.append((done, total))  # noqa: E731
        download.download_model(endpoint, name, self.folder, list(copies), on_progress, selection)

    def files(self):
        return {path.name: path.read_bytes() for path in self.folder.iterdir() if not path.name.startswith(".")}

    def partial(self):
        path = self.folder / f".{WEIGHTS_FILE}.partial"
        return path.read_bytes() if path.exists() else None

    def write_partial(self, partial):
        """Create the files left by a download interrupted partway through the weights."""
        self.folder.mkdir()
        fetch_manifest(HubEndpoint(self.hub.url, None, FAST_RETRIES, print), "org/tiny").write(self.folder)
        for name in REQUIRED_FILES.keys() - {WEIGHTS_FILE}:
            (self.folder / name).write_bytes(REQUIRED_FILES[name])
        (self.folder / f".{WEIGHTS_FILE}.partial").write_bytes(partial)
        self.hub.requests.clear()


def select_retry_policy(fault):
    return SHORT_TIMEOUTS if fault.keys() & {"stall_at", "trickle_at"} else FAST_RETRIES


@pytest.fixture
def hub():
    with serve_hub(FakeHub()) as hub:
        yield hub


@pytest.fixture
def fetch(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(download, "_PROGRESS_INTERVAL_SECONDS", 0.0)
    # The fake hub needs no CA certificates, which are slow to load.
    monkeypatch.setenv("SSL_CERT_FILE", "")
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    yield Downloader(hub, tmp_path / "org--tiny")
    huggingface_hub.close_session()  # A later test may need the certificates.


def test_download_fetches_only_required_files(hub, fetch):
    fetch()
    assert fetch.files() == REQUIRED_FILES
    records = {f".{name}.sha256" for name in REQUIRED_FILES}
    assert {path.name for path in fetch.folder.iterdir()} == {*REQUIRED_FILES, *records, MANIFEST, ".lock"}
    total = sum(map(len, REQUIRED_FILES.values()))
    assert fetch.progress == sorted(set(fetch.progress))
    assert (fetch.progress[0], fetch.progress[-1]) == ((0, total), (total, total))
    assert {request.token for request in hub.requests} == {f"Bearer {TOKEN}"}
    assert missing_files(fetch.folder) == []
    hub.requests.clear()
    fetch()
    assert hub.requests == []


def test_remote_code_is_downloaded_only_on_request(hub, fetch):
    fetch()
    hub.requests.clear()
    fetch(selection=FileSelection(code=True))
    assert [request.file for request in hub.requests] == ["modeling_evil.py"]
    assert fetch.files() == {**REQUIRED_FILES, "modeling_evil.py": FILES["modeling_evil.py"]}


def test_shard_downloads_only_files_with_its_layers(hub, fetch):
    hub.files = SHARDED_FILES
    fetch(selection=FileSelection(range(2, 3)))
    assert fetch.files() == select_sharded_files(2)
    total = sum(map(len, select_sharded_files(2).values()))
    assert (fetch.progress, fetch.progress[-1]) == (sorted(set(fetch.progress)), (total, total))
    assert runnable_layers(fetch.folder) == ((2, 3),)
    assert missing_files(fetch.folder, FileSelection(range(2, 3))) == []
    assert missing_files(fetch.folder) == ["model-1.safetensors", "model-3.safetensors"]

    hub.requests.clear()
    fetch(selection=FileSelection(range(2)))
    assert {request.file for request in hub.requests} == {"model-1.safetensors", "model-3.safetensors"}
    assert (fetch.files(), missing_files(fetch.folder)) == (SHARDED_FILES, [])


@pytest.mark.parametrize(
    "change",
    [{"model_type": "no_family"}, {"quantization_config": {"quant_method": "awq"}}, {"model_file": "evil.py"}],
    ids=lambda change: next(iter(change)),
)
def test_unknown_layer_mapping_downloads_all_files(hub, fetch, change):
    hub.files = SHARDED_FILES | {"config.json": json.dumps(SHARDED_CONFIG | change).encode()}
    fetch(selection=FileSelection(range(2, 3)))
    assert fetch.files() == hub.files


@pytest.mark.parametrize(
    ("partial", "ranges", "spans"),
    [
        (WEIGHTS[:500_000], "honored", ["bytes=500000-"]),
        (WEIGHTS, "honored", []),
        (WEIGHTS[:1000], "ignored", ["bytes=1000-"]),
        (WEIGHTS[:1000], "refused", ["bytes=1000-", None]),
        (WEIGHTS + b"more", "honored", [None]),
        (b"z" * len(WEIGHTS), "honored", [None]),
        (b"z" * 1000, "honored", ["bytes=1000-", None]),
    ],
    ids=["good", "whole", "range ignored", "416", "longer", "same size", "other bytes"],
)
def test_partial_download_is_resumed_or_restarted(hub, fetch, partial, ranges, spans):
    fetch.write_partial(partial)
    hub.ranges = ranges
    fetch()
    assert fetch.files() == REQUIRED_FILES
    assert hub.requested_ranges() == spans
    assert not [request for request in hub.requests if "/api/" in request.path], "the manifest already lists the files"
    small = sum(map(len, REQUIRED_FILES.values())) - len(WEIGHTS)
    assert fetch.progress[0][0] == min(small + len(partial), small + len(WEIGHTS)), "resumed bytes count"
    assert fetch.progress == sorted(set(fetch.progress))


@pytest.mark.long
@pytest.mark.parametrize(
    "fault",
    [
        {"close_at": len(WEIGHTS) * 97 // 100},
        {"stall_at": len(WEIGHTS) * 97 // 100},
        {"trickle_at": len(WEIGHTS) // 2},
        {"close_rng": Random(7)},
        {"close_rng": Random(8), "max_concurrent": 1},
        {"error_statuses": [429, 503, 502, 500]},
        {"corrupt_count": 1},
        {"redirect": True},
        {"redirect": True, "close_at": 70_000},
        {"etag": 'W/"{}"'},
        {"etag": '"{}-gzip"'},
        {"etag": '"1234-5"'},
        {"lists_sizes": False},
        {"lists_sizes": False, "etag": '"' + "e" * 32 + '-12"'},  # S3's multipart form
        {"gzips_json": True},
        {"gzips_json": True, "lists_sizes": False},
        {"lists_sizes": False, "etag": '"1234-5"'},
    ],
    ids=lambda fault: " ".join(f"{name}={value}" for name, value in fault.items() if name != "close_rng") or "random",
)
def test_download_recovers_from_transient_faults(hub, fetch, fault):
    for name, value in fault.items():
        assert hasattr(hub, name)
        setattr(hub, name, value)
    fetch(retry_policy=replace(select_retry_policy(fault), max_attempts=10))
    assert fetch.files() == REQUIRED_FILES
    assert fetch.partial() is None
    assert all(is_intact(fetch.folder / file, read_manifest(fetch.folder).hashes[file]) for file in REQUIRED_FILES)
    assert fetch.progress == sorted(set(fetch.progress))


def test_computed_hashes_keep_other_shards_in_manifest(hub, fetch):
    hub.files, hub.lists_sizes = SHARDED_FILES, False
    fetch(selection=FileSelection(range(2, 3)))
    manifest = read_manifest(fetch.folder)
    assert manifest.files.keys() == SHARDED_FILES.keys()
    assert set(filter(manifest.is_peer_verifiable, manifest.files)) == select_sharded_files(2).keys()


@pytest.mark.parametrize("file", ["config.json", "tokenizer.json", "tokenizer_config.json"])
def test_broken_config_or_tokenizer_fails_before_weights(hub, fetch, file):
    hub.files[file] = b"[]"
    for _ in range(2):
        with pytest.raises(errors.BadDataError, match=f"weights were not downloaded: .*{file}"):
            fetch()
    assert hub.requested_ranges() == []


def test_token_is_not_sent_to_redirect_host(hub, fetch):
    hub.redirect = True
    fetch()
    assert {request.token for request in hub.requests if "localhost" in request.host} == {None}
    assert {request.token for request in hub.requests if "localhost" not in request.host} == {f"Bearer {TOKEN}"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "error_type", "message", "kept_bytes"),
    [
        ({"close_at": 1000, "fault_count": 9}, errors.UnavailableError, r"closed at 1000 of \d+ bytes", 1000),
        ({"stall_at": 1000, "fault_count": 9}, errors.UnavailableError, "timed out", 1000),
        ({"error_statuses": [503] * 9}, errors.UnavailableError, "returned HTTP 503", 0),
        ({"error_statuses": [403]}, errors.AuthError, "access to org/tiny is denied", 0),
        ({"error_statuses": [401]}, errors.AuthError, "this node's token cannot access it", 0),
        (
            {"corrupt_count": 2},
            errors.FailedError,
            rf"{WEIGHTS_FILE} failed checksum verification \(2 attempts\)",
            None,
        ),
        ({"extra_bytes": b"x"}, errors.FailedError, r"does not match the hub's file list \(2 attempts\)", None),
        ({"etag": '"' + "0" * 64 + '"'}, errors.FailedError, "does not match the hub's file list", None),
    ],
    ids=["close_at", "stall_at", "503", "403", "401", "damaged", "longer", "etag"],
)
def test_persistent_faults_fail_with_one_line_error(hub, fetch, fault, error_type, message, kept_bytes):
    for name, value in fault.items():
        assert hasattr(hub, name)
        setattr(hub, name, value)
    with pytest.raises(errors.ExoError, match=message) as caught:
        fetch(retry_policy=select_retry_policy(fault))
    assert type(caught.value) is error_type
    assert caught.value.details["permanent"] is (error_type is not errors.UnavailableError)
    assert "\n" not in caught.value.message
    assert WEIGHTS_FILE not in fetch.files()
    assert fetch.partial() == (None if kept_bytes is None else WEIGHTS[:kept_bytes])
    assert len(hub.requested_ranges()) == {errors.AuthError: 1, errors.FailedError: 2}.get(error_type, 3), (
        "wrong number of attempts"
    )
    messages = [caught.value.message, *caught.value.hints, *fetch.notes, *map(str, caught.value.details.values())]
    assert TOKEN not in "".join(messages)


@pytest.mark.parametrize(
    "headers",
    [
        {"Retry-After": "1000"},
        {"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"},
        {"RateLimit": '"api";r=0;t=1000'},
        {"Retry-After": "soon", "RateLimit": '"api";r=0;t=1000'},
    ],
)
def test_retry_after_is_honored_up_to_limit(hub, fetch, headers):
    hub.error_statuses, hub.headers = [429], headers
    fetch(retry_policy=replace(FAST_RETRIES, max_retry_after_seconds=0.1))
    assert fetch.files() == REQUIRED_FILES
    assert re.fullmatch(r"org/tiny: 127.0.0.1:\d+ returned HTTP 429; retrying in 0.1 s", *fetch.notes)


def test_server_error_does_not_wait_for_the_rate_limit_window(hub, fetch):
    hub.error_statuses, hub.headers = [500], {"RateLimit": '"api";r=499;t=264'}
    fetch(retry_policy=replace(FAST_RETRIES, max_retry_after_seconds=2))
    assert re.fullmatch(r".* returned HTTP 500; retrying in 0\.\d+ s", *fetch.notes)


def test_auth_hint_names_a_program_that_exists_although_hf_is_not_on_the_path(hub, fetch, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    hub.error_statuses = [401]
    with pytest.raises(AuthError) as caught:
        fetch()
    program, *arguments = shlex.split(caught.value.hints[0])
    assert shutil.which(program)
    assert arguments[:2] == ["auth", "whoami"]


@pytest.mark.parametrize("downloaded_bytes", [93, 100])
def test_stall_near_the_end_is_not_progress(downloaded_bytes):
    progress = download.ProgressTracker(100, {WEIGHTS_FILE: downloaded_bytes}, lambda *_: None)
    assert not progress.has_advanced(downloaded_bytes)


def test_disk_space_is_checked_before_download(hub, fetch, monkeypatch):
    free = shutil.disk_usage(fetch.folder.parent)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: free)
    with pytest.raises(
        errors.FailedError, match=r"not enough disk space for org/tiny in .*: needs [\d.]+ \w+, 1000 B available"
    ) as caught:
        fetch()
    assert (caught.value.code, caught.value.details["permanent"]) == ("no_space", True)
    assert hub.requested_ranges() == []


def test_commit_stays_pinned_until_another_is_requested(hub, fetch):
    fetch.write_partial(WEIGHTS[:1000])
    hub.files = {**FILES, "config.json": b"{}", "tokenizer.json": OTHER_TOKENIZER}
    fetch()
    assert fetch.files() == REQUIRED_FILES, "the original commit is resumed"
    hub.commit = "d" * 40
    hub.requests.clear()
    fetch(f"org/tiny@{hub.commit}")
    assert fetch.files() == {**REQUIRED_FILES, "config.json": b"{}", "tokenizer.json": OTHER_TOKENIZER}
    assert hub.requested_ranges() == [], "the same weights are not fetched again"
    assert read_manifest(fetch.folder).commit == hub.commit


def test_weights_from_previous_commit_are_deleted(hub, fetch):
    fetch()
    parts = {f"model-0000{number}-of-00002.safetensors": make_safetensors(100, number) for number in (1, 2)}
    index = {"weight_map": {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}}
    new = {**parts, "model.safetensors.index.json": str(index).replace("'", '"').encode()}
    hub.files, hub.commit = {**FILES, **new}, "d" * 40
    fetch(f"org/tiny@{hub.commit}")
    assert fetch.files() == {**{name: text for name, text in REQUIRED_FILES.items() if name != WEIGHTS_FILE}, **new}


def test_files_in_other_directories_are_reused(hub, fetch, tmp_path):
    other = tmp_path / "elsewhere"
    other.mkdir()
    (other / WEIGHTS_FILE).write_bytes(WEIGHTS)
    (other / "tokenizer.json").write_bytes(OTHER_TOKENIZER)
    fetch(copies=[tmp_path / "nowhere", other])
    assert fetch.files() == REQUIRED_FILES
    assert hub.requested_ranges() == []


def test_manually_copied_files_are_kept_if_valid(hub, fetch):
    fetch.folder.mkdir()
    (fetch.folder / WEIGHTS_FILE).write_bytes(WEIGHTS)
    (fetch.folder / "tokenizer.json").write_bytes(OTHER_TOKENIZER)
    with pytest.raises(FileExistsError, match=r"did not write it.*tokenizer\.json"):
        fetch()
    assert fetch.files() == {WEIGHTS_FILE: WEIGHTS, "tokenizer.json": OTHER_TOKENIZER}
    (fetch.folder / "tokenizer.json").unlink()
    fetch()
    assert fetch.files() == REQUIRED_FILES
    assert hub.requested_ranges() == []


def test_download_never_writes_through_symlinks(hub, fetch, tmp_path):
    (tmp_path / "precious").write_bytes(b"precious")
    (tmp_path / "outside").mkdir()
    fetch.folder.symlink_to(tmp_path / "outside")
    with pytest.raises(errors.FailedError, match="is a symlink"):
        fetch()
    fetch.folder.unlink()
    fetch.write_partial(b"")
    for name in (f".{WEIGHTS_FILE}.partial", ".lock"):
        (fetch.folder / name).unlink()
        (fetch.folder / name).symlink_to(tmp_path / "precious")
        with pytest.raises(OSError, match="symbolic links") as caught:
            fetch()
        assert caught.value.errno == errno.ELOOP
        (fetch.folder / name).unlink()
    (fetch.folder / "config.json").unlink()
    (fetch.folder / "config.json").symlink_to(tmp_path / "precious")
    fetch()
    assert fetch.files() == REQUIRED_FILES | {"config.json.changed-1": b"precious"}
    assert (tmp_path / "precious").read_bytes() == b"precious"
    assert not any((tmp_path / "outside").iterdir())


def test_card_metadata_needs_no_weight_download(hub):
    hub.error_statuses = [500] * 99
    metadata = fetch_card_metadata(HubEndpoint(hub.url, None, FAST_RETRIES, print), "org/tiny")
    expected = {"config": CONFIG, "weight_bytes": len(WEIGHTS), "commit": hub.commit}
    assert sorted(metadata.pop("files")) == ["config.json", "model.safetensors", "modeling_evil.py", "tokenizer.json"]
    assert metadata == expected | {"own_code": False, "has_unused_adapter": False}
    assert hub.requested_ranges() == []


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"config.json": b"{}", "pytorch_model.bin": b"x"}, "no safetensors weights"),
        ({"config.json": b"{}", "consolidated.safetensors": b"x"}, "no safetensors weights"),
        ({WEIGHTS_FILE: b"x"}, "no safetensors weights"),
        (
            {
                **FILES,
                "model.safetensors.index.json": b'{"weight_map": {"a":"model.safetensors","b":"model-2.safetensors"}}',
            },
            "missing model-2",
        ),
        ({**FILES, "model.safetensors.index.json": b'{"weight_map": {"a": "../x.safetensors"}}'}, "invalid weight"),
        ({**FILES, "model.safetensors.index.json": b"{}"}, "lists no files"),
        ({**FILES, "config.json": b"<html>"}, r"config.json:1:1: invalid JSON"),
    ],
)
def test_unusable_repository_fails_permanently(hub, files, message):
    hub.files = files
    with pytest.raises(errors.ExoError, match=message) as caught:
        fetch_card_metadata(HubEndpoint(hub.url, None, FAST_RETRIES, print), "org/tiny")
    assert caught.value.details["permanent"] is True


@pytest.mark.parametrize(
    ("status", "error_type", "message"),
    [
        (401, errors.AuthError, "does not exist on the hub, or needs a token"),
        (403, errors.AuthError, "access to org/tiny is denied"),
        (404, errors.NotFoundError, "org/tiny not found on the hub"),
        (418, errors.FailedError, "returned HTTP 418"),
        (429, errors.UnavailableError, "returned HTTP 429"),
        (500, errors.UnavailableError, "returned HTTP 500"),
    ],
)
def test_http_status_maps_to_error_type(hub, status, error_type, message):
    hub.status = status
    with pytest.raises(errors.ExoError, match=message) as caught:
        fetch_card_metadata(HubEndpoint(hub.url, None, FAST_RETRIES, lambda _: None), "org/tiny")
    assert type(caught.value) is error_type
    assert caught.value.hints or status == 418
    assert len(hub.requests) == (FAST_RETRIES.max_attempts if error_type is errors.UnavailableError else 1)


@pytest.mark.parametrize(
    ("address", "token"),
    [
        ("huggingface.co", None),
        ("ftp://x", None),
        ("http://", None),
        ("http://x:y", None),
        ("http://[::1", None),
        ("http://[mirror", None),
        ("https://me:secret@mirror", None),
        ("http://x", "sec\nret"),
        ("http://x", "sec ret"),
        ("http://x", "secrét"),
    ],
)
def test_invalid_endpoint_or_token_is_rejected_without_leaking_secrets(address, token):
    with pytest.raises(errors.UsageError, match=r"HF_ENDPOINT|the hub token") as caught:
        HubEndpoint(address, token, FAST_RETRIES, print)
    assert "sec" not in caught.value.message


# Download subprocess


def start_download(hub, folder, *wrapper, stdout=subprocess.DEVNULL):
    """Start the hub subprocess as a node does, optionally under a wrapper command."""
    command = [
        *wrapper,
        sys.executable,
        "-P",
        "-m",
        "exo_cli.engine.store.hub",
        "files",
        "org/tiny",
        "all",
        str(folder),
    ]
    environment = os.environ | {"HF_ENDPOINT": hub.url}
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=stdout, env=environment)


def read_last_message(process):
    with process:
        return json.loads(list(process.stdout)[-1])


@pytest.mark.long
def test_file_size_limit_fails_permanently_and_keeps_partial_download(hub, fetch):
    limit = ("sh", "-c", 'ulimit -f 1000 && exec "$@"', "sh")
    error = read_last_message(start_download(hub, fetch.folder, *limit, stdout=subprocess.PIPE))["error"]
    assert re.fullmatch(r"not enough disk space for org/tiny in /.*: File too large", error["message"])
    assert (error["code"], error["details"]["permanent"]) == ("no_space", True)
    assert fetch.partial() == WEIGHTS[: 1000 * 512]
    assert len(hub.requested_ranges()) == 1
    fetch()
    assert fetch.files() == REQUIRED_FILES
    assert hub.requested_ranges()[1:] == ["bytes=512000-"]


SMALL_DISK_SCRIPT = """
mount -t tmpfs -o size=$1 none "$2" || exit 99
(until [ -s "$2/.model.safetensors.partial" ]; do sleep 0.01; done; cat /dev/zero >"$2/other") 2>/dev/null &
shift 2
"$@"
kill $! 2>/dev/null
"""


@pytest.mark.system
@pytest.mark.parametrize(
    ("size", "message"), [("600k", r"needs [\d.]+ \w+, [\d.]+ \w+ available"), ("4m", "No space left.*")]
)
def test_full_disk_fails_without_retry(hub, fetch, size, message):
    hub.chunk_delay_seconds = 0.1
    fetch.folder.mkdir()
    unshare_command = (
        "unshare",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        SMALL_DISK_SCRIPT,
        "sh",
        size,
        str(fetch.folder),
    )
    with start_download(hub, fetch.folder, *unshare_command, stdout=subprocess.PIPE) as process:
        lines = list(process.stdout)
    if not lines:
        pytest.skip("not run: needs permission to mount a tmpfs")
    error = json.loads(lines[-1])["error"]
    assert re.fullmatch(f"not enough disk space for org/tiny in /.*: {message}", error["message"])
    assert (error["code"], error["details"]["permanent"]) == ("no_space", True)
    assert len(hub.requested_ranges()) == (size == "4m"), "expected no retries"


@pytest.fixture
def fork_server(hub, fetch):
    """A function that starts, polls or kills the download subprocess and returns its exit code."""
    command = [sys.executable, "-P", hub_fork_server.__file__, "files", "org/tiny", "all", fetch.folder]
    environment = os.environ | {"HF_ENDPOINT": hub.url, "no_proxy": "*"}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, text=True) as server:

        def send(request):
            print(request, file=server.stdin, flush=True)
            return json.loads(server.stdout.readline())

        yield send


@pytest.mark.long
@pytest.mark.parametrize(("kills", "min_offsets"), [(30, 3), pytest.param(100, 10, marks=pytest.mark.explore)])
def test_killed_download_resumes_without_corrupt_files(hub, fetch, fork_server, kills, min_offsets):
    rng = random.Random(kills)
    hub.chunk_delay_seconds = 0.002

    def count_steps():
        return len(hub.requests) + hub.served_bytes // (1 << 16)

    n_completed = 0
    while kills or not n_completed:
        last, code = count_steps() + rng.randint(1, 22), fork_server("start")
        while code is None and (not kills or count_steps() < last):
            time.sleep(0.001)
            code = fork_server("poll")
        if code is None:
            time.sleep(rng.uniform(0, 0.005))
            code = fork_server("kill")
            kills -= 1
        if code == 0:
            assert fetch.files() == REQUIRED_FILES
            n_completed += 1
            shutil.rmtree(fetch.folder)
        else:
            assert code == -signal.SIGKILL
            assert fetch.files().items() <= REQUIRED_FILES.items()
    assert len(set(hub.requested_ranges())) > min_offsets, "too few distinct resume offsets"


@pytest.mark.long
def test_download_subprocess_exits_with_parent(hub, fetch):
    hub.stall_at = 1000
    with start_download(hub, fetch.folder) as process:
        while not hub.served_bytes:
            assert process.poll() is None
            time.sleep(0.01)
        process.stdin.close()
        assert process.wait(20) == 1  # The hub stalls for 30 s.


@pytest.mark.long
def test_hub_subprocess_avoids_heavy_imports():
    """Each of these imports would add half a second to every lookup."""
    code = "import sys, exo_cli.engine.store.hub.__main__; print({'pydantic', 'trio'} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "set()\n"


def test_search_sanitizes_query_and_validates_response():
    tensors = {"parameters": {"BF16": 10, "U32": 100, "odd": 1}, "total": 111}
    response = [
        {"id": "org/a", "downloads": 7, "gated": "auto", "safetensors": tensors},
        {"id": "org/a-4bit", "safetensors": {"parameters": {"BF16": 10, "U32": 1600}, "total": 1610}},
        {"id": "org/c", "safetensors": tensors, "config": {"quantization_config": {"bits": 8}}},
        {"id": "org/b", "downloads": "many", "safetensors": {"parameters": {"F32": "x"}, "total": 1}},
    ]
    with serve_hub(FakeHub(search_results=response)) as hub:
        endpoint = HubEndpoint(hub.url, None, FAST_RETRIES, print)
        assert search_models(endpoint, "qwen3 8b&limit=9 %2e")["models"] == [
            {"repository": "org/a", "bytes": None, "bits": None, "downloads": 7, "gated": True},
            {"repository": "org/a-4bit", "bytes": 920, "bits": 4, "downloads": None, "gated": False},
            {"repository": "org/c", "bytes": 127, "bits": 8, "downloads": None, "gated": False},
            {"repository": "org/b", "bytes": None, "bits": None, "downloads": None, "gated": False},
        ]
        assert "filter=mlx&search=qwen3+8b+limit+9+2e&sort" in hub.requests[0].path
        assert "filter=gguf&search=qwen3+8b+limit+9+2e&sort" in hub.requests[1].path
        for malformed in (None, {"error": "no"}, [{"name": "a"}], ["a"]):
            hub.search_results = malformed
            with pytest.raises(errors.BadDataError, match="does not support search"):
                search_models(endpoint, "a")
