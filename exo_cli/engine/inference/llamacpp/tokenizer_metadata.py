"""Read the chat template and special tokens from a GGUF header."""

import mmap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.models.gguf_header import CONTROL, USER_DEFINED, parse_gguf_metadata
from exo_cli.engine.core.models.gguf_vocabulary import BYTE_LEVEL, SENTENCEPIECE, read_template_tokens, read_token_ids
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.control_tokens import BREAK, ControlTokens
from exo_cli.engine.inference.text.deepseek_template import create_deepseek_template
from exo_cli.engine.inference.text.infill import detect_infill_format
from exo_cli.engine.inference.text.output_parser import detect_reasoning_markers
from exo_cli.engine.inference.text.structured_output import UNICODE_TO_BYTE
from exo_cli.engine.store.sampling_defaults import find_sampling_defaults, parse_gguf_sampling

_TOKENS_KEY, _TOKEN_TYPES_KEY = "tokenizer.ggml.tokens", "tokenizer.ggml.token_type"
_EOS_TOKEN_NAMES = ("eos", "eot", "eom")
_UNKNOWN = 2
_BYTE_TO_UNICODE = {byte: character for character, byte in UNICODE_TO_BYTE.items()}


class TokenizerMetadata:
    """The chat template and special tokens from a GGUF header. Tokenization itself is left to llama.cpp.

    Files do not always list every EOS token, so any of `special_tokens` may end a response. `control_tokens` are
    the tokens that give a prompt its structure, such as `<|im_end|>`, which must be escaped if a message quotes them.

    llama-server accepts a prompt as a list of parts. A part is a token ID, or a string that the server tokenizes
    separately. If `adds_space_prefix` (SentencePiece), the server puts a space before each string part.
    """

    supports_grammar = True

    def __init__(self, file: Path, model_id: str = "") -> None:
        """Read the GGUF header. Raises EngineError if the file is invalid."""
        metadata = _read_metadata(file)
        tokens = _get_list(metadata, _TOKENS_KEY)
        token_types = _get_list(metadata, _TOKEN_TYPES_KEY)
        has_token = frozenset(tokens).__contains__
        self.sampling_defaults = find_sampling_defaults(model_id, parse_gguf_sampling(metadata))
        self.license = _get_string(metadata, "general.license")

        # The vocabulary. SentencePiece has a token for each byte, starting with `<0x00>`.
        self.vocab_size = len(tokens)
        self.max_token_characters = max(map(len, tokens), default=0)
        self.first_byte_token = tokens.index("<0x00>") if has_token("<0x00>") else None
        self._character_ids = {token: token_id for token_id, token in enumerate(tokens) if len(token) == 1}
        self._is_byte_level = metadata.get("tokenizer.ggml.model") == BYTE_LEVEL
        is_sentencepiece = metadata.get("tokenizer.ggml.model") == SENTENCEPIECE
        self.adds_space_prefix = is_sentencepiece and metadata.get("tokenizer.ggml.add_space_prefix") is not False

        # The special tokens.
        eos_token_ids = list(read_token_ids(metadata, _EOS_TOKEN_NAMES, len(tokens)).values())
        self.eos_token_ids = set(eos_token_ids)
        self.special_token_ids: dict[str, int] = _find_special_tokens(tokens, token_types, eos_token_ids)
        self.special_tokens = tuple(self.special_token_ids.keys())
        variables = read_template_tokens(metadata, tokens)
        self._bos_token = variables.get("bos_token")

        # The prompt formats.
        template_source = _get_string(metadata, "tokenizer.chat_template")
        tool_template = _get_string(metadata, "tokenizer.chat_template.tool_use")
        self.reasoning_markers = detect_reasoning_markers(has_token, template_source)
        self.infill_format = detect_infill_format(has_token)
        effort = self.sampling_defaults.effort
        self.template = ChatTemplate(template_source, variables, tool_template, default_effort=effort)
        if metadata.get("general.architecture") == "deepseek32" and not self.template.source:
            self.template = create_deepseek_template()  # DeepSeek V3.2 was published without a chat template.
        self.control_tokens = _build_control_tokens(tokens, token_types, variables, template_source + tool_template)

    def split_prompt(self, prompt: str, *, raw: bool = False) -> list[int | str]:
        """Split a prompt into token IDs and strings at each `BREAK` marker. The last part is a string.

        If a message merely quotes a control token such as `<|im_end|>`, the caller has put a `BREAK` inside the quote.
        Splitting there keeps the server from recognizing the token. A `raw` prompt has no chat template applied.
        """
        first_text, *later_texts = prompt.split(BREAK)
        parts = self.split_leading_special_token(first_text, raw=raw)
        for text in later_texts:
            is_prompt_one_string = len(parts) == 1
            if self.adds_space_prefix:  # Sending all of `text` as a string would insert a space at the marker.
                send_as_ids, send_as_string = self._split_without_extra_space(text)
            elif is_prompt_one_string:
                # To the server, a list without token IDs is a batch of prompts. So send the first character as IDs.
                send_as_ids, send_as_string = text[:1], text[1:]
            else:
                send_as_ids, send_as_string = "", text
            parts += [*self._tokenize_by_character(send_as_ids), send_as_string]
        return parts

    def _split_without_extra_space(self, text: str) -> tuple[str, str]:
        """Split `text` into a head to send as token IDs and a rest to send as a string, without gaining a space.

        The server puts a space before a string only if the string starts with plain text. So "ab cd" gives "ab" and
        "cd", and the server restores the space. "ab <s>cd" gives "ab " and "<s>cd". "ab" gives "ab" and "".
        """
        first_control_token_index, _ = self.control_tokens.find(text)
        plain_text, remainder = text[:first_control_token_index], text[first_control_token_index:]
        before_space, _, after_space = plain_text.partition(" ")
        if after_space:
            return before_space, after_space + remainder
        return plain_text, remainder

    def spell_continuation(self, text: str) -> list[int | str]:
        """Return the parts to append to a prompt so that it continues with exactly `text`."""
        # SentencePiece has 256 consecutive byte tokens, from `<0x00>` to `<0xFF>`. Byte-level BPE has no such tokens.
        if self.first_byte_token is None:
            return [text]
        # SentencePiece would put a space before a string, so send the ID of each byte's token instead.
        return [self.first_byte_token + byte for byte in text.encode()]

    def _tokenize_by_character(self, text: str) -> Iterator[int]:
        """Tokenize `text` without the server: yield each character's token, or else the tokens of its bytes."""
        characters = text
        if self._is_byte_level:
            characters = text.encode().decode("latin-1").translate(_BYTE_TO_UNICODE)
        for character in characters.replace(" ", "\u2581"):  # SentencePiece's symbol for a space.
            if character in self._character_ids:
                yield self._character_ids[character]
            elif self.first_byte_token is not None:
                yield from (self.first_byte_token + byte for byte in character.encode())
            else:
                raise EngineError(f"the model's vocabulary cannot represent {character!a} as text", "bad_request")

    def split_leading_special_token(self, prompt: str, *, raw: bool = False) -> list[int | str]:
        """Replace a leading special token with its ID, so that llama.cpp does not add an unwanted BOS before it.

        llama.cpp adds BOS only if the first part is a string. A `raw` prompt has no chat template applied.
        """
        leading_token = next((token for token in self.special_tokens if prompt.startswith(token)), None)
        if leading_token is None:
            return [prompt]
        still_needs_bos = raw and leading_token != self._bos_token
        if still_needs_bos:
            return [prompt]
        return [self.special_token_ids[leading_token], prompt.removeprefix(leading_token)]


def has_same_vocabulary(target: Path, draft: Path) -> bool:
    """Compare the tokens of two GGUF files, ignoring any padding that only one has."""
    vocabularies = (_get_list(_read_metadata(file), _TOKENS_KEY) for file in (target, draft))
    return all(left == right for left, right in zip(*vocabularies, strict=False))


def _find_special_tokens(tokens: list[str], token_types: list[int], eos_token_ids: list[int]) -> dict[str, int]:
    """Return the ID of each special token, longest first, because one token may be a prefix of another."""
    token_ids: dict[str, int] = {}
    for token_id, (token, token_type) in enumerate(zip(tokens, token_types, strict=False)):
        if token_type == CONTROL or (token_type == USER_DEFINED and token.startswith("<")):
            token_ids[token] = token_id
    for token_id in eos_token_ids:
        token_ids[tokens[token_id]] = token_id
    return {token: token_ids[token] for token in sorted(token_ids, key=len, reverse=True) if token}


def _build_control_tokens(
    tokens: list[str], token_types: list[int], named_tokens: dict[str, object], template_source: str
) -> ControlTokens:
    """Collect the tokens that give a prompt its structure, such as `<|im_end|>`, so that messages can be escaped.

    `named_tokens` are the special tokens that a chat template knows by name, such as `{"bos_token": "<s>"}`.
    """
    types = dict(zip(tokens, token_types, strict=False))
    # llama.cpp parses the unknown token (`<unk>`) in a prompt just as it parses control tokens.
    special = [token for token in types if types[token] in (CONTROL, _UNKNOWN)]
    special += map(str, named_tokens.values())
    # It also parses user-defined tokens, and tokens that look like the end of a turn. Some of these are ordinary text,
    # so `ControlTokens` keeps only those that look like `<|x|>`, are well-known tags, or occur in the chat template.
    candidates = (token for token in tokens if types.get(token) == USER_DEFINED or token.startswith(("<|", "<end_of")))
    return ControlTokens(special, candidates, template_source)


def _read_metadata(file: Path) -> dict[str, object]:
    try:
        with file.open("rb") as stream, mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
            return parse_gguf_metadata(cast("bytes", mapped), len(mapped), (_TOKENS_KEY, _TOKEN_TYPES_KEY))
    except (OSError, ValueError) as error:
        raise EngineError(f"{file.name}: {error}", "bad_model") from error


def _get_list(metadata: dict[str, object], name: str) -> list[Any]:
    value = metadata.get(name)
    return value if isinstance(value, list) else []


def _get_string(metadata: dict[str, object], name: str) -> str:
    value = metadata.get(name)
    return value if isinstance(value, str) else ""
