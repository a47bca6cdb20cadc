"""Build chat request parameters from `exo chat` options, attached files and stdin."""

import json
from codecs import getincrementaldecoder
from collections.abc import Mapping, Sequence
from mimetypes import guess_type
from typing import Any, cast

from exo_cli.api import AnswerFormat, BadDataError, Host, UsageError
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.lib.units import format_bytes, parse_logit_bias
from exo_cli.engine.system.files import quote_path
from exo_cli.input_files import load_json, read_input_bytes

MAX_PROMPT_BYTES = 4 << 20
"""About a million tokens, more than any model accepts. The node enforces the actual context length."""
PROMPT_TOO_LONG = f"prompt exceeds the size limit ({format_bytes(MAX_PROMPT_BYTES)})"
_MAX_UTF8_CHAR_BYTES = 4


def read_attachments(host: Host, files: Sequence[str]) -> list[str]:
    """Read each text file (`-` for stdin) and prefix its content with its name.

    Raises:
        NotFoundError: a file does not exist.
        BadDataError: a file is unreadable or is not text.
        UsageError: the files together exceed `MAX_PROMPT_BYTES`.
    """
    texts, remaining_bytes = list[str](), MAX_PROMPT_BYTES
    for file in files:
        text = _read_required_stdin(host) if file == "-" else _read_text_file(file, remaining_bytes)
        remaining_bytes -= len(text.encode())
        if remaining_bytes < 0:
            raise UsageError(
                f"--file: {file}: {PROMPT_TOO_LONG}",
                f"head -c 10000 {quote_path(file)} | exo chat --file -",
            )
        texts.append(f"File {'stdin' if file == '-' else file}:\n{text}")
    return texts


def read_stdin_text(host: Host, *, beside_argument: bool) -> str | None:
    """Return the text on stdin, or None if stdin is not redirected. Raise BadDataError if it is not UTF-8 text."""
    data = host.console.read_stdin(MAX_PROMPT_BYTES + _MAX_UTF8_CHAR_BYTES, beside_argument=beside_argument)
    if data is None:
        return None
    if (text := _decode_text(data, MAX_PROMPT_BYTES)) is None:
        raise BadDataError("stdin is not UTF-8 text", "file -")
    return text


def _read_required_stdin(host: Host) -> str:
    if (text := read_stdin_text(host, beside_argument=False)) is None:
        raise UsageError("--file -: no input on stdin", "echo hello | exo chat --file -")
    return text


def _read_text_file(file: str, max_bytes: int) -> str:
    data = read_input_bytes(file, "--file", max_bytes + _MAX_UTF8_CHAR_BYTES)
    if (text := _decode_text(data, max_bytes)) is None:
        problem = "an image; only text is supported" if _is_image(file) else "not UTF-8 text"
        raise BadDataError(f"--file: {file} is {problem}", f"file {quote_path(file)}")
    return text


def _decode_text(data: bytes, max_bytes: int) -> str | None:
    """Decode UTF-8 text, or return None for binary data.

    Data longer than `max_bytes` may end mid-character. That character is dropped; the rest still exceeds the limit.
    """
    try:
        text = getincrementaldecoder("utf-8-sig")().decode(data, final=len(data) <= max_bytes)
    except UnicodeDecodeError:
        return None
    return None if "\0" in text else text


def _is_image(file: str) -> bool:
    return (guess_type(file)[0] or "").startswith("image/")


_TOOLS_HINT = """echo '[{"name": "weather", "parameters": {"type": "object"}}]' > tools.json"""
_TOOL_FIELDS = ("name", "description", "parameters")


def load_tools(file: str) -> list[Message]:
    """Load one tool definition or a list of them, each with or without OpenAI's `function` wrapper.

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable or is not a set of tool definitions.
    """
    document = load_json(file, "--tools", _TOOLS_HINT)
    tools = [
        _unwrap_tool(entry) for entry in (cast("list[object]", document) if isinstance(document, list) else [document])
    ]
    if not tools or not all(isinstance(tool.get("name"), str) for tool in tools):
        raise BadDataError(f"--tools: {file} does not contain valid tool definitions", _TOOLS_HINT)
    return [
        {name: tool[name] for name in _TOOL_FIELDS if tool.get(name) is not None}
        | ({"strict": True} if tool.get("strict") is True else {})
        for tool in tools
    ]


def _unwrap_tool(entry: object) -> Message:
    match entry:
        case {"function": dict() as function}:
            return cast("Message", function)
        case dict():
            return cast("Message", entry)
        case _:
            return {}


_SAMPLING_OPTIONS = (
    "temperature", "top_p", "top_k", "min_p", "repetition_penalty", "repetition_context", "presence_penalty",
    "frequency_penalty", "max_tokens", "seed",
)  # fmt: skip


def build_sampling_params(options: Mapping[str, Any]) -> Message:
    """Return the sampling parameters that are set in the command's options."""
    return {name: options[name] for name in _SAMPLING_OPTIONS if options[name] is not None}


def build_request_options(options: Mapping[str, Any]) -> Message:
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
        params["tools"] = load_tools(options["tools"])
    if options["logit_bias"]:
        params["logit_bias"] = [_parse_logit_bias_option(bias) for bias in options["logit_bias"]]
    if (file := options["json_schema"]) is not None:
        schema = load_json(file, "--json-schema", """echo '{"type": "object"}' > schema.json""")
        params["json_schema"] = json.dumps(schema, ensure_ascii=False)
    if (count := options["top_logprobs"]) is not None:
        if options["output"] == AnswerFormat.TEXT:
            raise UsageError("--top-logprobs requires -o json or -o jsonl", "exo chat --top-logprobs 3 -o json")
        params["top_logprobs"] = count
    return params


def _parse_logit_bias_option(text: str) -> tuple[int, float]:
    if (bias := parse_logit_bias(text)) is None:
        raise UsageError(f"--logit-bias: expected TOKEN=B, got {text!a}", "exo chat --logit-bias 198=-100")
    return bias
