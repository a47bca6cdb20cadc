"""Parsers that find addresses, hosts, URLs, paths and credentials in free text.

Each reads the original text and only reports spans, so none can hide a value from another.
"""

import ipaddress
import re
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

HOST, PATH, SECRET = "HOST", "PATH", "SECRET"


class Span(NamedTuple):
    """A part of a text, and what stands in its place."""

    start: int
    end: int
    replacement: str


def find_private_spans(text: str) -> Iterator[Span]:
    """Yield every private part of `text`. Spans may overlap."""
    for find in (_find_credentials, _find_addresses, _find_hosts, _find_urls, _find_paths, _find_random_words):
        yield from find(text)
    for match in re.finditer(r"\bgeneral\.(?!architecture|file_type)[\w.]+ [^=\n]*= (.*)", text):  # GGUF metadata
        yield Span(*match.span(1), "NAME")


_IPV4 = re.compile(r"(?<!\d)(?<!\d\.)[1-9]\d{0,2}(?:\.\d{1,3}){3}(?!\d)")
_HEX_GROUPS = re.compile(r"(?i)(?<![^\W_])((?:[0-9a-f]{0,4}:){2,}(?:[0-9a-f]{1,4}(?![^\W_]))?)(?:%[\w.-]*\w)?")
_MAC = re.compile(r"(?i)\b(?:(?:[0-9a-f]{2}-){5}[0-9a-f]{2}|(?:enx|wlx)[0-9a-f]{12})\b")


def _find_addresses(text: str) -> Iterator[Span]:
    for match in (*_IPV4.finditer(text), *_MAC.finditer(text)):
        yield Span(*match.span(), HOST)
    for match in _HEX_GROUPS.finditer(text):
        groups = [group for group in match[1].split(":") if group]
        has_trailing_colon = match[0].endswith(":") and not match[0].endswith("::")
        try:
            is_address = not ipaddress.IPv6Address(match[1][:-1] if has_trailing_colon else match[1]).is_unspecified
        except ValueError:  # A MAC address, or one that is cut short or runs into its port. A time of day is shorter.
            is_address = len(groups) > 3 or (len(groups) > 1 and len(groups[0]) == 4 and groups[0][0] in "2fF")
        if is_address:
            yield Span(match.start(), match.end() - has_trailing_colon, HOST)


_NAME = re.compile(r"(\w[\w.+-]{0,63}@)?(\w[\w-]*(?:\.\w[\w-]*)*)")
_BEFORE_HOST = re.compile(
    r"(?i)(?:--(?:peer|advertise|endpoint)[ =]|\b(?:resolve|unknown) host(?:name)?:? |\bhost(?:name)?(?:=|['\"]: ))"
    r"['\"]?$"
)
_PORT = re.compile(r"(?::|', | port )(?:\d{4,5}|22|80|443)\b")
_PUBLIC_HOSTS = frozenset({"huggingface.co", "github.com"})
_COMMON_DOMAINS = frozenset({"com", "org", "edu", "local", "lan", "home", "internal", "corp", "arpa"})
# A dotted name is a host unless it starts like code, or ends like a file, a tensor or a GGUF key.
_CODE_ROOTS = frozenset({
    "self", "cls", "args", "config", "os", "sys", "json", "importlib", "trio", "mx", "nn", "np", "mlx", "numpy",
    "torch", "transformers", "pydantic", "pynng", "hypercorn", "general", "tokenizer", "quantize", "split", "blk",
})  # fmt: skip
_CODE_SUFFIXES = frozenset({
    "cc", "cpp", "cu", "cuh", "hpp", "mm", "metal", "py", "rs", "so", "dylib", "dll", "exe", "json", "jsonl", "toml",
    "txt", "jinja", "log", "sock", "lock", "service", "bin", "gguf", "safetensors", "partial", "zst",
    "weight", "bias", "scales", "biases", "proj", "norm", "type", "factor", "error", "gaierror", "timeout",
})  # fmt: skip


def _find_hosts(text: str) -> Iterator[Span]:
    for match in _NAME.finditer(text):
        user, name = match.groups()
        labels = name.lower().split(".")
        is_dotted = len(labels) > 1
        if name in _PUBLIC_HOSTS or (is_dotted and (labels[-1] in _CODE_SUFFIXES or len(labels[-1]) == 1) and not user):
            continue
        before = text[max(0, match.start() - 24) : match.start()]
        port = _PORT.match(text, match.end())
        is_prose = port is not None and port[0].startswith(" ") and not before.endswith((" to ", " host "))
        has_port = port is not None and not is_prose and not re.fullmatch(r"[\d.T-]+", name)
        is_domain = is_dotted and _is_domain(name) and not text.startswith("(", match.end())
        if user or has_port or is_domain or _BEFORE_HOST.search(before) or name.startswith(("DESKTOP-", "LAPTOP-")):
            yield Span(*match.span(), HOST)


def _is_domain(name: str) -> bool:
    first, *middle, last = name.split(".")
    if last.lower() in _COMMON_DOMAINS:
        return True
    is_word = last.isalpha() and (last.islower() or name.isupper())
    is_code = "_" in name or first in _CODE_ROOTS or "layers" in middle
    return is_word and not is_code


_URL = re.compile(r"(?i)\b[a-z][a-z0-9+]{1,15}://([^\s\"<>]*[^\s\"<>'),.:;])")


def _find_urls(text: str) -> Iterator[Span]:
    for match in _URL.finditer(text):
        authority = re.split("[/?#]", match[1], maxsplit=1)[0]
        host = authority.rpartition("@")[2]
        yield Span(*match.span(1), host if host in _PUBLIC_HOSTS else HOST)


_ROOT = re.compile(r"~?/|[A-Za-z]:[\\/]|\\\\|%\w+%[\\/]")
_SEPARATOR = re.compile(r"""/|^[A-Z][A-Z\d-]+\\\w|(?<=[\w%:).])\\(?![nt"']|x[0-9a-f]{2}|u[0-9a-f]{4})""")
_PATH_WORD = re.compile(r"""[^\s"'`=(\[{<,](?:\\ |[^\s"`,=]|,(?=\w))*""")
_QUOTED = re.compile(r"""(["'`])(?>'"'"'|'\\''|.)*?(?!'"'"')\1(?![\w/\\])""")  # A shell has two ways to escape `'`.
_FILE_NAME_END = re.compile(r"\.[a-z][a-z0-9]{0,10}$")
_PUNCTUATION = ":;.)]}>'"
_MAX_WORDS_IN_NAME = 5
_PROSE = re.compile(r" (?:is|was|has|does|not|cannot|to|for|on|in|at|as|with|from|and|\w+ed)\b| \(")
_PUBLIC_PATH = re.compile(
    r"\w+/s|[\d./]+|I/O|Input/output|(?:\*|model[\dof-]*|adapters|adapter_model)?\.safetensors"
    r"|(?:/usr/lib/|/usr/bin/|/proc/(?!\w+/(?:root|cwd))|/dev/(?:dri|nvidia|kfd)|exo_cli/|exo_serve/|site-packages/)"
    r"[\w/.+-]*(?::\d+)?"
)
_PUBLIC_PATH_END = re.compile(
    r"""
    (?: /(?:site-packages|ggml/src)/[\w/.-]+ | /exo_(?:cli|serve)/[\w/]+\.py | /lib[\w+-]+\.(?:so|dylib)[\d.]*
    | /[\w-]+\.(?:c|cpp|cu|cuh|h|m)(?=:\d) | /llama-server | /(?:config|tokenizer|tokenizer_config)\.json
    | /model[\dof-]*\.safetensors | \.(?:gguf|safetensors|json|log|sock|py) )(?::\d+)?$
    """,
    re.VERBOSE,
)


def _find_paths(text: str) -> Iterator[Span]:
    """Yield the part of each path that its owner chose. Source files, libraries and file types keep their names."""
    end = 0
    for word in _PATH_WORD.finditer(text):
        start = word.start()
        path = word[0].rstrip(_PUNCTUATION)
        scheme, is_url, location = path.partition("://")
        if is_url and location.startswith("/"):
            start += len(scheme) + len(is_url)
        elif is_url or not (_ROOT.match(path) or _SEPARATOR.search(path) or path.endswith((".gguf", ".safetensors"))):
            continue
        if start < end or _PUBLIC_PATH.fullmatch(path):
            continue
        end = _find_path_end(text, word)
        public_end = _PUBLIC_PATH_END.search(text[start:end].replace("\\", "/"))
        private_end = start + public_end.start() if public_end else end
        if private_end > start:
            yield Span(start, private_end, PATH)


def _find_path_end(text: str, first: re.Match[str]) -> int:
    """Return where a path ends: at its closing quote, or else after the last word that seems to continue it."""
    start = first.start()
    if start and (quoted := _QUOTED.match(text, start - 1)):
        return quoted.end() - 1
    end = start + len(first[0].rstrip(_PUNCTUATION))
    if not re.search(rf"(?:^|[:.('\[]|\$\w+)(?:{_ROOT.pattern})", first[0]):  # Most relative ones are model names.
        return end
    previous = first
    n_skipped = 0
    for word in islice(re.compile(r'[^\s",]+').finditer(text, first.end()), 64):
        name = word[0].rstrip(_PUNCTUATION)
        has_clause_ended = previous[0].endswith((":", ";")) or text[previous.end() : word.start()] not in {" ", "="}
        if has_clause_ended or _ROOT.match(name.lstrip("'([")) or name.startswith("--") or "://" in name:
            break
        has_separator = "/" in name or "\\" in name
        precedes_reason = word[0].endswith(":") and not _PROSE.search(text, end, word.end())
        is_name_end = precedes_reason or _FILE_NAME_END.search(name) or (n_skipped == 0 and name[:1].isupper())
        if has_separator or (is_name_end and not _FILE_NAME_END.search(text, start, end)):
            end = word.start() + len(name)
            n_skipped = 0
        elif (n_skipped := n_skipped + 1) == _MAX_WORDS_IN_NAME:
            break
        previous = word
    return end


_LABEL = re.compile(r"""(?<![\w-])([\w-]+)(?: provided)?\\?["']?(\ *[=:]\ *|(?<=["']),\ |\ )""")
_VALUE = re.compile(r"""(?i)(?:bearer |basic |token )?(?:b?\\?(["'])(.+?)(?:\1|$)|([^\s"']*[^\s"',;]))""", re.MULTILINE)
_CREDENTIAL_LABEL = re.compile(
    r"(?i)(?:token|secret|password|passwd|passphrase|(?<![a-z])(?:pwd|pass|auth)|authorization|bearer|cookie"
    r"|credentials?|(?:[-_]|api ?|access ?|account|secret ?|private ?)key)$"
)


def _find_credentials(text: str) -> Iterator[Span]:
    """Yield the value of each option, header, variable or field that is named like a credential."""
    for label in _LABEL.finditer(text):
        name, separator = label[1].lower(), label[2].strip()
        is_credential = _CREDENTIAL_LABEL.search(text, max(0, label.end(1) - 16), label.end(1))
        value = _VALUE.match(text, label.end()) if is_credential or (name, separator) == ("key", "=") else None
        if value is None:
            continue
        group = 2 if value[1] else 3
        is_assigned = separator in {"=", ":"} or name.startswith("--") or name == "bearer"
        is_prose = not is_assigned and not value[1] and re.fullmatch(r"\(?(?:[a-z]+|[A-Z]+)\W*", value[3])
        is_token_id = name == "token" and re.fullmatch(r"\d{1,6}\W*", value[group])
        if not (is_prose or is_token_id):
            yield Span(*value.span(group), SECRET)
    for match in re.finditer(r"(?<![^\s\"'=(])[\w.-]+:(?!//)[^\s@]+(?=@\w)", text):  # user:password@host
        yield Span(*match.span(), SECRET)


_ISSUED_KEY = re.compile(r"hf_[A-Za-z0-9]{8}|(?:sk|gh[a-z]|glpat|github_pat|xox[a-z])[-_]|A[KS]IA[A-Z0-9]{12}|eyJ")
_SYMBOL = re.compile(
    r"(?:_Z|kIOGPU)\w+|0x[0-9a-f]{1,16}|[A-Z_]+|(?:[a-z0-9]{0,14}_)+[a-z0-9]{1,14}"
    r"|(?:[A-Z][a-z]{2,}(?:V?\d(?:_\d)?)?)+(?:LM)?"
)


def _find_random_words(text: str) -> Iterator[Span]:
    """Yield the unlabeled keys: words with an issuer's prefix, very long ones, and jumbles of letters and digits."""
    for match in re.finditer(r"eyJ[\w.-]{8,}|[\w+-]{11,}", text):
        word = match[0]
        is_jumble = any(len(re.findall(r"\d+", run)) > 2 for run in re.findall(r"[A-Za-z0-9]{16,}", word))
        if _ISSUED_KEY.match(word) or ((len(word) >= 32 or is_jumble) and not _SYMBOL.fullmatch(word)):
            yield Span(*match.span(), SECRET)
