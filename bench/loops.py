"""Score the output parser's loop detection on recorded and synthetic loops, and on text that has none."""

import argparse
import statistics
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from tokenizers import Tokenizer

from bench.loop_cases import TARGET_TOKENS, VARIATIONS, Response, make_loop, read_recordings, read_sentences
from bench.loop_corpus import select_documents, split_tokens
from bench.loop_lookalikes import make_requested, make_working
from exo_cli.engine.inference.text.output_parser import OutputParser, ParserState, ReasoningMarkers
from tests.models.model_cache import ModelCache

N_SEEDS = 40
_STATES: tuple[ParserState, ...] = ("reasoning", "text")
_MARKERS = ReasoningMarkers("<unused>", "</unused>")  # No document may end the reasoning.


def find_stop(pieces: Sequence[str], state: ParserState, prompt: str = "") -> int | None:
    """Return after how many tokens the parser ends a section of this kind, if it does."""
    parser = OutputParser((), _MARKERS, initial_state=state)
    parser.limit_reasoning(None, _MARKERS.end)
    parser.end_loops(prompt, tolerance=1)
    for n_tokens, piece in enumerate(pieces, 1):
        parser.feed_token(piece)
        if parser.loop:
            return n_tokens
    return None


def report_loops(loops: Sequence[Response]) -> None:
    """Print, for each kind of loop and section, how many end and how long after their onset."""
    groups = defaultdict(list)
    for loop in loops:
        groups[loop.kind].append(loop)
    for kind, group in groups.items():
        for state in _STATES:
            stops = [(find_stop(loop.pieces, state), loop.onset or 0) for loop in group]
            delays = [stop - onset for stop, onset in stops if stop is not None]
            n_in_time = sum(delay <= TARGET_TOKENS for delay in delays)
            median = f", after a median of {statistics.median(delays):.0f} tokens" if delays else ""
            print(f"{kind:10} {state:10} {n_in_time} of {len(group)} in time; {len(delays)} end{median}")


def report_false_stops(kind: str, cases: Sequence[tuple[str, Sequence[str]]], states: Sequence[ParserState]) -> None:
    """Print each case that is stopped. A case has a prompt, which also names it, and tokens."""
    n_tokens = sum(len(pieces) for _, pieces in cases)
    for state in states:
        stops = [(prompt, stop) for prompt, pieces in cases if (stop := find_stop(pieces, state, prompt))]
        print(f"{kind:10} {state:10} {len(stops)} of {len(cases)} stopped, in {n_tokens:,} tokens")
        for prompt, stop in stops:
            print(f"    at token {stop}: {prompt}")


def score(recordings: Path, folders: Sequence[Path], half: str, model: str) -> None:
    tokenizer = Tokenizer.from_file(str(ModelCache().checkpoint(model) / "tokenizer.json"))
    sentences = read_sentences()
    first = 0 if half == "tuning" else 1
    responses = list(read_recordings(recordings))[first::2]
    loops = [each for each in responses if each.onset is not None and len(each.pieces) >= each.onset + TARGET_TOKENS]
    n_unscored = sum(each.kind == "natural" for each in responses) - len(loops)
    print(f"{n_unscored} responses were cut off without a loop, or less than {TARGET_TOKENS} tokens into one")
    for variation in VARIATIONS:
        loops += [make_loop(variation, seed, sentences, tokenizer) for seed in range(first, N_SEEDS, 2)]
    report_loops(loops)

    report_false_stops("ended", [("", each.pieces) for each in responses if each.kind == "ended"], _STATES)
    working = [(prompt, split_tokens(tokenizer, text)) for prompt, text in make_working(sentences)]
    report_false_stops("working", working, _STATES)
    requested = [(prompt, split_tokens(tokenizer, text)) for prompt, text in make_requested()]
    report_false_stops("requested", requested, ["text"])
    files = [(str(document.path), document.pieces) for document in select_documents(folders, tokenizer, first)]
    report_false_stops("files", files, _STATES)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.loops", description=__doc__)
    parser.add_argument("recordings", type=Path, help="the output of bench.loop_recordings")
    parser.add_argument("folders", type=Path, nargs="*", help="where to find code, tables and logs")
    parser.add_argument("--half", choices=("tuning", "held-out"), default="held-out")
    parser.add_argument("--model", default="135m", help="whose tokenizer splits the text that is not recorded")
    score(**vars(parser.parse_args()))


if __name__ == "__main__":
    main()
