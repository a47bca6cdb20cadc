"""The in-memory record of a response, kept by the node that accepted the request so that it can resume elsewhere."""

from collections.abc import Iterable
from io import StringIO
from typing import NamedTuple

from exo_cli.engine.core.chunks import (
    CallChunk,
    Chunk,
    Finish,
    GeneratedToken,
    PrefillProgress,
    ProgressChunk,
    PromptChunk,
    TokenChunk,
    Usage,
)
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import BadStateError
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, GenerationParams, PartialResponse
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.system.random_ids import random_id, random_seed


class _EarlierOutput(NamedTuple):
    """The output that has become a part of the request."""

    text: str = ""
    reasoning: str = ""
    n_tokens: int = 0


class ResponseTracker:
    """Joins the streams of a request's attempts into one.

    A resumed engine emits its whole output again. The part that the client has is compared and dropped, so a stream
    may break between any two frames, and a faulty replay is an error and never repeated text.

    The *checkpoint* holds the tokens generated so far. `_delivered` has a `StringIO` for each kind of output, with
    the text that the client has received. A buffer's position marks how much of it the current attempt has replayed.

    Without tokens to resume from, `continue_from_text` makes the output so far a part of the request instead.
    """

    def __init__(self, request: GenerationParams, now: float) -> None:
        self.request = request
        self.has_output = False
        self.last_output_at = now
        self.calls = list[ToolCall]()  # The whole calls that the client has received.
        self.generated_text = ""  # The finished reply with its markup, if the engine reports it.
        self._started_at = now
        self._request_id = random_id("q")
        self._seed = random_seed()
        self._tokens: list[GeneratedToken] = []
        self._delivered = {kind: StringIO(newline="") for kind in ("text", "reasoning", "arguments", "call")}
        self._n_logprobs_to_drop = 0  # Logprobs already sent to the client are dropped from the next checkpoint.
        self._max_prefilled_tokens = 0
        # Every attempt sends the prompt's logprobs from the start. These two counts show which ones are repeats.
        self._n_delivered_prompt_logprobs = 0
        self._n_prompt_logprobs_this_attempt = 0
        self._prompt_usage: Usage | None = None
        self._first_token_seconds: float | None = None
        self._is_resumed = False
        self._n_counted_tokens = 0  # Those of an engine that reports none for the checkpoint.
        self._earlier = _EarlierOutput()
        self._sent_space = ""  # What the client has beyond that, and the next attempt will probably generate again.

    @property
    def n_tokens(self) -> int:
        """The number of tokens generated for the current `request`, whether or not they are in a checkpoint."""
        return sum(token.n_tokens for token in self._tokens) or self._n_counted_tokens

    @property
    def progress(self) -> int:
        """A count that grows whenever an attempt gets further than all earlier ones, in the prompt or the output."""
        return self._max_prefilled_tokens + self._earlier.n_tokens + self.n_tokens

    @property
    def can_resume(self) -> bool:
        """Whether another attempt can continue the response. Only an engine that can resume reports tokens."""
        return not self.has_output or bool(self._tokens)

    @property
    def text(self) -> str:
        """The answer that the client has received so far."""
        return self._earlier.text + self._delivered["text"].getvalue()

    @property
    def reply(self) -> ChatMessage:
        """The message that the client has received so far."""
        reasoning = self._earlier.reasoning + self._delivered["reasoning"].getvalue() or None
        return ChatMessage(role="assistant", content=self.text, reasoning=reasoning, calls=tuple(self.calls))

    @property
    def lacks_answer(self) -> bool:
        """Whether a new reply has neither text nor a call. A text that the model only continues may be complete."""
        request = self.request
        if not isinstance(request, ChatParams) or request.count_only or request.benchmark:
            return False
        last = request.messages[-1]
        continues_text = request.raw or (last.role == "assistant" and last.content and not last.calls)
        return not (continues_text or self.text.strip() or self.calls)

    @property
    def continuation(self) -> GenerationParams | None:
        """The request for the rest of the response, on any engine. None if its text does not say all that it must."""
        request = self.request
        if not self.has_output:
            return request
        if not isinstance(request, ChatParams) or request.json_schema or request.must_call or request.prompt_token_ids:
            return None
        text = self._delivered["text"].getvalue().rstrip()  # Many templates trim a message, so this one always is.
        has_call = bool(self._delivered["call"].getvalue())
        max_tokens = request.sampling.max_tokens and request.sampling.max_tokens - self.n_tokens
        if not text or has_call or (max_tokens is not None and max_tokens < 1):
            return None
        *messages, last = request.messages
        if request.raw or request.has_prefill:
            messages.append(copy_with(last, {"content": last.content + text}))
        else:
            messages += (last, copy_with(self.reply, {"content": text}))
        sampling = copy_with(request.sampling, {"max_tokens": max_tokens})
        return copy_with(request, {"messages": tuple(messages), "sampling": sampling, "report_prompt": None})

    def continue_from_text(self) -> None:
        """Make `continuation` the request."""
        continuation = self.continuation
        assert continuation is not None, "the caller has found a replica for it"
        self.request = continuation
        text = self.text.rstrip()
        self._sent_space = self.text.removeprefix(text)
        self._earlier = _EarlierOutput(text, self.reply.reasoning or "", self._earlier.n_tokens + self.n_tokens)
        self._delivered = {kind: StringIO(newline="") for kind in self._delivered}
        self._tokens = []
        self._n_counted_tokens = self._n_logprobs_to_drop = 0
        self._prompt_usage = None
        self.has_output = False

    def start_attempt(self, engine: str, nodes: Iterable[NodeFacts] = ()) -> GenerationParams:
        """Start a new attempt on `engine`, and return the parameters to send to it.

        If the engine can resume a chat, the parameters get a checkpoint with the tokens generated so far. Requests that
        only count tokens, and other kinds of request, are returned unchanged. `nodes` have the descriptor of a plugin.
        """
        self._is_resumed = bool(self._tokens)
        self._n_prompt_logprobs_this_attempt = 0
        for delivered in self._delivered.values():
            delivered.seek(0)  # The new attempt's output is compared with the delivered text from its start.
        can_resume = engine_profile(engine, nodes).can_resume
        if not isinstance(self.request, ChatParams) or self.request.count_only or not can_resume:
            return self.request
        self._drop_delivered_logprobs()
        checkpoint = PartialResponse(
            request_id=self._request_id,
            seed=self._seed,
            prompt_tokens=self._prompt_usage.prompt_tokens if self._prompt_usage else 0,
            tokens=tuple(self._tokens),
        )
        # `report_prompt` makes the engine send the prompt's token count, which the next checkpoint needs.
        return self.request.model_copy(update={"checkpoint": checkpoint, "report_prompt": True})

    def _drop_delivered_logprobs(self) -> None:
        """Clear already delivered logprobs in the checkpoint's tokens, so that they are not sent twice."""
        # The oldest logprobs are the delivered ones. Count them down, and leave the rest once the count is zero.
        for index, token in enumerate(self._tokens):
            if self._n_logprobs_to_drop > 0 and token.logprob is not None:
                self._tokens[index] = token._replace(logprob=None)
                self._n_logprobs_to_drop -= 1

    def add_chunk(self, chunk: Chunk, now: float) -> Chunk | None:
        """Record a chunk and return the part that the client lacks, or None. Raises BadStateError on a bad replay.

        Generated text, tool calls and images set `has_output`. Progress reports and data about the prompt do not.
        """
        self.last_output_at = now
        if isinstance(chunk, TokenChunk) and chunk.kind == "prompt_logprobs":
            return self._strip_delivered_prompt_logprobs(chunk)
        if isinstance(chunk, TokenChunk):
            return self._add_text(chunk, now)
        if isinstance(chunk, CallChunk):
            return self._add_tool_call(chunk)
        if isinstance(chunk, PromptChunk):
            return self._add_prompt_usage(chunk)
        if isinstance(chunk, ProgressChunk):
            has_generated_tokens = bool(self._tokens)  # If so, the prompt was prefilled before, and this is a repeat.
            if isinstance(chunk.progress, PrefillProgress) and not has_generated_tokens:
                self._max_prefilled_tokens = max(self._max_prefilled_tokens, chunk.progress.prefilled_tokens)
            return chunk
        self.has_output = True  # The only other kind of chunk is an image.
        return chunk

    def finish(self, frame: Finish, now: float) -> Finish:
        """Return the terminal frame. If an interrupted request succeeded, make its usage cover all attempts.

        Raises BadStateError if the last attempt ended before it had replayed all that the client has.
        """
        frame = self._finish_resumed(frame, now)
        if not self._earlier.text:
            self.generated_text = frame.generated_text
            return frame
        prompt_tokens = max(0, frame.usage.prompt_tokens - self._earlier.n_tokens)
        totals = {
            "prompt_tokens": prompt_tokens,
            "cached_tokens": min(frame.usage.cached_tokens, prompt_tokens),
            "tokens": self._earlier.n_tokens + frame.usage.tokens,
            "first_token_seconds": self._first_token_seconds,
            "seconds": now - self._started_at,
        }
        return copy_with(frame, {"usage": copy_with(frame.usage, totals)})

    def _finish_resumed(self, frame: Finish, now: float) -> Finish:
        if not self._is_resumed or frame.reason not in {"stop", "length"}:
            return frame
        # The replay advances the position of each buffer of delivered text. A complete replay leaves nothing to read.
        has_unreplayed_output = any(delivered.read(1) for delivered in self._delivered.values())
        if has_unreplayed_output:
            raise _divergence_error()
        # The output counts come from the last attempt, the prompt counts from the first, and the times from this node.
        output_counts = frame.usage.model_dump(
            include={"tokens", "reasoning_tokens", "draft_tokens", "accepted_draft_tokens", "call_issues"}
        )
        totals = {
            **output_counts,
            "warning": frame.usage.warning,
            "loop": frame.usage.loop,
            "first_token_seconds": self._first_token_seconds,
            "seconds": now - self._started_at,
        }
        prompt_usage = self._prompt_usage or frame.usage  # Fall back if no attempt sent a `PromptChunk`.
        usage = copy_with(prompt_usage, totals)
        return copy_with(frame, {"usage": usage})

    def _add_prompt_usage(self, chunk: PromptChunk) -> PromptChunk | None:
        """Keep the first attempt's prompt usage, and return its chunk only if the client asked for it."""
        if self._prompt_usage is not None:
            return None
        self._prompt_usage = chunk.usage
        is_requested = isinstance(self.request, ChatParams) and self.request.report_prompt
        return chunk if is_requested else None

    def _add_text(self, chunk: TokenChunk, now: float) -> TokenChunk | None:
        """Add a chunk's tokens to the checkpoint, and return the part of it that is new to the client, if any."""
        self._tokens += chunk.generated
        if chunk.text and not self._tokens:
            self._n_counted_tokens = chunk.total_tokens
        self._n_logprobs_to_drop += len(chunk.logprobs)
        if self._first_token_seconds is None:
            self._first_token_seconds = now - self._started_at
        text = self._strip_delivered(chunk.kind, chunk.text)
        if chunk.kind == "text" and text:
            self.has_output = True  # Even if the client has it, this attempt has begun.
            text = self._strip_sent_space(text)
        if not text and not chunk.logprobs:
            return None
        self.has_output = True
        return chunk if text == chunk.text else copy_with(chunk, {"text": text})

    def _strip_sent_space(self, text: str) -> str:
        """Return a continuation's text without the white space that the client already has."""
        while text and self._sent_space.startswith(text[0]):
            text, self._sent_space = text[1:], self._sent_space[1:]
        if text:
            self._sent_space = ""
        return text

    def _add_tool_call(self, chunk: CallChunk) -> CallChunk | None:
        """Record a tool call, and return its chunk unless an earlier attempt has delivered the call."""
        if not self._strip_delivered("call", chunk.call.model_dump_json()):
            return None  # No part of the call is new to the client.
        if chunk.call.arguments:  # A streamed header has none.
            self.calls.append(chunk.call)
        self.has_output = True
        return chunk

    def _strip_delivered_prompt_logprobs(self, chunk: TokenChunk) -> TokenChunk | None:
        """Return a chunk without the prompt logprobs that an earlier attempt delivered, or None if none remain."""
        n_repeated = self._n_delivered_prompt_logprobs - self._n_prompt_logprobs_this_attempt
        logprobs = chunk.logprobs[n_repeated:]
        self._n_prompt_logprobs_this_attempt += len(chunk.logprobs)
        self._n_delivered_prompt_logprobs += len(logprobs)
        return copy_with(chunk, {"logprobs": logprobs}) if logprobs else None

    def _strip_delivered(self, kind: str, text: str) -> str:
        """Return the part of `text` that is new to the client, and record that part as delivered.

        If the client has "Hello wo", and a resumed attempt sends "Hello" and then " world", the results are "" and
        "rld". Raises BadStateError if the replayed text differs from the delivered text.
        """
        delivered: StringIO = self._delivered[kind]
        if self._is_resumed:
            # `start_attempt` rewound the buffer. Each read returns the next text to be replayed, or "" at the end.
            repeated = delivered.read(len(text))
            if not text.startswith(repeated):
                raise _divergence_error()
            text = text[len(repeated) :]
        delivered.write(text)  # Text is left only if the read reached the buffer's end, so this appends.
        return text


def _divergence_error() -> BadStateError:
    message = "the response was interrupted, and the instance that took over did not reproduce it"
    return BadStateError(message, "exo replay", code="migration_failed")
