"""Read the chat template and special tokens from a GGUF header."""

import mmap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.models.gguf_header import CONTROL, USER_DEFINED, parse_gguf_metadata
from exo_cli.engine.core.models.gguf_vocabulary import BYTE_LEVEL, SENTENCEPIECE
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate, thinking_defaults
from exo_cli.engine.inference.text.control_tokens import BREAK, ControlTokens
from exo_cli.engine.inference.text.deepseek_template import create_deepseek_template
from exo_cli.engine.inference.text.generation_config import parse_gguf_sampling
from exo_cli.engine.inference.text.infill import detect_infill_format
from exo_cli.engine.inference.text.output_parser import detect_reasoning_markers
from exo_cli.engine.inference.text.structured_output import UNICODE_TO_BYTE

_TOKENS_KEY, _TOKEN_TYPES_KEY = "tokenizer.ggml.tokens", "tokenizer.ggml.token_type"
_TEMPLATE_VARIABLES = {"bos": "bos_token", "eos": "eos_token", "unknown": "unk_token", "padding": "pad_token"}
_EOS_TOKEN_NAMES = ("eos", "eot", "eom")
_UNKNOWN = 2
_BYTE_TO_UNICODE = {byte: character for character, byte in UNICODE_TO_BYTE.items()}


class TokenizerMetadata:
    """The chat template and special tokens from a GGUF header. Tokenization itself is left to llama.cpp.

    Files do not always list every EOS token, so any of `special_tokens` may end a response.
    """

    supports_grammar = True

    def __init__(self, file: Path) -> None:
        """Read the GGUF header. Raises EngineError if the file is invalid."""
        metadata = _read_metadata(file)
        tokens = _get_list(metadata, _TOKENS_KEY)
        token_types = _get_list(metadata, _TOKEN_TYPES_KEY)
        ids_by_name = _read_named_token_ids(metadata, len(tokens))
        eos_token_ids = [ids_by_name[name] for name in _EOS_TOKEN_NAMES if name in ids_by_name]
        self.vocab_size = len(tokens)
        self.eos_token_ids = set(eos_token_ids)
        self.default_sampling = parse_gguf_sampling(metadata)
        self.max_token_characters = max(map(len, tokens), default=0)
        self.special_token_ids = _find_special_tokens(tokens, token_types, eos_token_ids)
        self.special_tokens = tuple(self.special_token_ids)

        template_source = _get_string(metadata, "tokenizer.chat_template")
        tool_template = _get_string(metadata, "tokenizer.chat_template.tool_use")
        vocab = frozenset(tokens)
        self.first_byte_token = tokens.index("<0x00>") if "<0x00>" in vocab else None
        self.reasoning_markers = detect_reasoning_markers(vocab.__contains__, template_source)
        self.infill_format = detect_infill_format(vocab.__contains__)
        variables: dict[str, object] = {  # What a template calls the special tokens, such as `bos_token`.
            variable: tokens[ids_by_name[name]] for name, variable in _TEMPLATE_VARIABLES.items() if name in ids_by_name
        }
        self.template = ChatTemplate(template_source, variables | thinking_defaults(vocab.__contains__), tool_template)
        if metadata.get("general.architecture") == "deepseek32" and not self.template.source:
            self.template = create_deepseek_template()
        self.control_tokens = _build_control_tokens(tokens, token_types, variables, template_source + tool_template)

        self._character_ids = {token: token_id for token_id, token in enumerate(tokens) if len(token) == 1}
        self._is_byte_level = metadata.get("tokenizer.ggml.model") == BYTE_LEVEL
        self._bos_token = variables.get("bos_token")
        # SentencePiece tokens include a leading space, which must be stripped from the first one.
        is_sentencepiece = metadata.get("tokenizer.ggml.model") == SENTENCEPIECE
        self.adds_space_prefix = is_sentencepiece and metadata.get("tokenizer.ggml.add_space_prefix") is not False

    def split_prompt(self, prompt: str, *, raw: bool = False) -> list[int | str]:
        """Split a prompt into token IDs and texts, which the server tokenizes one by one. The last part is a text.

        A `BREAK` lies inside each control token that a message merely quotes. Splitting there keeps the server from
        recognizing that token. Where a new text cannot start right at the break, its `head` is sent as token IDs.
        """
        first, *pieces = prompt.split(BREAK)
        parts = self.split_leading_special_token(first, raw=raw)
        for piece in pieces:
            if self.adds_space_prefix:
                head, rest = self._split_at_text_start(piece)
            elif len(parts) == 1:  # There is no token ID yet, so the server would take the texts for several prompts.
                head, rest = piece[:1], piece[1:]
            else:
                head, rest = "", piece
            parts += [*self._spell(head), rest]
        return parts

    def _split_at_text_start(self, piece: str) -> tuple[str, str]:
        """Split at the first place where the server can start a text, given that it puts a space before each text."""
        control_start = self.control_tokens.find(piece)  # The length of `piece` if it has no control token.
        search_end = max(0, control_start - 1)  # At least one character of plain text must follow the space.
        space = piece.find(" ", 0, search_end)
        if space >= 0:
            return piece[:space], piece[space + 1 :]  # The server restores the dropped space.
        return piece[:control_start], piece[control_start:]

    def spell_continuation(self, text: str) -> list[int | str]:
        """Return the prompt parts that append generated text whose tokens are unknown."""
        if self.first_byte_token is None:
            return [text]
        # SentencePiece would put a space before the text.
        return [self.first_byte_token + byte for byte in text.encode()]

    def _spell(self, text: str) -> Iterator[int]:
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
        """Replace a leading special token with its ID. llama.cpp prepends BOS only if a prompt starts with a text."""
        special_token = next(filter(prompt.startswith, self.special_tokens), None)
        if special_token is None:
            return [prompt]
        if raw and special_token != self._bos_token:  # No template has added BOS to a raw prompt, so llama.cpp must.
            return [prompt]
        return [self.special_token_ids[special_token], prompt.removeprefix(special_token)]


def has_same_vocabulary(target: Path, draft: Path) -> bool:
    """Compare the tokens of two GGUF files, ignoring any padding that only one has."""
    vocabularies = (_get_list(_read_metadata(file), _TOKENS_KEY) for file in (target, draft))
    return all(left == right for left, right in zip(*vocabularies, strict=False))


def _read_named_token_ids(metadata: dict[str, object], vocab_size: int) -> dict[str, int]:
    """Return the valid IDs that the header gives for tokens such as `bos` and `eot`."""
    ids_by_name: dict[str, int] = {}
    for name in (*_TEMPLATE_VARIABLES, *_EOS_TOKEN_NAMES):
        token_id = metadata.get(f"tokenizer.ggml.{name}_token_id")
        if isinstance(token_id, int) and 0 <= token_id < vocab_size:
            ids_by_name[name] = token_id
    return ids_by_name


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
    tokens: list[str], token_types: list[int], variables: dict[str, object], template_source: str
) -> ControlTokens:
    """Collect the tokens that the header declares as control tokens, and the candidates that may act as such."""
    types = dict(zip(tokens, token_types, strict=False))
    declared = [token for token in types if types[token] in (CONTROL, _UNKNOWN)]
    declared += map(str, variables.values())
    # llama.cpp also treats tokens as special if they look like the end of a turn.
    candidates = (token for token in tokens if types.get(token) == USER_DEFINED or token.startswith(("<|", "<end_of")))
    return ControlTokens(declared, candidates, template_source)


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
