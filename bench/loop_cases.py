"""Label the loops in recorded responses, and make synthetic ones. Nothing here uses the detector."""

import json
import random
import re
import zlib
from collections.abc import Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import NamedTuple

from tokenizers import Tokenizer

from bench.loop_corpus import split_tokens

TARGET_TOKENS = 800
VARIATIONS = ("exact", "word", "numbered", "synonyms", "shuffled", "typos", "paragraph")
_BLOCK_TOKENS, _STEP_TOKENS, _MAX_BYTES_PER_TOKEN = 100, 10, 0.4  # New prose or code takes 1 to 2 bytes.
_SYNTHETIC_CHARACTERS = 160_000
_OPENERS = ("Wait,", "Hmm,", "But wait,", "Actually,", "Alternatively,", "So")


class Response(NamedTuple):
    """A response's tokens. `onset` is the index at which it begins to repeat itself until its end, if it does."""

    kind: str
    pieces: list[str]
    onset: int | None


def find_onset(pieces: Sequence[str]) -> int | None:
    """Return the index from which no block of tokens adds more than a few bytes to the zlib-compressed response."""
    ends = range(0, len(pieces) + 1, _STEP_TOKENS)
    sizes = {end: len(zlib.compress("".join(pieces[:end]).encode(), 9)) for end in ends}
    onset = None
    for start in reversed(range(0, len(pieces) - _BLOCK_TOKENS + 1, _STEP_TOKENS)):
        if sizes[start + _BLOCK_TOKENS] - sizes[start] > _MAX_BYTES_PER_TOKEN * _BLOCK_TOKENS:
            break
        onset = start
    return onset


def read_recordings(path: Path) -> Iterator[Response]:
    """Yield the responses of `bench.loop_recordings`. One that the model ended by itself has no loop."""
    for record in map(json.loads, path.read_text().splitlines()):
        if record["has_ended"]:
            yield Response("ended", record["pieces"], None)
        else:
            yield Response("natural", record["pieces"], find_onset(record["pieces"]))


def _generate_cycles(variation: str, sentences: Sequence[str], rng: random.Random) -> Iterator[str]:
    n_sentences = rng.randint(8, 24) if variation == "paragraph" else rng.randint(1, 5)
    cycle = rng.sample(sentences, n_sentences)
    for index in count(1):
        words = " ".join(cycle).split()
        match variation:
            case "word":
                words = words[:1]
            case "numbered":
                words.insert(0, f"{index}.")
            case "synonyms":
                words.insert(0, rng.choice(_OPENERS))
            case "shuffled":
                words = rng.sample(cycle, n_sentences)
            case "typos":  # One word in fifty is any other.
                words = [rng.choice(rng.choice(sentences).split()) if rng.random() < 0.02 else word for word in words]
        yield " ".join(words) + (" " if variation == "word" else "\n\n")


def make_loop(variation: str, seed: int, sentences: Sequence[str], tokenizer: Tokenizer) -> Response:
    """Return some prose and then a loop, whose onset is the start of its second cycle."""
    rng = random.Random(f"{variation} {seed}")
    cycles = _generate_cycles(variation, sentences, rng)
    text = " ".join(rng.sample(sentences, rng.randint(1, 30))) + "\n\n" + next(cycles)
    onset = len(split_tokens(tokenizer, text))
    while len(text) < _SYNTHETIC_CHARACTERS:
        text += next(cycles)
    return Response(variation, split_tokens(tokenizer, text), onset)


def read_sentences() -> list[str]:
    """Return the sentences of the manual's guides, some of which contain code."""
    pages = sorted((Path(__file__).parents[1] / "docs" / "guides").glob("*.md"))
    text = " ".join(" ".join(page.read_text().split()) for page in pages)
    return re.findall(r"(?<=\. )[A-Z][^.|#]{30,160}\.(?= )", text)
