"""Reduction of free text to what is known to be public. Nothing here looks for private values.

A message keeps only the words that occur in exo's source, so an unknown host, path or key is dropped whatever its form.
A prompt may consist of such words, so wherever text may quote a request, only known error phrases are kept.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from exo_cli.engine.core.failure_causes import SERVER_UNAVAILABLE, find_shortage
from exo_cli.engine.core.runners import OutputSection

OMITTED = "[omitted: may quote a request]"
UNKNOWN_WORD = "***"
_ERROR_PHRASE = re.compile(
    r"""
    ^Traceback\ \(most\ recent\ call\ last\) | ^\w+(?=,\ message\ redacted,\ at:$)
    | \b(?:exo_cli|exo_kernels|exo_serve|site-packages)/[\w/]{1,200}\.py",\ line\ \d+,\ in\ [\w<>]+$
    | \b(?:Assertion|Attribute|Connection|Index|Key|OS|Overflow|Recursion|Runtime|Timeout|Type|Validation|Value)Error\b
    | \b(?:BrokenPipe|FileNotFound|Import|ModuleNotFound|Name|NotImplemented|Permission|ZeroDivision)Error\b
    | ^the\ runner\ handled\ this\ error\ and\ continued$
    | allocat(?:e|ing)\ [\d.]+\ (?:bytes|MiB)(?:\ on\ device\ \d+)? | (?:buffer|allocation)\ of\ size\ \d+
    | \[Errno\ \d+\] | \bstd::(?:(?:runtime|length|logic|system)_error|out_of_range|invalid_argument)
    | \b(?:ggml[\w/]{0,20}-\w{1,20}/|ggml|llama|server|mtmd)[\w-]{0,40}\.(?:c|cpp|cu|cuh|h|m):\d+
    | \blib[\w+-]{1,40}\.(?:so|dylib)(?:\.\d+)*(?![\w.])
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
    last\ (?:output|words): | (?:by\ signal\ \d+(?:\ \([^)]{0,40}\))?|exited\ with\ code\ -?\d+):
    | validation\ errors?\ for\ \w+ | bug\ in\ exo:
    # A health check has its own prompt, so its error is kept, up to any value that an earlier request may have left.
    | (?<!health\ check\ failed:\ )llama\.cpp:(?=\ ) | health\ check\ failed:[^;\n]{0,2000}?(?=\ b?['"`])
    """,
    re.VERBOSE,
)
_LOG_RECORD = re.compile(r"\d{4}-\d\d-\d\dT[\d:]{8}Z [A-Z]+ [\w.]+: ")
_SERVER_RECORD = " INFO exo_cli.engine.node.http_server: "
_WORD = re.compile(r"""[^\s"'`()\[\]{}<>,;=]+""")
_PUNCTUATION = ".:!?*-+"
_NUMBER = re.compile(r"\d{1,13}(?:[./-]\d{1,4}){0,2}(?:%|m?s|[KMG]i?B)?")
_NAME_BOUNDARY = re.compile(r"_|::|/(?=s$)|(?<=[a-z]{2})(?=[A-Z][a-z])")
"""A hyphen is none, nor is a slash except in a rate, because hosts and paths are often made of common words."""
_MAX_CRASH_PHRASES = 3


class Span(NamedTuple):
    """A part of a text, and what stands in its place."""

    start: int
    end: int
    replacement: str


def build_vocabulary(texts: Iterable[str]) -> frozenset[str]:
    """Return the words of public texts, and the parts of the names among them, in lowercase."""
    text = " ".join({chunk for text in texts for chunk in text.lower().split()})
    text = text.replace(r"\b", " ")  # A regular expression may be the only place with a word.
    return frozenset([*(word.strip(_PUNCTUATION) for word in _WORD.findall(text)), *re.findall("[a-z0-9]+", text)])


def keep_known_words(text: str, aliases: Iterable[Span], vocabulary: Collection[str]) -> str:
    """Apply the `aliases`, and keep only error phrases, numbers and known words of the rest. The outer span applies."""

    def replace(match: re.Match[str]) -> str:
        word = match[0].strip(_PUNCTUATION)
        if _is_known(word, vocabulary):
            return match[0]
        file_name = word.rpartition("/")[2]
        return match[0].replace(
            word, f"{UNKNOWN_WORD}/{file_name}" if _is_known(file_name, vocabulary) else UNKNOWN_WORD
        )

    phrases = filter(None, (_LOG_RECORD.match(text), *_ERROR_PHRASE.finditer(text)))
    spans = (*aliases, *(Span(*match.span(), match[0]) for match in phrases))
    pieces: list[str] = []
    position = 0
    for span in sorted(spans, key=lambda span: (span.start, -span.end)):
        if span.end > position:
            pieces += (_WORD.sub(replace, text[position : span.start]), span.replacement)
            position = span.end
    return "".join(pieces) + _WORD.sub(replace, text[position:])


def _is_known(word: str, vocabulary: Collection[str]) -> bool:
    """Return whether a word is a number, or a name made of known words, such as `ggml_backend_alloc` or `Vulkan1`."""
    if not word[:1].isalpha():
        return not word or bool(_NUMBER.fullmatch(word))
    if word.lower() in vocabulary:
        return True
    parts = [part.lower() for part in _NAME_BOUNDARY.split(word)]
    return all(part in vocabulary or (part[-1:].isdecimal() and part[:-1] in vocabulary) for part in parts)


def _find_error_phrases(text: str) -> list[str]:
    phrases: list[str] = _ERROR_PHRASE.findall(text)
    if shortage := find_shortage(text):
        phrases.append(shortage.evidence)
    return list(dict.fromkeys(phrases))


def summarize_crash(error: str) -> str:
    """Return an error up to its first colon, and the last known phrases of what it quotes after that."""
    for label in ("health check failed: ", f"{SERVER_UNAVAILABLE}: "):  # The cause follows these.
        if error.startswith(label):
            return label + summarize_crash(error.removeprefix(label))
    cause, _, quotation = error.partition(": ")
    phrases = " ... ".join(_find_error_phrases(quotation)[-_MAX_CRASH_PHRASES:])
    return f"{cause}: {phrases}" if phrases else cause


def extract_error_phrases(text: str) -> str:
    """Return the known error phrases in a text that may quote a request, and a note that the rest is omitted."""
    return " ... ".join([*_find_error_phrases(text), OMITTED])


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
        if may_quote_request:
            yield prefix + extract_error_phrases(line.removeprefix(prefix))
        else:
            yield mask_error(line)
            may_quote_request = _QUOTATION_START.search(line) is not None
