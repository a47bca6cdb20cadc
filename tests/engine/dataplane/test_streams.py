"""Stream buffers: frame order, coalescing and size limits."""

import pytest

from exo_cli.engine.core.chunks import SampledTokenLogprob, TokenLogprob
from exo_cli.engine.core.images import MAX_IMAGE_CHARS, Image
from exo_cli.engine.core.protocol.messages import Envelope, PollResponse, encode_envelope
from exo_cli.engine.dataplane.streams import (
    COALESCE_THRESHOLD_FRAMES,
    MAX_BUFFERED_BYTES,
    MAX_COALESCED_LENGTH,
    MAX_JSON_BYTES_PER_CHAR,
    Stream,
    coalesce_frames,
)
from exo_cli.engine.net.nng import TransportLimits


@pytest.fixture
def stream():
    return Stream("t", "i")


def make_image(number=0, data="YQ=="):
    return Image(number=number, data=data)


def test_coalesced_frame_length_is_bounded(stream):
    """Each merge copies the frame and blocks the event loop."""
    chunks = [f"{number} " for number in range(MAX_COALESCED_LENGTH)]
    for chunk in chunks:
        stream.put_text(chunk)
    frames = stream.read_nowait(-1)
    assert "".join(frame.text for frame in frames) == "".join(chunks)
    assert max(len(frame.text) for frame in frames) < MAX_COALESCED_LENGTH + len(chunks[-1])
    assert len(frames) < 2 * COALESCE_THRESHOLD_FRAMES


def test_unread_text_is_coalesced_but_images_are_not(stream):
    for number in range(COALESCE_THRESHOLD_FRAMES + 1):
        stream.put_image(make_image(number))
    for text in "abc":
        stream.put_text(text)
    stream.put_image(make_image(99))
    stream.put_image(make_image(99))
    stream.put_text("d")
    frames = stream.read_nowait(-1)
    assert [frame.sequence for frame in frames] == list(range(COALESCE_THRESHOLD_FRAMES + 5))
    assert [frame.image.number for frame in frames[: COALESCE_THRESHOLD_FRAMES + 1]] == list(
        range(COALESCE_THRESHOLD_FRAMES + 1)
    )
    assert [frame.type for frame in frames[COALESCE_THRESHOLD_FRAMES + 1 :]] == [
        "TokenChunk",
        "ImageChunk",
        "ImageChunk",
        "TokenChunk",
    ]
    assert frames[COALESCE_THRESHOLD_FRAMES + 1].text == "abc"


def test_adjacent_text_frames_are_coalesced_on_read(stream):
    for text in "ab":
        stream.put_text(text)
    stream.put_text("c", "reasoning")
    stream.put_image(make_image())
    stream.put_text("d")
    for _ in range(3):
        stream.put_text("e" * MAX_COALESCED_LENGTH)
    stream.finish(0.0, "stop")
    frames = stream.read_nowait(-1)
    coalesced = list(coalesce_frames(frames))
    assert [getattr(frame, "text", "")[:2] for frame in coalesced] == ["ab", "c", "", "de", "ee", "ee", ""]
    assert [frame.sequence for frame in coalesced] == [1, 2, 3, 5, 6, 7, 8]
    assert "".join(getattr(frame, "text", "") for frame in coalesced) == "".join(
        getattr(original, "text", "") for original in frames
    )


def test_logprobs_are_preserved_and_count_toward_buffer_size(stream):
    alternative = TokenLogprob(token=151_643, text="\0", logprob=-0.0006354562333226204)
    sampled = SampledTokenLogprob(**alternative.model_dump(), top=(alternative,) * 20)
    count = COALESCE_THRESHOLD_FRAMES + 5
    for number in range(count):
        stream.put_text("\0" if number % 2 else "", logprobs=(sampled,))
    assert sum(len(frame.logprobs) for frame in stream.read_nowait(-1)) == count
    assert stream.buffered_bytes >= count * len(sampled.model_dump_json())


def test_finished_stream_ignores_further_frames(stream):
    assert stream.finish(0.0, "stop")
    assert not stream.finish(0.0, "error")
    stream.put_image(make_image())
    assert [frame.type for frame in stream.read_nowait(-1)] == ["Finish"]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["text", "image"])
def test_buffer_limit_is_exceeded_only_when_reader_stalls(stream, kind):
    chunk_length = MAX_IMAGE_CHARS // (MAX_JSON_BYTES_PER_CHAR if kind == "text" else 1)
    last_sequence = -1
    for number in range(2 * MAX_BUFFERED_BYTES // MAX_IMAGE_CHARS):
        stream.put_text("\0" * chunk_length) if kind == "text" else stream.put_image(
            make_image(number, "A" * chunk_length)
        )
        last_sequence = stream.read_nowait(last_sequence)[-1].sequence
        assert not stream.is_over_limit
    while not stream.is_over_limit:
        stream.put_text("\0" * chunk_length) if kind == "text" else stream.put_image(make_image(0, "A" * chunk_length))
    # A full buffer must still fit in one poll response.
    assert (
        len(encode_envelope(Envelope(source="n", body=PollResponse(frames={"t": stream.read_nowait(last_sequence)}))))
        < TransportLimits().message_bytes
    )
