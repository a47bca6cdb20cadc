"""Runner processes in float32 give the same text with and without speculation, for each cache type."""

import random
import signal
from contextlib import ExitStack
from functools import partial

import pytest

from exo_cli.engine.core.tasks import PartialResponse
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Step
from exo_cli.engine.store.inventory import card_from_folder
from exo_cli.engine.system.node_options import EMULATE_GPU_ENV
from tests.engine.inference.rank_groups import CONTEXT, RunnerGroup
from tests.engine.runner.child_harness import RunnerProcess, make_chat_params
from tests.support.tiers import sample
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long

LETTERS = '{"type": "string", "pattern": "^[a-h]{40}$"}'
CASES = [
    (name, *split, path)
    for name in ("qwen3_5", "gpt_oss", "gemma4", "nemotron_h")
    for split in ((1, "pipeline"), (2, "pipeline"), (3, "pipeline"), (2, "tensor"))
    for path in ("cpu", "gpu")
    if split[1] == "pipeline" or name in ("qwen3_5", "gpt_oss")
]


def chat(text, max_tokens=30, **fields):
    return make_chat_params(text, temperature=1, seed=5, max_tokens=max_tokens).model_copy(update=fields)


def start_group(stack, folder, n_ranks, strategy, path, context=CONTEXT, **environment):
    environment |= {"ACCEPTANCE": "0.8", "FIXED_COSTS": "1", EMULATE_GPU_ENV: str(int(path == "gpu"))}
    environment |= blas_environment(folder.parent, 1)
    child = partial(RunnerProcess, module="tests.support.forced_drafts", env=environment)
    fields = {"strategy": strategy, "model_card": card_from_folder(folder, "m", "folder"), "draft": "lookup"}
    fields |= {"transport": None}  # The default. MLX's ring spins in several threads, which crawls on a busy machine.
    return RunnerGroup(stack, folder, n_ranks, child=child, precisions=["stored"] * n_ranks, context=context, **fields)


def generate(group, task_id, params):
    group.submit_params(task_id, params)
    done = group.done(task_id, 600)[0]
    return (group.text(task_id), done.reason, done.usage.tokens), done.usage


def assert_speculates_exactly(group, name, params):
    """The first response has no drafts, and becomes the source of the second's."""
    (plain, plain_usage), (drafted, usage) = (generate(group, f"{name}-{index}", params) for index in range(2))
    assert drafted == plain
    assert plain_usage.draft_tokens == 0 < usage.accepted_draft_tokens < usage.draft_tokens
    return plain[0]


@pytest.mark.parametrize(
    "case",
    sample(CASES, ("nemotron_h", 1, "pipeline", "cpu"), rest=pytest.mark.numerics),
    ids=lambda case: "-".join(map(str, case)),
)
def test_seed_grammar_stop_string_and_cancellation(tmp_path, case):
    name, *setup = case
    with ExitStack() as stack:
        group = start_group(stack, write_tiny_model(tmp_path / "m", name, eos_token_id=0), *setup)
        assert_speculates_exactly(group, "seed", chat("one"))
        text = assert_speculates_exactly(group, "grammar", params := chat("two", 50, json_schema=LETTERS))
        stop = text[20:24]
        (stopped, reason, _), _ = generate(group, "stop", params.model_copy(update={"stop": (stop,)}))
        assert (stopped, reason) == (text[: text.index(stop)], "stop")

        group.submit_params("cancelled", params)
        group.children[0].wait_for_tokens(3)
        group.cancel("cancelled")
        group.done("cancelled")
        assert text.startswith(group.text("cancelled"))
        assert generate(group, "after", params)[0][0] == text
        group.stop()


@pytest.mark.numerics
@pytest.mark.parametrize("name", ["qwen3_5", "gpt_oss", "deepseek_v3"])
def test_session_at_30000_tokens_on_a_pipeline(tmp_path, name):
    """Each turn extends the last prompt with its response and a tool result."""
    folder = write_tiny_model(tmp_path / "m", name, eos_token_id=0, max_position_embeddings=32768)
    rng, prompt = random.Random(0), []
    with ExitStack() as stack:
        group = start_group(stack, folder, 2, "pipeline", "cpu", context=32768)
        for turn, n_tokens in enumerate((29_000, 700, 300)):
            prompt += rng.choices(range(32, 127), k=n_tokens)
            params = chat("-", 50, json_schema=LETTERS, raw=True, prompt_token_ids=tuple(prompt))
            prompt += assert_speculates_exactly(group, f"turn{turn}", params).encode()
        group.stop()


@pytest.mark.numerics
@pytest.mark.parametrize(
    "case", [case for case in CASES if case[1] > 1 and case[3] == "cpu"], ids=lambda case: "-".join(map(str, case))
)
def test_response_resumes_after_a_rank_is_killed_within_a_window(tmp_path, case):
    (name, n_ranks, *setup), empty = case, PartialResponse(request_id="r-1", seed=5)
    folder, params = write_tiny_model(tmp_path / "m", name, eos_token_id=0), chat("two", 50, json_schema=LETTERS)
    with ExitStack() as stack:
        group = start_group(stack, folder, n_ranks, *setup, FATAL_WINDOW="6")
        expected, _ = generate(group, "plain", params)
        group.submit_params("killed", params.model_copy(update={"checkpoint": empty}))
        leader, follower = group.children[:2]
        leader.wait_for_tokens(1)
        assert follower.wait() == -signal.SIGKILL
        leader.close()  # A pipeline would wait for the connection to return, until its supervisor stops it.
        steps = [report for report in leader.read_to_eof() if isinstance(report, Step)]
        tokens = tuple(token for step in steps for text in step.texts for token in text.generated)
        assert 0 < len(tokens) < expected[2]

        group = start_group(stack, folder, n_ranks - 1, "pipeline", "cpu")
        generate(group, "plain", params)
        checkpoint = empty.model_copy(update={"tokens": tokens})
        resumed, usage = generate(group, "resumed", params.model_copy(update={"checkpoint": checkpoint}))
        assert (resumed, usage.accepted_draft_tokens > 0) == (expected, True)
