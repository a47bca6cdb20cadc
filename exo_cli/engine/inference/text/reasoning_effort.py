"""Find a chat template's reasoning levels, and choose the one that serves a request.

Templates do not declare their levels. Given a level that they lack, some raise an error, some print it into the
prompt, and some silently use their slowest. So the levels are found by rendering a question with each of them.
"""

import re
from collections import defaultdict
from collections.abc import Callable

LEVELS = ("none", "minimal", "low", "medium", "high", "xhigh", "max", "ultra")
"""The levels that clients send, from fastest to slowest."""
_COMMON_LEVELS = ("none", "low", "medium", "high")
_UNKNOWN_LEVEL = "exoprobe"

RenderProbe = Callable[[str | None], str | None]
"""Renders a question with reasoning on, at a level or with none set. Returns None if the template rejects that."""


class ReasoningLevels:
    """The `levels` of a template, fastest first, and the `default` for a request that names none, if that is known."""

    def __init__(self, render: RenderProbe, source: str, preferred: str | None, *, has_switch: bool) -> None:
        """Probe the template with the text `source`. `preferred` replaces its own default.

        `has_switch` says whether turning reasoning off changes its prompt.
        """
        self._render = render
        self._unset_prompt = render(None)
        self._unknown_prompt = render(_UNKNOWN_LEVEL)
        candidates = list(LEVELS)
        if _UNKNOWN_LEVEL in (self._unknown_prompt or "").lower():  # It prints any level, as that of gpt-oss does.
            candidates = [level for level in LEVELS if level in _COMMON_LEVELS or _is_quoted(level, source)]
        levels_by_prompt = _group_by_prompt(candidates, render, source)
        found = {level for levels in levels_by_prompt.values() for level in levels}
        self.levels = tuple(level for level in LEVELS if level in found) if len(levels_by_prompt) > 1 else ()

        self._preferred = self._find_nearest(preferred) if self.levels and preferred else None
        self.default = self._preferred
        own_defaults = levels_by_prompt.get(self._unset_prompt or "", [])
        if self.levels and not preferred and len(own_defaults) == 1:
            self.default = own_defaults[0]
        self._always_reasons = not has_switch and bool(own_defaults) and "none" not in self.levels

    def choose(self, requested: str | None, think: bool | None = None) -> str | None:
        """Return the level to give the template for a `requested` one, or None to leave it unset."""
        if not self.levels or requested in self.levels:
            return requested
        if think is False:  # In some templates, any other level would turn reasoning back on.
            return self.levels[0] if self._always_reasons else None
        if requested is None:
            return self._preferred
        if requested.lower() in LEVELS:
            return self._find_nearest(requested.lower())
        # A template may have names or numbers of its own.
        is_understood = self._render(requested) not in {None, self._unset_prompt, self._unknown_prompt}
        return requested if is_understood else self._preferred

    def explain(self, requested: str | None) -> str | None:
        """Return a warning if a `requested` level is replaced."""
        chosen = self.choose(requested)
        if requested is None or chosen in {requested, requested.lower()}:
            return None
        used = chosen or self.default or "its default"
        return f"the model has no reasoning effort {requested!a}, so it used {used}; it has {', '.join(self.levels)}"

    def _find_nearest(self, requested: str) -> str:
        """Return the nearest level, and the faster of two that are equally near. Only "none" maps to "none"."""
        levels = [level for level in self.levels if level != "none" or requested == "none"]
        return min(levels, key=lambda level: abs(LEVELS.index(level) - LEVELS.index(requested)))


def _group_by_prompt(candidates: list[str], render: RenderProbe, source: str) -> dict[str, list[str]]:
    """Group the accepted levels by the prompt that they give. Drop those that merely fall back to another."""
    groups = defaultdict[str, list[str]](list)
    for level in candidates:
        if (prompt := render(level)) is not None:
            groups[prompt].append(level)
    for prompt, levels in groups.items():
        words = set(re.findall(r"[a-z]+", prompt.lower()))
        in_prompt = [level for level in levels if level in words]
        in_source = [level for level in levels if _is_quoted(level, source)]
        groups[prompt] = in_prompt or in_source or levels
    return dict(groups)


def _is_quoted(level: str, source: str) -> bool:
    return f"'{level}'" in source or f'"{level}"' in source
