"""The recognition of conversations and the classification of their cache misses, against a model of a prefix cache."""

import random
from itertools import count
from os.path import commonprefix

import pytest

from exo_cli.engine.core import conversations
from exo_cli.engine.core.cache_misses import classify_miss
from exo_cli.engine.core.chunks import Finish, Usage
from exo_cli.engine.core.conversations import ConversationHistory
from exo_cli.engine.core.prompt_checksums import checksum_prompt
from exo_cli.engine.core.state import Runner
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from tests.support.builders import make_card, make_instance, make_state, make_status
from tests.support.tiers import sample

CHARS_PER_TOKEN = 4
_numbers = count()


def say(role, n_tokens=200, **fields):
    return ChatMessage(role=role, content=f"{next(_numbers)} ".ljust(n_tokens * CHARS_PER_TOKEN, "x"), **fields)


class Cluster:
    """Replicas i and j with perfect caches. Their template keeps only the latest answer's reasoning."""

    def __init__(self):
        instances = [make_instance("i"), make_instance("j"), make_instance("other", card=make_card("other"))]
        self.state = make_state(instances=instances, runners={each.runner_ids[0]: "Ready" for each in instances})
        self.history, self.cached_prompts = ConversationHistory(), {"i": [], "j": [], "k": [], "other": []}

    def send(self, messages, instance_id="i", *, reply=None, finish_reason="stop", generated="", **options):
        """Return the conversation with its answer, and keep its miss in `miss`. The cache also keeps `generated`."""
        request = ChatParams(messages=messages, **options)
        text = f"{request.tools}{request.think}"
        for index, message in enumerate(messages):
            text += f"<{message.role}>{message.reasoning if index == len(messages) - 2 and message.reasoning else ''}"
            text += message.content
        prompts = self.cached_prompts[instance_id]
        cached_chars = max((len(commonprefix([text, prompt])) for prompt in prompts), default=0)  # noqa: RUF071
        prompts.append(text + generated)
        usage = Usage(
            prompt_tokens=len(text) // CHARS_PER_TOKEN,
            cached_tokens=cached_chars // CHARS_PER_TOKEN,
            tokens=len(generated) // CHARS_PER_TOKEN,
        )
        checksums, reply = checksum_prompt(text), reply or say("assistant", 20)
        turn = self.history.start_turn(request, self.state, self.state.instances[instance_id])
        self.miss = turn.previous and classify_miss(turn.previous, checksums, usage.prompt_tokens, usage.cached_tokens)
        task_id = f"t-{next(_numbers)}"
        finish = Finish(task_id=task_id, sequence=0, reason=finish_reason, usage=usage, prompt_checksums=checksums)
        self.history.record(turn, finish, reply.content, reply.calls)
        return [*messages, reply]

    def follow(self, messages, instance_id="i", **options):
        return self.send([*messages, say("user")], instance_id, **options)

    @property
    def cause(self):
        return self.miss and self.miss.cause


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def chat(cluster):
    """A system prompt and three turns."""
    return cluster.follow(cluster.follow(cluster.follow([say("system", 500)])))


@pytest.mark.long
@pytest.mark.parametrize("seed", sample(range(3), 0))
def test_ordinary_conversations_have_no_misses(cluster, seed):
    """They share system prompts and stock phrases, interleave, fork and retry."""
    rng, systems = random.Random(seed), [say("system", 300), say("system", 1000)]
    phrases, chats = [say("user", 100) for _ in range(3)], []
    for _ in range(80):
        chat = rng.choice(chats) if chats and rng.random() < 0.8 else [rng.choice(systems)]
        if len(chat) > 3 and rng.random() < 0.2:
            chat = chat[: -2 * rng.randint(1, len(chat) // 2)]
        chats.append(cluster.send([*chat, rng.choice([*phrases, say("user", rng.randint(1, 1000))])]))
        assert cluster.miss is None


def test_first_request_is_no_miss(cluster, chat):
    cluster.cached_prompts["i"].clear()
    for messages, options in ((chat[:2], {}), (chat[:2], {"tools": [{"name": "a"}]}), ([say("system"), chat[1]], {})):
        cluster.send(messages, **options)
        assert cluster.miss is None
    cluster.follow([chat[0], say("user"), say("assistant")], "j")
    assert cluster.miss is None, "it has examples, but only the system prompt is known"


def test_same_script_under_two_system_prompts_is_no_miss(cluster):
    script, chats = [say("user") for _ in range(4)], [[say("system")], [say("system")]]
    for question in script:
        for index, chat in enumerate(chats):
            chats[index] = cluster.send([*chat, question], reply=ChatMessage(role="assistant", content="OK"))
            assert cluster.miss is None


def test_stock_phrases_do_not_make_another_conversation_the_previous_one(cluster):
    phrase, reply = ChatMessage(role="user", content="Go on."), ChatMessage(role="assistant", content="OK")
    _, *chat = cluster.follow(cluster.follow([say("system")], reply=reply), reply=reply)
    other = cluster.follow([say("system")], reply=reply)
    for _ in range(3):
        other = cluster.send([*other, phrase], reply=reply, tools=[{"name": "a"}])
    cluster.send([say("system"), *chat, phrase])
    assert (cluster.cause, cluster.miss.message) == ("message_changed", 1)


def test_another_model_is_no_miss(cluster, chat):
    cluster.follow(chat, "other")
    assert cluster.miss is None


@pytest.mark.parametrize(("options", "cause"), [({"tools": [{"name": "a"}]}, "tools"), ({"think": True}, "options")])
def test_changed_tools_or_options(cluster, chat, options, cause):
    chat = cluster.follow(chat, **options)
    assert cluster.cause == f"{cause}_changed"
    cluster.follow(chat, **options)
    assert cluster.miss is None


@pytest.mark.parametrize(
    ("edit", "number"),
    [
        pytest.param(lambda chat: [say("system"), *chat[1:]], 1, id="system-prompt"),
        pytest.param(lambda chat: [*chat[:3], say("user"), *chat[4:]], 4, id="middle"),
        pytest.param(lambda chat: [*chat[:2], say("assistant"), *chat[3:]], 3, id="answer"),
        pytest.param(lambda chat: [*chat[:5], say("user"), chat[6]], 6, id="last-but-with-its-answer"),
        pytest.param(lambda chat: [chat[0], say("system"), *chat[1:]], 2, id="inserted"),
        pytest.param(lambda chat: [chat[0], *chat[3:]], 2, id="truncated"),
    ],
)
def test_changed_message_is_named(cluster, chat, edit, number):
    cluster.follow(edit(chat))
    assert (cluster.cause, cluster.miss.message) == ("message_changed", number)
    unchanged_tokens = sum(len(message.content) for message in chat[: number - 1]) // CHARS_PER_TOKEN
    assert cluster.miss.changed_at_token == pytest.approx(unchanged_tokens, abs=20)


def test_reply_without_text_is_known_by_its_call(cluster):
    reply = ChatMessage(role="assistant", content="", calls=[ToolCall(id="call-1", name="a")])
    system, *_ = cluster.follow([say("system")], reply=reply)
    cluster.send([system, say("user"), reply, say("tool")])
    assert (cluster.cause, cluster.miss.message) == ("message_changed", 2)


@pytest.mark.parametrize(("is_evicted", "cause"), [(False, "history_rewritten"), (True, "evicted")])
def test_dropped_reasoning_is_blamed_unless_more_was_evicted(cluster, chat, is_evicted, cause):
    chat = cluster.follow(cluster.follow(chat, reply=say("assistant", 20, reasoning="hm" * 200)))
    if is_evicted:
        cluster.cached_prompts["i"].clear()
    cluster.follow(chat)
    assert cluster.cause == cause


def test_text_that_was_only_dropped_is_not_lost(cluster, chat):
    chat = cluster.send([*cluster.follow(chat, reply=say("assistant", 20, reasoning="hm" * 2000)), say("user", 5)])
    cluster.send([*chat, say("user", 2000)])
    assert cluster.miss is None


def test_long_reply_that_stays_cached_is_no_miss(cluster, chat):
    reply = say("assistant", 3000)
    cluster.follow(cluster.follow(chat, reply=reply, generated=f"<assistant>{reply.content}"))
    assert cluster.miss is None


def test_reply_that_is_rendered_without_its_reasoning_is_lost_but_the_reasoning_is_not(cluster, chat):
    reply = say("assistant", 300)
    cluster.follow(cluster.follow(chat, reply=reply, generated=f"<assistant>{'hm' * 2000}{reply.content}"))
    assert (cluster.cause, cluster.miss.lost_tokens) == ("history_rewritten", pytest.approx(300, abs=5))


def test_evicted_reply_adds_to_the_loss_but_does_not_change_its_cause(cluster):
    reply = say("assistant", 3000)
    chat = cluster.follow([], reply=reply, generated=f"<assistant>{reply.content}")
    cluster.cached_prompts["i"].clear()
    cluster.follow(chat)
    assert (cluster.cause, cluster.miss.lost_tokens) == ("evicted", pytest.approx(3200, abs=10))


def test_reply_that_another_replica_lacks_is_not_blamed_on_the_template(cluster, chat):
    reply = say("assistant", 300)
    chat = cluster.follow(chat, reply=reply, generated=f"<assistant>{reply.content}")
    cluster.cached_prompts["j"] = [cluster.cached_prompts["i"][-1].removesuffix(reply.content)]
    cluster.follow(chat, "j")
    assert (cluster.cause, cluster.miss.lost_tokens) == ("other_replica", pytest.approx(300, abs=5))


def test_eviction_of_a_tail_or_before_a_branch(cluster, chat):
    cluster.cached_prompts["i"] = [cluster.cached_prompts["i"][-1][:-400]]
    chat = cluster.follow(chat)
    assert (cluster.cause, cluster.miss.lost_tokens) == ("evicted", 100)
    cluster.cached_prompts["i"].clear()
    cluster.follow(chat[:3])
    assert (cluster.cause, cluster.miss.lost_tokens) == ("evicted", pytest.approx(720, abs=20))


@pytest.mark.parametrize(("needs_checkpoints", "cause"), [(False, "evicted"), (True, "message_changed")])
def test_recurrent_model_loses_more_than_the_changed_message(cluster, chat, monkeypatch, needs_checkpoints, cause):
    monkeypatch.setattr(conversations, "_needs_checkpoints", lambda _card: needs_checkpoints)
    cluster.cached_prompts["i"] = [cluster.cached_prompts["i"][-1][:2000]]
    cluster.follow([*chat[:5], say("user"), chat[6]])
    assert cluster.cause == cause


@pytest.mark.parametrize(("needs_checkpoints", "cause"), [(False, "evicted"), (True, "no_checkpoint")])
def test_rewind_is_not_blamed_on_the_client(cluster, chat, monkeypatch, needs_checkpoints, cause):
    monkeypatch.setattr(conversations, "_needs_checkpoints", lambda _card: needs_checkpoints)
    cluster.cached_prompts["i"] = [cluster.cached_prompts["i"][-1][:400]]
    cluster.send([*chat[:3], say("user")])
    assert cluster.cause == cause


def test_reload_and_other_replica(cluster, chat):
    chat = cluster.follow(chat, "j")
    assert cluster.cause == "other_replica"
    cluster.cached_prompts["j"].clear()
    cluster.state.runners["j-0"] = Runner(make_status("Ready"), attempt=7)
    chat = cluster.follow(chat, "j")
    assert cluster.cause == "reloaded"
    del cluster.state.instances["j"]
    cluster.state.instances["k"] = make_instance("k")
    chat = cluster.follow(chat, "k")
    assert cluster.cause == "reloaded"
    del cluster.state.instances["k"]
    cluster.follow(chat, "i")
    assert cluster.cause == "other_replica"


def test_cancelled_request_is_not_expected_in_the_cache(cluster, chat):
    cluster.send(messages := [*chat, say("user")], finish_reason="cancelled")
    cluster.cached_prompts["i"].pop()
    cluster.send(messages)
    assert cluster.miss is None


def test_history_is_bounded_and_has_no_text(cluster, chat, monkeypatch):
    assert len(cluster.history._turns) == 1
    monkeypatch.setattr(conversations, "MAX_CONVERSATIONS", 2)
    for _ in range(3):
        cluster.follow([])
    assert len(cluster.history._turns) == 2
    assert "xxxx" not in repr(cluster.history._turns)


def test_request_follows_no_turn_of_another_account(cluster, chat):
    cluster.follow(chat, "j", cache_salt="guest")
    assert cluster.miss is None
    cluster.cached_prompts["j"].clear()
    cluster.follow(chat, "j")
    assert cluster.cause == "other_replica"
