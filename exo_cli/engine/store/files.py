"""Taking over a model folder of another program: links where the disk can, else copies. The source stays as it is.

Which files make a model folder whole, and reading them without trust. Never writes; the hub process needs it too.
"""

import os
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, FailedError
from exo_cli.engine.core.models.weight_files import Need, has_own_code, is_code
from exo_cli.engine.system.files import made_once, parsed_json, read_json

CONFIG = "config.json"
TOKENIZER = "tokenizer_config.json"
INDEX = "model.safetensors.index.json"
MANIFEST = ".exo-files.json"
# One of these holds the vocabulary. Caches of other programs have models without one, which cannot answer.
_VOCABULARIES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "qwen.tiktoken", "tiktoken.model")
_BESIDE_WEIGHTS = re.compile(r".*\.(json|txt|jinja|model|tiktoken)")
_SHARD = re.compile(r"model-([0-9]+)-of-([0-9]+)\.safetensors")
_HEADER_BYTES = 1 << 27
EVERYTHING = Need()


def missing_files(folder: Path, need: Need = EVERYTHING) -> list[str]:
    """The files that a model folder lacks, or has only a part of; none when all is there that is needed.

    What has to be there is said by our own manifest where we fetched it, else by the index of its weights, each of
    which says how long it is.
    """
    try:
        if (folder / MANIFEST).is_file():
            return _missing_of(folder, read_json(folder / MANIFEST), need)
        weights = weight_files(folder)
    except (OSError, ValueError, KeyError):
        return [MANIFEST]
    missing = [] if (folder / CONFIG).is_file() else [CONFIG]
    if not any((folder / name).is_file() for name in _VOCABULARIES):
        missing.append(_VOCABULARIES[0])
    return (
        [*missing, *(file.name for file in weights if not _is_whole(file))] if weights else [*missing, "*.safetensors"]
    )


def _missing_of(folder: Path, manifest: Mapping[str, object], need: Need) -> list[str]:
    match manifest:
        case {"files": dict(sizes), "layers": dict(layers)} if sizes:
            pass
        case {"files": dict(sizes)} if sizes:
            layers = dict[str, list[int]]()
        case _:
            return [MANIFEST]
    needed = (str(name) for name in sizes if need.has(str(name), layers.get(name)))
    return [name for name in needed if _size(folder / name) != sizes[name]]


def weight_files(folder: Path) -> list[Path]:
    """The weights that belong to a folder, whether they are there or not.

    Raises:
        OSError, ValueError: its index cannot be read.
    """
    index = read_json(folder / INDEX) if (folder / INDEX).is_file() else None
    names = set(os.listdir(folder))  # noqa: PTH208 - names are wanted
    # A partial download lacks files that its index rightly names.
    if (
        index is not None
        and MANIFEST in names
        and isinstance(listed := read_json(folder / MANIFEST).get("files"), dict)
    ):
        names.update(listed)
    return [folder / name for name in weights_among(names, index)]


def weights_among(names: Collection[str], index: Mapping[str, object] | None) -> list[str]:
    """The files with the weights of a model, among all of its files: the one rule, whoever asks and whatever is here.

    Those that the index names; without one the single file, or what mlx-lm takes for parts of it. A stale index,
    one that names absent files next to a complete set of weights, is ignored as mlx-lm ignores it.

    Raises:
        ValueError: the index names no files, or files elsewhere.
    """
    if index is None:
        found = sorted(name for name in names if name.startswith("model") and name.endswith(".safetensors"))
        return ["model.safetensors"] if "model.safetensors" in found else found
    places = index.get("weight_map")
    wanted = {str(name) for name in places.values()} if isinstance(places, dict) else set[str]()
    if not wanted:
        raise ValueError(f"{INDEX} names no files")
    # An index does not point out of its folder.
    if any("/" in name or name.startswith(".") or not name.endswith(".safetensors") for name in wanted):
        raise ValueError(f"{INDEX} names files elsewhere")
    absent = wanted.difference(names)
    if absent and (complete := _complete_weight_set(names)):
        lacks_shard = not wanted.isdisjoint(complete) and any(name.startswith("model") for name in absent)
        if not lacks_shard:
            return complete
    return sorted(wanted)


def _complete_weight_set(names: Collection[str]) -> list[str]:
    """Return `model.safetensors`, or the `model-I-of-N.safetensors` files if all N are present, or nothing."""
    files = weights_among(names, None)
    if files == ["model.safetensors"]:
        return files
    shards = [(int(match[1]), int(match[2])) for name in files if (match := _SHARD.fullmatch(name))]
    return files if shards and sorted(shards) == [(i + 1, len(shards)) for i in range(len(shards))] else []


def is_beside_weights(name: str) -> bool:
    """Whether a file is one of those that a runner may need beside the weights; code is not."""
    return _BESIDE_WEIGHTS.fullmatch(name) is not None


def brings_code(folder: Path, config: Mapping[str, object]) -> bool:
    """Whether the model in a folder wants code of its own run.

    Raises:
        OSError, ValueError: what is said of its tokenizer cannot be read.
    """
    return has_own_code(config, read_json(folder / TOKENIZER) if (folder / TOKENIZER).is_file() else {})


def _size(file: Path) -> int | None:
    try:
        return file.stat().st_size
    except OSError:
        return None


def _is_whole(file: Path) -> bool:
    """Whether a file of weights is as long as it says."""
    try:
        found = file.stat()
        return _said_bytes(file, found.st_size, found.st_mtime_ns) == found.st_size
    except (OSError, ValueError, LookupError, TypeError):
        return False


@lru_cache(maxsize=1024)
def _said_bytes(file: Path, _size_bytes: int, _changed_at: int) -> int:
    """How long a safetensors file has to be: the length of its header, the header, and the end of the last tensor."""
    header_bytes, tensors = read_safetensors_header(file)
    ends = [
        entry["data_offsets"][1] for entry in tensors.values() if isinstance(entry, dict) and "data_offsets" in entry
    ]
    return 8 + header_bytes + max(ends, default=0)


def read_safetensors_header(file: Path) -> tuple[int, dict[str, object]]:
    """Return the length and content of a safetensors header. Raises OSError or ValueError."""
    with file.open("rb") as stream:
        header_bytes = int.from_bytes(stream.read(8), "little")
        if header_bytes > min(file.stat().st_size, _HEADER_BYTES):
            raise ValueError(f"{file.name} has an invalid header length")
        return header_bytes, parsed_json(stream.read(header_bytes), file.name)


def gguf_parts(file: Path) -> list[Path]:
    """Return all parts of a split GGUF model, present or not, or just `file` if it is not split."""
    match = re.fullmatch(r"(.*)-[0-9]{5}-of-([0-9]{5})\.gguf", file.name)
    if match is None:
        return [file]
    return [file.with_name(f"{match[1]}-{i + 1:05}-of-{match[2]}.gguf") for i in range(int(match[2]))] or [file]


_PIECE_BYTES = 1 << 24


def taken_over(source: Path, target: Path, on_progress: Callable[[int, int], None], need: Need = EVERYTHING) -> None:
    """Make `target` of the files of a whole model folder that are needed: whole, or not at all.

    If `source` is a GGUF file, `target` gets all of its parts unchanged.
    `on_progress(here_bytes, total_bytes)` may raise, which ends it.

    Raises:
        BadDataError: what came is not whole: somebody changes the source.
        FailedError: the disk refuses.
    """

    def make(draft: Path) -> None:
        draft.mkdir()
        if is_gguf := source.is_file():
            files = gguf_parts(source)
        else:
            beside = (file for file in source.iterdir() if is_beside_weights(file.name) or is_code(file.name))
            files = [*weight_files(source), *(file for file in beside if need.has(file.name))]
        here, total = 0, sum(file.stat().st_size for file in files)
        for file in files:
            # What a link points to, as in the hub's cache: the link would not outlive it.
            for size in _brought(file.resolve(), draft / file.name):
                here += size
                on_progress(here, total)
        if not is_gguf and (missing := missing_files(draft)):
            raise BadDataError(
                f"{source} changed while it was copied: {missing[0]}", f"ls -l {shlex.quote(str(source))}"
            )

    try:
        made_once(target, make)
    except OSError as error:
        raise FailedError(
            f"cannot make {target}: {error.strerror}", f"df -h {shlex.quote(str(target.parent))}"
        ) from None


def _brought(source: Path, target: Path) -> Iterable[int]:
    """Link a file, or copy it; yields how many bytes more are there."""
    try:
        target.hardlink_to(source)
    except OSError:
        return _copied(source, target)
    return [source.stat().st_size]


def _copied(source: Path, target: Path) -> Iterator[int]:
    with source.open("rb") as reading, target.open("xb") as writing:
        while piece := reading.read(_PIECE_BYTES):
            writing.write(piece)
            yield len(piece)
