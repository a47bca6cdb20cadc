"""Translate the events of a Chat Completions stream, or of Ollama's, into an engine's outputs."""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from exo_cli.engine.core.adoption import ServerKind, list_ignored_options
from exo_cli.engine.core.chunks import CallIssue, Usage
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineOutput, GenerationResult, TextDelta
from exo_cli.engine.system.json_http import parse_object
from exo_cli.engine.system.random_ids import random_id


class ResponseParser:
    """Passes text on as it arrives, and tool calls at the end. An event counts as a token until the usage arrives."""

    def __init__(self, kind: ServerKind, params: ChatParams, seed: int) -> None:
        self._kind = kind
        self._params = params
        self._seed = seed
        self._started_at = time.monotonic()
        self._first_token_seconds: float | None = None
        self._finish_reason: str | None = None
        self._counts = Counter[str]()
        self._calls = defaultdict[int, dict[str, str]](lambda: {"name": "", "arguments": ""})

    def feed(self, event: Mapping[str, Any]) -> Iterator[TextDelta]:
        """Yield the text of one event."""
        elapsed_seconds = time.monotonic() - self._started_at
        if self._kind == "ollama":
            delta = event.get("message") or {}
            self._finish_reason = event.get("done_reason")
            totals = {"prompt_tokens": event.get("prompt_eval_count"), "tokens": event.get("eval_count")}
            if decode_ns := event.get("eval_duration"):  # Ollama holds back the tokens of a tool call.
                self._first_token_seconds = max(0.0, elapsed_seconds - decode_ns / 1e9)
        else:
            [choice] = event.get("choices") or [{}]
            delta = choice.get("delta") or {}
            self._finish_reason = choice.get("finish_reason") or self._finish_reason
            usage = event.get("usage") or {}
            totals = {
                "prompt_tokens": usage.get("prompt_tokens"),
                "tokens": usage.get("completion_tokens"),
                "cached_tokens": (usage.get("prompt_tokens_details") or {}).get("cached_tokens"),
            }
        for output in self._read_delta(delta):
            self._counts["tokens"] += 1
            if self._first_token_seconds is None:
                self._first_token_seconds = elapsed_seconds
            if not self._params.count_only:
                yield output
        for name, total in totals.items():
            if total is not None:
                self._counts[name] = total

    def _read_delta(self, delta: Mapping[str, Any]) -> Iterator[TextDelta]:
        if reasoning := delta.get("reasoning_content") or delta.get("reasoning") or delta.get("thinking"):
            self._counts["reasoning_tokens"] += 1
            yield TextDelta(_replace_surrogates(reasoning), 1, "reasoning")
        if text := delta.get("content"):
            yield TextDelta(_replace_surrogates(text), 1)
        for piece in delta.get("tool_calls") or ():
            call = self._calls[piece.get("index", len(self._calls))]  # Ollama sends whole calls, without an index.
            function = piece.get("function") or {}
            arguments = function.get("arguments") or ""
            if not isinstance(arguments, str):
                arguments = json.dumps(arguments, ensure_ascii=False)
            call["name"] = _replace_surrogates(function.get("name") or call["name"])
            call["arguments"] += _replace_surrogates(arguments)
            yield TextDelta("", 1)

    def finish(self) -> Iterator[EngineOutput]:
        """Yield the tool calls and the result. Raises ConnectionError if the stream has ended early."""
        if self._finish_reason in {None, "abort"}:
            raise ConnectionError("the response is incomplete")
        ignored = ", ".join(list_ignored_options(self._kind, self._params))
        warning = f"a model adopted from {self._kind} ignores {ignored}" if ignored else None
        if self._params.count_only:
            yield GenerationResult("stop", Usage(prompt_tokens=self._counts["prompt_tokens"], warning=warning))
            return
        is_truncated = self._finish_reason == "length"
        issues = Counter[CallIssue]()
        for call in self._calls.values():
            arguments = call["arguments"] or ("" if is_truncated else "{}")
            try:
                parse_object(arguments.encode())
            except ConnectionError:
                issues["truncated" if is_truncated else "malformed"] += 1
                continue
            if all(tool.name != call["name"] for tool in self._params.enabled_tools):
                issues["unknown_tool"] += 1
                if self._params.only_offered_tools:
                    yield TextDelta(f"{call['name']}({arguments})", 0)
                    continue
            yield ToolCall(id=random_id("call"), name=call["name"], arguments=arguments)
            if not self._params.several_calls:
                break
        times = {"first_token_seconds": self._first_token_seconds, "seconds": time.monotonic() - self._started_at}
        usage = Usage.model_validate({**self._counts, **times, "call_issues": issues, "warning": warning})
        yield GenerationResult("length" if is_truncated else "stop", usage, self._seed)


def _replace_surrogates(text: str) -> str:
    return text.encode(errors="replace").decode()
