"""Rebuild a GGUF vocabulary with the `tokenizers` library, so that it tokenizes as llama.cpp does."""

from collections.abc import Mapping
from typing import Any

from exo_cli.engine.core.models.gguf_header import CONTROL, NORMAL, UNKNOWN, USER_DEFINED
from exo_cli.engine.core.models.gguf_vocabulary import (
    BYTE_LEVEL,
    CHARACTER_LEVEL,
    SENTENCEPIECE,
    absorbs_whitespace,
    get_pre_tokenizer,
    read_template_tokens,
)

VOCABULARY_KEYS = tuple(
    f"tokenizer.ggml.{name}" for name in ("tokens", "token_type", "merges", "scores", "suppress_tokens")
)
_SPACE = "\N{LOWER ONE EIGHTH BLOCK}"
# Files often name only one of their stop tokens; llama.cpp recognizes the others by their text too.
# GLM ends a tool call with <|observation|>, which only some converters name.
_STOP_TOKENS = frozenset(
    {"<|eot_id|>", "<|eom_id|>", "<|end_of_text|>", "<|im_end|>", "<|endoftext|>", "<end_of_turn>", "<eos>"}
    | {"<|return|>", "<|call|>", "<|observation|>", "<|end|>", "<turn|>", "<|tool_response>", "[EOT]", "[EOS]"}
    | {"<|flush|>", "<|calls|>", "<|eot|>"}
)


class Vocabulary:
    """The tokenizer of a model that `plan_conversion` accepts, given metadata with `VOCABULARY_KEYS` in full."""

    def __init__(self, metadata: Mapping[str, Any]) -> None:
        self._metadata = metadata
        self._tokens: list[str] = list(map(str, metadata["tokenizer.ggml.tokens"]))

    def _get(self, name: str, default: Any = None) -> Any:
        return self._metadata.get(f"tokenizer.ggml.{name}", default)

    def _list_stop_ids(self) -> list[int]:
        """Return the IDs of the declared stop tokens, then of those known by their text, without duplicates."""
        declared_ids = [self._get(f"{name}_token_id") for name in ("eos", "eot", "eom")]
        # In Harmony and in Solar's variant of it, <|end|> only ends one message of a response.
        is_harmony = "<|return|>" in self._tokens or "<|flush|>" in self._tokens
        stop_tokens = _STOP_TOKENS - {"<|end|>"} if is_harmony else _STOP_TOKENS
        known_ids = [token_id for token_id, token in enumerate(self._tokens) if token in stop_tokens]
        return [token_id for token_id in dict.fromkeys((*declared_ids, *known_ids)) if token_id is not None]

    def build_model_config(self) -> dict[str, Any]:
        """Return config.json's stop, BOS and suppressed token IDs."""
        config = {"eos_token_id": self._list_stop_ids(), "bos_token_id": self._get("bos_token_id")}
        suppressed = self._get("suppress_tokens")
        if isinstance(suppressed, list):
            config["suppress_tokens"] = [
                token_id for token_id in suppressed if type(token_id) is int and 0 <= token_id < len(self._tokens)
            ]
        return config

    def build_tokenizer_config(self) -> dict[str, Any]:
        """Return the contents of tokenizer_config.json."""
        config: dict[str, Any] = {"tokenizer_class": "PreTrainedTokenizerFast", "clean_up_tokenization_spaces": False}
        config |= read_template_tokens(self._metadata, self._tokens)
        default = self._metadata.get("tokenizer.chat_template")
        tool_use = self._metadata.get("tokenizer.chat_template.tool_use")
        if tool_use:
            templates = {"default": default or tool_use, "tool_use": tool_use}
            config["chat_template"] = [{"name": name, "template": source} for name, source in templates.items()]
        elif default:
            config["chat_template"] = default
        return config

    def build_tokenizer(self) -> Any:
        """Return a `tokenizers.Tokenizer`. That library raises plain Exception for an inconsistent vocabulary."""
        from tokenizers import processors

        model = self._get("model")
        tokenizer = self._build_byte_level() if model == BYTE_LEVEL else self._build_with_byte_fallback()
        tokenizer.add_tokens(self._list_added_tokens())
        adds_bos_by_default = get_pre_tokenizer(self._metadata).adds_bos if model == BYTE_LEVEL else True
        adds_bos = self._get("add_bos_token", adds_bos_by_default)
        if model == CHARACTER_LEVEL:
            adds_bos = True  # As in llama.cpp, because early files wrongly disabled it.
        bos_id = self._get("bos_token_id")
        if adds_bos and bos_id is not None:  # Put the BOS token before the text, which the template calls $A.
            special_tokens = [{"id": "bos", "ids": [bos_id], "tokens": [self._tokens[bos_id]]}]
            tokenizer.post_processor = processors.TemplateProcessing("bos $A", special_tokens=special_tokens)
        return tokenizer

    def _list_added_tokens(self) -> list[Any]:
        """Return the unknown, control and user-defined tokens, which are matched whole before the text is split."""
        from tokenizers import AddedToken

        added = []
        for token, token_type in zip(self._tokens, self._get("token_type", ()), strict=False):
            if token_type in (UNKNOWN, CONTROL, USER_DEFINED):
                strips = absorbs_whitespace(self._metadata, token)
                added.append(AddedToken(token, special=token_type != USER_DEFINED, normalized=False, rstrip=strips))
        return added

    def _index_tokens(self) -> dict[str, int]:
        return {token: token_id for token_id, token in enumerate(self._tokens)}

    def _read_merges(self) -> list[tuple[str, str]]:
        return [line.partition(" ")[::2] for line in self._get("merges")]

    def _build_byte_level(self) -> Any:
        from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers

        rules = get_pre_tokenizer(self._metadata)
        tokenizer = Tokenizer(models.BPE(self._index_tokens(), self._read_merges(), ignore_merges=rules.ignores_merges))
        splitters = [pre_tokenizers.Split(Regex(pattern), "isolated") for pattern in rules.patterns]
        byte_level = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([*splitters, byte_level])
        tokenizer.decoder = decoders.ByteLevel()
        return tokenizer

    def _derive_merges_from_scores(self) -> list[tuple[str, str]]:
        """Derive BPE merges from scores. SentencePiece first joins the neighbors that form the best-scoring token."""
        ids = self._index_tokens()
        scores = self._get("scores")
        token_types = dict(enumerate(self._get("token_type", ())))
        pieces = (token for token, token_id in ids.items() if token_types.get(token_id, NORMAL) == NORMAL)
        best_first = sorted(pieces, key=lambda piece: -scores[ids[piece]])
        merges = []
        for piece in best_first:
            # Each way to cut the piece into two tokens is a merge. The longest left part comes first.
            for cut in reversed(range(1, len(piece))):
                left, right = piece[:cut], piece[cut:]
                if left in ids and right in ids:
                    merges.append((left, right))
        return merges

    def _build_with_byte_fallback(self) -> Any:
        """Return a BPE tokenizer with byte fallback that marks spaces as SentencePiece does.

        This serves two kinds of vocabulary. A SentencePiece vocabulary stores a score per token instead of merges, and
        by default puts a space before the text. Gemma 4's vocabulary stores its merges, and never adds that space.
        """
        from tokenizers import Tokenizer, decoders, models, normalizers

        is_sentencepiece = self._get("model") == SENTENCEPIECE
        merges = self._derive_merges_from_scores() if is_sentencepiece else self._read_merges()
        tokenizer = Tokenizer(models.BPE(self._index_tokens(), merges, byte_fallback=True))
        normalizer_steps: list[Any] = [normalizers.Replace(" ", _SPACE)]
        decoder_steps = [decoders.Replace(_SPACE, " "), decoders.ByteFallback(), decoders.Fuse()]
        if is_sentencepiece and self._get("add_space_prefix", True):
            normalizer_steps.insert(0, normalizers.Prepend(_SPACE))
            decoder_steps.append(decoders.Strip(" ", 1, 0))  # Remove that one space on the left, and none on the right.
        tokenizer.normalizer = normalizers.Sequence(normalizer_steps)
        tokenizer.decoder = decoders.Sequence(decoder_steps)
        return tokenizer
