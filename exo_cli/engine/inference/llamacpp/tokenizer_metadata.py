"""Read the chat template and special tokens from a GGUF header."""

import mmap
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.gguf import CONTROL, USER_DEFINED, parse_gguf_metadata
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import (
    EngineError,
)
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.output_parser import (
    detect_reasoning_markers,
)
from exo_cli.engine.inference.text.tool_parser import ToolCallFormat, detect_tool_format

_TOKENS_KEY, _TOKEN_TYPES_KEY = "tokenizer.ggml.tokens", "tokenizer.ggml.token_type"
_TEMPLATE_VARIABLES = {"bos": "bos_token", "eos": "eos_token", "unknown": "unk_token", "padding": "pad_token"}
_EOS_TOKEN_NAMES = ("eos", "eot", "eom")


class TokenizerMetadata:
    """The chat template and special tokens from a GGUF header. Tokenization itself is left to llama.cpp.

    Files do not always list every EOS token, so any of `special_tokens` may end a response.
    """

    def __init__(self, file: Path) -> None:
        """Read the GGUF header. Raises EngineError if the file or its chat template is invalid."""
        metadata = _read_metadata(file)
        tokens, token_types = _get_list(metadata, _TOKENS_KEY), _get_list(metadata, _TOKEN_TYPES_KEY)
        ids_by_name = {
            name: token_id
            for name in {*_TEMPLATE_VARIABLES, *_EOS_TOKEN_NAMES}
            if isinstance(token_id := metadata.get(f"tokenizer.ggml.{name}_token_id"), int)
            and 0 <= token_id < len(tokens)
        }
        special_token_ids = {
            token: token_id
            for token_id, (token, token_type) in enumerate(zip(tokens, token_types, strict=False))
            if token_type == CONTROL or (token_type == USER_DEFINED and token.startswith("<"))
        }
        special_token_ids |= {
            tokens[ids_by_name[name]]: ids_by_name[name] for name in _EOS_TOKEN_NAMES if name in ids_by_name
        }
        self.vocab_size = len(tokens)
        self.max_token_characters = max(map(len, tokens), default=0)
        # Longest first, because one token may be a prefix of another.
        self._special_token_ids = {
            special_token: special_token_ids[special_token]
            for special_token in sorted(special_token_ids, key=len, reverse=True)
            if special_token
        }
        self.special_tokens = tuple(self._special_token_ids)
        self._template_source = source if isinstance(source := metadata.get("tokenizer.chat_template"), str) else ""
        vocab = frozenset(tokens)
        self.reasoning_markers = detect_reasoning_markers(vocab.__contains__, self._template_source)
        variables: dict[str, object] = {
            variable: tokens[ids_by_name[name]] for name, variable in _TEMPLATE_VARIABLES.items() if name in ids_by_name
        }
        variables["enable_thinking"] = {"<think>", "</think>"} <= vocab
        self._template = ChatTemplate(self._template_source, variables) if self._template_source else None
        # SentencePiece tokens include a leading space, which must be stripped from the first one.
        is_sentencepiece = metadata.get("tokenizer.ggml.model") == "llama"
        self.adds_space_prefix = is_sentencepiece and metadata.get("tokenizer.ggml.add_space_prefix") is not False

    def render_prompt(self, messages: Sequence[ChatMessage], tools: Sequence[Tool], think: bool | None) -> str:
        """Apply the chat template, or join the messages if there is none. Raises EngineError if they are rejected."""
        if self._template is None:
            return "\n".join(message.content for message in messages)
        return self._template.render(messages, tools, think)

    def get_tool_format(self) -> ToolCallFormat | None:
        """Return the model's tool call format, or None if it does not support tools."""
        return detect_tool_format(self._template_source)

    def split_leading_special_token(self, prompt: str) -> list[int | str]:
        """Replace a leading special token with its ID, so that llama.cpp does not prepend a second BOS."""
        special_token = None if self._template is None else next(filter(prompt.startswith, self.special_tokens), None)
        return (
            [prompt]
            if special_token is None
            else [self._special_token_ids[special_token], prompt.removeprefix(special_token)]
        )


def _read_metadata(file: Path) -> dict[str, object]:
    try:
        with file.open("rb") as stream, mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
            return parse_gguf_metadata(cast("bytes", mapped), len(mapped), (_TOKENS_KEY, _TOKEN_TYPES_KEY))
    except (OSError, ValueError) as error:
        raise EngineError(f"{file.name}: {error}", "bad_model") from error


def _get_list(metadata: dict[str, object], name: str) -> list[Any]:
    value = metadata.get(name)
    return value if isinstance(value, list) else []
