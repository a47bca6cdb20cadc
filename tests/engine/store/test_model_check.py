"""A model that cannot be loaded is refused before its weights are downloaded, and a pass is remembered."""

import json
import shutil
from collections import Counter

import pytest
import trio

from exo_cli.engine.core.errors import BadDataError, ExitCode, InfeasibleError
from exo_cli.engine.store import model_check, progress
from exo_cli.engine.store.hub import skeleton
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from tests.engine.inference.tiny_models import split_weights
from tests.engine.store.hub.test_download import FAST_RETRIES
from tests.engine.store.test_diagnosis import POINTER
from tests.engine.store.test_store import make_store
from tests.support.fake_hub import CARD, WEIGHTS, WEIGHTS_FILE, FakeHub, serve_hub, write_stub_model
from tests.support.tiers import sample_first
from tests.support.tiny_architectures import write_tiny_model


@pytest.fixture
def jobs(monkeypatch):
    """Replace the runner's job with one that passes, and return the list of its calls."""
    calls = []
    monkeypatch.setattr(model_check, "run_check", lambda *arguments: calls.append(arguments) or True)
    return calls


def read_files(folder):
    return {file.name: file.read_bytes() for file in folder.glob("[!.]*")}


def edit_config(folder, **changes):
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | changes))


async def check(store, name):
    await store.check_model(await store.resolve(str(name)))


@pytest.mark.long
async def test_hub_model_takes_one_request_per_weight_file_once(tmp_path):
    folder = split_weights(write_tiny_model(tmp_path / "m", "qwen3_moe"), 1)
    with serve_hub(FakeHub(files=read_files(folder))) as hub:
        for _ in range(2):
            await check(make_store(tmp_path, hub), "org/tiny")
    requests = [request for request in hub.requests if request.file.endswith(".safetensors")]
    assert Counter(request.file for request in requests) == Counter(file.name for file in folder.glob("*.safetensors"))
    assert all(request.byte_range.startswith("bytes=0-") for request in requests)
    assert [path.name for path in (tmp_path / "models").iterdir()] == [".checked"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("changes", "error_type", "message"),
    [
        ({"num_hidden_layers": 7}, BadDataError, r"^org/tiny cannot be loaded: .*Missing 9 parameters.*layers\.6"),
        ({"hidden_act": "no_such_function"}, InfeasibleError, "^the mlx engine cannot run org/tiny: llama with hid"),
        ({"rope_scaling": {"type": "yarn"}}, BadDataError, "invalid config.json: missing 'factor'$"),
    ],
)
async def test_hub_model_is_refused(tmp_path, changes, error_type, message):
    edit_config(folder := write_tiny_model(tmp_path / "m", "llama"), **changes)
    with serve_hub(FakeHub(files=read_files(folder))) as hub, pytest.raises(error_type, match=message) as caught:
        await check(make_store(tmp_path, hub), "org/tiny")
    assert any(hint.startswith("exo models search tiny") for hint in caught.value.hints)


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("generation_config.json", b'{"top_k": 1,}', r"generation_config\.json:1:12: invalid JSON: trailing comma"),
        ("tokenizer.json", POINTER, r"tokenizer\.json is a Git LFS pointer"),
    ],
    ids=["comma", "pointer"],
)
async def test_local_model_is_refused(tmp_path, file, content, message):
    (write_tiny_model(tmp_path / "m", "llama") / file).write_bytes(content)
    with pytest.raises(BadDataError, match=message):
        await check(make_store(tmp_path), tmp_path / "m")


@pytest.mark.long
async def test_remote_code_does_not_run(tmp_path):
    edit_config(folder := write_tiny_model(tmp_path / "m", "llama"), model_file="code.py")
    (folder / "code.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    store = make_store(tmp_path)
    store._trusts_code = True
    await check(store, folder)
    assert not (tmp_path / "ran").exists()


async def test_pass_is_remembered_until_a_file_changes(tmp_path, jobs):
    folder = write_stub_model(tmp_path / "m")
    for _ in range(2):
        await check(make_store(tmp_path), folder)
    assert len(jobs) == 1
    edit_config(folder, rope_theta=1.0)
    await check(make_store(tmp_path), folder)
    assert len(jobs) == 2


async def test_pass_expires_when_a_file_is_replaced_by_one_of_equal_size_and_mtime(tmp_path, jobs):
    folder = write_stub_model(tmp_path / "m")
    await check(make_store(tmp_path), folder)
    shutil.copy2(folder / "config.json", tmp_path / "copy")
    (tmp_path / "copy").replace(folder / "config.json")
    await check(make_store(tmp_path), folder)
    assert len(jobs) == 2


async def test_model_from_a_peer_or_a_disabled_check_costs_nothing(tmp_path, jobs):
    with serve_hub(FakeHub()) as hub:
        await make_store(tmp_path, hub).check_model(CARD)
    await check(make_store(tmp_path, EXO_SKIP_MODEL_CHECK="1"), write_stub_model(tmp_path / "m"))
    assert (jobs, hub.requests) == ([], [])


@pytest.mark.long
async def test_unreachable_hub_neither_refuses_nor_passes(tmp_path, jobs):
    await model_check.ModelChecker(tmp_path / "passes", {"HF_ENDPOINT": "no URL"}).check(CARD, None)
    assert (jobs, list(tmp_path.iterdir())) == ([], [])


async def test_slow_check_continues_for_the_next_request(tmp_path, monkeypatch):
    release, started, reports = trio.Event(), [], []

    async def build(_self, card, _folder):
        started.append(card)
        await release.wait()
        raise BadDataError("no", code="unsupported_model")

    monkeypatch.setattr(model_check.ModelChecker, "_build", build)

    async def cancel(text):
        reports.append(text)
        scope.cancel()

    monkeypatch.setattr(progress, "REPORT_SECONDS", 0.01)
    checker, folder = model_check.ModelChecker(tmp_path / "passes", {}), write_stub_model(tmp_path / "m")
    for _ in range(2):
        with trio.CancelScope() as scope, progress.listen_to_progress(cancel):
            await checker.check(CARD, folder)
    assert (len(started), reports) == (1, ["checking org/tiny"] * 2)
    release.set()
    with pytest.raises(InfeasibleError):
        await checker.check(CARD, folder)


def download_skeleton(hub, folder):
    skeleton.download_skeleton(HubEndpoint(hub.url, None, FAST_RETRIES, print), "org/tiny", folder)


@pytest.mark.parametrize(("first_bytes", "n_requests"), sample_first([(1000, 1), (16, 2)]))
@pytest.mark.parametrize("ranges", sample_first(["honored", "ignored"]))
def test_skeleton_has_only_headers_and_no_code(tmp_path, monkeypatch, ranges, first_bytes, n_requests):
    monkeypatch.setattr(skeleton, "_FIRST_READ_BYTES", first_bytes)
    with serve_hub(FakeHub(ranges=ranges)) as hub:
        download_skeleton(hub, tmp_path)
    small_files = {name: hub.files[name] for name in ("config.json", "tokenizer.json")}
    assert read_files(tmp_path) == {WEIGHTS_FILE: WEIGHTS[: -(1 << 20)], **small_files}
    assert len(hub.requested_ranges()) == n_requests


@pytest.mark.parametrize("content", sample_first([WEIGHTS[:-1], POINTER, b""]), ids=["truncated", "pointer", "empty"])
def test_damaged_upload_is_refused(tmp_path, content):
    with serve_hub(FakeHub()) as hub:
        hub.files[WEIGHTS_FILE] = content
        with pytest.raises(BadDataError, match="is damaged on the hub") as caught:
            download_skeleton(hub, tmp_path)
    assert (caught.value.code, caught.value.exit_code) == ("bad_model", ExitCode.BAD_DATA)
