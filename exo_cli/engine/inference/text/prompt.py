"""Build a request's prompt and the parser for its output, for any engine."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Protocol

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.answer_wrapper import add_answer_wrapper
from exo_cli.engine.inference.text.chat_template import THINKING_VARIABLES, ChatTemplate
from exo_cli.engine.inference.text.control_tokens import ControlTokens
from exo_cli.engine.inference.text.default_system_prompt import find_default_system_prompt
from exo_cli.engine.inference.text.generated_replies import ReplyRecorder, find_opening, restore_replies
from exo_cli.engine.inference.text.infill import InfillFormat
from exo_cli.engine.inference.text.json_schema import build_response_schema
from exo_cli.engine.inference.text.output_parser import (
    MAX_MARKER_CHARACTERS,
    OutputParser,
    ReasoningMarkers,
    create_output_parser,
    resolve_enable_thinking,
)
from exo_cli.engine.inference.text.reasoning_history import inline_reasoning, preserve_reasoning
from exo_cli.engine.inference.text.reasoning_warning import explain_missing_reasoning
from exo_cli.engine.inference.text.tool_detection import detect_tool_format
from exo_cli.engine.inference.text.tool_parser import ToolCallFormat
from exo_cli.engine.inference.text.tool_prompt import inline_tools


class ModelFormats(Protocol):
    """A model's input and output formats."""

    @property
    def template(self) -> ChatTemplate:
        """The chat template."""

    @property
    def control_tokens(self) -> ControlTokens:
        """The tokens that text from a request must not become."""

    @property
    def infill_format(self) -> InfillFormat | None:
        """The fill-in-the-middle format, if the model has one."""

    @property
    def reasoning_markers(self) -> ReasoningMarkers | None:
        """The delimiters of reasoning, if the model has them."""

    @property
    def supports_grammar(self) -> bool:
        """Whether the engine can constrain this model's output."""


@dataclass(frozen=True, slots=True)
class Prompt:
    """Prompt text, which may contain `control_tokens.BREAK`, or token IDs.

    If the output continues text, it must keep its leading space. A new reply in a chat has a `recorder`.
    """

    content: str | tuple[int, ...]
    continues_text: bool
    recorder: ReplyRecorder | None = None


def prepare_prompt(task_id: str, params: ChatParams, formats: ModelFormats) -> tuple[Prompt, OutputParser]:
    """Return the prompt and the output parser. The prompt may end with text that forces a tool call or skips reasoning.

    Raises:
        EngineError: The model cannot serve the request.
    """
    if params.raw:
        prompt, parser = _prepare_raw_prompt(params, formats.infill_format)
    else:
        prompt, parser = _prepare_chat_prompt(task_id, params, formats)
    tolerance = params.sampling.loop_tolerance
    if tolerance != 0 and not params.benchmark:
        parser.end_loops(tolerance or 1)
    return prompt, parser


def _prepare_chat_prompt(task_id: str, params: ChatParams, formats: ModelFormats) -> tuple[Prompt, OutputParser]:
    if params.suffix or params.prompt_token_ids or params.prompt_logprobs is not None:
        raise EngineError("a suffix, token IDs or prompt logprobs require a raw prompt", "bad_request")

    params = _mention_forbidden_calls(_normalize_request(params))
    has_prefill = bool(_get_prefill(params))  # Whether the response continues a final assistant message.
    markers = formats.reasoning_markers
    render = partial(_render, formats)

    escaped_params = _escape_control_tokens(params, formats)  # Only this copy of the request is safe to render.
    # Keep past reasoning in the prompt: set the template's options for that, or else move it into message content.
    escaped_params = preserve_reasoning(escaped_params, formats.template)

    def render_with_reasoning(request: ChatParams, *, has_prefill: bool = False) -> str:
        return render(inline_reasoning(request, markers, render), has_assistant_prefill=has_prefill)

    text = render_with_reasoning(escaped_params, has_prefill=has_prefill)
    text = restore_replies(text, escaped_params, formats.template, formats.control_tokens, render_with_reasoning)

    prompt_suffix, parser = _create_parser(task_id, params, escaped_params, formats, prompt=text)
    if markers and formats.supports_grammar and not params.benchmark:
        parser.limit_reasoning(params.reasoning_budget, markers.end)
    if params.think and not params.count_only:
        build_warning = partial(explain_missing_reasoning, escaped_params, markers, render, has_prefill=has_prefill)
        parser.expect_reasoning(build_warning)
    if "reasoning_effort" not in (params.template_kwargs or {}):  # That variable reaches the template unchanged.
        parser.effort_warning = formats.template.efforts.explain(params.reasoning_effort)
    recorder = None
    if not has_prefill and (opening := find_opening(text, formats.control_tokens)):
        recorder = ReplyRecorder(opening + prompt_suffix, formats.control_tokens)
    return Prompt(text + prompt_suffix, has_prefill, recorder), parser


def _create_parser(
    task_id: str, params: ChatParams, escaped_params: ChatParams, formats: ModelFormats, prompt: str
) -> tuple[str, OutputParser]:
    """Return any text to append to `prompt`, which was rendered from `escaped_params`, and the response's parser."""
    markers = formats.reasoning_markers
    last_marker, answer_so_far = _find_last_marker_and_answer(prompt, _get_prefill(params), markers)
    # Tool call IDs derive from this ID. A resumed response is a new task, but has to repeat the same tool call IDs.
    request_id = params.checkpoint.request_id if params.checkpoint else task_id
    return create_output_parser(
        request_id,
        params,
        prompt_end=last_marker,
        reasoning_markers=add_answer_wrapper(markers, formats.template, escaped_params, partial(_render, formats)),
        get_tool_format=partial(detect_tool_format, formats.template),
        supports_grammar=formats.supports_grammar,
        prefill=answer_so_far,
    )


def _escape_control_tokens(params: ChatParams, formats: ModelFormats) -> ChatParams:
    """Return a copy of the request in which text such as `<|im_end|>` cannot be tokenized as a control token.

    The model's own reasoning and tool call markers stay unescaped in assistant messages.
    """
    get_tool_format = partial(detect_tool_format, formats.template)  # Detection runs only if something needs it.
    is_output_marker = partial(_is_output_marker, formats.reasoning_markers, get_tool_format)
    return formats.control_tokens.escape_request(params, is_output_marker)


def _mention_forbidden_calls(params: ChatParams) -> ChatParams:
    """Say that the listed tools cannot be called, or a model writes its answer as the JSON of a call.

    The sentence ends the last user message, where it leaves the cached prefix intact.
    """
    *history, last = params.messages
    if not params.forbids_calls or last.role != "user" or params.json_schema:
        return params
    last = last.model_copy(update={"content": f"{last.content}\n\nNo tool is available now. Answer in plain text."})
    return params.model_copy(update={"messages": (*history, last)})


def _normalize_request(params: ChatParams) -> ChatParams:
    """Resolve `think` and the schema, and drop a final empty assistant message, which has nothing to continue."""
    params = params.model_copy(update={"think": _resolve_think(params), "json_schema": build_response_schema(params)})
    empty_answer = ChatMessage(role="assistant", content="")
    if len(params.messages) > 1 and params.messages[-1] == empty_answer:
        return params.model_copy(update={"messages": params.messages[:-1]})
    return params


def _find_last_marker_and_answer(
    prompt: str, assistant_prefill: str, markers: ReasoningMarkers | None
) -> tuple[str, str]:
    """Return the reasoning marker that the response comes after, and the part of the answer that is already written.

    For example, the prefill "<think>Hm" gives ("<think>", ""), and "<think>Hm</think>Yes" gives ("</think>", "Yes").
    Without a prefill or `markers`, the first result is the prompt's tail, which the output parser checks for a marker.
    """
    if not assistant_prefill or markers is None:
        return prompt[-MAX_MARKER_CHARACTERS:], assistant_prefill
    is_in_reasoning = assistant_prefill.lstrip().startswith(markers.start) and markers.end not in assistant_prefill
    if is_in_reasoning:
        return markers.start, ""
    answer = assistant_prefill.rpartition(markers.end)[2].lstrip()
    marker_before_answer = markers.content_start or markers.end  # Only some formats have a marker to open the answer.
    return marker_before_answer, answer


def _render(formats: ModelFormats, params: ChatParams, *, has_assistant_prefill: bool = False) -> str:
    """Render a request with the chat template. Tools that the template cannot render become plain messages.

    With `has_assistant_prefill`, the last message is left open for the model to continue.
    """

    def get_default_system_prompt() -> str:
        # This calls `_render` on sample conversations. Those have no tools, so they never need this function again.
        return find_default_system_prompt(formats.template, params, render=partial(_render, formats))

    get_tool_format = partial(detect_tool_format, formats.template)
    template_params = inline_tools(params, get_tool_format, get_default_system_prompt)
    return formats.template.render(
        template_params.messages,
        template_params.listed_tools,
        resolve_enable_thinking(params),
        reasoning_effort=template_params.reasoning_effort,
        template_kwargs=template_params.template_kwargs,
        prompt_time=params.prompt_time,
        prefill=has_assistant_prefill,
    )


def _is_output_marker(
    reasoning: ReasoningMarkers | None, get_tool_format: Callable[[], ToolCallFormat], token: str
) -> bool:
    """Whether `token` is part of a marker that the model writes around its reasoning or its tool calls.

    Some clients parse the raw output themselves, and send these markers back in assistant messages. The test is for a
    substring because a marker can span several tokens, as `<|channel|>analysis<|message|>` does.
    """
    markers = (reasoning.start, reasoning.end, reasoning.content_start, *reasoning.wrappers) if reasoning else ()
    return any(token in marker for marker in markers) or any(token in marker for marker in get_tool_format().markers)


def _resolve_think(params: ChatParams) -> bool | None:
    """Return whether the request turns reasoning on or off, or None for the model's default.

    `think` overrides the template kwargs, which override the effort. The template and the parser share the result.
    """
    template_kwargs = params.template_kwargs or {}
    switches = [params.think, *(template_kwargs.get(name) for name in THINKING_VARIABLES)]
    for value in switches:
        if isinstance(value, bool):
            return value
    return False if params.reasoning_effort == "none" else None


def _get_prefill(params: ChatParams) -> str:
    """Return the content of a final assistant message if the response is to continue it, or else ""."""
    needs_grammar = params.json_schema is not None or params.must_call  # A grammar cannot start mid-text.
    asks_for_new_turn = (params.template_kwargs or {}).get("add_generation_prompt")
    if needs_grammar or asks_for_new_turn:
        return ""
    final_turn = takewhile(lambda message: message.role == "assistant", reversed(params.messages))
    if any(message.calls for message in final_turn):  # A turn with tool calls cannot be continued.
        return ""
    return params.messages[-1].content if params.messages[-1].role == "assistant" else ""


def _prepare_raw_prompt(params: ChatParams, infill_format: InfillFormat | None) -> tuple[Prompt, OutputParser]:
    """Build a completion prompt without the chat template. With a suffix, it is a fill-in-the-middle prompt."""
    content = params.prompt_token_ids or "".join(message.content for message in params.messages)
    stops = params.stop
    if params.suffix:
        if not isinstance(content, str):
            raise EngineError("a suffix cannot be combined with a prompt of token IDs", "bad_request")
        if infill_format is None:
            reason = "this model has no fill-in-the-middle tokens: remove the suffix, or use a code model"
            raise EngineError(reason, "bad_request")
        content = infill_format.render(content, params.suffix)
        stops = stops + infill_format.stops
    return Prompt(content, continues_text=True), OutputParser(stops)
