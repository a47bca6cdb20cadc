"""The files of a model directory: completeness checks on untrusted content, and import by clone or copy.

A directory that exo downloads has a manifest, which lists every file of the model with its size. The hub subprocess
imports this module too.
"""

import ctypes
import fcntl
import hashlib
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, FailedError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.models.adapter_config import ADAPTER_CONFIG, is_adapter, select_adapter_weights
from exo_cli.engine.core.models.config_fields import as_mapping
from exo_cli.engine.core.models.weight_files import FileSelection, is_code_file, requires_remote_code
from exo_cli.engine.store import diffusers_layout
from exo_cli.engine.store.checksums import record_file
from exo_cli.engine.store.external_gguf import list_ollama_parts
from exo_cli.engine.store.snapshots import find_repository, list_possible_files
from exo_cli.engine.system.filesystem.file_identity import FileIdentity, identify_file
from exo_cli.engine.system.filesystem.files import create_once, parse_json_object, read_json

CONFIG = "config.json"
TOKENIZER = "tokenizer_config.json"
INDEX = "model.safetensors.index.json"
MANIFEST = ".exo-files.json"
# A model needs one of these. Other programs' caches may hold weights without a vocabulary.
VOCAB_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "qwen.tiktoken", "tiktoken.model")
_AUXILIARY_FILE = re.compile(r"[^.].*\.(json|txt|jinja|model|tiktoken)")
# An allowlist, because a user's directory may also hold training data, notes or credentials.
_METADATA_FILE = re.compile(
    r"((generation|tokenizer|hf_quant|quantize|quantization|processor|preprocessor)_)?config\.json"
    r"|(tokenizer|vocab|tekken|added_tokens|special_tokens_map|chat_template|model\.safetensors\.index)\.json"
    r"|(vocab|merges)\.txt|(tokenizer|tiktoken|spiece|sentencepiece\.bpe)\.model|chat_template\.jinja|[^/]*\.tiktoken"
    r"|(modules|sentence_bert_config|config_sentence_transformers)\.json"
)
_SHARD = re.compile(r"model-(?P<number>[0-9]+)-of-(?P<count>[0-9]+)\.safetensors")
MAX_HEADER_BYTES = 1 << 27
_PARAMETER_COUNT_LIMIT = 1 << 60
FULL_MODEL = FileSelection()
# sentence-transformers keeps the config of each module in a directory such as 1_Pooling.
_MODULE_FOLDER = re.compile(r"[0-9]{1,2}_[A-Za-z]{1,40}")
COMPAT_FOLDER = "tokenizer-compat"
"""Where a model with a tokenizer or chat encoder of its own, such as Qwen4, keeps the equivalents for transformers."""
_TEMPLATES_FOLDER = "additional_chat_templates"
_TOKENIZER_FOLDERS = (COMPAT_FOLDER, _TEMPLATES_FOLDER)
TOOL_TEMPLATE = f"{_TEMPLATES_FOLDER}/tool_use.jinja"
_COMPAT_FILES = ("tokenizer.json", TOKENIZER, "special_tokens_map.json", "chat_template.jinja", "chat_template.json")
NESTED_TOKENIZER_FILES = (TOOL_TEMPLATE, *(f"{COMPAT_FOLDER}/{name}" for name in _COMPAT_FILES))


def is_model_subfolder(name: str) -> bool:
    """Return whether a subdirectory with this name may hold model files."""
    return name in (*diffusers_layout.COMPONENTS, *_TOKENIZER_FOLDERS) or _MODULE_FOLDER.fullmatch(name) is not None


def is_module_file(name: str) -> bool:
    """Return whether a relative path is the config or the weights of a sentence-transformers module."""
    subfolder, _, file = name.partition("/")
    return file in {CONFIG, "model.safetensors"} and _MODULE_FOLDER.fullmatch(subfolder) is not None


def is_nested_file(name: str) -> bool:
    """Return whether a relative path is a file that a language or embedding model needs from a subdirectory."""
    return name in NESTED_TOKENIZER_FILES or is_module_file(name)


def find_tokenizer_folder(folder: Path) -> Path:
    """Return the directory that has a model's vocabulary: its own, unless only `COMPAT_FOLDER` has one."""
    has_vocabulary = any((folder / name).is_file() for name in VOCAB_FILES)
    if not has_vocabulary and (folder / COMPAT_FOLDER / "tokenizer.json").is_file():
        return folder / COMPAT_FOLDER
    return folder


def is_metadata_file(name: str) -> bool:
    """Return whether a runner reads the file with this relative path, other than as weights or code."""
    return _METADATA_FILE.fullmatch(name) is not None or is_nested_file(name)


def list_file_names(folder: Path) -> list[str]:
    """List a model directory and its model subdirectories as sorted relative paths. Raises OSError."""
    names = list[str]()
    for path in folder.iterdir():
        if is_model_subfolder(path.name) and path.is_dir():
            names += (f"{path.name}/{file.name}" for file in path.iterdir())
        else:
            names.append(path.name)
    return sorted(names)


def relative_name(folder: Path, file: Path) -> str:
    """Return the name that a manifest uses for a file in the model directory `folder`."""
    return file.relative_to(folder).as_posix()


def is_diffusion_folder(folder: Path) -> bool:
    """Return whether a directory holds a diffusion model, complete or not."""
    return diffusers_layout.is_diffusion_model(lambda name: (folder / name).is_file())


def list_expected_names(folder: Path) -> set[str]:
    """List a directory's entries, and the files that its download has yet to fetch. Raises OSError or ValueError."""
    names = set(os.listdir(folder))  # noqa: PTH208 - needs names, not paths
    manifest_files = read_json(folder / MANIFEST).get("files") if MANIFEST in names else None
    return names.union(manifest_files) if isinstance(manifest_files, dict) else names


def is_adapter_folder(folder: Path) -> bool:
    """Return whether a directory holds a LoRA adapter without a model, complete or not."""
    try:
        return (folder / ADAPTER_CONFIG).is_file() and is_adapter(list_expected_names(folder))
    except OSError, ValueError:
        return False


def read_diffusion_config(folder: Path) -> dict[str, object]:
    """Return the combined configs of a diffusion model. Raises OSError or ValueError."""
    return diffusers_layout.read_pipeline_config(list_file_names(folder), lambda name: read_json(folder / name))


def missing_files(folder: Path, selection: FileSelection = FULL_MODEL) -> list[str]:
    """Return the required files that are absent or incomplete in a model directory.

    Downloaded models are checked against their manifest, others against the weight index and safetensors headers. If
    the directory, manifest or index cannot be read, the result is `[MANIFEST]`.
    """
    try:
        if (folder / MANIFEST).is_file():
            return _missing_manifest_files(folder, read_json(folder / MANIFEST), selection)
        weights = weight_files(folder)
        if is_diffusion_folder(folder):
            absent = diffusers_layout.missing_components(list_file_names(folder))
            incomplete_paths = [relative_name(folder, file) for file in weights if not _is_complete_safetensors(file)]
            return absent + incomplete_paths
    except OSError, ValueError, KeyError:
        return [MANIFEST]

    incomplete_weights = [file.name for file in weights if not _is_complete_safetensors(file)]
    if is_adapter_folder(folder):  # It uses the config and vocabulary of its base model.
        return incomplete_weights
    missing_metadata = [] if (folder / CONFIG).is_file() else [CONFIG]
    tokenizer_folder = find_tokenizer_folder(folder)
    if not any((tokenizer_folder / name).is_file() for name in VOCAB_FILES):
        missing_metadata.append(VOCAB_FILES[0])
    if not weights:
        return [*missing_metadata, "*.safetensors"]
    return missing_metadata + incomplete_weights or missing_snapshot_files(folder)


def missing_snapshot_files(folder: Path) -> list[str]:
    """Return the settings files that a snapshot in the Hugging Face cache lacks, or may lack."""
    possible = list_possible_files(folder) if find_repository(folder) else []
    # A stale index is ignored, and the weights that a current one lists are checked by themselves.
    return [name for name in possible if is_metadata_file(name) and name != INDEX and not (folder / name).is_file()]


def _missing_manifest_files(folder: Path, manifest: Mapping[str, object], selection: FileSelection) -> list[str]:
    """Return the selected files whose size differs from the manifest's, or `[MANIFEST]` if the manifest is invalid."""
    sizes = manifest.get("files")
    if not isinstance(sizes, dict) or not sizes:
        return [MANIFEST]
    listed_layers = manifest.get("layers")  # Optional: the layers that each weight file holds.
    layers = listed_layers if isinstance(listed_layers, dict) else {}
    needed = (str(name) for name in sizes if selection.includes(str(name), layers.get(name)))
    return [name for name in needed if _file_size_or_none(folder / name) != sizes[name]]


def weight_files(folder: Path) -> list[Path]:
    """Return the expected weight files of a model directory, present or not.

    Raises:
        OSError, ValueError: the index cannot be read.
    """
    if is_diffusion_folder(folder):
        weights = diffusers_layout.select_weights(list_file_names(folder), lambda name: read_json(folder / name))
        return [folder / name for name in weights]
    index = read_json(folder / INDEX) if (folder / INDEX).is_file() else None
    if index is not None or is_adapter_folder(folder):
        # Include the files that a download has yet to fetch. Without them, the index could look outdated and be
        # ignored, and an adapter's weight file could be looked for under the wrong name.
        names: Collection[str] = list_expected_names(folder)
    else:
        names = [path.name for path in folder.iterdir()]
    return [folder / name for name in select_weight_files(names, index)]


def read_parameter_count(folder: Path) -> int | None:
    """Return the parameter count that the safetensors index states, or None if it is absent or implausible."""
    try:
        count = as_mapping(read_json(folder / INDEX).get("metadata")).get("total_parameters")
    except OSError, ValueError:
        return None
    return count if type(count) is int and 0 < count < _PARAMETER_COUNT_LIMIT else None


def select_weight_files(names: Collection[str], index: Mapping[str, object] | None) -> list[str]:
    """Select the weight files from a model's file names. Downloads, checks and loading all use this rule.

    Use the index if there is one, else `model.safetensors`, else `model*.safetensors`. Like mlx-lm, ignore a stale
    index that lists absent files next to a complete set of weights. An adapter has a single file.

    Raises:
        ValueError: the index is empty or lists an invalid path.
    """
    if is_adapter(names):
        return [select_adapter_weights(names)]
    if index is None:
        candidates = sorted(name for name in names if name.startswith("model") and name.endswith(".safetensors"))
        return ["model.safetensors"] if "model.safetensors" in candidates else candidates
    indexed = _read_indexed_files(index)
    absent = indexed.difference(names)
    if not absent:
        return sorted(indexed)

    # The index lists absent files. Either the index is stale, or the model is incomplete.
    complete_set = _complete_weight_set(names)
    if not complete_set:
        return sorted(indexed)
    index_uses_complete_set = not indexed.isdisjoint(complete_set)
    is_shard_absent = any(name.startswith("model") for name in absent)
    if index_uses_complete_set and is_shard_absent:  # The index describes these weights, and needs a further shard.
        return sorted(indexed)
    return complete_set  # The index is stale.


def _read_indexed_files(index: Mapping[str, object]) -> set[str]:
    weight_map = index.get("weight_map")
    indexed = {str(name) for name in weight_map.values()} if isinstance(weight_map, dict) else set[str]()
    if not indexed:
        raise ValueError(f"{INDEX} lists no files")
    # Prevent path traversal.
    if any("/" in name or name.startswith(".") or not name.endswith(".safetensors") for name in indexed):
        raise ValueError(f"{INDEX} lists invalid weight file paths")
    return indexed


def _complete_weight_set(names: Collection[str]) -> list[str]:
    """Return `model.safetensors`, or the `model-I-of-N.safetensors` files if all N are present, or nothing."""
    files = select_weight_files(names, index=None)
    if files == ["model.safetensors"]:
        return files
    matches = filter(None, map(_SHARD.fullmatch, files))
    numbering = sorted((int(match["number"]), int(match["count"])) for match in matches)
    complete_numbering = [(number, len(numbering)) for number in range(1, len(numbering) + 1)]  # (1, N) to (N, N)
    return files if numbering and numbering == complete_numbering else []


def is_weight_file(name: str) -> bool:
    """Return whether a file name is that of safetensors or GGUF weights."""
    return name.endswith((".safetensors", ".gguf"))


def is_auxiliary_file(name: str) -> bool:
    """Return whether a file is a config, tokenizer or template file that a runner may need. Code is excluded."""
    return _AUXILIARY_FILE.fullmatch(name) is not None


def folder_has_remote_code(folder: Path, config: Mapping[str, object]) -> bool:
    """Return whether the model in `folder` requires running its own code.

    Raises:
        OSError, ValueError: the tokenizer config cannot be read.
    """
    return requires_remote_code(config, read_json(folder / TOKENIZER) if (folder / TOKENIZER).is_file() else {})


def _file_size_or_none(file: Path) -> int | None:
    try:
        return file.stat().st_size
    except OSError:
        return None


def _is_complete_safetensors(file: Path) -> bool:
    try:
        return safetensors_size(file) == file.stat().st_size
    except OSError, ValueError:
        return False


def safetensors_size(file: Path) -> int:
    """Return the size that the header of a safetensors file implies. Raises OSError or ValueError."""
    return _safetensors_size_memoized(file, identify_file(file))


@lru_cache(maxsize=1024)
def _safetensors_size_memoized(file: Path, _identity: FileIdentity) -> int:
    header_bytes, tensors = read_safetensors_header(file)
    return 8 + header_bytes + safetensors_data_bytes(tensors)


def safetensors_data_bytes(header: Mapping[str, object]) -> int:
    """Return the size of the data that follows a safetensors header. Raises ValueError."""
    entries = (entry for entry in header.values() if isinstance(entry, dict) and "data_offsets" in entry)
    try:
        return max((int(entry["data_offsets"][1]) for entry in entries), default=0)  # Offsets are [start, end].
    except LookupError, TypeError, OverflowError:
        raise ValueError("the header has invalid offsets") from None


def read_safetensors_header(file: Path) -> tuple[int, dict[str, object]]:
    """Return the length and content of a safetensors header. Raises OSError or ValueError."""
    with file.open("rb") as stream:
        header_bytes = int.from_bytes(stream.read(8), "little")
        if header_bytes > min(file.stat().st_size, MAX_HEADER_BYTES):
            raise ValueError(f"{file.name} has an invalid header length")
        return header_bytes, parse_json_object(stream.read(header_bytes), file.name)


def is_gguf_file(path: Path) -> bool:
    """Return whether a regular file has the GGUF suffix or, like Ollama's blobs, only the magic bytes."""
    try:
        if not path.is_file():
            return False
        if path.suffix == ".gguf":
            return True
        with path.open("rb") as stream:
            return stream.read(4) == b"GGUF"
    except OSError:
        return False


def gguf_parts(file: Path) -> list[Path]:
    """Return all parts of a split GGUF model, present or not, or just `file` if it is not split."""
    match = re.fullmatch(r"(.*)-[0-9]{5}-of-([0-9]{5})\.gguf", file.name)
    if match is None:
        return list_ollama_parts(file)
    stem, count = match.groups()
    parts = [file.with_name(f"{stem}-{i + 1:05}-of-{count}.gguf") for i in range(int(count))]
    return parts or [file]


def name_gguf_parts(parts: list[Path]) -> list[Path]:
    """Return the parts of a model under names by which they find each other. Ollama's blobs need new ones."""
    first_part = parts[0]
    if len(parts) == 1 or first_part.suffix == ".gguf":
        return parts
    return gguf_parts(first_part.with_name(f"{first_part.name}-00001-of-{len(parts):05}.gguf"))


_CHUNK_BYTES = 1 << 24


def import_model_files(
    source: Path,
    target: Path,
    on_progress: Callable[[int, int], None],
    selection: FileSelection = FULL_MODEL,
    projector: Path | None = None,
) -> None:
    """Atomically create `target` from the selected files of a complete model, leaving `source` unchanged.

    If `source` is a GGUF file, all of its parts are imported, and any image `projector` as `mmproj-FIRST_PART`.
    `on_progress(copied, total)` may raise to abort.

    Raises:
        BadDataError: the source changed meanwhile.
        FailedError: a file cannot be read or written.
    """

    def populate_staging_dir(staging: Path) -> None:
        staging.mkdir()
        is_gguf = source.is_file()
        files = _list_gguf_imports(source, projector) if is_gguf else _list_folder_imports(source, selection)
        copied_bytes = 0
        total_bytes = sum(file.stat().st_size for file in files.values())
        for name, file in files.items():
            copy = staging / name
            copy.parent.mkdir(exist_ok=True)
            for n_bytes in _import_file(file, copy):
                copied_bytes += n_bytes
                on_progress(copied_bytes, total_bytes)
        if not is_gguf and (missing := missing_files(staging)):
            raise BadDataError(f"{source} changed while it was copied: {missing[0]}", f"ls -l {quote(source)}")

    try:
        create_once(target, populate_staging_dir)
    except OSError as error:
        raise FailedError(f"cannot create {target}: {error.strerror}", f"df -h {quote(target.parent)}") from None


def _list_gguf_imports(source: Path, projector: Path | None) -> dict[str, Path]:
    """Return the parts and projector of a GGUF model, by their name after the import."""
    parts = gguf_parts(source)
    names = [f"{part.name.removesuffix('.gguf').lstrip('.')}.gguf" for part in name_gguf_parts(parts)]
    files = dict(zip(names, parts, strict=True))
    if projector:
        first_part = min(files)
        files[f"mmproj-{first_part}"] = projector
    return files


def _list_folder_imports(source: Path, selection: FileSelection) -> dict[str, Path]:
    names = list_file_names(source)
    files = weight_files(source)
    for name in names:
        if name.partition("/")[0] in _TOKENIZER_FOLDERS:
            is_model_file = name in NESTED_TOKENIZER_FILES
        else:
            is_model_file = is_auxiliary_file(name) or is_code_file(name) or is_module_file(name)
        if is_model_file and selection.includes(name):
            files.append(source / name)
    return {relative_name(source, file): file for file in files}


def _import_file(source: Path, target: Path) -> Iterator[int]:
    """Clone a file, or else copy it, and record the result. Yield the progress increments in bytes.

    A hard link would change whenever the source is overwritten. Raises BadDataError if that happens meanwhile.
    """
    identity = identify_file(source)
    is_cloned = _clone(source, target)
    digest = hashlib.sha256()
    with source.open("rb") as reader, Path(os.devnull if is_cloned else target).open("wb") as writer:
        with suppress(OSError):  # The file system has no modes.
            target.chmod(source.stat().st_mode & 0o644 | 0o600)  # Private weights stay private.
        while chunk := reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            digest.update(chunk)
            yield len(chunk)
    if identify_file(source) != identity:
        raise BadDataError(f"{source} changed while it was copied", f"ls -l {quote(source)}")
    record_file(target, digest.hexdigest())


def _clone(source: Path, target: Path) -> bool:
    """Make a copy-on-write clone, as APFS, Btrfs, XFS and ZFS can. Return whether that succeeded."""
    if sys.platform == "darwin":
        return not ctypes.CDLL(None).clonefile(os.fsencode(source), os.fsencode(target), 0)
    with suppress(OSError), source.open("rb") as reader, target.open("xb") as writer:
        fcntl.ioctl(writer, fcntl.FICLONE, reader.fileno())
        return True
    return False


def read_chat_templates(folder: Path) -> str:
    """Return the text of every readable chat template in a model directory."""
    texts = list[str]()
    for source in (folder, folder / COMPAT_FOLDER):
        with suppress(OSError, ValueError):
            texts.append((source / "chat_template.jinja").read_text("utf-8"))
        for name in (TOKENIZER, "chat_template.json"):
            with suppress(OSError, ValueError):
                texts.append(str(read_json(source / name).get("chat_template", "")))
    return "\n".join(texts)
