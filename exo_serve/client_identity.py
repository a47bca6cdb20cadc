"""Identify the client of an HTTP request, so that an instance can be shared fairly."""

import hmac
import os

from starlette.requests import Request

from exo_cli.api import rpc
from exo_serve.auth import read_client_key

_SALT = os.urandom(32)
"""Without it, whoever sees a digest could test guesses of a key or a name."""


def identify_client(request: Request, body: object) -> rpc.RoutingParams:
    """Return salted digests of a request's account and user, by which the node shares an instance fairly.

    The account is the API key, or else the IP address. The user is the name in the body, or else IP and User-Agent.
    """
    address = request.client.host if request.client else ""
    key = read_client_key(request.headers)
    user = _find_user(body)
    account_identity = ("key", key) if key else ("address", address)
    user_identity = ("user", user) if user else ("program", address, request.headers.get("user-agent"))
    return {"account_id": _digest(account_identity), "user_id": _digest(user_identity)}


def _find_user(body: object) -> object:
    """Return OpenAI's `user` or `safety_identifier`, or Anthropic's `metadata.user_id`."""
    metadata = getattr(body, "metadata", None)  # Where it is an unknown field, it can have any type.
    user_id = metadata.get("user_id") if isinstance(metadata, dict) else None
    return getattr(body, "user", None) or getattr(body, "safety_identifier", None) or user_id


def _digest(value: object) -> str:
    return hmac.digest(_SALT, ascii(value).encode(), "sha256")[:8].hex()
