"""Read and write Ollama's Modelfile, as the parameters of the `add_preset` RPC.

A preset is a named model with default settings. A "key" is the name that exo uses for one of those settings.

The format has no escapes. Text that its quotes cannot hold is written as `json:"..."`, which only exo reads.
"""

import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import chdir, contextmanager
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from exo_cli.engine.core.errors import BadDataError, ExoError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import DRAFT_KEYWORDS
from exo_cli.engine.store.parameters import (
    KEYS,
    OLLAMA_NAMES,
    PARAMETERS,
    TASK_KEYS,
    WHOLE_CONTEXT,
    Parameters,
    find_parameter,
    parse_value,
)
from exo_cli.engine.system.filesystem.files import editor_command, quote_path

_IGNORED_INSTRUCTIONS = ("LICENSE", "REQUIRES", "RENDERER", "PARSER")
_INSTRUCTIONS = ("FROM", "ADAPTER", "DRAFT", "SYSTEM", "TEMPLATE", "PARAMETER", "MESSAGE", *_IGNORED_INSTRUCTIONS)

# An instruction up to its value: PARAMETER and a name, MESSAGE and a role, or any other keyword.
_HEAD = re.compile(r"(?i:PARAMETER|MESSAGE)[^\S\n]+\S+[^\S\n]*|\S+[^\S\n]*")
_BLANKS_AND_COMMENTS = re.compile(r"(?:\s|#.*)*+")
_TRIPLE_QUOTED = re.compile(r'"""((?s:.*?))"""[^\S\n]*+(?:#.*)?$', re.MULTILINE)
# A forgotten closing quote must not swallow the instructions that follow it.
_QUOTE_END = re.compile(rf'(?P<quote>")[^\S\n]*+$|\n(?:{"|".join(_INSTRUCTIONS)}) ', re.MULTILINE)
_REST_OF_LINE = re.compile(r".*")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_JSON_PREFIX = 'json:"'


# Reading


@dataclass(slots=True)
class Modelfile(Parameters):
    """The `add_preset` parameters that a file sets, and the line of each."""

    file: str
    lines: dict[str, int] = field(default_factory=dict[str, int])

    def locate(self, line: int) -> str:
        return f"{'<stdin>' if self.file == '-' else self.file}:{line}"

    def build_error(self, line: int, problem: str) -> BadDataError:
        hint = "exo create --help" if self.file == "-" else f"{editor_command()} +{line} {quote_path(self.file)}"
        return BadDataError(f"{self.locate(line)}: {problem}", hint, details={"path": self.file, "line": line})

    @contextmanager
    def locate_errors(self, sent_params: JsonObject) -> Iterator[None]:
        """Add `FILE:LINE` and an editor hint to an error that the node raises about one of the file's parameters.

        The error is unchanged if a command-line option replaced the file's value in `sent_params`.
        """
        try:
            yield
        except ExoError as error:
            key = str(error.details.get("field"))
            if key not in self.lines or sent_params.get(key) != self.params[key]:
                raise
            # Start the message with the parameter's Modelfile name instead of exo's flag or key.
            problem = re.sub(rf"^(?:--[a-z-]+|{key}):", f"{OLLAMA_NAMES.get(key, key)}:", error.message)
            located_error = self.build_error(self.lines[key], problem)
            error.message = located_error.message
            error.details = error.details | located_error.details
            specific_hints = [hint for hint in error.hints if not hint.endswith("--help")]
            error.hints = (*specific_hints, *located_error.hints)
            raise


def parse_modelfile(text: str, file: str, warn: Callable[[str], None], normalize: Callable[[str], str]) -> Modelfile:
    """Parse the Modelfile `text` read from `file`, and warn of each instruction that exo does not support.

    `normalize` converts a model's name or path. It runs in the file's directory, to which paths are relative.

    Raises:
        BadDataError: the text is not a valid Modelfile.
    """
    from exo_cli.engine.store.gguf_projector import find_projector, is_projector

    modelfile = Modelfile(file)
    projectors_by_line = dict[int, Path]()
    # For `PARAMETER num_ctx 4096`, `instruction` is "PARAMETER", `name` is "num_ctx" and `key` is "context_tokens".
    # For MESSAGE, `name` is the role. For any other instruction, such as FROM, `name` is empty.
    for line, instruction, name, value_text in _scan_instructions(text, modelfile):
        key = find_parameter(name) if instruction == "PARAMETER" else instruction.lower()
        label_in_messages = name or instruction
        try:
            if key is None or instruction in _IGNORED_INSTRUCTIONS:
                warn(f"warning: {modelfile.locate(line)}: {_describe_ignored(label_in_messages)}")
            elif _names_model(key, value_text):
                model = _resolve_model(value_text, file, normalize)
                if key == "from" and is_projector(Path(model)):  # Ollama exports it as a second FROM.
                    projectors_by_line[line] = Path(model)
                else:
                    modelfile.set(key, model, is_implied=False)
                    modelfile.lines[key] = line
            else:
                affected_key, value = parse_value(key, name, value_text)
                is_implied = affected_key != key  # For example, `top_p 0` implies a temperature of 0.
                modelfile.set(affected_key, value, is_implied=is_implied)
                modelfile.lines[affected_key] = line
        except ValueError as error:
            raise modelfile.build_error(line, f"{label_in_messages[:40]}: {error}") from None
    if "from" not in modelfile.params:
        raise modelfile.build_error(1, "expected a FROM instruction, which names the model")
    for line, projector in projectors_by_line.items():
        if find_projector(Path(modelfile.params["from"])) != projector:
            remedy = "to use it, put it beside the model as mmproj-MODEL_FILE.gguf"
            warn(f"warning: {modelfile.locate(line)}: ignoring this image projector; {remedy}")
    return modelfile


def _names_model(key: str, text: str) -> bool:
    """Return whether `text`, the value of the setting `key`, is the name or path of a model or adapter."""
    is_draft_method = key == "draft" and text in DRAFT_KEYWORDS  # a speculative decoding method, such as `mtp`
    return key in {"from", "adapter", "draft"} and text != "" and not is_draft_method


def _describe_ignored(name: str) -> str:
    similar = get_close_matches(name.lower(), KEYS, 1, 0.8)
    return f"ignoring {name:.40}" + (f"; did you mean {similar[0]}?" if similar else ", which exo does not use")


def _resolve_model(name: str, file: str, normalize: Callable[[str], str]) -> str:
    if "\0" in name:
        raise ValueError("the name has a NUL character")
    with chdir(os.path.abspath(Path(file).parent)):  # noqa: PTH100 - do not resolve symlinks
        return normalize(name)


def _scan_instructions(text: str, modelfile: Modelfile) -> Iterator[tuple[int, str, str, str]]:
    """Yield (line number, instruction, name, value) for each instruction. Raises BadDataError.

    The name is that of a PARAMETER, the role of a MESSAGE, and otherwise empty. `modelfile` only builds the errors.
    """
    start = _match_end(_BLANKS_AND_COMMENTS, text, 0)
    line = 1 + text.count("\n", 0, start)
    while head := _HEAD.match(text, start):
        words_before_value = head[0].split()  # such as ["FROM"] or ["PARAMETER", "num_ctx"]
        instruction = words_before_value[0].upper()
        name = words_before_value[1] if len(words_before_value) > 1 else ""
        if instruction not in _INSTRUCTIONS:
            raise modelfile.build_error(line, f"invalid instruction {head[0].strip()!a:.40}")
        if instruction in {"PARAMETER", "MESSAGE"} and not name:  # The rest of the line is empty.
            raise modelfile.build_error(line, f"{instruction}: the value is missing")
        if instruction == "PARAMETER" and not re.fullmatch(r"[\w-]+", name):
            raise modelfile.build_error(line, f"expected PARAMETER NAME VALUE, got {name!a:.30}")
        try:
            value, value_end = _scan_value(text, head.end())
        except ValueError as error:
            raise modelfile.build_error(line, str(error)) from None
        yield line, instruction, name, value
        next_start = _match_end(_BLANKS_AND_COMMENTS, text, value_end)
        line += text.count("\n", start, next_start)
        start = next_start


def _match_end(pattern: re.Pattern[str], text: str, position: int) -> int:
    return match.end() if (match := pattern.match(text, position)) else position


def _scan_value(text: str, start: int) -> tuple[str, int]:
    """Return the unquoted value that begins at `start`, and the position after it. Raises ValueError.

    A value is a `json:` string, a quoted or triple-quoted string that may span lines, or the rest of the line. As in
    Ollama, a quote closes a string only at the end of a line.
    """
    line_end = _match_end(_REST_OF_LINE, text, start)
    rest_of_line = text[start:line_end].rstrip()
    if rest_of_line.startswith(_JSON_PREFIX):
        try:
            # Encoding rejects the lone surrogates that JSON allows.
            return json.loads(rest_of_line.removeprefix("json:")).encode().decode(), line_end
        except ValueError:
            raise ValueError("invalid JSON string") from None
    if rest_of_line.startswith('"""'):
        if not (match := _TRIPLE_QUOTED.match(text, start)):
            raise ValueError('unterminated """')
        return match[1], match.end()
    if quoted_with_comment := re.fullmatch(r'"([^"]*)"\s+#.*', rest_of_line):
        return quoted_with_comment[1], line_end
    if not rest_of_line.startswith('"'):
        return rest_of_line, line_end
    are_quotes_paired = rest_of_line.count('"') % 2 == 0
    if are_quotes_paired and not rest_of_line.endswith('"'):  # A bare value with a quotation, as in `"Hi" he said`.
        return rest_of_line, line_end
    match = _QUOTE_END.search(text, start + 1)
    if match is None or not match["quote"]:
        raise ValueError('unterminated "')
    return text[start + 1 : match.start()], match.end()


# Writing


def format_modelfile(item: Mapping[str, Any]) -> str:
    """Format an item of the model list as a Modelfile that `parse_modelfile` reads back to the same settings."""
    lines = [f"FROM {_quote(item.get('from') or item['model'])}"]
    if item.get("adapter"):
        lines.append(f"ADAPTER {_quote(item['adapter'])}")
    if item.get("system") is not None:
        lines.append(f"SYSTEM {_quote(item['system'])}")
    lines += [f"PARAMETER {name} {value}" for name, value in _list_parameters(item)]
    lines += [f"MESSAGE {message['role']} {_quote(message['content'])}" for message in item.get("messages") or ()]
    return "".join(f"{line}\n" for line in lines)


def format_parameters(item: Mapping[str, Any]) -> str:
    """Format a preset's parameters in two columns, as a Modelfile names and quotes them."""
    return "".join(f"{name:20}{value}\n" for name, value in _list_parameters(item))


def _list_parameters(item: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each PARAMETER line of a preset, under Ollama's name where it has one."""
    settings = {**item, **(item.get("sampling") or {})}
    for key in PARAMETERS:
        if (value := settings.get(key)) is None:
            continue
        if key == "stop":
            yield from ((key, _quote(text, prefers_bare=False)) for text in value)
        elif key == "logit_bias":
            yield from ((key, f"{token}={_format_number(bias)}") for token, bias in value)
        elif key in ("draft", *TASK_KEYS):
            yield key, _quote(value)
        else:
            is_whole_context = key == "repetition_context" and value == WHOLE_CONTEXT
            value_text = "-1" if is_whole_context else _format_number(value)
            yield OLLAMA_NAMES.get(key, key), value_text


def _format_number(value: float) -> str:
    return repr(value).removesuffix(".0")


def _quote(text: str, *, prefers_bare: bool = True) -> str:
    """Return `text` in the plainest form that `_scan_value` reads back: bare, quoted, triple-quoted or `json:`."""
    if _CONTROL_CHARACTER.search(text):
        return f"json:{json.dumps(text)}"
    is_one_line = "\n" not in text
    is_trimmed = text != "" and text == text.strip()
    looks_quoted = text.startswith(('"', _JSON_PREFIX))
    if prefers_bare and is_one_line and is_trimmed and not looks_quoted:
        return text
    if is_one_line and '"' not in text:
        return f'"{text}"'
    triple_quoted = f'"""{text}"""'
    scanned_text, end = _scan_value(triple_quoted, start=0)  # Triple quotes within the text may end the string early.
    if scanned_text == text and end == len(triple_quoted):
        return triple_quoted
    return f"json:{json.dumps(text)}"
