"""The HTTP server's address, `[SCHEME://][HOST:]PORT`. Beyond loopback, the user must choose the scheme."""

import ipaddress
import re
from typing import NamedTuple

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import Hint, quote


class ServeAddress(NamedTuple):
    """A parsed address. `scheme` is None if it was omitted, which means HTTP."""

    scheme: str | None
    host: str
    port: int


def parse_serve_address(text: str) -> ServeAddress | None:
    """Return None if the text is not an address."""
    match = re.fullmatch(r"(?:(https?)://)?(?:([\w.:-]+|\[[\w.:%]+\]):)?([0-9]{1,5})", text, re.ASCII)
    if match is None or int(match[3]) > 65535:
        return None
    return ServeAddress(match[1], (match[2] or "127.0.0.1").strip("[]"), int(match[3]))


def migrate_serve_address(text: str) -> str:
    """Add any missing scheme to a stored address. Releases up to 0.7 had only HTTP."""
    address = parse_serve_address(text)
    if address is None or address.scheme or is_loopback(address.host):
        return text
    return f"http://{text}"


def check_serve_scheme(text: str, command: str) -> None:
    """Raise UsageError if an address needs a scheme. The hints append the address to `command`."""
    if migrate_serve_address(text) != text:
        raise UsageError(
            f"{text} is not a loopback address, so it needs https:// or http://",
            f"{command} {quote(f'https://{text}')}",
            Hint(f"{command} {quote(f'http://{text}')}", "sends keys and prompts unencrypted"),
        )


def is_loopback(address: str) -> bool:
    """Return whether `HOST` or `HOST:PORT` is a loopback IP or `localhost`, without a DNS lookup."""
    has_port = address.count(":") == 1 or "]:" in address  # A bare IPv6 address has colons too.
    host = address.rpartition(":")[0] if has_port else address
    host = host.strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
