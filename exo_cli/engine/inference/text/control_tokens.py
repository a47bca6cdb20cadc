"""Keep the text of control tokens in a request from becoming those tokens.

A template returns one string, in which a tokenizer cannot tell the template's `<|im_end|>` from one in a file that a
tool read. Such text therefore gets a random marker inside it before rendering, and the engine tokenizes the two sides
of each marker separately. The marker follows the token's last letter or digit, where pre-tokenizers split anyway, so
the result is the ordinary tokenization of the text. A request without such text is not changed at all.
"""

import json
import re
import secrets
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import groupby, pairwise
from os.path import commonprefix
from typing import Any

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall

BREAK = f"exobreak{secrets.token_hex(8)}"
"""Letters and digits, so that it survives filters such as `tojson` and `trim`."""
_PUNCTUATION = re.compile(r"[^\w\s]")
_TAG = re.compile(r"[^\w\s]\S*\w\S*[^\w\s]")
_BARRED_TAG = re.compile("<?[|\uff5c].+[|\uff5c]>?")
_UP_TO_LAST_ALPHANUMERIC = re.compile(r".*[^\W_](?=[\W_]+\Z)", re.DOTALL)
_COMMON_TAGS = "<think></think><tool_call></tool_call><tool_response></tool_response>"
_ANCHOR = "0"


class ControlTokens:
    """The tokens of a vocabulary that give a prompt its structure."""

    def __init__(self, special: Iterable[str] = (), added: Iterable[str] = (), template: str = "") -> None:
        """Select the control tokens from a tokenizer's `special` and `added` tokens, given its chat `template`."""
        # Skip single characters and words without punctuation, which also occur in ordinary text.
        special_tokens = frozenset(token for token in special if len(token) > 1 and _PUNCTUATION.search(token))
        # Qwen and DeepSeek do not flag all of their control tokens as special, so check the added tokens too.
        added_tags = [token for token in added if _TAG.fullmatch(token)]
        # Some added tags, such as Gemma's `<table>`, are ordinary text. Only two kinds count as control tokens.
        barred_tags = {tag for tag in added_tags if _BARRED_TAG.fullmatch(tag)}  # An example is `<|im_end|>`.
        text_with_known_tags = template + _COMMON_TAGS
        known_tags = {tag for tag in added_tags if tag not in barred_tags and tag in text_with_known_tags}
        self.tokens = special_tokens | barred_tags | known_tags

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        """Matches the shortest token at a position."""
        return re.compile(_to_trie_pattern(sorted(self.tokens)) if self.tokens else "(?!)")

    def find(self, text: str, start: int = 0) -> tuple[int, str]:
        """Return the position and text of the first control token from `start` on, or the text's length and ""."""
        match = self._pattern.search(text, start)
        return (match.start(), match[0]) if match else (len(text), "")

    def find_all(self, text: str) -> list[str]:
        """Return the control tokens in a text, in order."""
        return self._pattern.findall(text)

    def escape(self, text: str, is_allowed: Callable[[str], bool] = lambda _: False) -> str:
        """Put a `BREAK` inside each control token that is not allowed."""
        breaks = set[int]()
        position = 0
        while match := self._pattern.search(text, position):
            if not is_allowed(match[0]):
                breaks.add(match.start() + _find_break(match[0]))
            position = match.start() + 1  # Tokens may overlap.
        if not breaks:
            return text
        return BREAK.join(text[start:end] for start, end in pairwise((0, *sorted(breaks), len(text))))

    def escape_request(self, params: ChatParams, is_output_marker: Callable[[str], bool]) -> ChatParams:
        """Return the request with the control tokens escaped in every field that a template renders.

        Assistant content keeps the tokens for which `is_output_marker` holds, since the model writes those itself.
        """
        return params.model_copy(
            update={
                "messages": tuple(self._escape_message(message, is_output_marker) for message in params.messages),
                "tools": tuple(copy_with(tool, self._escape_values(vars(tool))) for tool in params.tools),
                "kept_tools": tuple(copy_with(tool, self._escape_values(vars(tool))) for tool in params.kept_tools),
                "tool_choice": self.escape(params.tool_choice),
                "reasoning_effort": self._escape_json(params.reasoning_effort),
                "template_kwargs": self._escape_json(params.template_kwargs),
            }
        )

    def _escape_message(self, message: ChatMessage, is_output_marker: Callable[[str], bool]) -> ChatMessage:
        """Return the message with the control tokens in its content, reasoning and tool calls escaped.

        Assistant content may contain markers that the model wrote itself, such as `<think>`. Those tokens, for which
        `is_output_marker` is true, stay unescaped there. The `reasoning` field is plain text, without such markers.
        """
        update = self._escape_values({"reasoning": message.reasoning, "call_id": message.call_id})
        if message.role == "assistant":
            content = self.escape(message.content, is_allowed=is_output_marker)
        else:
            content = self.escape(message.content)
        return copy_with(message, {**update, "content": content, "calls": tuple(map(self._escape_call, message.calls))})

    def _escape_call(self, call: ToolCall) -> ToolCall:
        """Escape the arguments both decoded and as written, since either form can reach the prompt."""
        fields = vars(call).copy()
        with suppress(ValueError, RecursionError):
            arguments = json.loads(call.arguments)
            escaped = self._escape_json(arguments)
            if escaped != arguments:
                fields["arguments"] = json.dumps(escaped, ensure_ascii=False)
        return copy_with(call, self._escape_values(fields))

    def _escape_values(self, fields: dict[str, Any]) -> dict[str, Any]:
        return {name: self._escape_json(value) for name, value in fields.items()}

    def _escape_json(self, value: Any) -> Any:
        match value:
            case str():
                return self.escape(value)
            case dict():
                return {self._escape_json(key): self._escape_json(item) for key, item in value.items()}
            case list():
                return [self._escape_json(item) for item in value]
            case _:
                return value


def encode_escaped(text: str, encode: Callable[[str], list[int]]) -> list[int]:
    """Tokenize the pieces of `text` between `BREAK` markers separately, so that no token spans a marker."""
    first, *pieces = text.split(BREAK)
    tokens = encode(first)
    anchor = encode(_ANCHOR) if pieces else []
    for piece in pieces:
        # SentencePiece puts a space before its input, so prepend a digit and drop that digit's tokens.
        anchored = encode(_ANCHOR + piece)
        if anchored[: len(anchor)] == anchor:
            tokens += anchored[len(anchor) :]
        else:  # The digit merged with the start of the piece, so its tokens cannot be dropped.
            tokens += encode(piece)
    return tokens


def _find_break(token: str) -> int:
    """Return the offset at which to split a token: after its last letter or digit if punctuation follows, else 1."""
    return match.end() if (match := _UP_TO_LAST_ALPHANUMERIC.match(token)) else 1


def _to_trie_pattern(words: Sequence[str]) -> str:
    """Build a trie-shaped regex that matches the sorted `words`. For example, ["<ab>", "<ac>"] gives `<a(?:b>|c>)`.

    A flat alternation would try thousands of words at every `<`. If one word extends another, only the shorter matches.
    """
    prefix = commonprefix(words)  # noqa: RUF071  # text, not paths
    if words[0] == prefix:  # The first word ends here, and any other words only extend it.
        return re.escape(prefix)
    groups = groupby((word[len(prefix) :] for word in words), key=lambda word: word[0])
    branches = "|".join(_to_trie_pattern(list(group)) for _, group in groups)
    return f"{re.escape(prefix)}(?:{branches})"
