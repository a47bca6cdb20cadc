"""Reading concatenated, empty and damaged zstd frames, which an independent codec writes."""

import io

import pytest
import zstandard

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.log.sources import open_stream

compress = zstandard.ZstdCompressor(write_checksum=True).compress
FRAME = compress(b"line\n")
SKIPPABLE_FRAME = b"\x50\x2a\x4d\x18\x02\0\0\0hi"


def read(data):
    with open_stream(io.BytesIO(data), "log.zst") as stream:
        return stream.read()


def test_frames_are_concatenated():
    assert read(compress(b"")) == b""
    assert read(FRAME + compress(b"") + SKIPPABLE_FRAME + FRAME) == b"line\nline\n"


def test_truncation_anywhere_in_a_later_frame_is_an_error():
    for length in range(1, len(FRAME)):
        with pytest.raises(BadDataError, match="truncated zstd frame"):
            read(FRAME + FRAME[:length])


@pytest.mark.parametrize("data", [FRAME + b"trailing text", FRAME[:-4] + bytes(4)])
def test_trailing_data_and_a_wrong_checksum_are_errors(data):
    with pytest.raises(BadDataError, match="corrupt zstd frame"):
        read(data)
