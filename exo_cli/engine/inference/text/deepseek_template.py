"""The chat template of DeepSeek V3.2, whose checkpoints have none. mlx-lm implements it in Python."""

from typing import Any

from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_isolated
from exo_cli.engine.inference.text.chat_template import ChatTemplate, with_string_arguments

DEEPSEEK_V32 = "deepseek_v32"
"""The `model_type`, and the `chat_template_type` in mlx-lm's conversions."""


def create_deepseek_template() -> ChatTemplate:
    """Return the template, with reasoning on by default, since the encoder needs a mode."""
    return ChatTemplate("", {"enable_thinking": True}, override=_render)


def _render(variables: dict[str, Any]) -> str:
    """Render template variables with mlx-lm's encoder, in its thinking or chat mode."""
    messages = with_string_arguments(variables["messages"])
    if tools := variables["tools"]:  # Tools are part of the first system message.
        if messages[0]["role"] != "system":
            messages = [{"role": "system", "content": ""}, *messages]
        messages = [{**messages[0], "tools": tools}, *messages[1:]]
    last = messages[-1]
    # Thinking mode rejects a current assistant message, such as a prefill, that has neither reasoning nor calls.
    lacks_reasoning = last["role"] == "assistant" and not last.keys() & {"reasoning_content", "tool_calls"}
    mode = "thinking" if variables["enable_thinking"] and not lacks_reasoning else "chat"
    return str(import_mlx_lm_isolated(f"chat_templates.{DEEPSEEK_V32}").encode_messages(messages, thinking_mode=mode))
