"""Idle prefill on an MLX split, whose other ranks listen only during a task."""

from contextlib import ExitStack

import pytest

from exo_cli.engine.runner.protocol import LimitCache, Memory, PauseIdlePrefill
from exo_cli.engine.store.inventory import read_gguf
from tests.engine.inference.llamacpp.random_gguf import write_cache_model
from tests.engine.inference.rank_groups import ENCRYPTED, RunnerGroup
from tests.support.agent_traffic import FINAL_ANSWER, TEMPLATE, add_reply, invent_conversation, invent_text

CONTEXT = 2048
pytestmark = pytest.mark.long


@pytest.fixture(params=[("recurrent", ENCRYPTED), ("sliding", {})], ids=["recurrent-tls", "sliding-tcp"])
def group(request, tmp_path):
    kind, options = request.param
    tokenizer = {"tokenizer.chat_template": TEMPLATE, "tokenizer.ggml.add_bos_token": False}
    model = write_cache_model(tmp_path / "m.gguf", kind, context=CONTEXT, tokenizer=tokenizer)
    card, _ = read_gguf(model, "tiny")
    with ExitStack() as stack:
        group = RunnerGroup(stack, model, 2, layers=card.n_layers, context=CONTEXT, model_card=card, **options)
        for child in group.children:
            child.send(LimitCache(spare_bytes=(1 << 30, 1 << 30)))
        yield group


def ask(group, task_id, request):
    """Return the tokens that a request prefilled, and the request in which the user replies to its answer."""
    group.submit_params(task_id, request.model_copy(update=FINAL_ANSWER))
    usage = group.children[0].wait_for_done(task_id).usage
    return usage.prompt_tokens - usage.cached_tokens, add_reply(request, group.text(task_id))


def test_ranks_are_held_for_the_prefill_and_then_released(group):
    leader = group.children[0]
    *_, request = invent_conversation("S", invent_text("split", 200), (3,))
    _, follow_up = ask(group, "t-1", request)
    assert [done.error for done in group.done("t-1")] == [None, None]  # The other rank ends it after the prefill.
    leader.until(lambda report: isinstance(report, Memory) and report.idle_prefilled_tokens > 650)
    leader.send(PauseIdlePrefill(is_paused=True))
    n_prefilled, follow_up = ask(group, "t-2", follow_up)
    assert n_prefilled < 30
    group.done("t-2")  # A pause releases the ranks.
    leader.send(PauseIdlePrefill(is_paused=False))
    leader.until(lambda report: isinstance(report, Memory) and not report.idle_prefills)
    ask(group, "t-3", follow_up)
    group.stop()  # An answer is pending.
