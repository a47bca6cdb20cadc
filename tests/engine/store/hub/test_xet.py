"""The real hf_xet client downloads from a fake Xet service, resumes, and falls back to HTTP."""

import json
from dataclasses import replace

import pytest
from huggingface_hub import constants

from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.store.hub import download
from tests.engine.store.hub.test_download import FAST_RETRIES, SHORT_TIMEOUTS, TOKEN, Downloader
from tests.support.fake_hub import REQUIRED_FILES, WEIGHTS, FakeHub, serve_hub
from tests.support.tiers import sample_first

FILE_HASH, XORB_HASH, CHUNK_BYTES = "a" * 64, "b" * 64, 1 << 16
RECONSTRUCTION = f"/v1/reconstructions/{FILE_HASH}"


def make_xorb(content):
    """Serialize uncompressed chunks, each after its version, stored size, compression scheme and size."""
    chunks = (content[start : start + CHUNK_BYTES] for start in range(0, len(content), CHUNK_BYTES))
    return b"".join((b"\0" + len(chunk).to_bytes(3, "little")) * 2 + chunk for chunk in chunks)


def parse_start(request):
    return int(request.byte_range.removeprefix("bytes=").partition("-")[0])


@pytest.fixture
def cas():
    """A content-addressed store that holds the weights in one xorb."""
    xorb = make_xorb(WEIGHTS)

    def reconstruct(request):
        first, offset = divmod(parse_start(request), CHUNK_BYTES)
        chunks = {"start": first, "end": -(-len(WEIGHTS) // CHUNK_BYTES)}
        url_range = {"start": first * (CHUNK_BYTES + 8), "end": len(xorb) - 1}
        return json.dumps(
            {
                "offset_into_first_range": offset,
                "terms": [{"hash": XORB_HASH, "unpacked_length": len(WEIGHTS) - first * CHUNK_BYTES, "range": chunks}],
                "fetch_info": {XORB_HASH: [{"range": chunks, "url": f"{server.url}/xorb", "url_range": url_range}]},
            }
        ).encode()

    routes = {RECONSTRUCTION: reconstruct, "/xorb": lambda request: xorb[parse_start(request) :]}
    with serve_hub(FakeHub(routes=routes)) as server:
        yield server


@pytest.fixture
def fetch(cas, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
    monkeypatch.setenv("HF_XET_CACHE", str(tmp_path / "xet"))
    grant = json.dumps({"accessToken": "xet_token", "exp": 1 << 33, "casUrl": cas.url}).encode()
    with serve_hub(FakeHub(routes={"/token": lambda _: grant})) as hub:
        hub.head_headers = {"X-Xet-Hash": FILE_HASH, "Link": f'<{hub.url}/token>; rel="xet-auth"'}
        yield Downloader(hub, tmp_path / "org--tiny")


@pytest.mark.parametrize("offset", sample_first([0, 500_000]))
def test_xet_download_resumes_at_offset(cas, fetch, offset):
    fetch.write_partial(WEIGHTS[:offset])
    fetch()
    assert fetch.notes == []
    assert fetch.files() == REQUIRED_FILES
    assert {parse_start(request) for request in cas.requests if request.path == RECONSTRUCTION} == {offset}
    assert {(request.path, request.token) for request in fetch.hub.requests} == {("/token", f"Bearer {TOKEN}")}
    assert {request.token for request in cas.requests} == {"Bearer xet_token", None}


@pytest.mark.parametrize("fault", sample_first([401, 404, 503, "corrupt", "stall"]))
def test_failed_xet_transfer_falls_back_to_http(cas, fetch, fault):
    if fault == "corrupt":
        cas.routes["/xorb"] = lambda _: make_xorb(bytes(len(WEIGHTS)))
    elif fault == "stall":
        cas.routes["/xorb"] = lambda _: cas._released.wait() and b""
    else:
        cas.status = fault
    fetch(retry_policy=replace(SHORT_TIMEOUTS, max_attempts=10) if fault == "stall" else FAST_RETRIES)
    assert fetch.files() == REQUIRED_FILES
    assert fetch.hub.requested_ranges()[0] is None


@pytest.mark.long
def test_file_too_large_for_http_retries_xet(cas, fetch, monkeypatch):
    monkeypatch.setattr(download, "MAX_HTTP_DOWNLOAD_SIZE", 1000)
    cas.status = 503
    # hf_xet sometimes ends a failed stream without raising.
    with pytest.raises(UnavailableError, match=r"the Xet transfer failed|closed at 0 of"):
        fetch()
    assert (len(fetch.notes), fetch.hub.requested_ranges()) == (2, [])


def test_token_is_not_sent_to_another_hosts_token_url(cas, fetch):
    fetch.hub.head_headers |= {"Link": f'<{cas.url}/token>; rel="xet-auth"'}
    fetch()
    assert (fetch.files(), cas.requests) == (REQUIRED_FILES, [])
