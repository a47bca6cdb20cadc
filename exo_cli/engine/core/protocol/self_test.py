"""The workload of `exo doctor --self-test`, and the comparison of its logprobs with the reference.

Every request is forced to generate `OUTPUT`, so one reference serves all devices, however they break near ties.
Logprobs are reported before that adjustment.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations, cycle, islice

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.lib.numerics import RMS, Comparison, Tolerance, compare
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams

MODEL_PREFIX = "exo-self-test-"
PLAIN_ARCHITECTURE = "llama"
"""The architecture with full attention, in both engines."""
KV_BITS: Mapping[str, int] = {"quantized": 8}
"""The models that are placed with `--kv-bits`."""
VOCAB_SIZE, CONTEXT_TOKENS, WINDOW_TOKENS = 512, 2048, 128
SPEED_TOKENS = 64
_CYCLE = tuple(range(300, 307))
OUTPUT = _CYCLE * 6
_TOP_LOGPROBS = 20

Tokens = tuple[int, ...]
Reference = Sequence[Sequence[float]]
"""The logprobs [len(OUTPUT), VOCAB_SIZE] that follow one prompt."""


def _random_tokens(length: int) -> Tokens:
    return tuple(hashlib.shake_128(str(length).encode()).digest(length))


def _build_speculative_prompt() -> Tokens:
    """Build a prompt from which prompt-lookup speculation drafts both right and wrong tokens.

    Logit biases force the model to answer with the fixed tokens `OUTPUT`. Prompt lookup drafts whatever followed an
    earlier occurrence of the latest tokens. The prompt ends with a cue, and each earlier cue is followed by the start
    of `OUTPUT` (right tokens) and then by junk (wrong tokens).
    """
    padding = _random_tokens(WINDOW_TOKENS)  # Makes the prompt longer than the sliding attention window.
    cue = _random_tokens(length=8)
    junk = _random_tokens(length=4)
    prompt = [*padding]
    # The runs of right tokens are short, so that the first two drafts reach the junk. Later drafts may be skipped.
    for n_right_tokens in (7, 6, 5):
        prompt += [*cue, *OUTPUT[:n_right_tokens], *junk]
    return *prompt, *cue


PROMPTS: Mapping[rpc.SelfTestMode, tuple[Tokens, ...]] = {
    "alone": (_random_tokens(1030),),  # Several CPU chunks, and Metal changes its attention kernel at 1,024 keys.
    "batched": tuple(map(_random_tokens, (WINDOW_TOKENS - 10, 37, 12, 5))),  # The first outgrows the window.
    "speculative": (_build_speculative_prompt(),),
}
SPEED_PROMPT = _random_tokens(8)


def build_speed_request() -> ChatParams:
    """Build the request that is timed, which matches mlx-lm's greedy loop."""
    return ChatParams(
        messages=(ChatMessage(role="user", content=""),),
        prompt_token_ids=SPEED_PROMPT,
        sampling=Sampling(temperature=0, max_tokens=SPEED_TOKENS),
        raw=True,
        benchmark=True,
    )


def build_forced_request(prompt: Tokens, mode: rpc.SelfTestMode) -> ChatParams:
    """Build a greedy request that generates `OUTPUT`, a repeated cycle of tokens, whatever the model predicts.

    The logit biases put the cycle's tokens first, in order. The repetition penalty then rules out those generated most
    recently, which leaves the next one in the cycle.
    """
    # The biases are 100, 88, ..., 28. The gaps between them are wide, so that the model's logits cannot reorder them.
    logit_bias = tuple((token, 100.0 - 12 * position) for position, token in enumerate(_CYCLE))
    # The penalty divides a logit by 10, which takes even the highest bias (100) well below the lowest (28).
    sampling = Sampling(
        temperature=0, max_tokens=len(OUTPUT), repetition_penalty=10, repetition_context=len(_CYCLE) - 1
    )
    fields = {
        "prompt_token_ids": prompt,
        "sampling": sampling,
        "logit_bias": logit_bias,
        "top_logprobs": _TOP_LOGPROBS,
        # `benchmark=True` turns off speculation and the prefix cache. "speculative" is the same but allows speculation.
        "benchmark": "speculative" if mode == "speculative" else True,
    }
    return build_speed_request().model_copy(update=fields)


def compare_logprobs(
    responses: Sequence[Sequence[rpc.Logprob]], references: Sequence[Reference], limit: float
) -> Comparison:
    """Compare each response's logprobs with its reference, and judge the worst position's RMS error by `limit`.

    Raises:
        FailedError: The tokens of a response are not `OUTPUT`.
    """
    rows = []
    for logprobs, reference in zip(responses, references, strict=True):
        if tuple(position["token_id"] for position in logprobs) != OUTPUT:
            raise FailedError("wrong logits: the model did not generate the forced tokens")
        for position, reference_row in zip(logprobs, reference, strict=True):
            candidates = (position, *position["top_logprobs"])
            actual_logprobs = [token["logprob"] for token in candidates]
            expected_logprobs = [reference_row[token["token_id"]] for token in candidates]
            rows.append((actual_logprobs, expected_logprobs))
    return compare(rows, Tolerance(RMS, limit))


def combine_statuses(statuses: Collection[rpc.SelfTestStatus]) -> rpc.SelfTestStatus:
    """Return the overall status: any failure fails it, and it needs one pass."""
    if "failed" in statuses:
        return "failed"
    return "ok" if "ok" in statuses else "skipped"


def plan_splits(node_ids: Sequence[str], models: Sequence[str]) -> list[tuple[tuple[str, str], str]]:
    """Return the (node pair, model) splits to test, such that each pair and each model occurs at least once."""
    pairs = list(combinations(node_ids, 2))
    return list(islice(zip(cycle(pairs), cycle(models)), max(len(pairs), len(models))))
