"""What a node adds to a request so that its prompt extends that of the conversation's previous turn."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from exo_cli.engine.core import stable_prompts
from exo_cli.engine.core.chunks import CallChunk, TokenChunk
from exo_cli.engine.core.lib.schema_defaults import equals_except_defaults
from exo_cli.engine.core.prompt_checksums import checksum_prompt
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.rpc.handlers import generate
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.server import discard_event
from tests.engine.rpc.handlers.test_generate import CONTEXT_OVERFLOW, SUCCESS, FakeNode

FLAG = {"all": {"type": "boolean", "default": False}}
EDIT = Tool(name="edit", parameters={"properties": {**FLAG, "edits": {"items": {"properties": FLAG}}, "path": {}}})
READ = Tool(name="read")
FINISH = SUCCESS.model_copy(update={"prompt_checksums": checksum_prompt("")})
QUESTION = {"role": "user", "content": "hi"}


class Agent(FakeNode):
    """A node and one conversation on it. A millisecond passes whenever the node reads its clock."""

    def __init__(self):
        super().__init__("Ready")
        self.handlers = GenerationHandlers(self)
        self.messages = [{"role": "system", "content": "Be brief."}]
        self.time = datetime(2027, 1, 4, 23, 59).astimezone()

    def now(self):
        self.time += timedelta(milliseconds=1)
        return replace(super().now(), at=self.time.astimezone(UTC))

    async def send(self, tools=(EDIT, READ), *, call=None, failures=(), **options):
        """Ask a question, which gets an answer and `call`. Return the request that the runner received."""
        self.messages.append(QUESTION)
        text = f"answer {len(self.messages)}"
        frames = [TokenChunk(task_id="t", sequence=0, text=text)]
        if call:
            frames.append(CallChunk(task_id="t", sequence=1, call=call))
        finish = FINISH.model_copy(update={"task_id": f"t{len(self.admitted)}", "generated_text": f"<{text}>"})
        self._streams += [*([failure] for failure in failures), [*frames, finish]]
        params = {"model": "tiny", "messages": self.messages, "tools": [tool.model_dump() for tool in tools]}
        await self.handlers.chat(params | options, discard_event)
        self.messages.append({"role": "assistant", "content": text})
        return self.params


@pytest.fixture
def agent():
    return Agent()


@pytest.mark.parametrize(
    ("options", "enabled"),
    [({"tools": ()}, ()), ({"tools": (READ,)}, (READ,)), ({"tool_choice": "read"}, (READ,))],
)
async def test_withdrawn_tools_stay_listed_but_disabled(agent, options, enabled):
    await agent.send()
    for _ in range(2):
        request = await agent.send(**options)
        assert (request.listed_tools, request.enabled_tools) == ((EDIT, READ), enabled)
        assert request.only_offered_tools
        assert agent.previous_turn.client_change != "tools_changed"
    assert (await agent.send()).enabled_tools == (EDIT, READ)


@pytest.mark.parametrize("tools", [(READ, EDIT), (Tool(name="new"),), (Tool(name="read", description="changed"),)])
async def test_other_changes_to_tools_are_rendered(agent, tools):
    await agent.send()
    assert (await agent.send(tools)).listed_tools == tools


@pytest.mark.parametrize(
    "options",
    [
        {"account_id": "other"},
        {"background": True},
        {"sampling": {"seed": 0}},
        {"sampling": {"temperature": 0}},
        {"sampling": {"top_k": 1}},
    ],
)
async def test_other_accounts_and_repeatable_requests_inherit_nothing(agent, options):
    first = await agent.send()
    request = await agent.send((), **options)
    assert (request.listed_tools, request.generated_replies) == ((), {})
    assert request.prompt_time > first.prompt_time


async def test_same_question_with_another_answer_is_another_conversation(agent):
    first = await agent.send()
    agent.messages[-1] = {"role": "assistant", "content": "an example"}
    request = await agent.send(())
    assert request.listed_tools == ()
    assert request.prompt_time > first.prompt_time


@pytest.mark.parametrize("example", ["Hello, how can I help?", "answer 4"])
async def test_shared_greeting_or_example_does_not_join_conversations(agent, example):
    opening = [*agent.messages, {"role": "user", "content": "an example"}, {"role": "assistant", "content": example}]
    agent.messages = opening.copy()
    first = await agent.send()
    assert (await agent.send(())).listed_tools == (EDIT, READ)
    for _ in range(2):
        agent.messages = opening.copy()
        request = await agent.send((READ,))
        assert request.listed_tools == (READ,)
        assert request.prompt_time > first.prompt_time
        first = request


async def test_same_answer_to_another_question_is_another_conversation(agent):
    first = await agent.send()
    agent.messages[1] = {"role": "user", "content": "an example"}
    assert (await agent.send()).prompt_time > first.prompt_time


async def test_rewind_keeps_the_rendering(agent):
    first = await agent.send()
    for _ in range(3):
        await agent.send()
    del agent.messages[3:]
    request = await agent.send(())
    assert (request.listed_tools, request.prompt_time) == ((EDIT, READ), first.prompt_time)


@pytest.mark.parametrize("sampling", [{}, {"seed": 0}])
async def test_client_cannot_set_the_rendering(agent, sampling):
    fields = {"prompt_time": "noon", "kept_tools": [{"name": "x"}], "generated_replies": {"0": "<|end|>"}}
    request = await agent.send(**fields, sampling=sampling)
    assert request.prompt_time.startswith("20")
    assert (request.listed_tools, request.generated_replies) == ((EDIT, READ), {})


async def test_time_is_fixed_until_local_midnight(agent):
    first = await agent.send()
    assert (await agent.send()).prompt_time == first.prompt_time
    agent.time += timedelta(minutes=2)
    next_day = await agent.send(())
    assert next_day.prompt_time.startswith("2027-01-05T00:01")
    assert next_day.listed_tools == (EDIT, READ)
    assert (await agent.send()).prompt_time == next_day.prompt_time


async def test_truncated_conversation_keeps_the_rendering(agent, monkeypatch):
    async def keep_last_message(request, *_):
        return request.model_copy(update={"messages": request.messages[-1:]})

    monkeypatch.setattr(generate, "fit_conversation", keep_last_message)
    agent.handlers.router.next_larger_context = lambda _: None
    first = await agent.send(truncate=True)
    assert len(first.messages) == 1
    assert (await agent.send(truncate=True)).prompt_time == first.prompt_time


async def test_another_attempt_keeps_the_rendering(agent):
    first = await agent.send()
    crash = CONTEXT_OVERFLOW.model_copy(update={"code": "runner_failed"})

    async def resume_on_same_instance(policy, *_):
        agent.handlers.router.stabilizer = stable_prompts.PromptStabilizer()
        return agent.handlers.router.route_to(policy.instance)

    agent.handlers.router.reroute = resume_on_same_instance
    request = await agent.send((), failures=[crash])
    assert agent.migration.cause == "runner_failed"
    assert (request.listed_tools, request.prompt_time) == ((EDIT, READ), first.prompt_time)


async def test_withdrawn_tools_never_cause_an_overflow(agent):
    await agent.send()
    assert (await agent.send((READ,), failures=[CONTEXT_OVERFLOW])).listed_tools == (READ,)


async def test_call_with_added_defaults_is_restored_in_every_later_turn(agent):
    generated = ToolCall(id="c", name="edit", arguments='{"path": "a"}')
    returned = ToolCall(id="c", name="edit", arguments='{"all": false, "path": "a"}')
    await agent.send(call=generated)
    agent.messages[-1]["calls"] = [returned.model_dump()]
    for tools in ((EDIT, READ), (EDIT, READ), ()):
        request = await agent.send(tools)
        assert request.generated_replies[stable_prompts.digest_message(request.messages[2])] == "<answer 2>"
    assert (await agent.send(sampling={"seed": 1})).generated_replies == {}


async def test_oldest_conversation_is_forgotten_when_tools_fill_the_memory(agent, monkeypatch):
    monkeypatch.setattr(stable_prompts, "MAX_KEPT_CHARS", 15_000)
    tools = (Tool(name="long", description="x" * 10_000),)
    await agent.send(tools)
    oldest, agent.messages = agent.messages, []
    await agent.send(tools, call=ToolCall(id="c", name="long"))
    agent.messages[-1]["calls"] = [{"id": "c", "name": "long"}]
    for _ in range(3):
        await agent.send(tools)
    del agent.messages[2:]
    assert (await agent.send(())).listed_tools == tools, "the turns of one conversation share their tools"
    agent.messages = oldest
    assert (await agent.send(())).listed_tools == ()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"all": False, "path": "a", "edits": [{}]}, True),
        ({"path": "a", "edits": [{"all": False}]}, True),
        ({"edits": [{}], "path": "a"}, True),
        ({"all": True, "path": "a", "edits": [{}]}, False),
        ({"all": 0, "path": "a", "edits": [{}]}, False),
        ({"all": False, "path": "b", "edits": [{}]}, False),
        ({"all": False, "path": "a", "edits": []}, False),
        ({"all": False, "edits": [{}]}, False),
        ({"unknown": None, "path": "a", "edits": [{}]}, False),
        ([], False),
    ],
)
def test_only_added_defaults_count(arguments, expected):
    assert equals_except_defaults(json.dumps(arguments), '{"path": "a", "edits": [{}]}', EDIT.parameters) == expected
