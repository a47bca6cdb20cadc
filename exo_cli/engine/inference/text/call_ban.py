"""Keep a model from starting a call when its prompt lists tools but the request enables none."""

from collections.abc import Callable

from exo_cli.engine.core.tasks import Bias, ChatParams
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.tool_detection import detect_tool_format
from exo_cli.engine.inference.text.tool_parser import PYTHON_TAG

_BAN = -1e4
"""Far beyond any gap between logits, yet finite in JSON and in 16 bits."""


def ban_call_marker(
    params: ChatParams, template: ChatTemplate, find_token: Callable[[str], int | None]
) -> tuple[Bias, ...]:
    """Return the request's `logit_bias`, with a ban on the token that starts a call if the request forbids calls.

    `find_token` returns None for a marker that is not one token. Its first token may also begin ordinary text, so it is
    allowed, and the output parser returns such a call as text.
    """
    if params.raw or not params.forbids_calls:
        return params.logit_bias
    token = find_token(detect_tool_format(template).start or PYTHON_TAG)
    if token is None:
        return params.logit_bias
    return (*(bias for bias in params.logit_bias if bias[0] != token), (token, _BAN))
