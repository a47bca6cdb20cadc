"""Questions to the hub, or to the mirror that HF_ENDPOINT names: an answer, a refusal, or what may pass.

The hub's library says where the hub is and which token is ours. The bytes come through the standard library, which
needs a quarter of the processor time for them and a tenth of the time to import. The token goes to the endpoint alone
and is in no message. Only the hub process imports this.

How long to put up with a hub that does not answer as it should: waits, tries, and when to give up.

A failure that may pass is a `PassingError`; `Tries` says after each whether to go on, and waits before the next one.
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
class Patience:
    """When a connection is given up, and how often in a row nothing may come of a try.

    A connection has `stall_seconds` for the next byte, and `slow_seconds` for `slow_bytes`. The waits between tries
    double; where the hub says how long, it is left alone that long, up to `longest_wait_seconds`.
    """

    stall_seconds: float = 20.0
    slow_seconds: float = 30.0
    slow_bytes: int = 30_000
    tries: int = 5
    first_wait_seconds: float = 0.5
    longest_wait_seconds: float = 300.0


class PassingError(Exception):
    """What another try may get past. `wait_seconds`: how long the hub asked to be left alone."""

    def __init__(self, why: str, *, status: int = 0, wait_seconds: float = 0.0) -> None:
        """Keep why, in words for people."""
        super().__init__(why)
        self.why, self.status, self.wait_seconds = why, status, wait_seconds


class Tries:
    """Tries for one thing; only those in a row that brought nothing count."""

    def __init__(self, subject: str, patience: Patience, note: Callable[[str], None], hint: str) -> None:
        """`note` hears of every failure that is not the last; the last one has the `hint`."""
        self._subject, self._patience, self._note, self._hint = subject, patience, note, hint
        self._count = 0

    def failed(self, error: PassingError, *, moved: bool = False) -> None:
        """Wait for the next try. `moved`: this one has brought something.

        Raises:
            UnavailableError: it was the last.
        """
        self._count = 1 if moved else self._count + 1
        if self._count >= self._patience.tries:
            details: dict[str, object] = {"permanent": False, "status": error.status or None}
            raise UnavailableError(f"{self._subject}: {error.why}", self._hint, details=details) from None
        doubled = self._patience.first_wait_seconds * 2 ** (self._count - 1)
        # Several nodes that were sent away together do not come back together.
        seconds = random.uniform(1.0, 1.25) * max(doubled, min(error.wait_seconds, self._patience.longest_wait_seconds))
        self._note(f"{self._subject}: {error.why}; tries again in {seconds:.1f} s")
        time.sleep(seconds)


_PIECE_BYTES = 1 << 18
T = TypeVar("T")
_PERMANENT: dict[str, object] = {"permanent": True}


class Answer:
    """A file, or a part of one, as it comes."""

    def __init__(self, response: Any, told: Message, host: str) -> None:
        """`told`: what the endpoint itself says of the file, wherever its bytes come from."""
        self._response, self._host, self.told = response, host, told

    @property
    def start(self) -> int:
        """Which byte of the file comes first."""
        found = re.match(r"bytes (\d+)-", self._response.headers.get("Content-Range", ""))
        return int(found[1]) if self._response.status == 206 and found else 0

    @property
    def total_bytes(self) -> int | None:
        """How long the whole file is, if that is said."""
        name, pattern = ("Content-Length", r"(\d+)") if self._response.status == 200 else ("Content-Range", r".*/(\d+)")
        found = re.fullmatch(pattern, self._response.headers.get(name, ""))
        return int(found[1]) if found else None

    def read(self) -> bytes:
        """What has come; nothing at the end, or when the connection was closed.

        Raises:
            PassingError: nothing comes any more.
        """
        with _passing(self._host):
            piece: bytes = self._response.read1(_PIECE_BYTES)
        return piece


class Endpoint:
    """A hub, or a mirror of it."""

    def __init__(self, address: str, token: str | None, patience: Patience, note: Callable[[str], None]) -> None:
        """Nothing is asked yet. `note` hears of what goes wrong and is tried again.

        Raises:
            UsageError: `address` or `token` cannot be used.
        """
        fault = None if _origin(address) else "HF_ENDPOINT is no http(s) address"
        if "@" in urlsplit(address).netloc:
            fault = "HF_ENDPOINT has a user or a password in it, which would be seen"
        if token is not None and not re.fullmatch(r"[!-~]+", token):
            fault = "the token for the hub has characters that no token has"
        if fault:
            raise UsageError(fault, "env | grep ^HF_  # on the node that fetches", details=_PERMANENT)
        self.address, self._token, self.patience, self.note = address, token, patience, note
        self._host = urlsplit(address).netloc
        self._opener = urllib.request.build_opener(_Redirects, _Https)

    def read(self, name: str, path: str, limit_bytes: int) -> bytes:
        """All that lies at `path`, which is short; `name` is the model, for messages.

        Raises:
            ExoError: the hub refuses, or does not answer.
            ValueError: it is longer than `limit_bytes`.
        """

        def read() -> bytes:
            with self.ask(name, path) as answer:
                text = b""
                while piece := answer.read():
                    text += piece
                    if len(text) > limit_bytes:
                        raise ValueError(f"{path.rpartition('/')[2]} has more than {limit_bytes} bytes")
                if len(text) < (answer.total_bytes or 0):
                    raise PassingError(f"{self._host} closed the connection")
                return text

        return self.patiently(name, read)

    def patiently(self, subject: str, attempt: Callable[[], T]) -> T:
        """What comes of an attempt, tried again while that may help."""
        tries = self.tries(subject)
        while True:
            try:
                return attempt()
            except PassingError as error:
                tries.failed(error)

    def tries(self, subject: str) -> Tries:
        """Tries for one thing of this hub."""
        return Tries(subject, self.patience, self.note, f"curl -sSI {self.address}  # on the node that fetches")

    @contextlib.contextmanager
    def ask(self, name: str, path: str, span: str = "") -> Iterator[Answer]:
        """Open what lies at `path`, or a `span` of it ("FIRST-" or "FIRST-LAST", in bytes).

        Raises:
            ExoError: the hub refuses, and would refuse again.
            PassingError: it may answer later.
        """
        request = _Request(self.address + quote(path, safe="/?=&"), headers={"User-Agent": f"exo-cli/{__version__}"})
        if span:
            request.add_header("Range", f"bytes={span}")
        if self._token:
            # A header of this kind does not go along to where the endpoint sends us.
            request.add_unredirected_header("Authorization", f"Bearer {self._token}")
        try:
            with _passing(self._host):
                response = self._opener.open(request, timeout=self.patience.stall_seconds)
        except urllib.error.HTTPError as error:
            with error:
                raise self._refused(name, error) from None
        with response:
            if response.status not in {200, 206} or response.headers.get("Content-Encoding", "identity") != "identity":
                raise PassingError(f"{self._host} answers in a way that nobody asked for")
            own: Message = response.headers if _origin(response.url) == _origin(self.address) else Message()
            yield Answer(response, request.told or own, self._host)

    def _refused(self, name: str, error: urllib.error.HTTPError) -> Exception:
        """What a status means. Only the endpoint itself refuses for good: where it sends us, permissions run out."""
        if _origin(error.url) == _origin(self.address) and (final := self._refusal(name, error.code, error.headers)):
            return final
        why = f"{urlsplit(error.url).netloc} answers {error.code}"
        return PassingError(why, status=error.code, wait_seconds=_asked_to_wait(error.headers))

    def _refusal(self, name: str, status: int, headers: Message) -> ExoError | None:
        page = f"{self.address}/{name.partition('@')[0]}"
        details: dict[str, object] = {"permanent": True, "status": status}
        match status:
            case 401 if self._token:
                line = f"{name} does not exist on the hub, or this node's token may not see it"
                return AuthError(line, "hf auth whoami  # on the node that fetches", details=details)
            case 401:
                hint = "export HF_TOKEN=... (on the node that fetches), or check the name"
                return AuthError(f"{name} does not exist on the hub, or needs a token", hint, details=details)
            case 403:
                return AuthError(f"access to {name} is not granted", f"accept its terms at {page}", details=details)
            case 404 | 410:
                is_old = headers.get("X-Error-Code") == "RevisionNotFound"
                line = f"{name} has no such revision on the hub" if is_old else f"there is no {name} on the hub"
                return NotFoundError(line, f"check the name at {page}", details=details)
            case _ if status >= 500 or status in {408, 416, 425, 429}:
                return None
            case _:
                return FailedError(f"the hub at {self.address} answers {status} for {name}", details=details)


class _Request(urllib.request.Request):
    """A question that remembers what the endpoint told about the file while it sent us elsewhere."""

    told: Message | None = None


class _Https(urllib.request.HTTPSHandler):
    """Reads certificates when they are needed, which takes longer than a question to a mirror without."""

    context: ssl.SSLContext | None = None

    def __init__(self) -> None:
        urllib.request.AbstractHTTPHandler.__init__(self)

    def https_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        self.context = self.context or _trust()
        return self.do_open(http.client.HTTPSConnection, req, context=self.context)


class _Redirects(urllib.request.HTTPRedirectHandler):
    """Goes where it is sent; with the token only within one origin."""

    def redirect_request(self, req: Any, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Any:
        before, after = _origin(req.full_url), _origin(newurl)
        if before is None or after is None or (before[0], after[0]) == ("https", "http"):
            return None
        further: Any = super().redirect_request(req, fp, code, msg, headers, newurl)
        further.first = getattr(req, "first", req)
        if "X-Linked-Etag" in headers:
            further.first.told = headers
        if before == after and (token := req.unredirected_hdrs.get("Authorization")):
            further.add_unredirected_header("Authorization", token)
        return further


@contextlib.contextmanager
def _passing(host: str) -> Iterator[None]:
    """What goes wrong on the way as what may pass; never in a library's words, which may hold the token."""
    try:
        yield
    except urllib.error.HTTPError:
        raise
    except (OSError, http.client.HTTPException) as error:
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        if isinstance(cause, ssl.SSLCertVerificationError):
            line = f"the certificate of {host} is not trusted: {cause.verify_message}"
            raise FailedError(line, "export SSL_CERT_FILE=...  # if it is yours", details=_PERMANENT) from None
        if isinstance(cause, TimeoutError):
            raise PassingError(f"{host} sends nothing") from None
        why = getattr(cause, "strerror", None) or type(cause).__name__
        raise PassingError(f"{host} cannot be reached ({why})") from None


def _asked_to_wait(headers: Message) -> float:
    """How long the hub wants to be left alone: `Retry-After` (seconds, or a date), else the `t` of `RateLimit`."""
    said = headers.get("Retry-After", "").strip()
    if said.isdecimal():
        return float(said)
    if said:
        with contextlib.suppress(ValueError):
            return email.utils.parsedate_to_datetime(said).timestamp() - time.time()  # noqa: TID251
    found = re.search(r"\bt\s*=\s*(\d+)", headers.get("RateLimit", ""))
    return float(found[1]) if found else 0.0


def _origin(address: str) -> tuple[str, str, int | None] | None:
    """The scheme, host and port of an http(s) address."""
    try:
        parts = urlsplit(address)
        return (
            (parts.scheme, parts.hostname, parts.port) if parts.scheme in {"http", "https"} and parts.hostname else None
        )
    except ValueError:
        return None


def _trust() -> ssl.SSLContext:
    """Whom to believe: the certificates that the environment names, else those of the system."""
    if os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR"):
        return ssl.create_default_context()
    import truststore

    return truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def the_hub(patience: Patience, note: Callable[[str], None]) -> Endpoint:
    """Where the hub's library would go, with the token that it would send."""
    from huggingface_hub import constants

    written = (os.environ.get("HF_TOKEN") or os.environ.get("HUGGING_FACE_HUB_TOKEN") or "").strip()
    if constants.HF_HUB_DISABLE_IMPLICIT_TOKEN:
        written = ""
    elif os.environ.get("HF_OIDC_RESOURCE") or (not written and Path(constants.HF_TOKEN_PATH).exists()):
        # The library renews such a token; it takes half a second to import, which the others need not wait for.
        from huggingface_hub import get_token

        written = get_token() or ""
    return Endpoint(constants.ENDPOINT, written or None, patience, note)
