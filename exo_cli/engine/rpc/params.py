"""Validation of RPC parameters."""

import base64

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.rpc.server import Params


def str_param(params: Params, key: str) -> str | None:
    """Return an optional string parameter. Raises UsageError for any other type."""
    value = params.get(key)
    if value is not None and not isinstance(value, str):
        raise UsageError(f"{key} must be a string")
    return value


def base64_param(params: Params, key: str) -> str | None:
    """Return an optional base64 parameter, still encoded. Raises UsageError if it is invalid."""
    value = str_param(params, key)
    try:
        base64.b64decode(value or "", validate=True)
    except ValueError:
        raise UsageError(f"{key} must be valid base64") from None
    return value


def timeout_param(params: Params, default: float) -> float:
    """Return the `timeout_seconds` parameter, or `default` if it is not a number."""
    value = params.get("timeout_seconds")
    return float(value) if isinstance(value, int | float) else default
