"""Tokenize texts and query-document pairs as sentence-transformers does."""

from pathlib import Path

from tokenizers import Tokenizer

from exo_cli.engine.core.models.capabilities import SENTENCE_CONFIG, TRANSFORMER_CONFIG
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.embedding.inputs import InputEncoder, TokenizedInput
from exo_cli.engine.inference.model_files import load_optional_model_json


class InputTokenizer(InputEncoder):
    """Follows a model's `tokenizer.json`, and the prompts and casing of its sentence-transformers files."""

    def __init__(self, folder: Path, max_tokens: int, vocab_size: int) -> None:
        """Load the tokenizer and its settings. Raises EngineError if it is damaged or `max_tokens` is too small."""
        try:
            self._tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        except Exception as error:  # tokenizers raises plain Exception.
            raise EngineError(f"cannot load {folder}/tokenizer.json: {error}", "bad_model") from error
        self._tokenizer.no_padding()
        self._tokenizer.no_truncation()
        prefix_ids, suffix_ids = _find_surrounding_tokens(self._tokenizer)
        super().__init__(max_tokens, vocab_size, prefix_ids, suffix_ids)
        self._check_room(max_tokens - self._tokenizer.num_special_tokens_to_add(is_pair=True))
        self._tokenizer.enable_truncation(max_tokens)
        self._lowercase = bool(load_optional_model_json(folder, TRANSFORMER_CONFIG).get("do_lower_case"))
        config = load_optional_model_json(folder, SENTENCE_CONFIG)
        self._prompts = config.get("prompts") or {}
        self._default_prompt_name = config.get("default_prompt_name")

    def _encode_text(self, text: str) -> TokenizedInput:
        encoding = self._tokenizer.encode(text)
        return TokenizedInput(encoding.ids, encoding.type_ids, bool(encoding.overflowing))

    def _encode_pair(self, query: str, document: str) -> TokenizedInput:
        encoding = self._tokenizer.encode(query, document)
        return TokenizedInput(encoding.ids, encoding.type_ids, bool(encoding.overflowing))

    def _retokenize(self, ids: list[int]) -> list[int]:
        tokens: list[int] = self._tokenizer.encode(self._tokenizer.decode(ids, skip_special_tokens=False)).ids
        return tokens

    def _prepare(self, text: str) -> tuple[str, bool]:
        head, is_cut = super()._prepare(text)
        return head.lower() if self._lowercase else head, is_cut

    def _prepare_query(self, query: str) -> tuple[str, bool]:
        """Cut a reranking query to the model's token limit. Return the text and whether it was cut.

        Given a longer query, `tokenizers` would pair every excess piece of the query with every piece of the document.
        """
        text, is_cut = self._prepare(query)  # This only caps the number of characters, so too many tokens may remain.
        # The tokenizer is set to truncate at the token limit, and puts the excess tokens in `overflowing`.
        encoding = self._tokenizer.encode(text, add_special_tokens=False)
        if not encoding.overflowing:
            return text, is_cut
        _, last_kept_token_end = encoding.offsets[-1]  # Offsets count characters.
        return text[:last_kept_token_end], True


def _find_surrounding_tokens(tokenizer: Tokenizer) -> tuple[list[int], list[int]]:
    """Return the special tokens that a tokenizer adds before and after a text, by encoding a sample."""
    sample = tokenizer.encode("a")
    # `sequence_ids` is None for the special tokens. For example, `[CLS] a [SEP]` gives `[None, 0, None]`.
    text_positions = [index for index, sequence in enumerate(sample.sequence_ids) if sequence is not None]
    if not text_positions:  # No token is marked as text, so assume that the text is the first token.
        return [], sample.ids[1:]
    return sample.ids[: text_positions[0]], sample.ids[text_positions[-1] + 1 :]
