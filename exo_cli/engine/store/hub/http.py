"""HTTP requests, with retries, to the Hugging Face hub or the mirror in HF_ENDPOINT. Hub subprocess only.

`huggingface_hub` supplies the address and token. Transfers use urllib, which takes a quarter of the CPU time and a
tenth of the import time. The token is sent only to the endpoint and never appears in a message.
"""

import contextlib
import email.utils
import http.client
import os
import random
import re
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from email.message import Message
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote, urlsplit

from exo_cli import __version__
from exo_cli.engine.core.errors import AuthError, ExoError, FailedError, NotFoundError, UnavailableError, UsageError


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Connection timeouts and retry limits.

    A connection is dropped after `stall_seconds` without data, or if it delivers less than `slow_bytes` in
    `slow_seconds`. Backoff is exponential; a server's Retry-After is honored up to `max_retry_after_seconds`.
    """

    stall_seconds: float = 20.0
    slow_seconds: float = 30.0
    slow_bytes: int = 30_000
    max_attempts: int = 5
    initial_backoff_seconds: float = 0.5
    max_retry_after_seconds: float = 300.0


class TransientError(Exception):
    """A failure that a retry may fix."""

    def __init__(self, reason: str, *, status: int = 0, retry_after_seconds: float = 0.0) -> None:
        """Record the user-facing reason, the HTTP status and the delay the server requested."""
        super().__init__(reason)
        self.reason, self.status, self.retry_after_seconds = reason, status, retry_after_seconds


class Retrier:
    """Retry state of one operation. Only consecutive failures without progress count toward the limit."""

    def __init__(self, subject: str, retry_policy: RetryPolicy, log: Callable[[str], None], hint: str) -> None:
        """Report retried failures to `log`, and attach `hint` to the final error."""
        self._subject, self._retry_policy, self._log, self._hint = subject, retry_policy, log, hint
        self._failures = 0

    def back_off(self, error: TransientError, *, made_progress: bool = False) -> None:
        """Record a failed attempt and sleep until the next one.

        Raises:
            UnavailableError: no attempts remain.
        """
        self._failures = 1 if made_progress else self._failures + 1
        if self._failures >= self._retry_policy.max_attempts:
            details: dict[str, object] = {"permanent": False, "status": error.status or None}
            raise UnavailableError(f"{self._subject}: {error.reason}", self._hint, details=details) from None
        backoff_seconds = self._retry_policy.initial_backoff_seconds * 2 ** (self._failures - 1)
        # Jitter keeps rate-limited nodes from retrying in lockstep.
        seconds = random.uniform(1.0, 1.25) * max(
            backoff_seconds, min(error.retry_after_seconds, self._retry_policy.max_retry_after_seconds)
        )
        self._log(f"{self._subject}: {error.reason}; retrying in {seconds:.1f} s")
        time.sleep(seconds)


_CHUNK_BYTES = 1 << 18
T = TypeVar("T")
_PERMANENT: dict[str, object] = {"permanent": True}


class HubResponse:
    """A streaming response with a file or a byte range of it."""

    def __init__(self, response: Any, hub_headers: Message, host: str) -> None:
        """Wrap a response. `hub_headers` come from the endpoint itself, even after a redirect to a CDN."""
        self._response, self._host, self.hub_headers = response, host, hub_headers

    @property
    def start_offset(self) -> int:
        """The file offset at which the body starts."""
        match = re.match(r"bytes (\d+)-", self._response.headers.get("Content-Range", ""))
        return int(match[1]) if self._response.status == 206 and match else 0

    @property
    def total_bytes(self) -> int | None:
        """The size of the whole file, if the server reports it."""
        name, pattern = ("Content-Length", r"(\d+)") if self._response.status == 200 else ("Content-Range", r".*/(\d+)")
        match = re.fullmatch(pattern, self._response.headers.get(name, ""))
        return int(match[1]) if match else None

    def read(self) -> bytes:
        """Return the next chunk, or empty bytes at EOF or when the connection closes.

        Raises:
            TransientError: the connection stalled or broke.
        """
        with _translate_network_errors(self._host):
            chunk: bytes = self._response.read1(_CHUNK_BYTES)
        return chunk


class HubEndpoint:
    """The Hugging Face hub or a mirror."""

    def __init__(self, address: str, token: str | None, retry_policy: RetryPolicy, log: Callable[[str], None]) -> None:
        """Validate the settings without connecting. Retried failures are reported to `log`.

        Raises:
            UsageError: `address` or `token` is invalid.
        """
        error = None if _origin(address) else "HF_ENDPOINT is not an http(s) URL"
        if "@" in urlsplit(address).netloc:
            error = "HF_ENDPOINT must not contain a username or password"
        if token is not None and not re.fullmatch(r"[!-~]+", token):
            error = "the hub token contains invalid characters"
        if error:
            raise UsageError(error, "env | grep ^HF_  # on the downloading node", details=_PERMANENT)
        self.address, self._token, self.retry_policy, self.log = address, token, retry_policy, log
        self._host = urlsplit(address).netloc
        self._opener = urllib.request.build_opener(_RedirectHandler, _LazyHttpsHandler)

    def read(self, name: str, path: str, limit_bytes: int) -> bytes:
        """Download a small resource into memory, with retries. `name` identifies the model in errors.

        Raises:
            ExoError: the hub rejects the request or is unreachable.
            ValueError: the body exceeds `limit_bytes`.
        """

        def read_body_once() -> bytes:
            with self.get(name, path) as response:
                body = b""
                while chunk := response.read():
                    body += chunk
                    if len(body) > limit_bytes:
                        raise ValueError(f"{path.rpartition('/')[2]} exceeds {limit_bytes} bytes")
                if len(body) < (response.total_bytes or 0):
                    raise TransientError(f"{self._host} closed the connection")
                return body

        return self.with_retries(name, read_body_once)

    def with_retries(self, subject: str, attempt: Callable[[], T]) -> T:
        """Call `attempt` and return its result, retrying transient errors."""
        retrier = self.new_retrier(subject)
        while True:
            try:
                return attempt()
            except TransientError as error:
                retrier.back_off(error)

    def new_retrier(self, subject: str) -> Retrier:
        """Create the retry state for one operation on this endpoint."""
        return Retrier(subject, self.retry_policy, self.log, f"curl -sSI {self.address}  # on the downloading node")

    @contextlib.contextmanager
    def get(self, name: str, path: str, byte_range: str = "") -> Iterator[HubResponse]:
        """Send a GET request and yield the response. `byte_range` is "FIRST-" or "FIRST-LAST".

        Raises:
            ExoError: the request failed permanently.
            TransientError: a retry may succeed.
        """
        request = _Request(self.address + quote(path, safe="/?=&"), headers={"User-Agent": f"exo-cli/{__version__}"})
        if byte_range:
            request.add_header("Range", f"bytes={byte_range}")
        if self._token:
            # An unredirected header keeps the token from reaching redirect targets.
            request.add_unredirected_header("Authorization", f"Bearer {self._token}")
        try:
            with _translate_network_errors(self._host):
                response = self._opener.open(request, timeout=self.retry_policy.stall_seconds)
        except urllib.error.HTTPError as error:
            with error:
                raise self._classify_http_error(name, error) from None
        with response:
            if response.status not in {200, 206} or response.headers.get("Content-Encoding", "identity") != "identity":
                raise TransientError(f"{self._host} returned an unexpected status or encoding")
            direct_headers: Message = response.headers if _origin(response.url) == _origin(self.address) else Message()
            yield HubResponse(response, request.hub_headers or direct_headers, self._host)

    def _classify_http_error(self, name: str, error: urllib.error.HTTPError) -> Exception:
        """Map an HTTP error to an exception. Errors from a redirect target are transient: signed URLs expire."""
        if _origin(error.url) == _origin(self.address) and (
            permanent := self._permanent_error(name, error.code, error.headers)
        ):
            return permanent
        reason = f"{urlsplit(error.url).netloc} returned HTTP {error.code}"
        return TransientError(reason, status=error.code, retry_after_seconds=_retry_after_seconds(error.headers))

    def _permanent_error(self, name: str, status: int, headers: Message) -> ExoError | None:
        page = f"{self.address}/{name.partition('@')[0]}"
        details: dict[str, object] = {"permanent": True, "status": status}
        match status:
            case 401 if self._token:
                message = f"{name} does not exist on the hub, or this node's token cannot access it"
                return AuthError(message, "hf auth whoami  # on the downloading node", details=details)
            case 401:
                hint = "export HF_TOKEN=... (on the downloading node), or check the name"
                return AuthError(f"{name} does not exist on the hub, or needs a token", hint, details=details)
            case 403:
                return AuthError(f"access to {name} is denied", f"accept its terms at {page}", details=details)
            case 404 | 410:
                is_unknown_revision = headers.get("X-Error-Code") == "RevisionNotFound"
                message = (
                    f"{name} has no such revision on the hub" if is_unknown_revision else f"{name} not found on the hub"
                )
                return NotFoundError(message, f"check the name at {page}", details=details)
            case _ if status >= 500 or status in {408, 416, 425, 429}:
                return None
            case _:
                return FailedError(f"the hub at {self.address} returned HTTP {status} for {name}", details=details)


class _Request(urllib.request.Request):
    """A request that keeps the file metadata from the endpoint's redirect response."""

    hub_headers: Message | None = None


class _LazyHttpsHandler(urllib.request.HTTPSHandler):
    """An HTTPS handler that loads certificates on first use; loading takes longer than a plain HTTP request."""

    context: ssl.SSLContext | None = None

    def __init__(self) -> None:
        urllib.request.AbstractHTTPHandler.__init__(self)

    def https_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        self.context = self.context or _create_ssl_context()
        return self.do_open(http.client.HTTPSConnection, req, context=self.context)


class _RedirectHandler(urllib.request.HTTPRedirectHandler):
    """A redirect handler that rejects HTTPS downgrades and forwards the token only within one origin."""

    def redirect_request(self, req: Any, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Any:
        old_origin, new_origin = _origin(req.full_url), _origin(newurl)
        if old_origin is None or new_origin is None or (old_origin[0], new_origin[0]) == ("https", "http"):
            return None
        redirected: Any = super().redirect_request(req, fp, code, msg, headers, newurl)
        redirected.original = getattr(req, "original", req)
        if "X-Linked-Etag" in headers:
            redirected.original.hub_headers = headers
        if old_origin == new_origin and (token := req.unredirected_hdrs.get("Authorization")):
            redirected.add_unredirected_header("Authorization", token)
        return redirected


@contextlib.contextmanager
def _translate_network_errors(host: str) -> Iterator[None]:
    """Convert network errors to `TransientError`, dropping library messages that may contain the token."""
    try:
        yield
    except urllib.error.HTTPError:
        raise
    except (OSError, http.client.HTTPException) as error:
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        if isinstance(cause, ssl.SSLCertVerificationError):
            message = f"the certificate of {host} is not trusted: {cause.verify_message}"
            raise FailedError(message, "export SSL_CERT_FILE=...  # to trust your own CA", details=_PERMANENT) from None
        if isinstance(cause, TimeoutError):
            raise TransientError(f"{host} timed out") from None
        reason = getattr(cause, "strerror", None) or type(cause).__name__
        raise TransientError(f"{host} cannot be reached ({reason})") from None


def _retry_after_seconds(headers: Message) -> float:
    """Parse the requested delay from `Retry-After` (seconds or a date), else from the `t` field of `RateLimit`."""
    retry_after = headers.get("Retry-After", "").strip()
    if retry_after.isdecimal():
        return float(retry_after)
    if retry_after:
        with contextlib.suppress(ValueError):
            return email.utils.parsedate_to_datetime(retry_after).timestamp() - time.time()  # noqa: TID251
    match = re.search(r"\bt\s*=\s*(\d+)", headers.get("RateLimit", ""))
    return float(match[1]) if match else 0.0


def _origin(address: str) -> tuple[str, str, int | None] | None:
    """Return the scheme, host and port of an http(s) URL, or None if it is invalid."""
    try:
        parts = urlsplit(address)
        return (
            (parts.scheme, parts.hostname, parts.port) if parts.scheme in {"http", "https"} and parts.hostname else None
        )
    except ValueError:
        return None


def _create_ssl_context() -> ssl.SSLContext:
    """Create a TLS context from the CA certificates in the environment, else from the system trust store."""
    if os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR"):
        return ssl.create_default_context()
    import truststore

    return truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def default_hub(retry_policy: RetryPolicy, log: Callable[[str], None]) -> HubEndpoint:
    """Create the endpoint with the address and token that `huggingface_hub` would use."""
    from huggingface_hub import constants

    token = (os.environ.get("HF_TOKEN") or os.environ.get("HUGGING_FACE_HUB_TOKEN") or "").strip()
    if constants.HF_HUB_DISABLE_IMPLICIT_TOKEN:
        token = ""
    elif os.environ.get("HF_OIDC_RESOURCE") or (not token and Path(constants.HF_TOKEN_PATH).exists()):
        # `get_token` refreshes these tokens. It takes 0.5 s to import, so other cases avoid it.
        from huggingface_hub import get_token

        token = get_token() or ""
    return HubEndpoint(constants.ENDPOINT, token or None, retry_policy, log)
