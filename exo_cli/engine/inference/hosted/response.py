"""Translate the events of a Chat Completions stream, or of Ollama's, into an engine's outputs."""

import json
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from exo_cli.engine.core.adoption import list_ignored_options
from exo_cli.engine.core.chunks import CallIssue, FinishReason, Usage
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError, EngineOutput, GenerationResult, TextDelta
from exo_cli.engine.inference.hosted.request import UNREPORTED_REFUSALS
from exo_cli.engine.inference.text.output_parser import OutputParser, ParsedOutput, ReasoningMarkers
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT, TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser, collect_input, is_retry
from exo_cli.engine.system.json_http import parse_object
from exo_cli.engine.system.random_ids import random_id
from exo_cli.engine.system.remote_server import RemoteServer

_NORMAL_ENDINGS = frozenset({"stop", "length", "tool_calls", "eos", "eos_token", "end_turn"})


class EndingError(ConnectionError):
    """A stream ended without a complete answer."""


class ResponseParser:
    """Passes text on as it arrives, and tool calls at the end. An event counts as a token until the usage arrives.

    It applies stop strings itself, because servers also match them in reasoning and do not say which one matched.
    """

    def __init__(self, server: RemoteServer, params: ChatParams, seed: int) -> None:
        self._server = server
        self._params = params
        self._seed = seed
        self._started_at = time.monotonic()
        self._first_token_seconds: float | None = None
        self._finish_reason: str | None = None
        self._counts = Counter[str]()
        self._calls = defaultdict[int, dict[str, str]](lambda: {"name": "", "arguments": ""})
        self._are_calls_quoted = False
        tool_parser = None
        if params.enabled_tools and "tools" in server.lacks:
            only_offered = bool(params.only_offered_tools)
            tool_parser = ToolCallParser(
                random_id("t"),
                GENERIC_FORMAT,
                params.enabled_tools,
                only_offered_tools=only_offered,
                messages=params.messages,
            )
        markers = None if params.json_schema or params.raw else ReasoningMarkers()
        self._text_parser = OutputParser(params.stop, markers, tool_parser, parallel_tool_calls=params.several_calls)

    @property
    def has_stopped(self) -> bool:
        """Whether the answer is complete although the server would go on, as after a stop string."""
        return self._text_parser.is_finished and not self._params.count_only

    def feed(self, event: Mapping[str, Any]) -> Iterator[ParsedOutput]:
        """Yield the text of one event."""
        elapsed_seconds = time.monotonic() - self._started_at
        if self._server.kind == "ollama":
            delta = event.get("message") or {"content": event.get("response")}
            self._finish_reason = event.get("done_reason")
            totals = {"prompt_tokens": event.get("prompt_eval_count"), "tokens": event.get("eval_count")}
            if decode_ns := event.get("eval_duration"):  # Ollama holds back the tokens of a tool call.
                self._first_token_seconds = max(0.0, elapsed_seconds - decode_ns / 1e9)
        else:
            [choice] = event.get("choices") or [{}]
            delta = choice.get("delta") or {"content": choice.get("text")}
            self._finish_reason = choice.get("finish_reason") or self._finish_reason
            usage = event.get("usage") or {}
            totals = {
                "prompt_tokens": usage.get("prompt_tokens"),
                "tokens": usage.get("completion_tokens"),
            }
            may_count_other_accounts = self._params.cache_salt and self._server.kind != "vllm"
            if not may_count_other_accounts:
                totals["cached_tokens"] = (usage.get("prompt_tokens_details") or {}).get("cached_tokens")
        for output in self._read_delta(delta):
            self._counts["tokens"] += output.tokens if isinstance(output, TextDelta) else 0
            if self._first_token_seconds is None:
                self._first_token_seconds = elapsed_seconds
            if not self._params.count_only:
                yield output
        for name, total in totals.items():
            if total is not None:
                self._counts[name] = total

    def _read_delta(self, delta: Mapping[str, Any]) -> Iterator[ParsedOutput]:
        if reasoning := delta.get("reasoning_content") or delta.get("reasoning") or delta.get("thinking"):
            self._counts["reasoning_tokens"] += 1
            yield TextDelta(_replace_surrogates(reasoning), 1, "reasoning")
        if text := delta.get("content"):
            yield from self._text_parser.feed_token(_replace_surrogates(text))
        for piece in delta.get("tool_calls") or ():
            self._are_calls_quoted |= self._text_parser.is_quoting  # Servers find calls inside code fences too.
            call = self._calls[piece.get("index", len(self._calls))]  # Ollama sends whole calls, without an index.
            function = piece.get("function") or {}
            arguments = function.get("arguments") or ""
            if not isinstance(arguments, str):
                arguments = json.dumps(arguments, ensure_ascii=False)
            call["name"] = _replace_surrogates(function.get("name") or call["name"])
            call["arguments"] += _replace_surrogates(arguments)
            yield TextDelta("", 1)

    def finish(self, dropped: Collection[str], *, has_model_changed: bool) -> Iterator[EngineOutput]:
        """Yield the tool calls and the result. `dropped` has the options that the server refused.

        Raises EndingError unless the answer has ended normally.
        """
        self._check_ending()
        self._counts["reasoning_tokens"] += self._text_parser.reasoning_tokens
        warnings = []
        ignored = list_ignored_options(self._server, self._params)
        ignored += [name for name in dropped if name not in UNREPORTED_REFUSALS]
        if ignored:
            warnings.append(f"a model served by {self._server.name} ignores {', '.join(ignored)}")
        wants_reasoning = self._params.reasoning_effort if self._params.think is None else self._params.think
        if wants_reasoning and "reasoning" in self._server.lacks and not self._counts["reasoning_tokens"]:
            warnings.append("reasoning was requested, but this model does not reason")
        if has_model_changed:
            warnings.append("the server's model has changed since it was adopted")
        warning = "; ".join(warnings) or None
        if self._params.count_only:
            yield GenerationResult("stop", Usage(prompt_tokens=self._counts["prompt_tokens"], warning=warning))
            return
        is_truncated = self._finish_reason == "length" and not self.has_stopped
        yield from self._text_parser.close(is_complete=not is_truncated)
        issues = Counter(self._text_parser.call_issues)
        yield from self._finish_calls(issues, is_truncated=is_truncated)
        times = {"first_token_seconds": self._first_token_seconds, "seconds": time.monotonic() - self._started_at}
        usage = Usage.model_validate({**self._counts, **times, "call_issues": issues, "warning": warning})
        reason: FinishReason = "length" if is_truncated else "stop"
        yield GenerationResult(reason, usage, self._seed, stopped_by=self._text_parser.stopped_by)

    def _check_ending(self) -> None:
        reason = self._finish_reason
        if self.has_stopped:
            return
        if reason and reason not in _NORMAL_ENDINGS:
            raise EndingError(f"the answer ended with {reason[:40]!a}")
        if self._server.kind == "lm-studio" and not self._counts.total():
            message = "lm-studio sent an empty response, as it does if the prompt exceeds the context length"
            raise EngineError(message, "context_overflow")
        if not reason:
            cause = ", as when the model keeps repeating a token" if self._server.kind == "ollama" else ""
            raise EndingError(f"the answer is incomplete{cause}")

    def _finish_calls(self, issues: Counter[CallIssue], *, is_truncated: bool) -> Iterator[ParsedOutput]:
        for call in self._calls.values():
            arguments = call["arguments"] or ("" if is_truncated else "{}")
            try:
                decoded = parse_object(arguments.encode())
            except ConnectionError:
                issues["truncated" if is_truncated else "malformed"] += 1
                continue
            if not call["name"]:
                issues["malformed"] += 1
                continue
            if self._are_calls_quoted or self._is_copied(call["name"], decoded):
                issues["fenced"] = 1
                yield TextDelta(f"{call['name']}({arguments})", 0)
                continue
            if all(tool.name != call["name"] for tool in self._params.enabled_tools):
                issues["unknown_tool"] += 1
                if self._params.only_offered_tools:
                    yield TextDelta(f"{call['name']}({arguments})", 0)
                    continue
            yield ToolCall(id=random_id("call"), name=call["name"], arguments=arguments)
            if not self._params.several_calls:
                break

    def _is_copied(self, name: str, arguments: object) -> bool:
        """Whether a user or a tool wrote this call with its markers. Only the server knows the model's format."""
        if self._params.must_call or is_retry(name, arguments, self._params.messages):
            return False
        text = collect_input(self._params.messages)
        for syntax in TOOL_FORMATS.values():
            if not syntax.start or syntax.start not in text:
                continue
            parser = ToolCallParser("", syntax, self._params.enabled_tools)
            for rest in text.split(syntax.start)[1:]:
                body = rest.partition(syntax.end)[0] if syntax.end else rest[: rest.rfind("}") + 1]
                if any(call[:2] == (name, arguments) for call in parser.read_calls(body + syntax.end)):
                    return True
        return False


def _replace_surrogates(text: str) -> str:
    return text.encode(errors="replace").decode()
