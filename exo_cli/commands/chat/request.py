"""What the options of `exo chat` ask of each answer, in the words of the node.

Tools that a person offers to a model: a file of them, as programs that speak OpenAI's interface have it.

Text files that are part of a question: each with its name before it, in the order in which they were given.
"""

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
"""Of a question: a million tokens, and no model reads more. What fits into its context, the node says."""
TOO_LONG = f"the question is longer than any model reads ({bytes_said(MOST_BYTES)})"
_CHARACTER_BYTES = 4


def texts_of(host: Host, files: Sequence[str]) -> list[str]:
    """What the files say (`-`: stdin).

    Raises:
        NotFoundError: one is not there.
        BadDataError: one is no text, or cannot be read.
        UsageError: they are too long for any model.
    """
    texts, left = list[str](), MOST_BYTES
    for file in files:
        text = _typed(host) if file == "-" else _text(file, left)
        left -= len(text.encode())
        if left < 0:
            raise UsageError(
                f"--file: with {file} {TOO_LONG}",
                f"head -c 10000 {shown(file)} | exo chat --file -",
            )
        texts.append(f"File {'stdin' if file == '-' else file}:\n{text}")
    return texts


def piped(host: Host, *, beside_argument: bool) -> str | None:
    """What stdin says, where there is something to be read. Raises BadDataError: it is no text."""
    found = host.console.piped(MOST_BYTES + _CHARACTER_BYTES, beside_argument=beside_argument)
    if found is None:
        return None
    if (text := _decoded(found, MOST_BYTES)) is None:
        raise BadDataError("stdin is not UTF-8 text", "file -")
    return text


def _typed(host: Host) -> str:
    if (text := piped(host, beside_argument=False)) is None:
        raise UsageError("--file -: there is nothing on stdin", "echo hello | exo chat --file -")
    return text


def _text(file: str, most_bytes: int) -> str:
    found = bytes_in(file, "--file", most_bytes + _CHARACTER_BYTES)
    if (text := _decoded(found, most_bytes)) is None:
        kind = "an image, and a question takes text alone" if _is_image(file) else "no UTF-8 text"
        raise BadDataError(f"--file: {file} is {kind}", f"file {shown(file)}")
    return text


def _decoded(found: bytes, most_bytes: int) -> str | None:
    """As text, if it is any. Of more than `most_bytes` the last character may be cut off, and still it is more."""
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
    """The tools in a file: one or a list, each with or without OpenAI's wrapping.

    Raises:
        NotFoundError: there is no such file.
        BadDataError: it cannot be read, or holds no tools.
    """
    found = document_in(file, "--tools", _WRITE_ONE)
    tools = [_unwrapped(each) for each in (cast("list[object]", found) if isinstance(found, list) else [found])]
    if not tools or not all(isinstance(tool.get("name"), str) for tool in tools):
        raise BadDataError(f"--tools: {file} holds no tools", _WRITE_ONE)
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
    """How to choose tokens, as far as the options say."""
    return {name: options[name] for name in _SAMPLING if options[name] is not None}


def wishes_in(options: Mapping[str, Any]) -> Message:
    """What else goes with every turn, as far as the options say.

    Raises:
        ExoError: one of them makes no sense, or its file cannot be read.
    """
    wishes: Message = {}
    if "" in (options["stop"] or ()):
        raise UsageError("--stop: an empty text stands everywhere", 'exo chat --stop "###"')
    if options["think"] is not None:
        wishes["think"] = options["think"]
    if options["tools"] is not None:
        wishes["tools"] = tools_in(options["tools"])
    if options["logit_bias"]:
        wishes["logit_bias"] = [_bias(each) for each in options["logit_bias"]]
    if (file := options["json_schema"]) is not None:
        schema = document_in(file, "--json-schema", """echo '{"type": "object"}' > schema.json""")
        wishes["json_schema"] = json.dumps(schema, ensure_ascii=False)
    if (count := options["top_logprobs"]) is not None:
        if options["output"] == AnswerFormat.TEXT:
            raise UsageError("--top-logprobs: text has no room for them", "exo chat --top-logprobs 3 -o json")
        wishes["top_logprobs"] = count
    return wishes


def _bias(given: str) -> tuple[int, float]:
    if (found := bias_of(given)) is None:
        raise UsageError(f"--logit-bias: {given!a} is no TOKEN=B", "exo chat --logit-bias 198=-100")
    return found
