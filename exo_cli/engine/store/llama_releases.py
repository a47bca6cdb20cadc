"""llama.cpp's official releases: which archives suit this machine, and how to download and verify them.

Sizes and digests come from a release's metadata, in the format of GitHub's API. A mirror has that as
`TAG/release.json`, beside the archives.
"""

import hashlib
import json
import platform
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO

import httpx2

from exo_cli import __version__
from exo_cli.engine.core.errors import BadDataError, FailedError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.store.hub.retry import Retrier, RetryPolicy, TransientError
from exo_cli.engine.system.software.llama_version import OLDEST_BUILD

METADATA_FILE = "release.json"
RETRY_POLICY = RetryPolicy()
_METADATA_URL = "https://api.github.com/repos/ggml-org/llama.cpp/releases/tags"
_LATEST = "latest"
_RECENT_RELEASES_URL = "https://api.github.com/repos/ggml-org/llama.cpp/releases?per_page=10"
"""GitHub's own `releases/latest` is a version without programs, because the builds are marked as prereleases."""
_DOWNLOAD_URL = "https://github.com/ggml-org/llama.cpp/releases/download"
_ARCHIVE_NAME = re.compile(
    r"llama-(?P<tag>b\d{1,9})-bin-(?P<system>ubuntu|macos)"
    r"(?:-(?P<variant>vulkan|(?:cuda|rocm)-\d+\.\d+))?-(?P<machine>x64|arm64)\.tar\.gz",
    re.ASCII,
)
_CUDA_RUNTIME_PREFIX = "cudart-"
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_MAX_METADATA_BYTES = 8 << 20
_OFFLINE_HINT = Hint("exo engine install --archive FILE", "installs an archive that you have downloaded")


@dataclass(frozen=True, slots=True)
class Asset:
    """A file of a release. `sha256` is empty if the metadata has none."""

    name: str
    size_bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class Package:
    """The archives of one build: its programs, and for CUDA its runtime. `variant` is like `cpu` or `cuda-12.8`."""

    tag: str
    variant: str
    assets: tuple[Asset, ...]

    @property
    def backend(self) -> str:
        return self.variant.partition("-")[0]

    @property
    def size_bytes(self) -> int:
        return sum(asset.size_bytes for asset in self.assets)

    @property
    def folder_name(self) -> str:
        return f"{self.tag}-{self.variant}-{self.assets[0].sha256[:8]}"


def list_packages(assets: Sequence[Asset]) -> list[Package]:
    """Return the builds for this OS and CPU, oldest GPU toolkit first, because more drivers can run those."""
    system = "macos" if sys.platform == "darwin" else "ubuntu"
    machine = {"x86_64": "x64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    packages = list[Package]()
    for asset in assets:
        match = _ARCHIVE_NAME.fullmatch(asset.name)
        if match is None or (match["system"], match["machine"]) != (system, machine):
            continue
        cuda_runtimes = [other for other in assets if other.name == _CUDA_RUNTIME_PREFIX + asset.name]
        default_variant = "metal" if system == "macos" else "cpu"
        packages.append(Package(match["tag"], match["variant"] or default_variant, (asset, *cuda_runtimes)))
    return sorted(packages, key=_toolkit_version)


def _toolkit_version(package: Package) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", package.variant)]


def parse_assets(metadata: bytes, source: str) -> list[Asset]:
    """Parse the metadata of a release, or of a list of releases. Raises BadDataError."""
    try:
        document = json.loads(metadata)
    except (ValueError, RecursionError) as error:
        raise BadDataError(f"invalid release metadata: {source}: invalid JSON: {error}", _OFFLINE_HINT) from None
    assets = list[Asset]()
    entries = list[Any]()
    for release in document if isinstance(document, list) else [document]:
        if isinstance(release, dict) and isinstance(release.get("assets"), list):
            entries += release["assets"]
    for entry in entries:
        match entry:
            case {"name": str(name), "size": int(size_bytes)} if size_bytes > 0:
                digest = re.fullmatch(r"sha256:([0-9a-f]{64})", str(entry.get("digest")))
                assets.append(Asset(name, size_bytes, digest[1] if digest else ""))
            case _:
                pass
    if not assets:
        raise BadDataError(f"invalid release metadata: {source} lists no files", _OFFLINE_HINT)
    return assets


def read_local_package(archive: Path) -> Package:
    """Return the package of a local archive, with any CUDA runtime archive beside it. Raises ExoError and OSError."""
    runtime = archive.with_name(_CUDA_RUNTIME_PREFIX + archive.name)
    files = [archive, runtime] if runtime.exists() else [archive]
    packages = list_packages([_hash_file(file) for file in files])
    if not packages:
        message = f"--archive: {archive.name!a} is not the name of a llama.cpp release archive for this machine"
        raise UsageError(message, Hint("exo engine install --dry-run", "names the archives"))
    return packages[0]


def verify_asset(actual: Asset, published: Sequence[Asset]) -> None:
    """Raise BadDataError unless a file has the digest that the metadata gives for its name."""
    expected = next((asset.sha256 for asset in published if asset.name == actual.name), "")
    if actual.sha256 != expected:
        message = f"{actual.name} is damaged: its SHA-256 is {actual.sha256}, but the release has {expected or 'none'}"
        raise BadDataError(message, Hint.advice("download it again"))


def _hash_file(file: Path) -> Asset:
    with file.open("rb") as stream:
        digest = hashlib.file_digest(stream, "sha256")
    return Asset(file.name, file.stat().st_size, digest.hexdigest())


class ReleaseSource:
    """One release on GitHub or on a mirror. Its methods retry, and raise ExoError."""

    def __init__(self, tag: str, mirror: str | None, log: Callable[[str], None]) -> None:
        """Validate the arguments without connecting. Retries are reported to `log`."""
        if tag != _LATEST and not re.fullmatch(r"b[0-9]{1,9}", tag):
            message = f"--release: {tag!a} is not a build tag, which is b and a number, or {_LATEST}"
            raise UsageError(message, "exo engine install --help")
        if tag != _LATEST and int(tag[1:]) < OLDEST_BUILD:
            message = f"--release: {tag} is older than b{OLDEST_BUILD}, the oldest build that exo runs"
            raise UsageError(message, "exo engine install")
        self.tag = tag
        self._log = log
        self._base_url = _validate_mirror(mirror) if mirror else _DOWNLOAD_URL
        api_url = _RECENT_RELEASES_URL if tag == _LATEST else f"{_METADATA_URL}/{tag}"
        self._metadata_url = f"{self.url}/{METADATA_FILE}" if mirror else api_url

    @property
    def url(self) -> str:
        return f"{self._base_url}/{self.tag}"

    def fetch_packages(self, best_backend: str) -> list[Package]:
        """Return the release's builds for this machine."""
        published = list_packages(self._fetch_assets())
        if self.tag == _LATEST and published:
            # The newest release may still be uploading, so prefer one that has the best backend with all its archives.
            preferred = [each for each in published if best_backend in (each.backend, each.variant)]
            self.tag = max(preferred or published, key=lambda each: (len(each.assets), int(each.tag[1:]))).tag
        return [each for each in published if each.tag == self.tag]

    def _fetch_assets(self) -> list[Asset]:
        """Download the release's list of files."""
        retrier = self._create_retrier(f"cannot read the release {self.tag}")
        while True:
            try:
                return parse_assets(self._read_metadata(), self._metadata_url)
            except TransientError as error:
                retrier.back_off(error)

    def _read_metadata(self) -> bytes:
        metadata = bytearray()
        with _get(self._metadata_url) as response:
            for chunk in response.iter_bytes():
                metadata += chunk
                if len(metadata) > _MAX_METADATA_BYTES:
                    raise BadDataError(f"invalid release metadata: {self._metadata_url} is too large", _OFFLINE_HINT)
        return bytes(metadata)

    def download(self, asset: Asset, folder: Path, on_progress: Callable[[int], None]) -> None:
        """Download a file into `folder` and verify it. Continue an earlier attempt, and delete a damaged file."""
        if not asset.sha256:
            raise BadDataError(f"the release {self.tag} gives no SHA-256 for {asset.name}", _OFFLINE_HINT)
        retrier = self._create_retrier(f"cannot download {asset.name}")
        path = folder / asset.name
        peak_bytes = 0  # A server may restart the file, so only a new peak counts as progress.
        with path.open("ab") as file:
            while file.tell() < asset.size_bytes:
                try:
                    self._download_remainder(asset, file, on_progress)
                except TransientError as error:
                    retrier.back_off(error, made_progress=file.tell() > peak_bytes)
                    peak_bytes = max(peak_bytes, file.tell())
        try:
            verify_asset(actual=_hash_file(path), published=[asset])
        except BadDataError:
            path.unlink()
            raise

    def _download_remainder(self, asset: Asset, file: BinaryIO, on_progress: Callable[[int], None]) -> None:
        """Append the rest of an asset to `file`, or rewrite the file if the server ignores the range."""
        with _get(f"{self.url}/{asset.name}", file.tell()) as response:
            if response.status_code != httpx2.codes.PARTIAL_CONTENT:
                file.seek(0)
                file.truncate()
            for chunk in response.iter_raw():
                file.write(chunk)
                if file.tell() > asset.size_bytes:  # Too long: stop, and let the caller's digest check fail.
                    return
                on_progress(file.tell())
        if file.tell() < asset.size_bytes:
            raise TransientError(f"the file ends at {file.tell()} of {asset.size_bytes} bytes")

    def _create_retrier(self, subject: str) -> Retrier:
        return Retrier(subject, RETRY_POLICY, self._log, _OFFLINE_HINT)


def _validate_mirror(mirror: str) -> str:
    """Return a mirror's URL without a trailing slash. Raises UsageError if it is invalid or insecure."""
    try:
        url = httpx2.URL(mirror)
    except httpx2.InvalidURL:
        url = httpx2.URL()
    if not url.host or url.userinfo or url.query or not _is_secure(url):
        message = "--mirror: expected an https URL without a password or query, or an http URL on loopback"
        raise UsageError(message, _OFFLINE_HINT)
    return mirror.rstrip("/")


def _is_secure(url: httpx2.URL) -> bool:
    """Return whether a URL is HTTPS or loopback HTTP. Otherwise an attacker could replace a program and its digest."""
    return url.scheme == "https" or (url.scheme == "http" and url.host in _LOOPBACK_HOSTS)


def _reject_insecure_redirect(request: httpx2.Request) -> None:
    if not _is_secure(request.url):
        raise FailedError(f"the download was redirected to {request.url.host} without HTTPS", _OFFLINE_HINT)


@cache
def _shared_client() -> httpx2.Client:
    """Return the HTTP client of this process. It is cached because loading the trusted certificates is slow."""
    try:
        return httpx2.Client(
            headers={"User-Agent": f"exo-cli/{__version__}", "Accept-Encoding": "identity"},
            follow_redirects=True,
            timeout=RETRY_POLICY.stall_seconds,
            event_hooks={"request": [_reject_insecure_redirect]},
        )
    except OSError, ValueError, httpx2.InvalidURL:
        raise UsageError("a proxy or certificate variable is invalid", "env | grep -iE '_proxy|^SSL_CERT'") from None


@contextmanager
def _get(url: str, offset: int = 0) -> Iterator[httpx2.Response]:
    """Stream a URL from `offset`. Raises TransientError if a retry may succeed, else ExoError."""
    headers = {"Range": f"bytes={offset}-"} if offset else {}
    try:
        with _shared_client().stream("GET", url, headers=headers) as response:
            _check_status(url, response)
            yield response
    except (httpx2.HTTPError, httpx2.InvalidURL) as error:
        cause = str(error) or "timed out"
        raise TransientError(f"the connection to {httpx2.URL(url).host} failed: {cause}") from None


def _check_status(url: str, response: httpx2.Response) -> None:
    reason = f"{url} returned HTTP {response.status_code}"
    if response.status_code == httpx2.codes.NOT_FOUND:
        raise NotFoundError(f"{url} does not exist", Hint("exo engine install --help", "check --release and --mirror"))
    if response.is_server_error:
        raise TransientError(reason)
    if response.headers.get("X-RateLimit-Remaining") == "0" and not response.is_success:
        reason += ", because this address has used up its requests for the hour"
    if not response.is_success:
        raise FailedError(reason, _OFFLINE_HINT)
