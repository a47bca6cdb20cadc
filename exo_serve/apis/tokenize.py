"""The tokenizer routes of llama.cpp and vLLM. Requests and responses have the fields of both.

Each route sends a `chat` RPC with a `tokenizer_query`, which the engine answers with JSON instead of generated text.
"""

import json
from abc import abstractmethod
from collections.abc import Sequence
from typing import Annotated, Any

from pydantic import Field

from exo_cli.api import JsonObject, UsageError, rpc
from exo_serve.apis.chat_types import (
    AnyTool,
    Message,
    ToolChoice,
    build_template_params,
    convert_messages,
    convert_tool_params,
)
from exo_serve.generation import ChoiceDelta, NodeRequest
from exo_serve.streaming import join_delta_text
from exo_serve.validation import RequestModel, chat_params, field_error


class TokenizerBody(RequestModel):
    """A request to a model's tokenizer. `model` is optional if only one is placed."""

    model: str = ""

    @abstractmethod
    def to_node_request(self, model: str | None) -> NodeRequest: ...

    @abstractmethod
    def format_answer(self, answer: JsonObject) -> JsonObject: ...

    def build_response(self, deltas: Sequence[ChoiceDelta]) -> JsonObject:
        """Build the response body. Raises UsageError if the engine ignored the query, as plugins may."""
        try:
            return self.format_answer(json.loads(join_delta_text(deltas)))
        except ValueError, LookupError, TypeError:
            raise UsageError("this model's engine does not expose its tokenizer", code="unsupported") from None


def _build_query(model: str | None, prompt: JsonObject, form: str, *, add_special: bool = False) -> NodeRequest:
    query = {"form": form, "add_special_tokens": add_special}
    return NodeRequest(rpc.chat, [prompt | chat_params(model=model or None, count_only=True, tokenizer_query=query)])


def _build_raw_prompt(text: str = "", tokens: list[int] | None = None) -> JsonObject:
    return chat_params(messages=[{"role": "user", "content": text}], raw=True, prompt_token_ids=tokens)


class TemplateRequest(TokenizerBody):
    """Request body of `POST /apply-template`."""

    messages: list[Message] = Field(default_factory=list)
    tools: list[AnyTool] | None = None
    tool_choice: ToolChoice | None = None
    reasoning_effort: str | None = None
    add_generation_prompt: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None

    def _build_chat_prompt(self) -> JsonObject:
        if not self.messages:
            raise field_error("messages", "field required")
        if self.add_generation_prompt is False:
            raise field_error("add_generation_prompt", "false is not supported")
        variables = {"add_generation_prompt": self.add_generation_prompt, **(self.chat_template_kwargs or {})}
        return (
            chat_params(messages=convert_messages(self.messages))
            | convert_tool_params(self.tools or (), self.tool_choice)
            | build_template_params(self.reasoning_effort, variables)
        )

    def to_node_request(self, model: str | None) -> NodeRequest:
        return _build_query(model, self._build_chat_prompt(), "text")

    def format_answer(self, answer: JsonObject) -> JsonObject:
        return {"prompt": answer["text"]}


class TokenizeRequest(TemplateRequest):
    """Request body of `POST /tokenize`: llama.cpp's `content`, or vLLM's `prompt` or `messages`."""

    content: str | None = None
    add_special: bool = False
    parse_special: bool = True
    with_pieces: bool = False
    prompt: str | None = None
    add_special_tokens: bool = True
    return_token_strs: bool = False

    def to_node_request(self, model: str | None) -> NodeRequest:
        n_inputs = sum([self.content is not None, self.prompt is not None, bool(self.messages)])
        if n_inputs != 1:
            raise field_error("", "exactly one of content, prompt and messages is required")
        if not self.parse_special:
            raise field_error("parse_special", "false is not supported")
        answer_form = "pieces" if self.with_pieces or self.return_token_strs else "tokens"
        if self.messages:
            return _build_query(model, self._build_chat_prompt(), answer_form)
        # llama.cpp pairs `add_special` with `content`, and vLLM pairs `add_special_tokens` with `prompt`.
        add_special = self.add_special if self.prompt is None else self.add_special_tokens
        text = self.content or self.prompt or ""
        return _build_query(model, _build_raw_prompt(text), answer_form, add_special=add_special)

    def format_answer(self, answer: JsonObject) -> JsonObject:
        tokens = answer["tokens"]
        if self.with_pieces:
            tokens = [{"id": token, "piece": piece} for token, piece in zip(tokens, answer["pieces"], strict=True)]
        pieces = {"token_strs": answer["pieces"]} if self.return_token_strs else {}
        return {"tokens": tokens, "count": len(tokens), "max_model_len": answer["context_tokens"], **pieces}


class DetokenizeRequest(TokenizerBody):
    """Request body of `POST /detokenize`."""

    tokens: list[Annotated[int, Field(ge=0, lt=1 << 31)]]

    def to_node_request(self, model: str | None) -> NodeRequest:
        return _build_query(model, _build_raw_prompt(tokens=self.tokens or None), "text")

    def format_answer(self, answer: JsonObject) -> JsonObject:
        return {"content": answer["text"], "prompt": answer["text"]}
