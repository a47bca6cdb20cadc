"""Helpers for engines that report generated tokens and resume a response from a `PartialResponse`."""

from collections.abc import Iterable, Sequence
from itertools import groupby

from exo_cli.engine.core.chunks import GeneratedToken
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import TextDelta
from exo_cli.engine.inference.text.output_parser import ParsedOutput
from exo_cli.engine.system.random_ids import random_seed


def resolve_seed(params: ChatParams) -> int:
    """Return the client's seed, else the one that all attempts of the request share, else a random one."""
    if params.sampling.seed is not None:
        return params.sampling.seed
    return params.checkpoint.seed if params.checkpoint else random_seed()


def attach_tokens(outputs: Sequence[ParsedOutput], *tokens: GeneratedToken) -> list[ParsedOutput]:
    """Return `outputs` with `tokens` stored in the first output's `generated` field, so that the response can resume.

    Only a `TextDelta` has that field. If `outputs` starts with anything else, an empty delta is put in front.
    """
    first = outputs[0] if outputs else None
    if not isinstance(first, TextDelta):
        return [TextDelta(text="", tokens=0, generated=tokens), *outputs]  # The field `tokens` is only a count.
    # Copy `first` by hand, because this runs for every token and `dataclasses.replace` is slower.
    first_copy = TextDelta(first.text, first.tokens, first.kind, first.logprobs, first.prompt_usage, generated=tokens)
    return [first_copy, *outputs[1:]]


def merge_replayed(outputs: Iterable[ParsedOutput]) -> list[ParsedOutput]:
    """Merge the outputs of replayed tokens into one delta per run of the same kind. Tool calls pass through.

    The deltas carry no tokens and count none, since an earlier attempt has reported those.
    """
    merged: list[ParsedOutput] = []
    visible = filter(is_visible, outputs)
    for kind, group in groupby(visible, lambda output: output.kind if isinstance(output, TextDelta) else None):
        if kind is None:  # A run of tool calls.
            merged += group
            continue
        deltas = [output for output in group if isinstance(output, TextDelta)]
        logprobs = tuple(logprob for delta in deltas for logprob in delta.logprobs)
        text = "".join(delta.text for delta in deltas)
        merged.append(TextDelta(text, tokens=0, kind=kind, logprobs=logprobs))
    return merged


def is_visible(output: ParsedOutput) -> bool:
    """Return whether an output adds to the client's response."""
    return not isinstance(output, TextDelta) or bool(output.text or output.logprobs)
