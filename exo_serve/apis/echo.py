"""The prompt of a text completion with `echo`, and the logprobs of its tokens."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

from exo_cli.api import UsageError, rpc


def decode_prompt(logprobs: Sequence[rpc.Logprob]) -> str:
    """Return the text of a prompt that was sent as token IDs."""
    return b"".join(map(_get_bytes, logprobs)).decode(errors="replace")


def locate_tokens(text: str, logprobs: Sequence[rpc.Logprob]) -> list[int]:
    """Return the character offset in `text` at which each token starts.

    If the tokens have more bytes than the text, the excess is taken to be a prefix that the tokenizer added, such as
    BOS or a leading space. Tokens in that prefix get offset 0.
    """
    character_end_bytes = list(accumulate(len(character.encode()) for character in text))
    token_sizes = [len(_get_bytes(entry)) for entry in logprobs]
    *token_start_bytes, total_bytes = accumulate(token_sizes, initial=0)
    prefix_bytes = max(0, total_bytes - len(text.encode()))
    return [bisect_right(character_end_bytes, offset - prefix_bytes) for offset in token_start_bytes]


def require_prompt_logprobs(logprobs: Sequence[rpc.Logprob]) -> None:
    """Raise UsageError if the prompt has no logprobs. A plugin may ignore the request for them."""
    if not logprobs:
        message = "echo: this model's engine does not report prompt logprobs"
        raise UsageError(message, "exo place MODEL --engine mlx", code="unsupported", details={"param": "echo"})


def _get_bytes(entry: rpc.Logprob) -> bytes:
    return bytes(entry["bytes"] or entry["token"].encode())
