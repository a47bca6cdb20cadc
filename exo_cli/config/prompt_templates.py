"""Prompt templates, in which `{NAME}` or `{{NAME}}` stands for a column or key."""

import json
import re
import unicodedata
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject


class BoundTemplate(NamedTuple):
    """A template whose placeholders have been matched to columns.

    Attributes:
        texts: The literal text before each of `columns`, and after the last.
        missing: The placeholders that match no column, or several.
        doubtful: Literal text in braces that may be a misspelled placeholder, such as `{Q1: Coment}`.
    """

    texts: list[str]
    columns: list[str]
    missing: list[str]
    doubtful: list[str]

    @property
    def unmatched(self) -> list[str]:
        """The distinct placeholders that keep the template from being filled."""
        if self.columns or self.missing:
            return list(dict.fromkeys(self.missing))
        return list(dict.fromkeys(self.doubtful)) or ["any {NAME} of the template"]

    def render(self, fields: JsonObject) -> str | None:
        """Return the prompt, or None if all its fields are blank."""
        values = [format_value(fields.get(name)) for name in self.columns]
        if not "".join(values).strip():
            return None
        return "".join(text + value for text, value in zip(self.texts, [*values, ""], strict=True))


@lru_cache(maxsize=16)
def bind_template(template: str, columns: tuple[str, ...]) -> BoundTemplate:
    """Match each placeholder to the column of that name, else to the one that differs only in case or spacing."""
    names_with_braces = sorted((name for name in columns if "{" in name or "}" in name), key=len, reverse=True)
    alternatives = [r"\\\{", *(rf"\{{({re.escape(name)})\}}" for name in names_with_braces)]
    alternatives += [r"\{\{([^{}]+)\}\}", r"\{([^{}]+)\}"]
    bound = BoundTemplate([""], [], [], [])
    position = 0
    for match in re.finditer("|".join(alternatives), template):
        bound.texts[-1] += template[position : match.start()]
        position = match.end()
        if match.lastindex is None:  # An escaped brace.
            bound.texts[-1] += "{"
            continue
        name = match[match.lastindex]
        matches = [spelling for spelling in (name, name.strip()) if spelling in columns][:1]
        matches = matches or [column for column in columns if _normalize(column) == _normalize(name)]
        if len(matches) == 1:
            bound.columns.append(matches[0])
            bound.texts.append("")
        elif matches or not re.search("[\"':\n]", name):
            bound.missing.append(match[0])
        else:
            bound.texts[-1] += match[0]
            is_json_example = re.match(r"""\s*(["']).*?\1\s*:""", name)
            if not is_json_example:
                bound.doubtful.append(match[0])
    bound.texts[-1] += template[position:]
    return bound


def list_fields(template: str) -> tuple[str, ...]:
    """Return the distinct names in a template's placeholders."""
    bound = bind_template(template, ())
    names = [placeholder.strip("{}") for placeholder in bound.missing or bound.doubtful]
    return tuple({_normalize(name): name for name in names}.values())


def bind_sole_field(template: str, column: str) -> BoundTemplate | None:
    """Match a template's only field to `column`, whatever its name. Return None if it has no field, or several."""
    fields = list_fields(template)
    if len(fields) != 1:
        return None
    bound = bind_template(template, fields)
    return bound._replace(columns=[column] * len(bound.columns))


def fill_template(template: str, text: str) -> str:
    """Return the prompt for a chat's `text`, which fills the only field, or follows a template that has none.

    Several fields take the keys of a JSON object. Raises BadDataError if `text` is none, or lacks a key.
    """
    if bound := bind_sole_field(template, "text"):
        return bound.render({"text": text}) or text
    fields = list_fields(template)
    if not fields:
        return f"{''.join(bind_template(template, ()).texts)}\n\n{text}"
    values: JsonObject = {}
    with suppress(ValueError, RecursionError):
        if isinstance(document := json.loads(text), dict):
            values = add_nested_fields(document, template)
    bound = bind_template(template, tuple(values))
    if bound.unmatched:
        example = json.dumps(dict.fromkeys(fields, "..."), ensure_ascii=False)
        hints = Hint.advice(f"send a JSON object, such as {example}"), Hint.advice("--template '' turns it off")
        raise BadDataError(f"the template has no value for {', '.join(bound.unmatched)}", *hints)
    return bound.render(values) or "".join(bound.texts)


def add_nested_fields(fields: JsonObject, template: str) -> JsonObject:
    """Add the values that a template may name by a path, such as `user.name` or `tags.0`. A key with a dot wins."""
    nested: JsonObject = {}
    for name, value in fields.items():
        if isinstance(value, dict | list) and f"{_normalize(name)}." in _normalize(template):
            children = value.items() if isinstance(value, dict) else enumerate(value)
            nested |= {f"{name}.{key}": child for key, child in children}
    return add_nested_fields(nested, template) | fields if nested else fields


def _normalize(name: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", name).casefold().replace("\u2019", "'").split())


def format_value(value: object) -> str:
    """Return a field's value as text: a string unchanged, nothing for null, and JSON for anything else."""
    if isinstance(value, str):
        return value
    if value is None:
        return ""
    return json.dumps(value, ensure_ascii=False)
