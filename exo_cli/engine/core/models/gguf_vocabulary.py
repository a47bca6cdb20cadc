"""GGUF vocabularies: their named tokens, and the tokenizers that the mlx engine can rebuild."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from exo_cli.engine.core.models.gguf_metadata import UnsupportedGgufError

BYTE_LEVEL, SENTENCEPIECE, CHARACTER_LEVEL = "gpt2", "llama", "gemma4"
"""The last is SentencePiece's BPE with a list of merges in place of scores."""
_REQUIRED_KEYS = {BYTE_LEVEL: "merges", CHARACTER_LEVEL: "merges", SENTENCEPIECE: "scores"}
_TEMPLATE_VARIABLES = {"bos": "bos_token", "eos": "eos_token", "unknown": "unk_token", "padding": "pad_token"}


class PreTokenizer(NamedTuple):
    """The patterns that split text before byte-level BPE, in order, and the defaults that come with them."""

    patterns: tuple[str, ...]
    ignores_merges: bool = False
    """Whether a piece that is in the vocabulary becomes one token, even if no merges lead to it."""
    adds_bos: bool = False


_CONTRACTION = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_WORD_START = r"[^\r\n\p{L}\p{N}]?"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"
_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"


def _gpt4_pattern(digits: str, letters: str = r"\p{L}") -> tuple[str]:
    return (rf"{_CONTRACTION}|{_WORD_START}[{letters}]+|{digits}| ?[^\s{letters}\p{{N}}]+[\r\n]*|{_SPACES}",)


def _cased_words_pattern(suffix: str, condition: str = "") -> str:
    upper = rf"[\p{{Lu}}\p{{Lt}}\p{{Lm}}\p{{Lo}}\p{{M}}{condition}]"
    lower = rf"[\p{{Ll}}\p{{Lm}}\p{{Lo}}\p{{M}}{condition}]"
    return f"{_WORD_START}{upper}*{lower}+{suffix}|{_WORD_START}{upper}+{lower}*{suffix}"


def _o200k_pattern(digits: str, suffix: str = "") -> tuple[str]:
    return (rf"{_cased_words_pattern(suffix)}|{digits}| ?[^\s\p{{L}}\p{{N}}]+[\r\n/]*|{_SPACES}",)


_DIGIT, _THREE_DIGITS = r"\p{N}", r"\p{N}{1,3}"
_DEEPSEEK_CJK = r"[\u4e00-\u9fa5\u0800-\u4e00\uac00-\ud7ff]+"
_DEEPSEEK_CASED_LETTER = (
    r"[\p{Lu}\p{Ll}\p{Lt}&&[^\u0560-\u0588\u10c7-\u10ff\u1c80-\u1c8a\u2d00-\u2d2d\ua790-\ua7fa\uab30-\uab68"
    r"\x{10570}-\x{105bc}\x{16e40}-\x{1dfff}]]"
)
_DEEPSEEK_V2 = (
    r"[\r\n]",
    rf"\s?{_DEEPSEEK_CASED_LETTER}+",
    r"\s?[!-/:-~\uff01-\uff0f\uff1a-\uff5e\u2018-\u201f\u3000-\u3002]+",
    r"\s+$",
    _DEEPSEEK_CJK,
    r"\p{N}+",
)
_DEEPSEEK_V3 = (
    _THREE_DIGITS,
    r"[\u4e00-\u9fa5\u3040-\u30ff]+",
    r"[!-/:-@\[-`{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|" + _SPACES,
)
_KIMI_WORDS = _cased_words_pattern(f"{_CONTRACTION}?", r"&&[^\p{Han}]")
_KIMI_K2 = (rf"\p{{Han}}+|{_KIMI_WORDS}|{_THREE_DIGITS}| ?[^\s\p{{L}}\p{{N}}]+[\r\n]*|{_SPACES}",)
_THOUSANDS = r"\p{N}{1,3}(?=(?:\p{N}{3})*(?!\p{N}))"
_AFMOE_ASIAN = (
    r"[\u0e40-\u0eff\u1000-\u109f\u1100-\u11ff\u1780-\u17ff\u2f00-\u2fdf\u3040-\u30ff\u3400-\u4dbf\u4e00-\u9fff"
    r"\ua9e0-\ua9ff\uaa60-\uaa7f\uac00-\ud7af\uf900-\ufaff\uff65-\uff9f]+"
)
_EXAONE_MOE = (
    rf"{_CONTRACTION}|{_WORD_START}\p{{L}}\p{{M}}*(?: ?\p{{L}}\p{{M}}*)*|"
    rf"{_DIGIT}| ?[^\s\p{{L}}\p{{N}}]+[\r\n/]?|{_SPACES}",
)
PRE_TOKENIZERS = {
    "afmoe": PreTokenizer((_THOUSANDS, _AFMOE_ASIAN, _DEEPSEEK_V3[-1])),
    "deepseek-coder": PreTokenizer((r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", _DEEPSEEK_CJK, _DIGIT)),
    "deepseek-llm": PreTokenizer(_DEEPSEEK_V2),
    "exaone-moe": PreTokenizer(_EXAONE_MOE),
    "falcon": PreTokenizer((r"[\p{P}$+<=>^~|`]+", _GPT2, "[0-9]{3}")),
    "seed-coder": PreTokenizer((rf"{_CONTRACTION}|{_WORD_START}\p{{L}}+|{_DIGIT}| ?[^\s\p{{L}}\p{{N}}]+|{_SPACES}",)),
    "glm4": PreTokenizer(_gpt4_pattern(_THREE_DIGITS), ignores_merges=True),
    "kimi-k2": PreTokenizer(_KIMI_K2),
    "laguna": PreTokenizer((r"\n+", *_gpt4_pattern(_DIGIT))),
    "qwen35": PreTokenizer(_gpt4_pattern(_DIGIT, r"\p{L}\p{M}")),
    "qwen4": PreTokenizer(_gpt4_pattern(_DIGIT, r"\p{L}\p{M}"), ignores_merges=True),
    **dict.fromkeys(("deepseek-v3", "hunyuan-dense"), PreTokenizer(_DEEPSEEK_V3)),
    **dict.fromkeys(("exaone4", "gpt-2", "olmo", "phi-2"), PreTokenizer((_GPT2,))),
    **dict.fromkeys(("command-r", "exaone", "mellum2", "refact", "smollm", "starcoder"), PreTokenizer((_DIGIT, _GPT2))),
    **dict.fromkeys(
        ("gpt-4o", "llama4", "minimax-m2"), PreTokenizer(_o200k_pattern(_THREE_DIGITS, f"{_CONTRACTION}?"))
    ),
    **dict.fromkeys(
        ("falcon-h1", "falcon3", "lfm2", "llama-bpe", "llama-v3", "llama3"),
        PreTokenizer(_gpt4_pattern(_THREE_DIGITS), ignores_merges=True, adds_bos=True),
    ),
    **dict.fromkeys(("pixtral", "tekken"), PreTokenizer(_o200k_pattern(_DIGIT), ignores_merges=True, adds_bos=True)),
    **dict.fromkeys(("chatglm-bpe", "dbrx", "smaug-bpe"), PreTokenizer(_gpt4_pattern(_THREE_DIGITS))),
    **dict.fromkeys(
        ("deepseek-r1-qwen", "hunyuan", "qwen2", "solar-open", "stablelm2"), PreTokenizer(_gpt4_pattern(_DIGIT))
    ),
}


def get_pre_tokenizer(metadata: Mapping[str, object]) -> PreTokenizer:
    """Return the pre-tokenizer of a byte-level vocabulary. Raises UnsupportedGgufError."""
    name = str(metadata.get("tokenizer.ggml.pre") or "gpt-2")
    if name not in PRE_TOKENIZERS:
        raise UnsupportedGgufError(f"pre-tokenizer {name!a:.80}")
    return PRE_TOKENIZERS[name]


def absorbs_whitespace(metadata: Mapping[str, object], token: str) -> bool:
    """Return whether a special token takes the whitespace after it. GGUF omits that, so llama.cpp goes by the name."""
    name = str(metadata.get("general.name")).lower()
    return ("phi-3" in name or "phi3" in name) and token not in ("<unk>", "<s>", "<|endoftext|>")


def read_token_ids(metadata: Mapping[str, object], names: Iterable[str], vocab_size: int) -> dict[str, int]:
    """Return the valid IDs that the header gives for tokens such as `bos` and `eot`."""
    ids = {name: metadata.get(f"tokenizer.ggml.{name}_token_id") for name in names}
    return {
        name: token_id for name, token_id in ids.items() if isinstance(token_id, int) and 0 <= token_id < vocab_size
    }


def read_template_tokens(metadata: Mapping[str, object], tokens: Sequence[str]) -> dict[str, object]:
    """Return the special tokens by their names in a chat template, such as `bos_token`."""
    ids = read_token_ids(metadata, _TEMPLATE_VARIABLES, len(tokens))
    return {_TEMPLATE_VARIABLES[name]: tokens[token_id] for name, token_id in ids.items()}


def check_vocabulary(metadata: Mapping[str, object]) -> int:
    """Check that the tokenizer can be rebuilt, and return its number of tokens. Raises UnsupportedGgufError."""
    tokenizer_kind = str(metadata.get("tokenizer.ggml.model"))
    if tokenizer_kind not in _REQUIRED_KEYS:
        raise UnsupportedGgufError(f"tokenizer {tokenizer_kind!a:.80}")
    if tokenizer_kind == BYTE_LEVEL:
        get_pre_tokenizer(metadata)  # Raises if it is unsupported.
    n_tokens = _count_entries(metadata, "tokens")
    n_merges_or_scores = _count_entries(metadata, _REQUIRED_KEYS[tokenizer_kind])
    if tokenizer_kind == SENTENCEPIECE and n_merges_or_scores != n_tokens:
        raise UnsupportedGgufError("vocabulary without a score for each token")
    for name in ("eos", "bos", "eot", "eom", "unknown"):
        key = f"tokenizer.ggml.{name}_token_id"
        if name != "eos" and key not in metadata:  # Only the EOS token is required.
            continue
        token_id = metadata.get(key)
        if not isinstance(token_id, int) or not 0 <= token_id < n_tokens:
            raise UnsupportedGgufError(f"header without a valid {key}")
    return n_tokens


def _count_entries(metadata: Mapping[str, object], name: str) -> int:
    """Return the length of a tokenizer array, which the header parser has summarized as (length, maximum)."""
    key = f"tokenizer.ggml.{name}"
    summary = metadata.get(key)
    if not isinstance(summary, tuple):
        raise UnsupportedGgufError(f"header without {key}")
    return int(summary[0])
