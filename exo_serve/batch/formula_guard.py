"""The apostrophe that keeps a spreadsheet from evaluating a CSV cell as a formula."""

import re

_FORMULA = re.compile(r"\s*[-+=@]|[\t\r]")
_NUMBER_OR_HANDLE = re.compile(r"@\w+|[-+]+| *[-+] ?[$€£¥]? ?[.,]?\d[\d.,' \xa0\u202f]*([eE][-+]?\d+)?[%$€£¥]?")


def add_guard(text: str) -> str:
    """Guard a formula. Text that looks guarded gets another apostrophe, so that `remove_guard` is exact."""
    bare = text.lstrip("'")
    return f"'{text}" if _FORMULA.match(bare) and not _NUMBER_OR_HANDLE.fullmatch(bare) else text


def remove_guard(text: str) -> str:
    """Undo `add_guard`."""
    return text[1:] if text.startswith("'") and add_guard(text[1:]) == text else text
