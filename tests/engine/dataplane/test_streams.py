"""Streams: text and images in one order, what is merged and what never is, and what counts as too much."""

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


def an_image(number=0, data="YQ=="):
    return Image(number=number, data=data)


def test_what_is_merged_does_not_grow_without_end(stream):
    """Each merge copies it, and the whole node waits for that."""
    words = [f"{number} " for number in range(MAX_COALESCED_LENGTH)]
    for word in words:
        stream.put_text(word)
    frames = stream.read_nowait(-1)
    assert "".join(frame.text for frame in frames) == "".join(words)
    assert max(len(frame.text) for frame in frames) < MAX_COALESCED_LENGTH + len(words[-1])
    assert len(frames) < 2 * COALESCE_THRESHOLD_FRAMES


def test_text_that_nobody_takes_is_merged_and_images_are_not(stream):
    for number in range(COALESCE_THRESHOLD_FRAMES + 1):
        stream.put_image(an_image(number))
    for text in "abc":
        stream.put_text(text)
    stream.put_image(an_image(99))
    stream.put_image(an_image(99))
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


def test_what_a_reader_gets_at_once_is_one_frame_where_text_follows_text(stream):
    for text in "ab":
        stream.put_text(text)
    stream.put_text("c", "reasoning")
    stream.put_image(an_image())
    stream.put_text("d")
    for _ in range(3):
        stream.put_text("e" * MAX_COALESCED_LENGTH)
    stream.finish(0.0, "stop")
    frames = stream.read_nowait(-1)
    told = list(coalesce_frames(frames))
    assert [getattr(frame, "text", "")[:2] for frame in told] == ["ab", "c", "", "de", "ee", "ee", ""]
    assert [frame.sequence for frame in told] == [1, 2, 3, 5, 6, 7, 8]
    assert "".join(getattr(frame, "text", "") for frame in told) == "".join(
        getattr(each, "text", "") for each in frames
    )


def test_chances_are_all_kept_and_counted(stream):
    other = TokenLogprob(token=151_643, text="\0", logprob=-0.0006354562333226204)
    chosen = SampledTokenLogprob(**other.model_dump(), top=(other,) * 20)
    count = COALESCE_THRESHOLD_FRAMES + 5
    for number in range(count):
        stream.put_text("\0" if number % 2 else "", logprobs=(chosen,))
    assert sum(len(frame.logprobs) for frame in stream.read_nowait(-1)) == count
    assert stream.buffered_bytes >= count * len(chosen.model_dump_json())


def test_nothing_follows_the_end(stream):
    assert stream.finish(0.0, "stop")
    assert not stream.finish(0.0, "error")
    stream.put_image(an_image())
    assert [frame.type for frame in stream.read_nowait(-1)] == ["Finish"]


@pytest.mark.parametrize("put", ["text", "image"])
def test_who_takes_nothing_is_too_far_behind_at_some_point_and_who_does_is_not(stream, put):
    part = MAX_IMAGE_CHARS // (MAX_JSON_BYTES_PER_CHAR if put == "text" else 1)
    taken = -1
    for number in range(2 * MAX_BUFFERED_BYTES // MAX_IMAGE_CHARS):
        stream.put_text("\0" * part) if put == "text" else stream.put_image(an_image(number, "A" * part))
        taken = stream.read_nowait(taken)[-1].sequence
        assert not stream.is_over_limit
    while not stream.is_over_limit:
        stream.put_text("\0" * part) if put == "text" else stream.put_image(an_image(0, "A" * part))
    # What another node asks for then still fits into a message.
    assert (
        len(encode_envelope(Envelope(source="n", body=PollResponse(frames={"t": stream.read_nowait(taken)}))))
        < TransportLimits().message_bytes
    )
