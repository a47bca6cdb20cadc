"""Multipart form parsing."""

import httpx
import pytest

from exo_cli.api import UsageError
from exo_serve.multipart import parse_multipart_form

CONTENT_TYPE = "multipart/form-data; boundary=x"
PART = b'--x\r\nContent-Disposition: form-data; name="a"\r\n\r\n'


def test_form_encoded_by_httpx_round_trips():
    fields, image = {"prompt": "caf\xe9\r\n--", "empty": ""}, bytes(range(256)) * 8192
    request = httpx.Request("POST", "http://localhost", data=fields, files={"image": ("a.png", image)})
    assert parse_multipart_form(request.read(), request.headers["content-type"]) == {**fields, "image": image}


@pytest.mark.parametrize(
    ("data", "content_type", "message"),
    [
        (b"{}", "application/json", "must be multipart/form-data"),
        (PART + b"b\r\n--x--", "multipart/form-data", "invalid multipart form"),
        (PART + b"b\r\n" + PART + b"truncated", CONTENT_TYPE, "invalid multipart form"),
        (b"--x\r\n\r\nunnamed\r\n--x--", CONTENT_TYPE, "invalid multipart form"),
        (PART + b"\xff\r\n--x--", CONTENT_TYPE, "a: invalid UTF-8"),
    ],
)
def test_invalid_form_is_rejected(data, content_type, message):
    with pytest.raises(UsageError, match=message):
        parse_multipart_form(data, content_type)
