"""Who may ask: whoever has a key, or, where there is none, programs of this machine but not the pages in its browser.

A server on loopback is reached by every page that a browser shows. Those name themselves (`Origin`), and a name that
somebody points at 127.0.0.1 stands in `Host`; both are refused unless they were allowed.
"""

import hmac
import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from exo_cli.api import AuthError, BadDataError, UsageError
from exo_serve.http import Headers

MAX_KEY_FILE_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class Gate:
    """Keys (none: everybody on this machine), and the pages of a browser that may ask."""

    keys: Sequence[str] = ()
    origins: frozenset[str] = frozenset()

    def check_page(self, headers: Headers) -> Headers:
        """What lets a browser hand the answer to the page that asked. Raises AuthError: `foreign_page`."""
        if not self.keys and not is_loopback(host := headers.get("host", "localhost")):
            raise AuthError(
                f"{host!a} is no name of this machine", "exo serve --api-key-file FILE", code="foreign_page"
            )
        if (origin := headers.get("origin")) is None:
            return {}
        if self.origins.isdisjoint({origin, "*"}):
            raise AuthError(
                f"pages of {origin!a} may not ask here", "exo serve --allow-origin URL", code="foreign_page"
            )
        return {
            "access-control-allow-origin": origin,
            "access-control-allow-headers": headers.get("access-control-request-headers", "*"),
            "access-control-allow-methods": "GET, POST",
            "vary": "origin",
        }

    def check_key(self, headers: Headers) -> None:
        """Raises AuthError: `no_key` or `wrong_key`."""
        if not self.keys:
            return
        scheme, _, token = headers.get("authorization", "").partition(" ")
        given = (token if scheme.lower() == "bearer" else headers.get("x-api-key", "")).encode("latin-1").strip()
        if not given:
            raise AuthError("an API key is needed", code="no_key")
        # Every key is compared: how long it takes says nothing of which one nearly fits.
        if not sum(hmac.compare_digest(given, key.encode()) for key in self.keys):
            raise AuthError("the API key is wrong", code="wrong_key")


def is_loopback(address: str) -> bool:
    """Whether `HOST` or `HOST:PORT` is this machine by a name that nobody can point elsewhere."""
    host = address.rpartition(":")[0] if address.count(":") == 1 or "]:" in address else address
    host = host.strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def read_keys(path: Path) -> tuple[str, ...]:
    """The keys in a file, one a line.

    Raises:
        UsageError: there are none, or others can read them.
        BadDataError: the file is too large.
    """
    try:
        with path.open("rb") as stream:
            content = stream.read(MAX_KEY_FILE_BYTES + 1)
        if len(content) > MAX_KEY_FILE_BYTES:
            raise BadDataError(f"{path} is longer than {MAX_KEY_FILE_BYTES >> 20} MiB", f"ls -lh {path}")
        mode, lines = path.stat().st_mode, content.decode("utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"cannot read the keys in {path}: {error}", f"ls -l {path}") from None
    if mode & 0o077:
        raise UsageError(f"others can read the keys in {path}", f"chmod 600 {path}")
    keys = tuple(key for line in lines if (key := line.strip()) and not key.startswith("#"))
    if not keys:
        raise UsageError(f"{path} holds no key", f"openssl rand -hex 24 > {path}")
    return keys
