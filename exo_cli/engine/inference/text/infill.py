"""Fill-in-the-middle prompt formats (Bavarian et al., 2022), detected from a model's special tokens."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class InfillFormat:
    """The tokens that open each part of the prompt. `stops` end the middle, in addition to EOS."""

    prefix: str
    suffix: str
    middle: str
    stops: tuple[str, ...] = ()
    suffix_first: bool = False

    def render(self, prefix: str, suffix: str) -> str:
        """Return the prompt for the text between `prefix` and `suffix`."""
        before = self.prefix + prefix
        after = self.suffix + suffix
        return (after + before if self.suffix_first else before + after) + self.middle


_FORMATS = (
    InfillFormat(  # Qwen, CodeGemma
        "<|fim_prefix|>",
        "<|fim_suffix|>",
        "<|fim_middle|>",
        ("<|endoftext|>", "<|fim_pad|>", "<|file_sep|>", "<|repo_name|>", "<|file_separator|>"),
    ),
    InfillFormat("<fim_prefix>", "<fim_suffix>", "<fim_middle>", ("<|endoftext|>", "<file_sep>")),  # StarCoder
    InfillFormat("<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"),  # GLM
    InfillFormat(  # DeepSeek
        "<\uff5cfim\u2581begin\uff5c>", "<\uff5cfim\u2581hole\uff5c>", "<\uff5cfim\u2581end\uff5c>"
    ),
    InfillFormat("[PREFIX]", "[SUFFIX]", "", suffix_first=True),  # Codestral
)


def detect_infill_format(has_token: Callable[[str], bool]) -> InfillFormat | None:
    """Return the format whose tokens are in the vocabulary, if any."""
    return next((format_ for format_ in _FORMATS if has_token(format_.prefix) and has_token(format_.suffix)), None)
