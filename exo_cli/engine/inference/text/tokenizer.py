"""Words to tokens and back: the vocabulary of a model folder, its prompts, and text out of a stream of tokens.

Two ways to the same tokens. The quick one reads tokenizer.json with the library that wrote it. The other one goes
through mlx_lm and transformers, takes over a second to import, and is for folders that have no such file or whose
prompts are made by code of mlx_lm. Only the other one runs code that comes with a model, and only if it is trusted.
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
    """Makes the tokens of a prompt; `think` None leaves it to the model."""

    def __call__(
        self, messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None, /
    ) -> list[int]:
        """Raises an EngineError when the model's template refuses it."""


class Encode(Protocol):
    """Makes the tokens of a text; `begins`: with those that this model wants before everything, if it does not."""

    def __call__(self, text: str, /, *, begins: bool = False) -> list[int]:
        """Nothing is refused."""


@dataclass(frozen=True, slots=True)
class Vocabulary:
    """What a model's tokens mean, and which text between them is no answer.

    `ends` are the tokens with which a model says that it is done, `thinking` the marks of its reasoning; `writing` says
    how it writes calls, None when it has not learnt to. `grammars` is None where its tokenizer has no tokenizer.json.
    `size`: so many tokens has the model, where its config says so; its tokenizer may have others.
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
        """The same, but no token ends an answer."""
        return replace(self, ends=frozenset())

    def saying(self, prompt: list[int]) -> "Vocabulary":
        """The same, but every prompt is this one."""
        return replace(self, prompt=lambda _messages, _tools=(), _think=None: list(prompt))

    def stream(self) -> "TokenText":
        """Text out of one task's tokens."""
        return TokenText(self.decode)

    def word(self, token: int) -> str:
        """The text of one token as it stands after others: some lose a blank at the beginning of a text."""
        return self.decode([token, token])[len(self.decode([token])) :]

    def grammar(self, schema: str, written: Sequence[int]) -> Grammar:
        """What holds an answer to a JSON schema; `written` are its tokens, as they come.

        Raises:
            EngineError: the schema is refused, or this model cannot be held to any.
        """
        return self._made(schema).of(schema, written)

    def prepare(self, params: ChatParams) -> None:
        """Make what a request needs and takes long, in any thread. Raises as `grammar`."""
        if params.json_schema is not None:
            self._made(params.json_schema)

    def _made(self, schema: str) -> Grammars:
        if self.grammars is None or not self.ends:
            raise EngineError("the tokenizer of this model cannot be held to a JSON schema", "bad_request")
        self.grammars.make(schema)
        return self.grammars


class TokenText:
    """Tokens to text, one by one. A character that needs more tokens is held back until it is whole."""

    def __init__(self, decode: Callable[[list[int]], str]) -> None:
        """Begin a text."""
        self._decode = decode
        self._window: list[int] = []
        self._shown = 0

    def add(self, token: int) -> str:
        """The text that this token sets free."""
        self._window.append(token)
        # How a token reads can depend on the one before it, so that one is decoded again each time.
        before, now = self._decode(self._window[: self._shown]), self._decode(self._window)
        unfinished = now.endswith(_UNFINISHED) and len(self._window) - self._shown < _LONGEST_CHARACTER_TOKENS
        if unfinished or len(now) <= len(before):
            return ""
        self._window = self._window[self._shown :]
        self._shown = len(self._window)
        return now[len(before) :]

    def rest(self) -> str:
        """What is still held back, as well as it can be read."""
        return self._decode(self._window)[len(self._decode(self._window[: self._shown])) :]


def open_vocabulary(folder: Path, config: dict[str, Any], *, trusts_code: bool = False) -> Vocabulary:
    """The vocabulary of a model folder. `config` is its config.json.

    Raises:
        EngineError: it would need code that comes with the model and is not trusted, or it cannot be read.
    """
    settings = json_if_any(folder, "tokenizer_config.json")
    if is_own := "auto_map" in settings:
        model_files.check(folder, settings["auto_map"], config.get("auto_map"), trusts_code=trusts_code)
    ends = _numbers(config.get("eos_token_id"))
    source = _template_source(folder, settings)
    known = not is_own and "chat_template_type" not in settings and is_known(config)
    if known and (folder / "tokenizer.json").is_file():
        vocabulary = _quick(folder, settings, source, ends)
    else:
        vocabulary = _through_mlx_lm(folder, ends, runs_code=is_own)
    size = text_facts(config).get("vocab_size")
    return replace(vocabulary, size=size if isinstance(size, int) else None)


def _quick(folder: Path, settings: dict[str, Any], source: str | None, ends: set[int]) -> Vocabulary:
    from tokenizers import AddedToken, Tokenizer

    try:
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    except Exception as error:  # The library raises nothing more special than this.
        raise EngineError(f"tokenizer.json of {folder.name} cannot be read: {error}", "bad_model") from error
    # A file may carry the limits of its training, and would cut prompts silently.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    for facts in settings.get("added_tokens_decoder", {}).values():
        if tokenizer.token_to_id(facts["content"]) is None:
            tokenizer.add_tokens([AddedToken(facts["content"], special=facts.get("special", False))])
    names = {name: _content(settings[name]) for name in _SPECIAL if settings.get(name)}
    end = tokenizer.token_to_id(names["eos_token"]) if "eos_token" in names else None
    if end is not None:
        ends.add(end)
    # As mlx_lm does: a model that can think is told to.
    thinks = tokenizer.token_to_id("<think>") is not None and tokenizer.token_to_id("</think>") is not None
    template = ChatTemplate(source, {**names, "enable_thinking": thinks}) if source else None

    def encode(text: str, *, begins: bool = False) -> list[int]:
        has_begun = "bos_token" in names and text.startswith(names["bos_token"])
        return list(tokenizer.encode(text, add_special_tokens=begins and not has_begun).ids)

    def prompt(messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None) -> list[int]:
        if template is None:
            return list(tokenizer.encode("\n".join(message.content for message in messages)).ids)
        return encode(template.render(messages, tools, think))

    def decode(tokens: list[int]) -> str:
        return str(tokenizer.decode(tokens, skip_special_tokens=False))

    thinking = thinking_of(lambda token: tokenizer.token_to_id(token) is not None, source or "")
    grammars = Grammars(lambda: letters_of(tokenizer, min(ends)), ends)
    return Vocabulary(prompt, encode, decode, frozenset(ends), thinking, lambda: writing_in(source or ""), grammars)


def _through_mlx_lm(folder: Path, ends: set[int], *, runs_code: bool) -> Vocabulary:
    # Said in any case: where it is left open, transformers asks whoever sits at the terminal.
    trust = {"trust_remote_code": runs_code}
    tokenizer = whole_mlx_lm("utils").load_tokenizer(folder, trust, eos_token_ids=list(ends) or None)

    def prompt(messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None) -> list[int]:
        if not tokenizer.has_chat_template:
            return list(tokenizer.encode("\n".join(message.content for message in messages)))
        wish = {} if think is None else {"enable_thinking": think}
        words = words_of(messages)
        with refusing():
            return list(
                tokenizer.apply_chat_template(words, tools=described(tools) or None, add_generation_prompt=True, **wish)
            )

    def encode(text: str, *, begins: bool = False) -> list[int]:
        has_begun = bool(tokenizer.bos_token) and text.startswith(tokenizer.bos_token)
        return list(tokenizer.encode(text, add_special_tokens=begins and not has_begun))

    source = tokenizer.chat_template if isinstance(tokenizer.chat_template, str) else ""
    thinking = thinking_of(tokenizer.get_vocab().__contains__, source)

    def written() -> Writing | None:
        if tokenizer.has_tool_calling:
            return Writing(tokenizer.tool_call_start, tokenizer.tool_call_end, tokenizer.tool_parser)
        return writing_in(source)

    ends_too = frozenset(tokenizer.eos_token_ids)
    inner = getattr(tokenizer, "backend_tokenizer", None)
    grammars = None if inner is None else Grammars(lambda: letters_of(inner, min(ends_too)), ends_too)
    return Vocabulary(prompt, encode, tokenizer.decode, ends_too, thinking, written, grammars)


def _template_source(folder: Path, settings: dict[str, Any]) -> str | None:
    """The template beside the tokenizer, or in its settings: one, or several with names."""
    if (file := folder / "chat_template.jinja").is_file():
        return file.read_text("utf-8")
    found = settings.get("chat_template") or json_if_any(folder, "chat_template.json").get("chat_template")
    if isinstance(found, list):
        named = {entry["name"]: entry["template"] for entry in found}
        return named.get("default")
    return found


def _content(token: Any) -> str:
    return token["content"] if isinstance(token, dict) else str(token)


def _numbers(value: Any) -> set[int]:
    if value is None:
        return set()
    return set(value) if isinstance(value, list) else {value}
