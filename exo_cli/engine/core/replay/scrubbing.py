"""Removal of private details from free text. `Redactor` adds the names that it has learned.

Secrets, paths and addresses have a shape, so `private_spans` parses them. A prompt has none. Wherever text may quote a
request, only known error phrases are kept.
"""

import re
from collections.abc import Iterable, Iterator, Sequence

from exo_cli.engine.core.failure_causes import find_shortage
from exo_cli.engine.core.replay.private_spans import Span, find_private_spans
from exo_cli.engine.core.runners import OutputSection

OMITTED = "[omitted: may quote a request]"
_ERROR_PHRASE = re.compile(
    r"""
    ^Traceback\ \(most\ recent\ call\ last\) | ^\w+(?=,\ message\ redacted,\ at:$)
    | \b(?:exo_cli|exo_serve|site-packages)/[\w/]+\.py",\ line\ \d+,\ in\ [\w<>]+$
    | \b(?:Assertion|Attribute|Connection|Index|Key|OS|Overflow|Recursion|Runtime|Timeout|Type|Validation|Value)Error\b
    | \b(?:BrokenPipe|FileNotFound|Import|ModuleNotFound|Name|NotImplemented|Permission|ZeroDivision)Error\b
    | ^the\ runner\ handled\ this\ error\ and\ continued$
    | allocat(?:e|ing)\ [\d.]+\ (?:bytes|MiB)(?:\ on\ device\ \d+)? | (?:buffer|allocation)\ of\ size\ \d+
    | \[Errno\ \d+\] | \bstd::(?:(?:runtime|length|logic|system)_error|out_of_range|invalid_argument)
    | \b(?:ggml[\w/]*-\w+/|ggml|llama|server|mtmd)[\w-]*\.(?:c|cpp|cu|cuh|h|m):\d+
    | GGML_ASSERT(?:\([^"']{1,120}?\)\ failed)?
    | \bvk::(?:Queue|Device)::\w+ | DeviceLost | \bkIOGPU\w+ | \b(?:CUBLAS_STATUS|UR_RESULT_ERROR)_[A-Z_]+
    | (?:CUDA|ROCm|HIP)\ error | illegal\ (?:memory\ access|instruction) | launch\ (?:failure|timed\ out)
    | no\ kernel\ image | invalid\ device\ function | misaligned\ address | Command\ buffer\ execution\ failed
    | Compute\ error | decode\(\)\ failed | empty\ grammar\ stack | failed\ to\ parse\ grammar | panicked\ at
    | Remote\ RPC\ server\ crashed | \[ring\] | rank\ \d+\ timed\ out\ after\ [\d.]+\ s | double\ free
    """,
    re.VERBOSE | re.MULTILINE,
)
# The words with which our errors begin to quote a process that has seen requests, or an exception that may hold one.
_QUOTATION_START = re.compile(
    r"""
    last\ (?:output|words): | (?:by\ signal\ \d+(?:\ \([^)]*\))?|exited\ with\ code\ -?\d+):
    | validation\ errors?\ for\ \w+ | bug\ in\ exo:
    # A health check has its own prompt, so its error is kept, up to any value that an earlier request may have left.
    | (?<!health\ check\ failed:\ )llama\.cpp:(?=\ ) | health\ check\ failed:[^;\n]*?(?=\ b?['"`])
    """,
    re.VERBOSE,
)
_LOG_RECORD = re.compile(r"\d{4}-\d\d-\d\dT[\d:]{8}Z [A-Z]+ [\w.]+: ")
_SERVER_RECORD = " INFO exo_cli.engine.node.http_server: "
_REQUEST_ERROR_RECORD = " INFO exo_cli.engine.dataplane.requests: "
_VALUE_START = re.compile(r"""[^ -~]|["`\\{<]|(?<![a-z])'|\bb'|\[-?\d""")
_ERROR_LABEL = re.compile(r"(?i)(?:error|exception|failed|llama\.cpp|\d|\]|\)):$")
# A long prompt has all of these, so one of them alone is no sign that an error quotes it.
_ERROR_WORDS = frozenset({
    "a", "an", "and", "are", "at", "be", "by", "for", "from", "in", "is", "no", "not", "of", "on", "or", "out", "the",
    "to", "too", "was", "with", "access", "argument", "array", "buffer", "cache", "cannot", "context", "cpp", "cuda",
    "device", "error", "expected", "failed", "file", "index", "invalid", "kernel", "llama", "memory", "model", "range",
    "request", "server", "shape", "size", "token", "tokens", "type", "unexpected", "unknown", "unsupported", "value",
})  # fmt: skip


def scrub_text(text: str, known: Iterable[Span]) -> str:
    """Replace the `known` spans and all parsed ones. Of nested spans the outer applies, and of equal ones the known."""
    pieces: list[str] = []
    position = 0
    for span in sorted((*known, *find_private_spans(text)), key=lambda span: (span.start, -span.end)):
        if span.end <= position:
            continue
        continues_previous = span.start < position and pieces[-1] == span.replacement
        if not continues_previous:
            pieces += (text[position : span.start], span.replacement)
        position = span.end
    return "".join(pieces) + text[position:]


def mask_request_error(message: str, request_texts: Sequence[str]) -> str:
    """Keep an engine's error up to the first value or word of a request, and only known phrases after that."""
    requests = re.sub(r"\\[nrt]", " ", " ".join(request_texts)).lower()  # A request may be JSON.
    short_words = set(re.findall(r"\b\w{1,2}\b", requests))  # As substrings, these would match any request.
    words = message.split()
    n_kept = 0
    for word in words:
        own_parts = set(re.findall(r"[a-z]+|\d{2,}", word.lower())) - _ERROR_WORDS
        if re.search(r"\d", word):  # A password or a date may have only very short runs of letters and digits.
            own_parts.update(word[start : start + 4].lower() for start in range(len(word) - 3))
        if _VALUE_START.search(word) or any(part in (requests if len(part) > 2 else short_words) for part in own_parts):
            break
        n_kept += 1
        is_label = n_kept == 1 or _ERROR_LABEL.search(word)  # The first word may name an adopted server.
        if word.endswith(":") and not is_label:  # Output that was never sent may follow.
            break
    # The quotation may have begun with common words.
    n_kept = next((start for start in range(n_kept - 1) if " ".join(words[start:n_kept]).lower() in requests), n_kept)
    kept = " ".join(words[:n_kept])
    if n_kept == len(words):
        return kept
    phrases = [phrase for phrase in extract_error_phrases(message).split(" ... ") if phrase not in kept]
    return " ... ".join(filter(None, (kept, *phrases)))


def extract_error_phrases(text: str) -> str:
    """Return the known error phrases in a text that may quote a request, and a note that the rest is omitted."""
    phrases: list[str] = _ERROR_PHRASE.findall(text)
    if shortage := find_shortage(text):
        phrases.append(shortage.evidence)
    return " ... ".join([*dict.fromkeys(phrases), OMITTED])


def mask_error(message: str) -> str:
    """Mask the part of an error that may quote a request. The error may be embedded in another message."""
    start = _QUOTATION_START.search(message)
    if start is None or start.end() == len(message):
        return message
    lines = map(extract_error_phrases, message[start.end() :].splitlines())
    return f"{message[: start.end()]} " + ("\n".join(line for line in lines if line != OMITTED) or OMITTED)


def mask_runner_log(lines: Iterable[str]) -> Iterator[str]:
    """Mask a runner's output from its first request on. A log without headings, as of 0.5.0, is masked entirely."""
    section = OutputSection.SERVING
    for line in lines:
        if heading := next(filter(line.endswith, OutputSection), None):
            section = heading
            yield heading.value
        elif section is OutputSection.STARTUP:
            yield line
        elif section is OutputSection.EXIT:
            section = OutputSection.SERVING
            yield mask_error(line)
        else:
            yield extract_error_phrases(line)


def mask_node_log(lines: Iterable[str]) -> Iterator[str]:
    """Mask the tracebacks in a node's log, its HTTP server's output, and whatever follows an OMITTED line."""
    may_quote_request = False
    for line in lines:
        if record := _LOG_RECORD.match(line):
            may_quote_request = record[0].endswith(_SERVER_RECORD)
        elif line == OMITTED or "Traceback (most recent call last)" in line:
            may_quote_request = True
        prefix = record[0] if record else ""
        if prefix.endswith(_REQUEST_ERROR_RECORD):  # `mask_request_error` has masked it.
            yield line
        elif may_quote_request:
            yield prefix + extract_error_phrases(line.removeprefix(prefix))
        else:
            yield mask_error(line)
            may_quote_request = _QUOTATION_START.search(line) is not None
