"""Build chat request parameters from `exo chat` options, attached files and stdin."""

import json
from codecs import getincrementaldecoder
from collections.abc import Mapping, Sequence
from mimetypes import guess_type
from typing import Any, cast

from exo_cli.api import AnswerFormat, BadDataError, Host, UsageError
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.lib.units import bias_of, bytes_said
from exo_cli.engine.system.files import shown
from exo_cli.input_files import bytes_in, document_in

MOST_BYTES = 4 << 20
"""About a million tokens, more than any model accepts. The node enforces the actual context length."""
TOO_LONG = f"prompt exceeds the size limit ({bytes_said(MOST_BYTES)})"
_CHARACTER_BYTES = 4


def texts_of(host: Host, files: Sequence[str]) -> list[str]:
    """Read each text file (`-` for stdin) and prefix its content with its name.

    Raises:
        NotFoundError: a file does not exist.
        BadDataError: a file is unreadable or is not text.
        UsageError: the files together exceed `MAX_PROMPT_BYTES`.
    """
    texts, remaining_bytes = list[str](), MOST_BYTES
    for file in files:
        text = _typed(host) if file == "-" else _text(file, remaining_bytes)
        remaining_bytes -= len(text.encode())
        if remaining_bytes < 0:
            raise UsageError(
                f"--file: {file}: {TOO_LONG}",
                f"head -c 10000 {shown(file)} | exo chat --file -",
            )
        texts.append(f"File {'stdin' if file == '-' else file}:\n{text}")
    return texts


def piped(host: Host, *, beside_argument: bool) -> str | None:
    """Return the text on stdin, or None if stdin is not redirected. Raise BadDataError if it is not UTF-8 text."""
    data = host.console.piped(MOST_BYTES + _CHARACTER_BYTES, beside_argument=beside_argument)
    if data is None:
        return None
    if (text := _decoded(data, MOST_BYTES)) is None:
        raise BadDataError("stdin is not UTF-8 text", "file -")
    return text


def _typed(host: Host) -> str:
    if (text := piped(host, beside_argument=False)) is None:
        raise UsageError("--file -: no input on stdin", "echo hello | exo chat --file -")
    return text


def _text(file: str, most_bytes: int) -> str:
    data = bytes_in(file, "--file", most_bytes + _CHARACTER_BYTES)
    if (text := _decoded(data, most_bytes)) is None:
        problem = "an image; only text is supported" if _is_image(file) else "not UTF-8 text"
        raise BadDataError(f"--file: {file} is {problem}", f"file {shown(file)}")
    return text


def _decoded(found: bytes, most_bytes: int) -> str | None:
    """Decode UTF-8 text, or return None for binary data.

    Data longer than `max_bytes` may end mid-character. That character is dropped; the rest still exceeds the limit.
    """
    try:
        text = getincrementaldecoder("utf-8-sig")().decode(found, final=len(found) <= most_bytes)
    except UnicodeDecodeError:
        return None
    return None if "\0" in text else text


def _is_image(file: str) -> bool:
    return (guess_type(file)[0] or "").startswith("image/")


_WRITE_ONE = """echo '[{"name": "weather", "parameters": {"type": "object"}}]' > tools.json"""
_FIELDS = ("name", "description", "parameters")


def tools_in(file: str) -> list[Message]:
    """Load one tool definition or a list of them, each with or without OpenAI's `function` wrapper.

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable or is not a set of tool definitions.
    """
    document = document_in(file, "--tools", _WRITE_ONE)
    tools = [
        _unwrapped(entry) for entry in (cast("list[object]", document) if isinstance(document, list) else [document])
    ]
    if not tools or not all(isinstance(tool.get("name"), str) for tool in tools):
        raise BadDataError(f"--tools: {file} does not contain valid tool definitions", _WRITE_ONE)
    return [{name: tool[name] for name in _FIELDS if tool.get(name) is not None} for tool in tools]


def _unwrapped(entry: object) -> Message:
    match entry:
        case {"function": dict() as function}:
            return cast("Message", function)
        case dict():
            return cast("Message", entry)
        case _:
            return {}


_SAMPLING = (
    "temperature", "top_p", "top_k", "min_p", "repetition_penalty", "repetition_context", "presence_penalty",
    "frequency_penalty", "max_tokens", "seed",
)  # fmt: skip


def sampling_in(options: Mapping[str, Any]) -> Message:
    """Return the sampling parameters that are set in the command's options."""
    return {name: options[name] for name in _SAMPLING if options[name] is not None}


def wishes_in(options: Mapping[str, Any]) -> Message:
    """Build the remaining per-request parameters: reasoning, tools, logit bias, JSON schema and logprobs.

    Raises:
        ExoError: an option is invalid or its file cannot be read.
    """
    params: Message = {}
    if "" in (options["stop"] or ()):
        raise UsageError("--stop: stop sequence must not be empty", 'exo chat --stop "###"')
    if options["think"] is not None:
        params["think"] = options["think"]
    if options["tools"] is not None:
        params["tools"] = tools_in(options["tools"])
    if options["logit_bias"]:
        params["logit_bias"] = [_bias(bias) for bias in options["logit_bias"]]
    if (file := options["json_schema"]) is not None:
        schema = document_in(file, "--json-schema", """echo '{"type": "object"}' > schema.json""")
        params["json_schema"] = json.dumps(schema, ensure_ascii=False)
    if (count := options["top_logprobs"]) is not None:
        if options["output"] == AnswerFormat.TEXT:
            raise UsageError("--top-logprobs requires -o json or -o jsonl", "exo chat --top-logprobs 3 -o json")
        params["top_logprobs"] = count
    return params


def _bias(given: str) -> tuple[int, float]:
    if (bias := bias_of(given)) is None:
        raise UsageError(f"--logit-bias: expected TOKEN=B, got {given!a}", "exo chat --logit-bias 198=-100")
    return bias
