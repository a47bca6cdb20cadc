"""Find the system prompt that a chat template writes when a conversation has none."""

from collections.abc import Callable
from os.path import commonprefix

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.conversation import PROBE_QUESTION, PROBE_SYSTEM


def find_default_system_prompt(template: ChatTemplate, params: ChatParams, render: Callable[[ChatParams], str]) -> str:
    """Return the system prompt that the template writes for a conversation without one, or "".

    It is found by comparing prompts with and without a system message, and can depend on the date and the request's
    options.
    """
    if params.think and _ignores_think_with_tools(template, params):
        # Granite 3.3 invents tool results if it gets both tools and reasoning instructions, and its template omits the
        # instructions when there are tools. The prompts below have no tools, so turn reasoning off to omit them too.
        params = params.model_copy(update={"think": False})

    def render_before_question(*messages: ChatMessage) -> str:
        prompt = render(params.model_copy(update={"messages": messages, "tools": (), "kept_tools": ()}))
        return prompt.partition(PROBE_QUESTION.content)[0]

    try:
        default_head = render_before_question(PROBE_QUESTION)
        custom_head = render_before_question(PROBE_SYSTEM, PROBE_QUESTION)
    except EngineError:
        return ""
    if PROBE_SYSTEM.content not in custom_head:  # The template drops system messages.
        return ""
    opening_markup, _, closing_markup = custom_head.partition(PROBE_SYSTEM.content)
    if not default_head.startswith(opening_markup):  # The template writes no system message of its own.
        return ""
    text = default_head.removeprefix(opening_markup)
    # The markup after the default system prompt may differ from `closing_markup`, so remove only the part that matches.
    text = text.removesuffix(_common_suffix(text, closing_markup)).strip()
    return text if " " in text else ""  # Text without spaces is only leftover markup, such as a special token.


def _common_suffix(first: str, second: str) -> str:
    return commonprefix((first[::-1], second[::-1]))[::-1]  # noqa: RUF071  # text, not paths


def _ignores_think_with_tools(template: ChatTemplate, params: ChatParams) -> bool:
    """Whether the template renders the same prompt with reasoning on and off, given the request's tools."""
    try:
        on, off = (template.render([PROBE_QUESTION], params.listed_tools, think) for think in (True, False))
    except EngineError:
        return False
    return on == off
