"""Decide who sent a request, with what rights and in which account, and check browser origins."""

import hmac
import logging
import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from exo_cli.api import (
    AuthError,
    BadDataError,
    UsageError,
    decode_text_file,
    ensure_dir,
    is_loopback,
    open_atomic,
    quote,
)
from exo_serve.http import Caller, Headers
from exo_serve.peer import Peer

MAX_KEY_FILE_BYTES = 4 << 20
GUEST_PREFIX = re.compile(r"^guest:\s*", re.IGNORECASE)
MIN_TOKEN_BYTES = 20
"""A shorter key is likely a placeholder that other clients also send, such as `ollama` or `sk-no-key-required`."""
_PROXY_HEADERS = ("forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip")
_LOCAL_NAME = re.compile(r"((host|gateway)\.[\w-]+\.internal|[\w.-]+\.localhost)(:\d+)?", re.IGNORECASE)
"""What containers call this machine. No public DNS has these names. Any neighbor can claim one under `.local`."""
_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AccessPolicy:
    """Who may use a server.

    Attributes:
        keys: The lines of the key file. With none, this Unix user and root are the owner, and other users are guests.
        origins: The CORS origins.
        owner_key: A generated key that identifies the owner.
        salt: Keeps whoever sees a digest from testing guesses of a key or a name.
        owner_key_file: Where the owner finds `owner_key`.
        admits_guests: Whether a server without `keys` answers anyone but the owner.
    """

    keys: Sequence[str] = ()
    origins: frozenset[str] = frozenset()
    owner_key: str | None = None
    salt: str = field(default_factory=secrets.token_hex)
    owner_key_file: Path | None = None
    admits_guests: bool = True

    def digest(self, *identity: object) -> str:
        return hmac.digest(self.salt.encode(), ascii(identity).encode(), "sha256")[:8].hex()

    def check_origin(self, headers: Headers) -> Headers:
        """Return the CORS response headers. Raises AuthError with code `foreign_page` if the origin is not allowed."""
        origin = headers.get("origin")
        if origin is None:
            return {}
        if self.origins.isdisjoint({origin, "*"}):
            raise AuthError(f"origin {origin!a} is not allowed", "exo serve --allow-origin URL", code="foreign_page")
        return {
            "access-control-allow-origin": origin,
            "access-control-allow-headers": headers.get("access-control-request-headers", "*"),
            "access-control-allow-methods": "GET, POST",
            "vary": "origin",
        }

    async def authenticate(self, headers: Headers, http_version: str, peer: Peer) -> Caller:
        """Return who sent a request. Raises AuthError with code `no_key`, `wrong_key` or `foreign_page`."""
        client_key = read_client_key(headers)
        if self.owner_key and hmac.compare_digest(client_key, self.owner_key.encode()):
            return Caller()
        if self.keys:
            return self._check_key(client_key)

        host = headers.get("host", "localhost")
        if not is_loopback(host) and not _LOCAL_NAME.fullmatch(host):  # A web page may have rebound its DNS name.
            raise AuthError(f"host {host!a} needs an API key", "exo serve --api-key-file FILE", code="foreign_page")
        # By default, nginx adds no header, but before 1.29.7 it speaks HTTP/1.0.
        is_forwarded = http_version == "1.0" or any(name in headers for name in _PROXY_HEADERS)
        uid = None if is_forwarded else await peer.find_uid()
        if uid in (os.geteuid(), 0):
            return Caller()
        if not self.admits_guests:
            raise AuthError("only the owner may use this server", code="wrong_key" if client_key else "no_key")
        if uid is not None:
            return Caller(f"user {uid}", self.digest("user", uid), is_guest=True)

        if self.owner_key_file:
            _mention_owner_key(self.owner_key_file)
        if len(client_key) >= MIN_TOKEN_BYTES:
            account_id = self.digest("token", client_key)
        elif is_forwarded:  # A proxy sends the requests of several visitors over one connection.
            account_id = self.digest("request", secrets.token_hex())
        else:
            account_id = self.digest("connection", peer.nonce)
        return Caller("an unidentified user", account_id, is_guest=True)

    def _check_key(self, client_key: bytes) -> Caller:
        if not client_key:
            raise AuthError("an API key is required", code="no_key")
        account_id = self.digest("key", client_key)
        # Compare every key, so that timing does not reveal which one matched.
        matches = [
            Caller(f"key {number}", account_id, is_guest=bool(GUEST_PREFIX.match(line)))
            for number, line in enumerate(self.keys, start=1)
            if hmac.compare_digest(client_key, GUEST_PREFIX.sub("", line).encode())
        ]
        if not matches:
            raise AuthError("invalid API key", code="wrong_key")
        return max(matches, key=lambda caller: caller.is_guest)  # A key that is listed as both has the lesser rights.


@cache
def _mention_owner_key(path: Path) -> None:
    _LOG.warning("warning: an unidentified client is a guest; if it is yours, give it the API key in %s", path)


def read_client_key(headers: Headers) -> bytes:
    """Return the API key that a request presents, which is empty if there is none."""
    scheme, _, token = headers.get("authorization", "").partition(" ")
    key = token if scheme.lower() == "bearer" else headers.get("x-api-key", "")
    return key.encode("latin-1").strip()


def load_or_create_secret(path: Path) -> str:
    """Return the random value in an owner-only file, which is written on first use. Raises ExoError."""
    if not path.exists():
        ensure_dir(path.parent)
        with suppress(UsageError), open_atomic(path) as file:  # Another server may have just created it.
            file.write(f"{secrets.token_hex()}\n".encode())
    return read_keys(path)[0]


def read_keys(path: Path) -> tuple[str, ...]:
    """Read API keys from a file, one per line with any `GUEST_PREFIX`. Blank lines and `#` comments are skipped.

    Raises:
        UsageError: the file is unreadable, has no keys, or is accessible to other users.
        BadDataError: the file is too large.
    """
    try:
        with path.open("rb") as stream:
            content = stream.read(MAX_KEY_FILE_BYTES + 1)
        mode = path.stat().st_mode
        lines = decode_text_file(content, path).splitlines()
    except BadDataError as error:
        # `decode_text_file` rejects oversized files and binary ones. Only the latter become usage errors.
        if len(content) > MAX_KEY_FILE_BYTES:
            raise
        raise UsageError(f"cannot read API key file {error.message}", *error.hints) from None
    except OSError as error:
        raise UsageError(f"cannot read API key file {path}: {error}", f"ls -l {quote(path)}") from None
    if mode & 0o077:
        raise UsageError(f"API key file {path} is accessible to other users", f"chmod 600 {quote(path)}")
    stripped_lines = (re.sub(r"\s#.*", "", line).strip() for line in lines)
    keys = tuple(line for line in stripped_lines if line and not line.startswith("#"))
    if all(map(GUEST_PREFIX.fullmatch, keys)):
        raise UsageError(f"{path} contains no API keys", f"openssl rand -hex 24 >> {quote(path)}")
    return keys
