"""Load a model's tokenizer and detokenize its output incrementally.

The fast path reads tokenizer.json with `tokenizers`. Models that lack the file or need Python code use mlx-lm and
transformers, which take over a second to import. Only that fallback runs remote code, and only if it is trusted.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from exo_cli.engine.core.models.weight_files import is_known, text_facts
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import EngineError, model_files
from exo_cli.engine.inference.mlx_lm_imports import whole_mlx_lm
from exo_cli.engine.inference.model_files import json_if_any
from exo_cli.engine.inference.text.chat_template import ChatTemplate, refusing, words_of
from exo_cli.engine.inference.text.output_parser import Thinking, thinking_of
from exo_cli.engine.inference.text.structured_output import Grammar, Grammars, letters_of
from exo_cli.engine.inference.text.tool_parser import Writing, described, writing_in

_SPECIAL = ("bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token")
_UNFINISHED = "\N{REPLACEMENT CHARACTER}"
_LONGEST_CHARACTER_TOKENS = 16


class Prompt(Protocol):
    """Applies the chat template and tokenizes the result. `think=None` keeps the model's default."""

    def __call__(
        self, messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None, /
    ) -> list[int]:
        """Return the prompt's token IDs. Raises EngineError if the template rejects the messages."""


class Encode(Protocol):
    """Tokenizes plain text."""

    def __call__(self, text: str, /, *, begins: bool = False) -> list[int]:
        """Return token IDs. `add_special_tokens` has no effect if the text already starts with BOS."""


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """A model's tokenizer, chat template and output formats.

    `get_tool_format` returns None if the model does not support tools. `grammar_compiler` is None without a
    tokenizer.json. `vocab_size` comes from the model config and may differ from the tokenizer's.
    """

    prompt: Prompt
    encode: Encode
    decode: Callable[[list[int]], str]
    ends: frozenset[int]
    thinking: Thinking | None
    writing: Callable[[], Writing | None]
    grammars: Grammars | None
    size: int | None = None

    def endless(self) -> "Vocabulary":
        """Return a copy with no EOS tokens."""
        return replace(self, ends=frozenset())

    def saying(self, prompt: list[int]) -> "Vocabulary":
        """Return a copy that encodes every chat as `prompt`."""
        return replace(self, prompt=lambda _messages, _tools=(), _think=None: list(prompt))

    def stream(self) -> "TokenText":
        """Create a streaming detokenizer for one request."""
        return TokenText(self.decode)

    def word(self, token: int) -> str:
        """Decode a token as it appears mid-text, keeping a leading space that some tokenizers would strip."""
        return self.decode([token, token])[len(self.decode([token])) :]

    def grammar(self, schema: str, written: Sequence[int]) -> Grammar:
        """Create a grammar that constrains the growing `output_tokens` to `schema`.

        Raises:
            EngineError: The schema is rejected, or the tokenizer does not support structured output.
        """
        return self._made(schema).of(schema, written)

    def prepare(self, params: ChatParams) -> None:
        """Compile the request's schema ahead of time, from any thread. Raises like `create_grammar`."""
        if params.json_schema is not None:
            self._made(params.json_schema)

    def _made(self, schema: str) -> Grammars:
        if self.grammars is None or not self.ends:
            raise EngineError("this model's tokenizer does not support JSON schemas", "bad_request")
        self.grammars.make(schema)
        return self.grammars


class TokenText:
    """Decodes tokens one at a time, buffering incomplete multi-token characters."""

    def __init__(self, decode: Callable[[list[int]], str]) -> None:
        self._decode = decode
        self._window: list[int] = []
        self._shown = 0

    def add(self, token: int) -> str:
        """Append a token and return the newly completed text."""
        self._window.append(token)
        # A token's text can depend on the previous token, so decode both.
        prefix_text, full_text = self._decode(self._window[: self._shown]), self._decode(self._window)
        unfinished = full_text.endswith(_UNFINISHED) and len(self._window) - self._shown < _LONGEST_CHARACTER_TOKENS
        if unfinished or len(full_text) <= len(prefix_text):
            return ""
        self._window = self._window[self._shown :]
        self._shown = len(self._window)
        return full_text[len(prefix_text) :]

    def rest(self) -> str:
        """Return the buffered text, even if its last character is incomplete."""
        return self._decode(self._window)[len(self._decode(self._window[: self._shown])) :]


def open_vocabulary(folder: Path, config: dict[str, Any], *, trusts_code: bool = False) -> Vocabulary:
    """Load the tokenizer from a model directory whose config.json is `config`.

    Raises:
        EngineError: The tokenizer is unreadable or needs untrusted remote code.
    """
    tokenizer_config = json_if_any(folder, "tokenizer_config.json")
    if has_remote_code := "auto_map" in tokenizer_config:
        model_files.check(folder, tokenizer_config["auto_map"], config.get("auto_map"), trusts_code=trusts_code)
    eos_token_ids = _numbers(config.get("eos_token_id"))
    source = _template_source(folder, tokenizer_config)
    is_native = not has_remote_code and "chat_template_type" not in tokenizer_config and is_known(config)
    if is_native and (folder / "tokenizer.json").is_file():
        tokenizer = _quick(folder, tokenizer_config, source, eos_token_ids)
    else:
        tokenizer = _through_mlx_lm(folder, eos_token_ids, runs_code=has_remote_code)
    size = text_facts(config).get("vocab_size")
    return replace(tokenizer, size=size if isinstance(size, int) else None)


def _quick(folder: Path, settings: dict[str, Any], source: str | None, ends: set[int]) -> Vocabulary:
    from tokenizers import AddedToken, Tokenizer

    try:
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    except Exception as error:  # tokenizers raises plain Exception.
        raise EngineError(f"tokenizer.json of {folder.name} cannot be read: {error}", "bad_model") from error
    # Settings left over from training would silently truncate prompts.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    for added_token in settings.get("added_tokens_decoder", {}).values():
        if tokenizer.token_to_id(added_token["content"]) is None:
            tokenizer.add_tokens([AddedToken(added_token["content"], special=added_token.get("special", False))])
    special_tokens = {name: _content(settings[name]) for name in _SPECIAL if settings.get(name)}
    eos_token_id = tokenizer.token_to_id(special_tokens["eos_token"]) if "eos_token" in special_tokens else None
    if eos_token_id is not None:
        ends.add(eos_token_id)
    # Like mlx-lm, enable reasoning by default if the model supports it.
    supports_reasoning = tokenizer.token_to_id("<think>") is not None and tokenizer.token_to_id("</think>") is not None
    template = ChatTemplate(source, {**special_tokens, "enable_thinking": supports_reasoning}) if source else None

    def encode(text: str, *, begins: bool = False) -> list[int]:
        has_bos = "bos_token" in special_tokens and text.startswith(special_tokens["bos_token"])
        return list(tokenizer.encode(text, add_special_tokens=begins and not has_bos).ids)

    def prompt(messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None) -> list[int]:
        if template is None:
            return list(tokenizer.encode("\n".join(message.content for message in messages)).ids)
        return encode(template.render(messages, tools, think))

    def decode(tokens: list[int]) -> str:
        return str(tokenizer.decode(tokens, skip_special_tokens=False))

    reasoning_markers = thinking_of(lambda token: tokenizer.token_to_id(token) is not None, source or "")
    compiler = Grammars(lambda: letters_of(tokenizer, min(ends)), ends)
    return Vocabulary(
        prompt, encode, decode, frozenset(ends), reasoning_markers, lambda: writing_in(source or ""), compiler
    )


def _through_mlx_lm(folder: Path, ends: set[int], *, runs_code: bool) -> Vocabulary:
    # Always pass this option, or transformers prompts on the terminal.
    trust = {"trust_remote_code": runs_code}
    tokenizer = whole_mlx_lm("utils").load_tokenizer(folder, trust, eos_token_ids=list(ends) or None)

    def prompt(messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None) -> list[int]:
        if not tokenizer.has_chat_template:
            return list(tokenizer.encode("\n".join(message.content for message in messages)))
        template_kwargs = {} if think is None else {"enable_thinking": think}
        template_messages = words_of(messages)
        with refusing():
            return list(
                tokenizer.apply_chat_template(
                    template_messages, tools=described(tools) or None, add_generation_prompt=True, **template_kwargs
                )
            )

    def encode(text: str, *, begins: bool = False) -> list[int]:
        has_bos = bool(tokenizer.bos_token) and text.startswith(tokenizer.bos_token)
        return list(tokenizer.encode(text, add_special_tokens=begins and not has_bos))

    source = tokenizer.chat_template if isinstance(tokenizer.chat_template, str) else ""
    reasoning_markers = thinking_of(tokenizer.get_vocab().__contains__, source)

    def written() -> Writing | None:
        if tokenizer.has_tool_calling:
            return Writing(tokenizer.tool_call_start, tokenizer.tool_call_end, tokenizer.tool_parser)
        return writing_in(source)

    all_eos_ids = frozenset(tokenizer.eos_token_ids)
    backend = getattr(tokenizer, "backend_tokenizer", None)
    compiler = None if backend is None else Grammars(lambda: letters_of(backend, min(all_eos_ids)), all_eos_ids)
    return Vocabulary(prompt, encode, tokenizer.decode, all_eos_ids, reasoning_markers, written, compiler)


def _template_source(folder: Path, settings: dict[str, Any]) -> str | None:
    """Read the default chat template from its own file or from the tokenizer config."""
    if (file := folder / "chat_template.jinja").is_file():
        return file.read_text("utf-8")
    template = settings.get("chat_template") or json_if_any(folder, "chat_template.json").get("chat_template")
    if isinstance(template, list):
        templates = {entry["name"]: entry["template"] for entry in template}
        return templates.get("default")
    return template


def _content(token: Any) -> str:
    return token["content"] if isinstance(token, dict) else str(token)


def _numbers(value: Any) -> set[int]:
    if value is None:
        return set()
    return set(value) if isinstance(value, list) else {value}
