"""What a GGUF file says of the words of its model: its chat template, its marks, and the tokens that have a meaning.

It reads the header alone, and makes prompts as text: only llama.cpp cuts them into tokens. Which of the marks end an
answer is not in every file; who reads an answer finds out when it ends.
"""

import mmap
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.gguf import CONTROL, USER_DEFINED, facts_from_gguf
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.calling import Writing, writing_in
from exo_cli.engine.inference.marks import thinking_of
from exo_cli.engine.inference.template import ChatTemplate

_TOKENS, _KINDS = "tokenizer.ggml.tokens", "tokenizer.ggml.token_type"
_NAMES = {"bos": "bos_token", "eos": "eos_token", "unknown": "unk_token", "padding": "pad_token"}
_ENDS = ("eos", "eot", "eom")


class Wording:
    """The words of one model. `size`: how many tokens it has; `marks`: special ones, some of which end an answer."""

    def __init__(self, file: Path) -> None:
        """Read the header.

        Raises:
            EngineError: the file is damaged, or its template is.
        """
        facts = _facts(file)
        tokens, kinds = _list(facts, _TOKENS), _list(facts, _KINDS)
        special = {
            name: number
            for name in {*_NAMES, *_ENDS}
            if isinstance(number := facts.get(f"tokenizer.ggml.{name}_token_id"), int) and 0 <= number < len(tokens)
        }
        marks = {
            token: number
            for number, (token, kind) in enumerate(zip(tokens, kinds, strict=False))
            if kind == CONTROL or (kind == USER_DEFINED and token.startswith("<"))
        }
        marks |= {tokens[special[name]]: special[name] for name in _ENDS if name in special}
        self.size = len(tokens)
        self.max_token_characters = max(map(len, tokens), default=0)
        # The longest first: one may be the beginning of another.
        self._marks = {mark: marks[mark] for mark in sorted(marks, key=len, reverse=True) if mark}
        self.marks = tuple(self._marks)
        self._source = source if isinstance(source := facts.get("tokenizer.chat_template"), str) else ""
        known = frozenset(tokens)
        self.thinking = thinking_of(known.__contains__, self._source)
        names: dict[str, object] = {called: tokens[special[name]] for name, called in _NAMES.items() if name in special}
        names["enable_thinking"] = {"<think>", "</think>"} <= known
        self._template = ChatTemplate(self._source, names) if self._source else None
        # Words of SentencePiece carry the blank before them, and the first one has none.
        is_pieces = facts.get("tokenizer.ggml.model") == "llama"
        self.begins_blank = is_pieces and facts.get("tokenizer.ggml.add_space_prefix") is not False

    def prompt(self, messages: Sequence[ChatMessage], tools: Sequence[Tool], think: bool | None) -> str:
        """The text of a prompt; without a template what was said, and no more. Raises as the template."""
        if self._template is None:
            return "\n".join(message.content for message in messages)
        return self._template.render(messages, tools, think)

    def writing(self) -> Writing | None:
        """How the model writes calls; None when it has not learnt to."""
        return writing_in(self._source)

    def cut(self, prompt: str) -> list[int | str]:
        """A prompt as llama.cpp is to take it: one that begins with a mark gets no second beginning before it."""
        mark = None if self._template is None else next(filter(prompt.startswith, self.marks), None)
        return [prompt] if mark is None else [self._marks[mark], prompt.removeprefix(mark)]


def _facts(file: Path) -> dict[str, object]:
    try:
        with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
            return facts_from_gguf(cast("bytes", mapped), len(mapped), (_TOKENS, _KINDS))
    except (OSError, ValueError) as error:
        raise EngineError(f"{file.name}: {error}", "bad_model") from error


def _list(facts: dict[str, object], name: str) -> list[Any]:
    found = facts.get(name)
    return found if isinstance(found, list) else []
