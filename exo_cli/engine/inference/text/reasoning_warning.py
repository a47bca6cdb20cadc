"""Explain why a request that asked for reasoning got none."""

from collections.abc import Callable
from contextlib import suppress

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.conversation import PROBE_QUESTION
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers


def explain_missing_reasoning(
    params: ChatParams, markers: ReasoningMarkers | None, render: Callable[[ChatParams], str], *, has_prefill: bool
) -> str | None:
    """Return a warning that says why a response has no reasoning, or None if the model just chose not to reason."""
    if markers is None:
        cause = "this model does not reason"
    elif params.json_schema is not None:
        cause = "a response with a JSON schema starts without it"
    elif params.must_call:
        cause = "a forced tool call starts without it"
    elif has_prefill:
        cause = "the response continues an assistant message"
    else:
        cause = _find_template_cause(params, markers, render)
        if not cause:
            return None
    return f"reasoning was requested, but {cause}"


def _find_template_cause(params: ChatParams, markers: ReasoningMarkers, render: Callable[[ChatParams], str]) -> str:
    """Return why the chat template turns reasoning off for this request, or "" if it does not.

    To find the cause, add the request's system message, and then its tools, to a bare question.
    """
    bare_fields = {"messages": (PROBE_QUESTION,), "tools": (), "kept_tools": (), "template_kwargs": None}
    bare_request = params.model_copy(update=bare_fields)
    system = params.messages[:1] if params.messages[0].role in ("system", "developer") else ()
    tool_fields = {"tools": params.tools, "kept_tools": params.kept_tools}
    variants = {
        "when there is a system message": bare_request.model_copy(update={"messages": (*system, PROBE_QUESTION)}),
        "when tools are offered": bare_request.model_copy(update=tool_fields),
    }

    def is_reasoning_off(request: ChatParams) -> bool:
        return _is_reasoning_off(request, bare_request, markers, render)

    with suppress(EngineError):
        if not is_reasoning_off(params):
            return ""
        if not is_reasoning_off(bare_request):  # A bare question would reason, so an addition to it is the cause.
            for condition, request in variants.items():
                if is_reasoning_off(request):
                    return f"the chat template turns it off {condition}"
        return "the chat template turns it off for this request"
    return ""  # The template failed to render one of the requests.


def _is_reasoning_off(
    request: ChatParams, bare_request: ChatParams, markers: ReasoningMarkers, render: Callable[[ChatParams], str]
) -> bool:
    """Return whether the chat template turns reasoning off for `request`.

    `bare_request` shows the template's default behavior. It has one user question, and no system message or tools.
    """

    def render_with_think_off(params: ChatParams) -> str:
        return render(params.model_copy(update={"think": False}))

    prompt = render(request).rstrip()
    may_reason_in_later_message = bool(markers.message_start)  # Some formats split a response into several messages.
    if prompt.endswith((markers.start, markers.end)) and not may_reason_in_later_message:
        return prompt.endswith(markers.end)  # A final `</think>` rules out reasoning, and a final `<think>` starts it.
    template_has_think_option = render(bare_request) != render_with_think_off(bare_request)
    if template_has_think_option:
        return render(request) == render_with_think_off(request)
    # A template without that option may ask for reasoning in its default system prompt, which a request can replace.
    asks_for_reasoning_by_default = markers.start in render(bare_request)
    return asks_for_reasoning_by_default and markers.start not in prompt
