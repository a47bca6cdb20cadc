"""Select existing code, tables and logs, in which a loop detector must find no loop."""

import os
import random
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from tokenizers import Tokenizer

MAX_FILE_TOKENS, KIND_TOKENS = 32_000, 400_000
_MIN_BYTES, _MAX_BYTES, _MAX_CANDIDATES = 4000, 128_000, 3000
_KINDS = {
    "code": (".py", ".js", ".ts", ".go", ".rs", ".sh", ".pl", ".pm"),
    "arrays": (".c", ".h", ".cpp", ".hpp", ".inc"),
    "tables": (".csv", ".tsv", ".dat", ".tab", ".txt"),
    "data": (".json", ".yaml", ".yml", ".xml", ".html", ".md", ".rst"),
    "locks": (".lock", "-lock.json", ".sum", "RECORD", ".toml"),
    "logs": (".log", ".jsonl", ".out"),
}


class Document(NamedTuple):
    kind: str
    path: Path
    pieces: list[str]


def split_tokens(tokenizer: Tokenizer, text: str) -> list[str]:
    """Return the text of each token. A character of several tokens is one piece, as the engines report it."""
    ends = sorted({end for _, end in tokenizer.encode(text, add_special_tokens=False).offsets})
    return [text[start:end] for start, end in zip([0, *ends], ends, strict=False)]


def _list_files(folders: Sequence[Path]) -> dict[str, list[Path]]:
    files = defaultdict(list)
    for folder, _, names in chain.from_iterable(map(os.walk, folders)):
        for name in names:
            kinds = [kind for kind, endings in _KINDS.items() if name.endswith(endings)]
            path = Path(folder, name)
            if kinds and path.is_file() and path.stat().st_size >= _MIN_BYTES:
                is_test = kinds[0] == "code" and name.startswith("test")
                files["tests" if is_test else kinds[0]].append(path)
    return files


def _read_texts(paths: Sequence[Path], seed: int) -> dict[str, Path]:
    """Return the distinct beginnings of a sample of the files, in random order."""
    texts = {}
    for path in random.Random(seed).sample(sorted(paths), min(len(paths), _MAX_CANDIDATES)):
        try:
            with path.open(encoding="utf-8") as file:
                texts[file.read(_MAX_BYTES)] = path
        except (OSError, UnicodeError):
            continue
    return texts


def select_documents(folders: Sequence[Path], tokenizer: Tokenizer, seed: int) -> Iterator[Document]:
    """Yield up to `KIND_TOKENS` of each kind of file: in turn, the one that zlib compresses best and a random one."""
    for kind, paths in sorted(_list_files(folders).items()):
        texts = _read_texts(paths, seed)
        by_repetition = sorted(texts, key=lambda text: len(zlib.compress(text.encode(), 1)) / len(text))
        n_tokens = 0
        for text in dict.fromkeys(chain.from_iterable(zip(by_repetition, texts, strict=True))):
            pieces = split_tokens(tokenizer, text)[:MAX_FILE_TOKENS]
            yield Document(kind, texts[text], pieces)
            n_tokens += len(pieces)
            if n_tokens >= KIND_TOKENS:
                break
