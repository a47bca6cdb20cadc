"""The prompt of a text completion with `echo`, and the logprobs of its tokens."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

from exo_cli.api import UsageError, rpc


def decode_prompt(logprobs: Sequence[rpc.Logprob]) -> str:
    """Return the text of a prompt that was sent as token IDs."""
    return b"".join(map(_get_bytes, logprobs)).decode(errors="replace")


def locate_tokens(text: str, logprobs: Sequence[rpc.Logprob]) -> list[int]:
    """Return the offset in `text` of the character in which each token starts.

    What the tokenizer adds to a text, such as BOS or a leading space, is at its start and has offset 0.
    """
    character_ends = list(accumulate(len(character.encode()) for character in text))
    token_sizes = [len(_get_bytes(entry)) for entry in logprobs]
    *byte_offsets, total_bytes = accumulate(token_sizes, initial=0)
    added_bytes = max(0, total_bytes - len(text.encode()))
    return [bisect_right(character_ends, offset - added_bytes) for offset in byte_offsets]


def require_prompt_logprobs(logprobs: Sequence[rpc.Logprob]) -> None:
    """Raise UsageError if the prompt has no logprobs. Plugins and older nodes ignore the request for them."""
    if not logprobs:
        message = "echo: this model's engine or node does not report prompt logprobs"
        raise UsageError(message, "exo place MODEL --engine mlx", code="unsupported", details={"param": "echo"})


def _get_bytes(entry: rpc.Logprob) -> bytes:
    return bytes(entry["bytes"] or entry["token"].encode())
