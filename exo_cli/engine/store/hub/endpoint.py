"""Adapter for `huggingface_hub`: configures its HTTP session and translates its errors. Hub subprocess only.

The token is sent only to the endpoint and never appears in a message.
"""

import contextlib
import re
import ssl
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import httpx2
import huggingface_hub
from huggingface_hub import constants
from huggingface_hub.errors import HfHubHTTPError

from exo_cli import __version__
from exo_cli.engine.core.errors import PERMANENT, AuthError, ExoError, FailedError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.hub_names import parse_hub_name
from exo_cli.engine.store.hub.retry import Retrier, RetryPolicy, TransientError, parse_retry_after
from exo_cli.engine.system.software.installation import hf_command

if TYPE_CHECKING:
    from huggingface_hub import HfApi

_TRANSIENT_CLIENT_STATUSES = {408, 416, 425, 429}  # Timeout, bad range, too early, rate limit.
_ETAG = re.compile(r'(?:W/)?"?(.*?)(?:[-;:+]{1,2}(?:gzip|br|zstd|deflate))?"?')


class HubEndpoint:
    """The Hugging Face hub or a mirror. The library's session is global, so a new endpoint closes the last."""

    def __init__(self, address: str, token: str | None, retry_policy: RetryPolicy, log: Callable[[str], None]) -> None:
        """Validate the settings without connecting. Retried failures are reported to `log`.

        Raises:
            UsageError: `address` or `token` is invalid.
        """
        if error := _find_settings_error(address, token):
            raise UsageError(error, Hint("env | grep '^HF_'", "on the downloading node"), details=PERMANENT)

        self.address = address
        self._token = token
        self.retry_policy = retry_policy
        self.log = log
        self._host = urlsplit(address).netloc
        self.headers = {"user-agent": f"exo-cli/{__version__}; hf_hub/{huggingface_hub.__version__}"}
        if token:
            self.headers["authorization"] = f"Bearer {token}"

        constants.HF_HUB_DISABLE_TELEMETRY = True
        huggingface_hub.set_client_factory(
            lambda: httpx2.Client(
                follow_redirects=True, event_hooks={"request": [self._prepare_request], "response": [_reject_downgrade]}
            )
        )
        try:
            self._session = huggingface_hub.get_session()
        except OSError, ValueError, httpx2.InvalidURL:
            hint = Hint("env | grep -iE '_proxy|^SSL_CERT'", "on the downloading node")
            raise UsageError("a proxy or certificate variable is invalid", hint, details=PERMANENT) from None

    def _prepare_request(self, request: httpx2.Request) -> None:
        """Give every request a timeout, and remove the token from requests to other hosts."""
        # The library sends some requests without a timeout, and follows pagination links with the token.
        request.extensions["timeout"] = httpx2.Timeout(self.retry_policy.stall_seconds).as_dict()
        if not self._is_endpoint_url(request.url):
            request.headers.pop("authorization", None)

    def _is_endpoint_url(self, url: httpx2.URL | str) -> bool:
        return _origin(str(url)) == _origin(self.address)

    def call_api[T](self, name: str, call: Callable[[HfApi], T]) -> T:
        """Call the hub API with retries. `name` identifies the model in errors."""
        api = huggingface_hub.HfApi(self.address, token=False, headers=self.headers)

        def attempt() -> T:
            with self._translate_errors(name):
                return call(api)

        return self.with_retries(name, attempt)

    def file_url(self, name: str, commit: str, path: str) -> str:
        return huggingface_hub.hf_hub_url(parse_hub_name(name).repository, path, revision=commit, endpoint=self.address)

    def find_xet_file(self, name: str, url: str) -> tuple[str, str] | None:
        """Return a file's Xet hash and the URL that issues access tokens, or None to download it over HTTP."""
        if constants.HF_HUB_DISABLE_XET:
            return None
        try:
            with self._translate_errors(name):
                xet = huggingface_hub.get_hf_file_metadata(
                    url, token=False, headers=self.headers, endpoint=self.address
                ).xet_file_data
        except ExoError:
            return None  # Some mirrors reject HEAD. The GET request reports any real problem.
        if xet and self._is_endpoint_url(xet.refresh_route):  # That URL receives the hub token.
            return xet.file_hash, xet.refresh_route
        return None

    @contextlib.contextmanager
    def get(self, name: str, url: str, byte_range: str = "") -> Iterator[httpx2.Response]:
        """Stream a file. `byte_range` is "FIRST-" or "FIRST-LAST".

        Raises:
            ExoError: the request failed permanently.
            TransientError: a retry may succeed.
        """
        headers = self.headers | {"Accept-Encoding": "identity"}
        if byte_range:
            headers["Range"] = f"bytes={byte_range}"
        with self._translate_errors(name), self._session.stream("GET", url, headers=headers) as response:
            yield response.raise_for_status()

    def etag(self, response: httpx2.Response) -> str:
        """Return the ETag from the endpoint, not its CDN, without `W/`, quotes or compression suffix; empty if none."""
        # A redirect to the CDN has the file's ETag in X-Linked-Etag, which takes precedence.
        candidates = [hop.headers.get("X-Linked-Etag") for hop in (*response.history, response)]
        if self._is_endpoint_url(response.url):
            candidates.append(response.headers.get("ETag"))
        raw_etag = next((etag for etag in candidates if etag), "")
        match = _ETAG.fullmatch(raw_etag.strip())
        return match[1] if match else ""

    def with_retries[T](self, subject: str, attempt: Callable[[], T]) -> T:
        retrier = self.new_retrier(subject)
        while True:
            try:
                return attempt()
            except TransientError as error:
                retrier.back_off(error)

    def new_retrier(self, subject: str) -> Retrier:
        return Retrier(
            subject, self.retry_policy, self.log, Hint(f"curl -sSI {self.address}", "on the downloading node")
        )

    @contextlib.contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        """Re-raise library errors as TransientError if a retry may succeed, else as ExoError.

        Their messages are dropped, because they may contain the token or signed URLs.
        """
        try:
            yield
        except (HfHubHTTPError, httpx2.HTTPStatusError) as error:
            raise self._status_error(name, error.response) from None
        except httpx2.TimeoutException:
            raise TransientError(f"{self._host} timed out") from None
        except httpx2.DecodingError:
            raise TransientError(f"{self._host} sent invalid compressed data") from None
        except (httpx2.HTTPError, httpx2.InvalidURL) as error:
            cause = _find_root_cause(error)
            if isinstance(cause, ssl.SSLCertVerificationError):
                message = f"the certificate of {self._host} is not trusted: {cause.verify_message}"
                hint = Hint("export SSL_CERT_FILE=FILE", "to trust your own CA")
                raise FailedError(message, hint, details=PERMANENT) from None
            reason = getattr(cause, "strerror", None) or type(error).__name__
            raise TransientError(f"{self._host} cannot be reached ({reason})") from None

    def _status_error(self, name: str, response: httpx2.Response) -> Exception:
        status = response.status_code
        # Only the endpoint's own errors can be permanent. A redirect target may fail because its signed URL expired.
        if self._is_endpoint_url(response.url) and (permanent := self._permanent_error(name, status, response.headers)):
            return permanent
        reason = f"{response.url.netloc.decode()} returned HTTP {status}"
        return TransientError(reason, status=status, retry_after_seconds=parse_retry_after(status, response.headers))

    def _permanent_error(self, name: str, status: int, headers: httpx2.Headers) -> ExoError | None:
        """Return the error for an HTTP status from the hub, or None if a retry may succeed."""
        page = f"{self.address}/{parse_hub_name(name).repository}"
        details: dict[str, object] = {"permanent": True, "status": status}
        match status:
            case 401 if self._token:
                message = f"{name} does not exist on the hub, or this node's token cannot access it"
                return AuthError(message, Hint(hf_command("auth whoami"), "on the downloading node"), details=details)
            case 401:
                hint = Hint(hf_command("auth login"), "on the downloading node, or set HF_TOKEN; or check the name")
                return AuthError(f"{name} does not exist on the hub, or needs a token", hint, details=details)
            case 403:
                return AuthError(
                    f"access to {name} is denied", Hint.advice(f"accept its terms at {page}"), details=details
                )
            case 404 | 410:
                is_unknown_revision = headers.get("X-Error-Code") == "RevisionNotFound"
                message = (
                    f"{name} has no such revision on the hub" if is_unknown_revision else f"{name} not found on the hub"
                )
                return NotFoundError(message, Hint.advice(f"check the name at {page}"), details=details)
            case _ if status >= 500 or status in _TRANSIENT_CLIENT_STATUSES:
                return None
            case _:
                return FailedError(f"the hub at {self.address} returned HTTP {status} for {name}", details=details)


def _find_settings_error(address: str, token: str | None) -> str | None:
    if token is not None and not re.fullmatch(r"[!-~]+", token):  # Visible ASCII.
        return "the hub token contains invalid characters"
    if _origin(address) is None:
        return "HF_ENDPOINT is not an http(s) URL"
    if "@" in urlsplit(address).netloc:
        return "HF_ENDPOINT must not contain a username or password"
    return None


def _find_root_cause(error: BaseException) -> BaseException:
    """Return the first OSError in an exception's chain of causes, or else the end of the chain."""
    while not isinstance(error, OSError):
        inner = error.__cause__ or error.__context__
        if not inner:
            break
        error = inner
    return error


def content_range(response: httpx2.Response) -> tuple[int | None, int | None]:
    """Return the offset in the file at which a response's body starts, and the file's size; each None if unknown."""
    is_partial = response.status_code == 206
    is_compressed = response.headers.get("Content-Encoding", "identity") != "identity"
    if is_compressed:  # The headers count compressed bytes.
        offset = None if is_partial else 0
        return offset, None
    if not is_partial:
        length = response.headers.get("Content-Length", "")
        size = int(length) if length.isdecimal() else None
        return 0, size
    match = re.fullmatch(r"bytes (?P<offset>\d+)-\d+/(?:(?P<size>\d+)|\*)", response.headers.get("Content-Range", ""))
    if match is None:
        return None, None
    size = int(match["size"]) if match["size"] else None
    return int(match["offset"]), size


def _reject_downgrade(response: httpx2.Response) -> None:
    is_https_redirect = response.has_redirect_location and response.url.scheme == "https"
    if is_https_redirect and response.url.join(response.headers["Location"]).scheme != "https":
        raise FailedError(f"{response.url.host} redirected from HTTPS to an insecure URL", details=PERMANENT)


def _origin(address: str) -> tuple[str, str, int | None] | None:
    """Return the scheme, host and port of an http(s) URL, or None if it is invalid."""
    try:
        urlsplit(address)  # It rejects stray brackets, which httpx accepts.
        url = httpx2.URL(address)
        host = url.host
    except httpx2.InvalidURL, ValueError:
        return None
    return (url.scheme, host, url.port) if url.scheme in {"http", "https"} and host else None


def default_hub(retry_policy: RetryPolicy, log: Callable[[str], None]) -> HubEndpoint:
    """Create the endpoint with the address and token that `huggingface_hub` is configured with."""
    token = None if constants.HF_HUB_DISABLE_IMPLICIT_TOKEN else huggingface_hub.get_token()
    return HubEndpoint(constants.ENDPOINT, token, retry_policy, log)
