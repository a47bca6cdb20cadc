"""Load a model's tokenizer and detokenize its output incrementally.

The fast path reads tokenizer.json with `tokenizers`. Models that lack the file or need Python code use mlx-lm and
transformers, which take over a second to import. Only that fallback runs remote code, and only if it is trusted.
"""

import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from exo_cli.engine.core.models.weight_files import get_text_config, is_known_architecture
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import EngineError, model_files, patches
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.inference.model_files import load_optional_model_json
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.control_tokens import ControlTokens, encode_escaped
from exo_cli.engine.inference.text.deepseek_template import DEEPSEEK_V32, create_deepseek_template
from exo_cli.engine.inference.text.infill import InfillFormat, detect_infill_format
from exo_cli.engine.inference.text.json_schema import build_response_schema
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers, detect_reasoning_markers
from exo_cli.engine.inference.text.structured_output import (
    Constraint,
    Grammar,
    GrammarCompiler,
    export_tiktoken_vocabulary,
    export_vocabulary,
)
from exo_cli.engine.inference.text.token_cache import TokenCache
from exo_cli.engine.inference.text.tool_grammar import validate_strict_tools
from exo_cli.engine.store.files import COMPAT_FOLDER, TOOL_TEMPLATE, find_tokenizer_folder
from exo_cli.engine.store.sampling_defaults import SamplingDefaults

_SPECIAL_TOKEN_KEYS = ("bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token")
_REPLACEMENT_CHARACTER = "\N{REPLACEMENT CHARACTER}"
_MAX_TOKENS_PER_CHARACTER = 16


class TextEncoder(Protocol):
    """Tokenizes text, which may contain `control_tokens.BREAK`."""

    def __call__(self, text: str, /, *, add_special_tokens: bool = False) -> list[int]:
        """Return token IDs. `add_special_tokens` has no effect if the text already starts with BOS."""


@dataclass(frozen=True, slots=True)
class ModelTokenizer:
    """A model's tokenizer, chat template, output formats and sampling defaults.

    `grammar_compiler` is None unless the tokenizer is built on `tokenizers` or tiktoken. `vocab_size` comes from the
    model config and may differ from the tokenizer's.
    """

    template: ChatTemplate
    encode: TextEncoder
    decode: Callable[[list[int]], str]
    eos_token_ids: frozenset[int]
    reasoning_markers: ReasoningMarkers | None
    grammar_compiler: GrammarCompiler | None
    infill_format: InfillFormat | None = None
    control_tokens: ControlTokens = field(default_factory=ControlTokens)
    vocab_size: int | None = None
    sampling_defaults: SamplingDefaults = field(default_factory=SamplingDefaults)

    @property
    def supports_grammar(self) -> bool:
        return self.grammar_compiler is not None and bool(self.eos_token_ids)

    def without_eos(self) -> ModelTokenizer:
        return replace(self, eos_token_ids=frozenset())

    def apply_chat_template(
        self, messages: Sequence[ChatMessage], tools: Sequence[Tool] = (), think: bool | None = None
    ) -> list[int]:
        """Render and tokenize a conversation. Raises like `ChatTemplate.render`."""
        return self.encode(self.template.render(messages, tools, think))

    def create_detokenizer(self, *, continues_text: bool = False) -> StreamingDetokenizer:
        """Return a detokenizer for one response. If it `continues_text`, its first token keeps a leading space."""
        detokenizer = StreamingDetokenizer(self.decode)
        if continues_text:
            # SentencePiece strips the leading space of the first token, so start with a discarded one.
            for token in self.encode("a"):
                detokenizer.add_token(token)
        return detokenizer

    def find_token(self, text: str) -> int | None:
        """Return the ID of `text` if it is a single token."""
        tokens = self.encode(text)
        return tokens[0] if len(tokens) == 1 else None

    def decode_token(self, token: int) -> str:
        """Decode a token as it appears mid-text, keeping a leading space that some tokenizers would strip."""
        return self.decode([token, token])[len(self.decode([token])) :]

    def create_grammar(self, constraint: Constraint, output_tokens: Sequence[int]) -> Grammar:
        """Create a grammar that applies `constraint` to the tokens appended to `output_tokens` from now on.

        Raises:
            EngineError: The schema is rejected, or the tokenizer does not support structured output.
        """
        return self._require_compiler().create_grammar(constraint, output_tokens)

    def precompile_grammar(self, params: ChatParams) -> None:
        """Compile the request's schemas ahead of time, from any thread. Raises like `create_grammar`."""
        if (schema := build_response_schema(params)) is not None:
            self._require_compiler().compile(schema)
        validate_strict_tools(params.enabled_tools)
        if params.enabled_tools:
            # Warm up with a trivial schema, since the first compilation is slow: it has to index the vocabulary.
            with suppress(EngineError, ImportError):  # Ordinary tool calls also work without a grammar.
                self._require_compiler().compile("{}")

    def _require_compiler(self) -> GrammarCompiler:
        if self.grammar_compiler is None or not self.eos_token_ids:
            raise EngineError("this model's tokenizer does not support JSON schemas", "bad_request")
        return self.grammar_compiler


class StreamingDetokenizer:
    """Decodes tokens one at a time, buffering incomplete multi-token characters."""

    def __init__(self, decode: Callable[[list[int]], str]) -> None:
        self._decode = decode
        self._window: list[int] = []  # The tokens of the last returned text, then those not yet returned.
        self._n_returned = 0

    def add_token(self, token: int) -> str:
        """Return the text that a token adds, or "" while its character is incomplete."""
        self._window.append(token)
        # A token's text can depend on the tokens before it, so the window starts with some that were already returned.
        returned_text = self._decode(self._window[: self._n_returned])
        window_text = self._decode(self._window)
        new_text = window_text[len(returned_text) :]
        n_pending = len(self._window) - self._n_returned
        # The limit releases bytes that will never form a character.
        ends_mid_character = new_text.endswith(_REPLACEMENT_CHARACTER) and n_pending < _MAX_TOKENS_PER_CHARACTER
        if ends_mid_character or not new_text:
            return ""
        self._window = self._window[self._n_returned :]
        self._n_returned = n_pending
        return new_text

    def flush(self) -> str:
        """Return the buffered text, even if its last character is incomplete."""
        return self._decode(self._window)[len(self._decode(self._window[: self._n_returned])) :]


def load_tokenizer(folder: Path, config: dict[str, Any], *, trusts_code: bool = False) -> ModelTokenizer:
    """Load the tokenizer from a model directory whose config.json is `config`.

    Raises:
        EngineError: The tokenizer is unreadable or needs untrusted remote code.
    """
    tokenizer_folder = find_tokenizer_folder(folder)
    tokenizer_config = load_optional_model_json(tokenizer_folder, "tokenizer_config.json")
    has_remote_code = "auto_map" in tokenizer_config
    if has_remote_code:
        model_files.check_remote_code(
            folder, tokenizer_config["auto_map"], config.get("auto_map"), trusts_code=trusts_code
        )
    # `chat_template_type` names a template that is Python code in mlx-lm. exo has its own version of DeepSeek's.
    is_deepseek = uses_deepseek_template(folder, config, tokenizer_config)
    has_python_template = "chat_template_type" in tokenizer_config and not is_deepseek
    needs_mlx_lm = has_remote_code or has_python_template or not is_known_architecture(config)
    is_nested = tokenizer_folder != folder  # mlx-lm would not find it.
    if is_nested or (not needs_mlx_lm and (folder / "tokenizer.json").is_file()):
        tokenizer = _load_tokenizer_json(folder, tokenizer_config, config)
    else:  # Untrusted remote code has already been refused above.
        tokenizer = _load_with_mlx_lm(
            folder, config, trust_remote_code=has_remote_code, has_python_template=has_python_template
        )
    if is_deepseek:
        tokenizer = replace(tokenizer, template=create_deepseek_template())
    vocab_size = get_text_config(config).get("vocab_size")
    return replace(tokenizer, vocab_size=vocab_size if isinstance(vocab_size, int) else None)


def uses_deepseek_template(folder: Path, config: dict[str, Any], tokenizer_config: dict[str, Any]) -> bool:
    """Whether a model asks for the template of DeepSeek V3.2, or has that architecture and no template of its own."""
    if "chat_template_type" in tokenizer_config:
        return bool(tokenizer_config["chat_template_type"] == DEEPSEEK_V32)
    return config.get("model_type") == DEEPSEEK_V32 and not any(read_chat_templates(folder, tokenizer_config))


def _create_encoder(
    encode_text: Callable[..., list[int]], bos_token: str | None, control_tokens: ControlTokens
) -> TextEncoder:
    """Wrap a tokenizer's `encode`, so that it never adds a second BOS and no token spans a `BREAK` marker."""
    cache = TokenCache(partial(encode_text, add_special_tokens=False), control_tokens)

    def encode(text: str, *, add_special_tokens: bool = False) -> list[int]:
        starts_with_bos = bos_token and text.startswith(bos_token)
        if add_special_tokens and not starts_with_bos:
            return encode_text(text, add_special_tokens=True)  # Only raw prompts ask for this, and have no markers.
        return encode_escaped(text, cache.encode)

    return encode


def _find_control_tokens(added: Collection[Any], special: Iterable[str], template: ChatTemplate) -> ControlTokens:
    """Return the tokens that give a prompt its structure, such as `<|im_end|>`. `added` holds `AddedToken` objects.

    Some tokenizers do not flag all such tokens as special. `ControlTokens` therefore also receives the other added
    tokens, and keeps those that look like `<|x|>`, are well-known tags, or appear in one of the chat templates.
    """
    flagged_as_special = (token.content for token in added if token.special)
    return ControlTokens(
        special=[*flagged_as_special, *special],
        added=(token.content for token in added),
        template=template.source + template.tool_source,
    )


def _read_tokenizer_json(folder: Path, tokenizer_config: dict[str, Any]) -> Any:
    """Return tokenizer.json as a `tokenizers.Tokenizer`, with any tokens that only `tokenizer_config` lists added."""
    from tokenizers import AddedToken, Tokenizer

    try:
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    except Exception as error:  # tokenizers raises plain Exception.
        raise EngineError(f"tokenizer.json of {folder.name} cannot be read: {error}", "bad_model") from error
    # Settings left over from training would silently truncate prompts.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    for added_token in tokenizer_config.get("added_tokens_decoder", {}).values():
        if tokenizer.token_to_id(added_token["content"]) is None:
            tokenizer.add_tokens([AddedToken(added_token["content"], special=added_token.get("special", False))])
    return tokenizer


def _load_tokenizer_json(folder: Path, tokenizer_config: dict[str, Any], config: dict[str, Any]) -> ModelTokenizer:
    """Build a model's tokenizer without transformers."""
    tokenizer_folder = find_tokenizer_folder(folder)
    tokenizer = _read_tokenizer_json(tokenizer_folder, tokenizer_config)
    special_tokens = _read_special_tokens(tokenizer_folder, tokenizer_config)
    added_tokens = tokenizer.get_added_tokens_decoder()
    eos_token_ids = _collect_eos_ids(folder, config, added_tokens)
    eos_token_id = tokenizer.token_to_id(special_tokens["eos_token"]) if "eos_token" in special_tokens else None
    if eos_token_id is not None:
        eos_token_ids.add(eos_token_id)

    def has_token(token: str) -> bool:
        return tokenizer.token_to_id(token) is not None

    def encode(text: str, *, add_special_tokens: bool) -> list[int]:
        return list(tokenizer.encode(text, add_special_tokens=add_special_tokens).ids)

    def decode(tokens: list[int]) -> str:
        return str(tokenizer.decode(tokens, skip_special_tokens=False))

    default_jinja, tool_use_jinja = read_chat_templates(folder, tokenizer_config)
    template = ChatTemplate(default_jinja, variables=special_tokens, tool_source=tool_use_jinja)
    control_tokens = _find_control_tokens(added_tokens.values(), special_tokens.values(), template)
    return ModelTokenizer(
        template=template,
        encode=_create_encoder(encode, special_tokens.get("bos_token"), control_tokens),
        decode=decode,
        eos_token_ids=frozenset(eos_token_ids),
        reasoning_markers=detect_reasoning_markers(has_token, template.source),
        # An exported vocabulary can name only one EOS token, so it gets the lowest ID.
        grammar_compiler=GrammarCompiler(lambda: export_vocabulary(tokenizer, min(eos_token_ids)), eos_token_ids),
        infill_format=detect_infill_format(has_token),
        control_tokens=control_tokens,
    )


def _collect_eos_ids(folder: Path, config: dict[str, Any], added_ids: Collection[int]) -> set[int]:
    """Return the stop tokens of `config`, which are those of any generation_config.json, and those that they override.

    An overridden ID can be a config class's default that is ordinary text here, so it counts only as an added token.
    """
    overridden = _to_id_set(load_optional_model_json(folder, "config.json").get("eos_token_id"))
    overridden |= _to_id_set(get_text_config(config).get("eos_token_id"))
    return _to_id_set(config.get("eos_token_id")) | overridden.intersection(added_ids)


def _read_special_tokens(folder: Path, tokenizer_config: dict[str, Any]) -> dict[str, str]:
    token_config = load_optional_model_json(folder, "special_tokens_map.json") | tokenizer_config
    return {name: _token_content(token_config[name]) for name in _SPECIAL_TOKEN_KEYS if token_config.get(name)}


def _load_with_mlx_lm(
    folder: Path, config: dict[str, Any], *, trust_remote_code: bool, has_python_template: bool
) -> ModelTokenizer:
    """Load a tokenizer with mlx-lm and transformers. Unlike the fast path, this supports models with Python code."""
    if trust_remote_code:
        _prepare_for_remote_code()
    # Always pass this option, or transformers prompts on the terminal.
    trust = {"trust_remote_code": trust_remote_code}
    tokenizer = import_mlx_lm_full("utils").load_tokenizer(folder, trust)
    if tokenizer.has_chat_template:
        template = _create_mlx_lm_template(tokenizer, has_python_code=trust_remote_code or has_python_template)
    else:  # transformers does not look in all the places where a template may be.
        source, tool_source = read_chat_templates(folder, {})
        template = ChatTemplate(source, variables=tokenizer.special_tokens_map, tool_source=tool_source)

    has_token = tokenizer.get_vocab().__contains__
    all_eos_ids = frozenset(tokenizer.eos_token_ids) | _collect_eos_ids(folder, config, tokenizer.added_tokens_decoder)
    special_tokens = list(tokenizer.all_special_tokens)
    # Grammars need a vocabulary exported from either `tokenizers` (the backend) or tiktoken.
    # An exported vocabulary names only one EOS token, so it gets the lowest ID. The compiler gets all EOS IDs.
    compiler = None
    if (backend := getattr(tokenizer, "backend_tokenizer", None)) is not None:
        compiler = GrammarCompiler(lambda: export_vocabulary(backend, min(all_eos_ids)), all_eos_ids)
    elif (encoding := _find_tiktoken_encoding(tokenizer._tokenizer)) is not None:
        compiler = GrammarCompiler(lambda: export_tiktoken_vocabulary(encoding, min(all_eos_ids)), all_eos_ids)
        special_tokens += encoding.special_tokens_set  # Kimi's code declares only some of them to transformers.
    control_tokens = _find_control_tokens(tokenizer.added_tokens_decoder.values(), special_tokens, template)
    return ModelTokenizer(
        template=template,
        encode=_create_encoder(tokenizer.encode, tokenizer.bos_token, control_tokens),
        decode=tokenizer.decode,
        eos_token_ids=all_eos_ids,
        reasoning_markers=detect_reasoning_markers(has_token, template.source),
        grammar_compiler=compiler,
        infill_format=detect_infill_format(has_token),
        control_tokens=control_tokens,
    )


def _create_mlx_lm_template(tokenizer: Any, *, has_python_code: bool) -> ChatTemplate:
    """Return the chat template of an mlx-lm tokenizer. exo renders plain Jinja, and leaves Python code to mlx-lm."""

    def render_with_mlx_lm(variables: dict[str, Any]) -> str:
        # exo sets both `thinking` and `enable_thinking`. mlx-lm needs only the latter, and renames it for the model.
        variables.pop("thinking", None)
        # Without that variable, mlx-lm's wrapper would override the template's default.
        needs_wrapper = "enable_thinking" in variables or tokenizer._chat_template is not None
        renderer = tokenizer if needs_wrapper else tokenizer._tokenizer
        return str(renderer.apply_chat_template(variables.pop("messages"), tokenize=False, **variables))

    source, tool_source = _select_templates(tokenizer.chat_template)
    may_need_python = has_python_code or not source  # A template that has no Jinja source is a Python function.
    if may_need_python:
        return ChatTemplate(source, variables={}, tool_source=tool_source, override=render_with_mlx_lm)
    return ChatTemplate(source, variables=tokenizer.special_tokens_map, tool_source=tool_source)


def _find_tiktoken_encoding(tokenizer: object) -> Any:
    """Return the tiktoken encoding among a custom tokenizer's attributes, whatever its name, or None."""
    from tiktoken import Encoding

    return next((value for value in vars(tokenizer).values() if isinstance(value, Encoding)), None)


def _prepare_for_remote_code() -> None:
    patches.restore_bytes_to_unicode()
    # tiktoken caches local files by path, which would outlive an update of the model.
    os.environ.setdefault("TIKTOKEN_CACHE_DIR", "")


def read_chat_templates(folder: Path, tokenizer_config: dict[str, Any]) -> tuple[str, str]:
    """Read a model's `default` and `tool_use` templates, or else those in its `COMPAT_FOLDER`; "" if missing."""
    templates = _read_own_templates(folder, tokenizer_config)
    if any(templates):
        return templates
    compat_config = load_optional_model_json(folder / COMPAT_FOLDER, "tokenizer_config.json")
    return _read_own_templates(folder / COMPAT_FOLDER, compat_config)


def _read_own_templates(folder: Path, tokenizer_config: dict[str, Any]) -> tuple[str, str]:
    """Read the `default` and `tool_use` templates from their files or the tokenizer config; "" if missing."""
    default, tool_use = (
        file.read_text("utf-8", "replace") if file.is_file() else ""
        for file in (folder / "chat_template.jinja", folder / TOOL_TEMPLATE)
    )
    if default:
        return default, tool_use
    templates = tokenizer_config.get("chat_template")
    if not templates:
        with suppress(EngineError):  # An unreadable template must not prevent loading.
            templates = load_optional_model_json(folder, "chat_template.json").get("chat_template")
    return _select_templates(templates)


def _select_templates(value: object) -> tuple[str, str]:
    """Pick `default` and `tool_use` from a single template, or from a list or dict of named ones."""
    if isinstance(value, list):
        value = {str(entry.get("name")): entry.get("template") for entry in value if isinstance(entry, dict)}
    templates = value if isinstance(value, dict) else {"default": value}
    sources = {name: source for name, source in templates.items() if isinstance(source, str)}
    return sources.get("default", ""), sources.get("tool_use", "")


def _token_content(token: Any) -> str:
    return token["content"] if isinstance(token, dict) else str(token)


def _to_id_set(value: Any) -> set[int]:
    values = value if isinstance(value, list) else [value]
    return {token for token in values if isinstance(token, int)}
