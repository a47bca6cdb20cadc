"""Which answers a runner prefills while it is idle, and when it holds the other ranks."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.fair_share import BACKGROUND_ACCOUNT
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError, GenerationResult, TextDelta
from exo_cli.engine.runner import idle_prefill
from exo_cli.engine.runner.worker import Inbox, Worker
from tests.engine.runner.child_harness import make_chat_params
from tests.support.agent_traffic import add_reply, invent_text

QUESTION = make_chat_params("Why?")
OUTPUTS = (TextDelta(text="Hm.", tokens=1, kind="reasoning"), TextDelta(text="Because.", tokens=1))


class Engine:
    def __init__(self):
        self.answers = []
        self.is_held = False
        self.rewrites = True
        self.on_prefill = lambda: None

    def rewrites_history(self, params, answer):
        return self.rewrites

    def hold_ranks(self, is_held):
        self.is_held = is_held

    def prefill_history(self, params, answer, cancelled):
        self.answers.append(answer)
        self.on_prefill()
        return 1


class Runner:
    def __init__(self):
        self.engine = Engine()
        self.inbox = Inbox(-1, send_done=print)
        self.prefiller = idle_prefill.IdlePrefiller(self.engine, self.inbox)

    def answer(self, params=QUESTION, outputs=OUTPUTS, reason="stop"):
        self.prefiller.start_task("t", params)
        for output in outputs:
            self.prefiller.add_output("t", output)
        self.prefiller.finish_task("t", GenerationResult(reason))

    def idle(self):
        """Return how many prefills have started."""
        self.prefiller.run(on_progress=lambda: None)
        return len(self.engine.answers)


@pytest.fixture
def runner(monkeypatch):
    monkeypatch.setattr(idle_prefill, "_DELAY_SECONDS", 0.0)
    return Runner()


def test_final_answer_is_prefilled_once(runner):
    runner.answer()
    assert runner.engine.is_held
    assert (runner.idle(), runner.idle(), runner.engine.is_held) == (1, 1, False)
    assert runner.engine.answers == [ChatMessage(role="assistant", content="Because.", reasoning="Hm.")]


@pytest.mark.parametrize(
    "turn",
    [
        {"outputs": (*OUTPUTS, ToolCall(id="c", name="read"))},
        {"outputs": OUTPUTS[:1]},
        {"reason": "length"},
        {"reason": "cancelled"},
        {"params": QUESTION.model_copy(update={"client_id": (BACKGROUND_ACCOUNT,)})},
        {"params": QUESTION.model_copy(update={"json_schema": "{}"})},
        {"params": QUESTION.model_copy(update={"raw": True})},
    ],
    ids=["call", "no-text", "length", "cancelled", "batch", "schema", "raw"],
)
def test_other_responses_are_not_prefilled(runner, turn):
    runner.answer(**turn)
    assert (runner.idle(), runner.engine.is_held) == (0, False)


@pytest.mark.parametrize("rank", [0, 1])
def test_only_rank_0_releases_the_ranks(runner, rank):
    """A follower that lost its group in the middle of a task has none to release, and must stay alive."""
    runner.engine.is_held = True
    Worker(runner.engine, rank, runner.inbox, SimpleNamespace(send=print)).idle_prefiller.run(on_progress=print)
    assert runner.engine.is_held == (rank == 1)


def test_history_that_the_template_keeps_is_not_prefilled(runner):
    runner.engine.rewrites = False
    runner.answer()
    assert runner.idle() == 0


def quote_answer(role):
    return QUESTION.model_copy(update={"messages": (ChatMessage(role=role, content="Result: Because."),)})


@pytest.mark.parametrize(
    ("later", "n_prefills"),
    [
        (add_reply(QUESTION, "Because."), 0),
        (QUESTION, 0),
        (quote_answer("tool"), 0),
        (quote_answer("user"), 1),
        (QUESTION.model_copy(update={"cache_salt": "guest"}), 1),
    ],
    ids=["follow-up", "retry", "subagent", "title", "other-account"],
)
def test_later_request_may_supersede_an_answer(runner, later, n_prefills):
    runner.answer()
    runner.answer(later, reason="length")
    assert runner.idle() == n_prefills


def test_summary_is_not_prefilled_once_the_agent_has_compacted(runner):
    def ask(text):
        messages = ChatMessage(role="system", content="Agent."), ChatMessage(role="user", content=text)
        return QUESTION.model_copy(update={"messages": messages})

    summary = invent_text("summary", 300)
    runner.answer(
        ask("Summarize."), [TextDelta(text=f"<analysis>Hm.</analysis><summary>{summary}</summary>", tokens=1)]
    )
    runner.answer(ask(f"So far: {summary}"), reason="length")
    assert runner.idle() == 0


def test_command_displaces_the_prefill_until_it_is_handled(runner):
    runner.answer()
    runner.engine.on_prefill = runner.inbox.wake
    assert (runner.idle(), runner.idle(), runner.engine.is_held) == (1, 1, True)
    runner.inbox.next()
    runner.engine.on_prefill = lambda: None
    assert (runner.idle(), runner.prefiller.n_pending) == (2, 0)


def test_stopping_runner_releases_its_ranks_without_a_prefill(runner):
    runner.answer()
    runner.inbox.is_disconnecting = True
    assert (runner.idle(), runner.engine.is_held) == (0, False)


def test_failed_prefill_is_not_repeated(runner):
    def fail():
        raise EngineError("too long", "context_overflow")

    runner.answer()
    runner.engine.on_prefill = fail
    assert (runner.idle(), runner.idle()) == (1, 1)
