"""One JSON request per HTTP connection, without proxies or redirects."""

import json
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Any

from pydantic_core import to_json


@contextmanager
def send_request(
    connection: HTTPConnection, route: str, body: Mapping[str, object] | None, key: str | None = None
) -> Iterator[HTTPResponse]:
    """POST `body`, or else GET, yield the response and close the connection. Raises OSError."""
    data = None if body is None else to_json(body)  # `json` is slow on a long prompt's token IDs.
    headers = {"Content-Type": "application/json", "Connection": "close"}
    if key:
        headers["Authorization"] = f"Bearer {key}"
    try:
        with closing(connection):
            connection.request("GET" if data is None else "POST", route, data, headers)
            with connection.getresponse() as response:
                yield response
    except HTTPException as error:
        raise ConnectionError("the response is incomplete, or is not HTTP") from error


def parse_object(data: bytes) -> dict[str, Any]:
    """Parse a response or one of its events. Raises ConnectionError unless it is a JSON object."""
    with suppress(ValueError, RecursionError):
        value = json.loads(data.decode(errors="replace"))
        if isinstance(value, dict):
            return value
    raise ConnectionError("the response is not a JSON object")
