"""A coding agent that sends random words to an OpenAI-compatible server, and times the answers.

A model with random weights calls no tool, so the agent adds a call to each answer before it sends a result.
"""

import json
import random
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from bench.gguf_models import post
from bench.servers import Server, count_cached_tokens
from exo_cli.engine.core.placement.workloads import RequestSize

_PARAMETERS = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}
_TOOLS = [{"type": "function", "function": {"name": "read", "description": "Read a file.", "parameters": _PARAMETERS}}]
_SAMPLING = {"temperature": 1.0, "top_k": 20, "top_p": 0.95, "min_p": 0}
_SUBAGENT_STEPS = 2


class Timing(NamedTuple):
    """One request. An interrupted one has no token counts."""

    event: str
    first_token_seconds: float
    seconds: float
    prefilled_tokens: int


class Agent:
    """One conversation. `size` is that of a tool step, whose history at first is a third system prompt."""

    def __init__(self, server: Server, words: Sequence[str], size: RequestSize, seed: int = 0) -> None:
        self._server, self._words, self._size, self._seed = server, words, size, seed
        self._random = random.Random(seed)
        self._messages: list[dict[str, Any]] = [{"role": "system", "content": self._write(size.cached_tokens // 3)}]
        self._message_tokens = max(1, size.new_tokens // 20)
        self.timings: list[Timing] = []

    def _write(self, n_tokens: int) -> str:
        return "".join(self._random.choices(self._words, k=n_tokens))

    def start(self) -> None:
        self._say("launch", self._size.cached_tokens * 2 // 3)

    def step(self, event: str = "step", *, is_interrupted: bool = False) -> None:
        call_id = f"call{len(self._messages)}"
        function = {"name": "read", "arguments": json.dumps({"path": call_id})}
        self._messages[-1]["tool_calls"] = [{"id": call_id, "type": "function", "function": function}]
        self._messages.append({"role": "tool", "tool_call_id": call_id, "content": self._write(self._size.new_tokens)})
        self._request(event, is_interrupted=is_interrupted)

    def finish_session(self) -> None:
        """Go on with an interruption, a subagent, a follow-up and a compaction."""
        self.step("interrupted step", is_interrupted=True)
        self._say("interruption", self._message_tokens)

        size = self._size._replace(cached_tokens=self._size.cached_tokens // 4)
        subagent = Agent(self._server, self._words, size, self._seed + 1)
        subagent.start()
        for _ in range(_SUBAGENT_STEPS):
            subagent.step()
        self.timings += [timing._replace(event=f"subagent's {timing.event}") for timing in subagent.timings]
        self.step("after the subagent")

        self._say("follow-up", self._message_tokens)
        self._say("compaction", self._message_tokens)
        del self._messages[1:]
        self._say("after the compaction", self._size.new_tokens)
        self.step("step after the compaction")

    def _say(self, event: str, n_tokens: int) -> None:
        self._messages.append({"role": "user", "content": self._write(n_tokens)})
        self._request(event)

    def _request(self, event: str, *, is_interrupted: bool = False) -> None:
        """Append an answer of exactly the step's length, or hang up halfway through it."""
        n_tokens = self._size.output_tokens
        body = {"model": self._server.model, "messages": self._messages, "tools": _TOOLS, "max_tokens": n_tokens}
        body |= _SAMPLING | {"stream": True, "stream_options": {"include_usage": True}}
        start, first_token_seconds, text, usage = time.perf_counter(), 0.0, "", {}
        with post(f"{self._server.url}/v1/chat/completions", body) as response:
            for chunk in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
                assert "error" not in chunk, chunk
                text += "".join(choice["delta"].get("content") or "" for choice in chunk["choices"])
                if text and not first_token_seconds:
                    first_token_seconds = time.perf_counter() - start
                usage = chunk.get("usage") or usage
                if is_interrupted and 2 * text.count(" ") >= n_tokens:
                    break
        prefilled_tokens = usage.get("prompt_tokens", 0) - count_cached_tokens(usage)
        self.timings.append(Timing(event, first_token_seconds, time.perf_counter() - start, prefilled_tokens))
        if not is_interrupted:
            assert usage["completion_tokens"] == n_tokens, usage
            self._messages.append({"role": "assistant", "content": text})
