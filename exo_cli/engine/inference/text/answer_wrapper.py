"""Detect the text that a chat template has a model write around its answer, which is not content."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.conversation import PROBE_QUESTION, PROBE_SYSTEM
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers

_TAGS = (("<response>", "</response>"), ("<answer>", "</answer>"))
_PROBE_ANSWER = ChatMessage(role="assistant", content="exo1marker")


def add_answer_wrapper(
    markers: ReasoningMarkers | None, template: ChatTemplate, params: ChatParams, render: Callable[[ChatParams], str]
) -> ReasoningMarkers | None:
    """Return `markers`, extended with any header or tags that the template puts around this request's answer."""
    if markers is None:
        header = _find_answer_header(template)
        return ReasoningMarkers(openers=(header,)) if header else None
    for opener, closer in _TAGS:
        if opener in template.source and _uses_tags(opener, closer, params, render):
            return replace(markers, openers=(*markers.openers, opener), closers=(*markers.closers, closer))
    return markers


def _uses_tags(opener: str, closer: str, params: ChatParams, render: Callable[[ChatParams], str]) -> bool:
    """Whether the chat template makes the model wrap its answer in the tags `opener` and `closer`.

    The result can depend on the request. For example, Granite's template asks for the tags only if reasoning is on.
    """
    # A system message can replace the template's default instructions, which may ask for the tags. So the probe has a
    # system message exactly if the request has one.
    has_system_message = params.messages[0].role in ("system", "developer")
    system = [PROBE_SYSTEM] if has_system_message else []

    def prompt_has_opener(earlier_answer: str) -> bool:
        messages = (*system, PROBE_QUESTION, ChatMessage(role="assistant", content=earlier_answer), PROBE_QUESTION)
        return opener in render(params.model_copy(update={"messages": messages}))

    with suppress(EngineError):
        if prompt_has_opener(_PROBE_ANSWER.content):  # The template asks for the tags, or adds them to earlier answers.
            return True
        # A template that strips the tags from an earlier answer also expects the model to write them.
        strips_tags = not prompt_has_opener(f"{opener}{_PROBE_ANSWER.content}{closer}")
        if strips_tags:
            return True
    return False


@lru_cache(1)
def _find_answer_header(template: ChatTemplate) -> str:
    """Return the fixed text, such as a recipient, between the generation prompt and an answer's content, or ""."""
    with suppress(EngineError):
        # Compare what follows a question when the model is to answer it, and when it already has an answer.
        _, _, generation_prompt = template.render([PROBE_QUESTION]).partition(PROBE_QUESTION.content)
        conversation = template.render([PROBE_QUESTION, _PROBE_ANSWER, PROBE_QUESTION])
        _, _, after_question = conversation.partition(PROBE_QUESTION.content)
        before_answer, has_answer, _ = after_question.partition(_PROBE_ANSWER.content)
        if has_answer and generation_prompt and before_answer.startswith(generation_prompt):
            return before_answer.removeprefix(generation_prompt).lstrip()
    return ""
