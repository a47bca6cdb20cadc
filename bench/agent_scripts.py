"""Invented sessions in the shape of Claude Code's, Codex's and opencode's, as a node receives their requests.

The first prompts, and what each agent changes to compact, plan or state the date, follow recordings of Claude Code
2.1.358, Codex 0.177.4 and opencode 1.19.5. All text is random words of one token each, which tool results
lay out like code. Each request passes through the conversion of its agent's API.
"""

import json
import random
import re
from collections.abc import Sequence
from typing import NamedTuple

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from tests.support.api_requests import convert_request, make_search_result

SCALE = 4
"""Every size below is divided by this, so a context of 16,384 tokens stands for the agents' 65,536."""
FIRST_DAY, NEXT_DAY = "2027-01-04T17:00:00+00:00", "2027-01-05T09:00:00+00:00"
_QUESTION_TOKENS, _ANSWER_TOKENS, _SUMMARY_TOKENS, _REMINDER_TOKENS = 60, 300, 1500, 200
_REASONING_TOKENS, _ARGUMENT_TOKENS, _MEAN_RESULT_TOKENS = 260, 260, 1250
_STEPS_PER_TURN = (1, 9)
_N_TOOLS = 8
_N_DEFERRED_TOOLS = 2
_LINE_WORDS, _LINE_TOKENS = 8, 12
_TOKEN = re.compile(r'\w+|["\t\n]')
_APIS = {"claude": "messages", "codex": "responses", "opencode": "chat"}
_PARAMETERS = {
    "type": "object",
    "properties": {"text": {"type": "string"}, "replace_all": {"type": "boolean", "default": False}},
    "required": ["text"],
}


class Sizes(NamedTuple):
    """In tokens. The preamble precedes a session's first question, and the agent compacts a history beyond `limit`."""

    tools: int
    system: int
    preamble: int
    limit: int


AGENTS = {
    "claude": Sizes(tools=7500, system=3000, preamble=3500, limit=44_344),
    "codex": Sizes(tools=3500, system=4300, preamble=1000, limit=49_152),
    "opencode": Sizes(tools=5500, system=3000, preamble=0, limit=49_152),
}


class Exchange(NamedTuple):
    """A request, and the response that the model must give.

    Attributes:
        event: What led to the request, such as "step" or "follow-up".
        rewrite: What the agent itself has rewritten for this request, if anything.
        is_read: Whether the user reads the response before the next request.
        is_interrupted: Whether the user stops the response midway, so that the agent drops it.
    """

    request: ChatParams
    response: ChatMessage
    now: str
    event: str
    rewrite: str
    is_read: bool
    is_interrupted: bool = False


class _Session:
    """One agent's history. Each action appends its `exchanges`."""

    def __init__(self, agent: str, words: Sequence[str]) -> None:
        self._agent = agent
        self._sizes = sizes = AGENTS[agent]
        self._words = words
        self._random = random.Random(agent)
        self._tools = tuple(
            Tool(
                name=f"tool{index}",
                description=self._write(sizes.tools // _N_TOOLS),
                parameters=_PARAMETERS,
            )
            for index in range(_N_TOOLS)
        )
        self._deferred_tools: tuple[Tool, ...] = ()
        if agent == "claude":
            self._deferred_tools = tuple(
                Tool(name=f"deferred{index}", description=tool.description, parameters=_PARAMETERS, deferred=True)
                for index, tool in enumerate(self._tools[:_N_DEFERRED_TOOLS])
            )
        self._unsearched_tools = list(self._deferred_tools)
        self._has_searched = False
        self._several_calls = True
        self._system = ChatMessage(role="system", content=self._write(sizes.system))
        self._preamble = self._write_preamble()
        self._history = [*self._preamble]
        self._turn_start = 0
        self._now = FIRST_DAY
        self._event, self._rewrite = "launch", ""
        self.exchanges: list[Exchange] = []
        self.n_compactions = 0

    def _write(self, n_tokens: int) -> str:
        return " ".join(self._random.choices(self._words, k=n_tokens // SCALE))

    def _say(self, role: str, n_tokens: int) -> ChatMessage:
        return ChatMessage(role=role, content=self._write(n_tokens))

    def _write_preamble(self) -> list[ChatMessage]:
        n_tokens = self._sizes.preamble
        if self._agent == "codex":
            return [self._say("developer", n_tokens // 2), self._say("user", n_tokens // 2)]
        return [self._say("user", n_tokens)] if n_tokens else []

    def _write_code(self, n_tokens: int) -> str:
        """Return lines with a tab, two quotation marks and a line break each, which JSON would have to escape."""
        lines = []
        for _ in range(n_tokens // SCALE // _LINE_TOKENS):
            *words, quoted = self._random.choices(self._words, k=_LINE_WORDS)
            lines.append(f'\t{" ".join(words)} "{quoted}"\n')
        return "".join(lines)

    def run_turn(self, *, is_interrupted: bool = False, several_calls: bool = True) -> None:
        """Ask a question, which the model answers after some tool calls."""
        self._several_calls = several_calls
        self._turn_start = len(self._history)
        self._question = self._say("user", _QUESTION_TOKENS)
        self._history.append(self._question)
        if self._unsearched_tools and not self._has_searched:
            self._search_tool()
        for _ in range(self._random.randint(*_STEPS_PER_TURN)):
            self._call_tool()
        if is_interrupted:
            self._interrupt()
            self._call_tool()
        answer = self._request(content=self._write(_ANSWER_TOKENS), is_read=True)  # It may replace the history.
        self._history.append(answer)
        self._event = "follow-up"

    def _interrupt(self) -> None:
        """Press Escape during a response, and send a message in its place."""
        self._request(content=self._write(_ANSWER_TOKENS))
        self.exchanges[-1] = self.exchanges[-1]._replace(is_interrupted=True)
        self._history.append(self._say("user", _QUESTION_TOKENS))
        self._event = "interruption"

    def _search_tool(self) -> None:
        """Load a deferred tool. The next compaction removes the result, but the agent still sends the tool."""
        tool = self._unsearched_tools.pop()
        arguments = json.dumps({"text": tool.name})
        call = ToolCall(id=f"call-{len(self.exchanges)}", name=self._tools[-1].name, arguments=arguments)
        response = self._request(calls=(call,))
        self._history += [response, make_search_result(call.id, tool)]
        self._has_searched = True

    def _call_tool(self) -> None:
        arguments = {"text": self._write(_ARGUMENT_TOKENS)}
        call_id = f"call-{len(self.exchanges)}"
        call = ToolCall(id=call_id, name=self._random.choice(self._tools).name, arguments=json.dumps(arguments))
        response = self._request(calls=(call,))
        if self._agent == "claude" and call.name == self._tools[0].name:  # Its edits come back with a default.
            call = call.model_copy(update={"arguments": json.dumps({"replace_all": False} | arguments)})
        result = self._write_code(self._random.randint(_MEAN_RESULT_TOKENS // 10, _MEAN_RESULT_TOKENS * 19 // 10))
        self._history += [
            response.model_copy(update={"calls": (call,)}),
            ChatMessage(role="tool", content=result, call_id=call_id),
        ]

    def _request(self, content: str = "", calls: tuple[ToolCall, ...] = (), *, is_read: bool = False) -> ChatMessage:
        """Send the history, after compacting it if it is too long, and return the response."""
        if self._count_tokens() > self._sizes.limit:
            self._compact()
        request = self._convert([self._system, *self._history], self._tools)
        return self._send(request, content, calls, is_read=is_read)

    def _convert(self, messages: Sequence[ChatMessage], tools: tuple[Tool, ...]) -> ChatParams:
        request = convert_request(_APIS[self._agent], messages, tools + self._deferred_tools)
        return request.model_copy(update={"several_calls": self._several_calls})

    def _send(self, request: ChatParams, content: str, calls: tuple[ToolCall, ...], *, is_read: bool) -> ChatMessage:
        response = ChatMessage(role="assistant", content=content, reasoning=self._write(_REASONING_TOKENS), calls=calls)
        self.exchanges.append(Exchange(request, response, self._now, self._event, self._rewrite, is_read))
        self._event = "step" if self._several_calls else "step after a single call"
        self._rewrite = ""
        return response

    def _count_tokens(self) -> int:
        texts = [f"{each.content} {each.reasoning}" for each in self._history]
        texts += [call.arguments for each in self._history for call in each.calls]
        return self._sizes.tools + self._sizes.system + SCALE * len(_TOKEN.findall(" ".join(texts)))

    def _compact(self) -> None:
        instructions = self._say("user", _REMINDER_TOKENS)
        self._event = "compaction"
        if self._agent == "opencode":
            transcript = "\n".join(message.content for message in (*self._history, instructions))
            request = self._convert([self._say("system", 200), ChatMessage(role="user", content=transcript)], ())
            self._rewrite = "history flattened to compact"
        else:
            tools = self._tools if self._agent == "claude" else ()
            request = self._convert([self._system, *self._history, instructions], tools)
        summary = self._send(request, self._write(_SUMMARY_TOKENS), (), is_read=False).content
        # Codex keeps the user's question, and moves its developer message behind that.
        kept = [self._question] if self._agent == "codex" else []
        self._history = [*kept, *self._preamble, ChatMessage(role="user", content=summary)]
        self._has_searched = False
        self._turn_start = len(self._history)
        self._event, self._rewrite = "after compaction", "summary in place of the history"
        self.n_compactions += 1

    def rewind(self) -> None:
        """Take back the latest question, and all that followed."""
        del self._history[self._turn_start :]
        self._event = "rewind"

    def switch_mode(self) -> None:
        """Enter or leave plan mode."""
        self._event = "plan mode"
        if self._agent == "opencode":
            *others, last = self._tools
            description = self._write(self._sizes.tools // _N_TOOLS)
            self._tools = (*others, last.model_copy(update={"description": description}))
            self._rewrite = "a tool edited for plan mode"
        else:
            self._history.append(self._say("developer" if self._agent == "codex" else "user", _REMINDER_TOKENS))

    def resume_next_day(self) -> None:
        self._now = NEXT_DAY
        self._event = "next day"
        if self._agent == "opencode":
            self._system = ChatMessage(role="system", content=f"{self._system.content} {self._now[:10]}")
            self._rewrite = "the date in the system prompt"
        else:
            self._history.append(ChatMessage(role="user", content=f"Today is {self._now[:10]}."))

    def relaunch(self) -> None:
        """Start a new conversation, whose preamble describes the project anew."""
        self._history = self._write_preamble()
        self._event = "relaunch"


def invent_session(agent: str, words: Sequence[str]) -> list[Exchange]:
    """Return two days of work with three compactions, which come whenever the history reaches the agent's limit."""
    session = _Session(agent, words)

    def work_until(n_compactions: int) -> None:
        while session.n_compactions < n_compactions:
            session.run_turn()

    session.run_turn()
    session.run_turn()
    session.rewind()
    session.run_turn(is_interrupted=True)
    session.run_turn(several_calls=False)
    work_until(1)
    for _ in ("enter", "leave"):
        session.switch_mode()
        session.run_turn()
    work_until(2)
    session.run_turn()
    session.resume_next_day()
    work_until(3)
    session.relaunch()
    session.run_turn()
    return session.exchanges
