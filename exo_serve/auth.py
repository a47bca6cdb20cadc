"""Decide who sent a request, with what rights and in which account, and check browser origins.

Without keys, any local program may connect, and its Unix user decides. Web pages can also reach a loopback server, so
the `Origin` header must be on the allowlist, and the `Host` header must be a loopback name to prevent DNS rebinding.
"""

import hmac
import os
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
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


@dataclass(frozen=True, slots=True)
class AccessPolicy:
    """Who may use a server.

    Attributes:
        keys: The lines of the key file. With none, this Unix user and root are the owner, and other users are guests.
        origins: The CORS origins.
        owner_key: A generated key that identifies the owner.
        salt: Keeps whoever sees a digest from testing guesses of a key or a name.
    """

    keys: Sequence[str] = ()
    origins: frozenset[str] = frozenset()
    owner_key: str | None = None
    salt: str = field(default_factory=secrets.token_hex)

    def digest(self, *identity: object) -> str:
        return hmac.digest(self.salt.encode(), ascii(identity).encode(), "sha256")[:8].hex()

    def check_origin(self, headers: Headers) -> Headers:
        """Validate the Host and Origin headers and return the CORS response headers.

        Raises:
            AuthError: with code `foreign_page`, if either header is not allowed.
        """
        host = headers.get("host", "localhost")
        if not self.keys and not is_loopback(host):
            raise AuthError(
                f"host {host!a} is not a loopback address", "exo serve --api-key-file FILE", code="foreign_page"
            )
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

    async def authenticate(self, headers: Headers, peer: Peer) -> Caller:
        """Return who sent a request. Raises AuthError with code `no_key` or `wrong_key`."""
        client_key = read_client_key(headers)
        if self.owner_key and hmac.compare_digest(client_key, self.owner_key.encode()):
            return Caller()
        if self.keys:
            return self._check_key(client_key)
        uid = await peer.find_uid()
        if uid in (os.geteuid(), 0):
            return Caller()
        if uid is None:
            return Caller("an unidentified user", self.digest("connection", peer.nonce), is_guest=True)
        return Caller(f"user {uid}", self.digest("user", uid), is_guest=True)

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
