"""Turn the templates of a `ToolSyntax` into regular expressions, and into literals for a grammar.

A template consists of atoms: a placeholder such as `$name`, `$(` or `$)` around an optional part, a line break for
optional whitespace, or a literal character.
"""

import re
from collections.abc import Iterable, Mapping
from enum import Enum
from functools import cache

from exo_cli.engine.core.models.tool_syntax import INDEX, KEY, NAME, POSITION, TYPE
from exo_cli.engine.inference.text.structured_output import GAP

OPTIONAL_SPACE = "\n"
NAME_PATTERN = r"[\w.:/-]{1,256}"
_ATOM = re.compile(r"\$(?:name|key|type|index|position|[()])|.", re.DOTALL)
_PATTERNS = {
    NAME: f"{NAME_PATTERN}?",
    KEY: r"""[^\s<>"'(){}][^<>"\n]{0,255}?""",
    TYPE: r"\w*",
    INDEX: r"[\w-]{0,64}",
    POSITION: r"\d*",
    OPTIONAL_SPACE: r"\s*+",
}
_OPTIONAL_BRACKETS = {"$(": "(?:", "$)": ")?"}


def _select_patterns(template: str) -> dict[str, str]:
    """Return the regex of each atom that is not matched literally. Models vary the quotes of XML attributes."""
    is_xml = template.lstrip().startswith("<")
    return _PATTERNS | {'"': "[\"']?"} if is_xml else _PATTERNS


def to_regex(template: str, names: Iterable[str] = ()) -> str:
    """Translate a template to a regex, with a named group for each of `$name`, `$key` and `$type`.

    For example, the regex for `<function=$name>` matches `<function=f>` and captures `f` as `name`. `$name` matches any
    ordinary tool name. It also matches each tool name in `names`, even one with other characters, such as a space.
    """
    names_with_other_characters = [re.escape(name) for name in names if not re.fullmatch(NAME_PATTERN, name)]
    patterns = dict(_select_patterns(template))  # The regex of each atom that is not a literal character.
    patterns[NAME] = "|".join([*names_with_other_characters, patterns[NAME]])
    pieces = []
    for atom in _ATOM.findall(template):
        if atom in (NAME, KEY, TYPE):
            group_name = atom.removeprefix("$")
            pieces.append(f"(?P<{group_name}>{patterns[atom]})")
        elif atom in _OPTIONAL_BRACKETS:  # `$(...$)` becomes `(?:...)?`.
            pieces.append(_OPTIONAL_BRACKETS[atom])
        else:
            pieces.append(patterns.get(atom) or re.escape(atom))
    return "".join(pieces)


def to_literal(template: str, values: Mapping[str, str]) -> str:
    """Fill in a template, including its optional parts, with `GAP` for optional whitespace."""
    replacements = {"$(": "", "$)": "", "\n": GAP, **values}
    return "".join(replacements.get(atom, atom) for atom in _ATOM.findall(template))


def strip_optional(template: str) -> str:
    """Return a template without its optional parts and trailing whitespace."""
    return re.sub(r"\$\(.*?\$\)", "", template, flags=re.DOTALL).rstrip()


class Partial(Enum):
    """The text ends where it could still become a match."""

    MATCH = 0


class PrefixMatcher:
    """Matches the start of a growing text with any of several templates."""

    def __init__(self, templates: Iterable[str]) -> None:
        self._patterns = list(map(_compile, templates))

    def match(self, text: str, position: int = 0) -> re.Match[str] | Partial | None:
        """Return the match at `position`, `Partial.MATCH` if more text could complete one, or else None."""
        for complete, _ in self._patterns:
            if match := complete.match(text, position):
                return match
        return Partial.MATCH if any(partial.fullmatch(text, position) for _, partial in self._patterns) else None


@cache
def _compile(template: str) -> tuple[re.Pattern[str], re.Pattern[str]]:
    """Return two patterns: one for the whole template, and one that also matches any prefix of its atoms."""
    patterns = _select_patterns(template)
    prefix_regex = ""
    for atom in _ATOM.findall(template):
        if atom in _OPTIONAL_BRACKETS:
            prefix_regex += _OPTIONAL_BRACKETS[atom]
        else:
            atom_regex = patterns.get(atom) or re.escape(atom)
            prefix_regex += rf"(?:{atom_regex}|\Z)"  # The text may end before any atom.
    return re.compile(to_regex(template)), re.compile(prefix_regex)
