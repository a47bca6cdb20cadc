"""Explain why a model directory or file is unusable, and how to repair it.

These functions run only after a model has been refused, so they never refuse one themselves. They block on disk I/O.
"""

import errno
import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from exo_cli.engine.core.errors import PERMANENT, AuthError, BadDataError, ExoError, NotFoundError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.models.adapter_config import ADAPTER_CONFIG
from exo_cli.engine.store.external_gguf import list_repository_ggufs
from exo_cli.engine.store.files import (
    CONFIG,
    INDEX,
    MANIFEST,
    TOKENIZER,
    VOCAB_FILES,
    find_tokenizer_folder,
    is_adapter_folder,
    is_diffusion_folder,
    missing_files,
    missing_snapshot_files,
    safetensors_size,
    weight_files,
)
from exo_cli.engine.store.locations import model_locations, writable_folders
from exo_cli.engine.store.manifest import is_commit, read_manifest
from exo_cli.engine.store.snapshots import find_repository
from exo_cli.engine.system.filesystem.files import editor_command, quote_path, read_json
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.software.installation import hf_command

MODEL_NAME_HINT = Hint("exo place smollm2", "or org/name[@revision], ./folder, /a/file.gguf")
_JSON_FILES = (CONFIG, INDEX, TOKENIZER, "generation_config.json", "special_tokens_map.json")
_UNFINISHED = re.compile(r"\.?(?P<name>.+)\.(?:part|partial|crdownload|download|incomplete|aria2|icloud)")
_RENAMED = re.compile(r"(?P<stem>.+?)(?: ?\(\d+\))?(?P<suffix>\.[a-z]+)(?:\.txt|\.\d+|\?download=true)?", re.IGNORECASE)
_WEB_PAGE = re.compile(rb"(?i)(\xef\xbb\xbf)?\s*<(!doctype|html|head|\?xml)")
_SERVER_ERROR = re.compile(rb'(?i)\s*((?:\{"error"|access to|invalid user|\w+ not found)[ -~]{0,400})\s*')
_FOREIGN_WEIGHTS = {
    **dict.fromkeys((".bin", ".pt", ".pth", ".ckpt"), "PyTorch"),
    ".onnx": "ONNX",
    ".h5": "TensorFlow",
    ".msgpack": "Flax",
    ".npz": "NumPy",
}
_ARCHIVES = {".zip": "unzip", **dict.fromkeys((".tar", ".tgz", ".gz", ".xz", ".zst"), "tar -xf")}
_RESAVE = "from transformers import AutoModelForCausalLM as M; M.from_pretrained('.').save_pretrained('.')"
_SEARCH_HINT = Hint("exo models search", "find a copy in safetensors or GGUF format")
_MAX_SCANNED_ENTRIES = 2000


def _bad_data(message: str, *hints: str) -> BadDataError:
    return BadDataError(message, *hints, details=PERMANENT)


def _list_hint(path: Path) -> str:
    return f"ls -l {quote_path(path)}"


def _download_hint(file: Path) -> str:
    """Return the command that downloads a file again: into exo's store, the Hugging Face cache or a plain directory."""
    folder = file.parent
    manifest = read_manifest(folder)
    if manifest and is_commit(manifest.commit):  # A copy of a peer's local model has a digest, unknown to the hub.
        if name := _find_download_name(folder, manifest.repository):
            return f"exo models rm {quote(name)} && exo models pull {quote(name)}"
        hub_id, _, _gguf_tag = manifest.repository.partition(":")
        download = f"download {quote_path(hub_id)} {quote_path(file.name)} --revision {manifest.commit}"
        return hf_command(f"{download} --local-dir {quote_path(folder)} --force-download")
    if repository := find_repository(folder):
        download = f"download {quote_path(repository)} {quote_path(file.name)} --revision {quote_path(folder.name)}"
        return hf_command(f"{download} --force-download")
    return hf_command(f"download ORG/NAME {quote_path(file.name)} --local-dir {quote_path(folder)} --force-download")


def _find_download_name(folder: Path, repository: str) -> str | None:
    """Return the name by which `exo models rm` deletes this download and nothing else, or None if there is none.

    A copy of a download has the same manifest, so only the folder's location tells which one it is.
    """
    locations = model_locations(find_paths().models, os.environ)
    _, at_sign, revision = folder.name.partition("@")
    name = f"{repository}{at_sign}{revision}"
    copies = [path.resolve() for path in writable_folders(locations, name) if path.exists()]
    return name if copies == [folder.resolve()] else None


def diagnose_path(path: Path) -> ExoError:
    """Return the error for a path that is neither a model directory nor a GGUF file, saying what it is instead."""
    # `diagnose_file` calls a broken symlink bad data. For the model's own path, it means that the model is not found.
    if _is_broken_symlink(path):
        message = f"{path} not found: it is a broken symlink to {os.path.realpath(path)}"
        return NotFoundError(message, _list_hint(path), details=PERMANENT)
    if error := diagnose_file(path):
        return error
    if not os.path.lexists(path):
        return NotFoundError(f"{path} not found", _list_hint(path.parent), details=PERMANENT)
    if (path.parent / CONFIG).is_file():
        return _bad_data(f"{path} is only one file of a model", f"exo place {quote_path(path.parent)}")
    if command := _ARCHIVES.get(path.suffix):
        return _bad_data(f"{path} is an archive", Hint(f"{command} {quote_path(path)}", "then place the directory"))
    return _bad_data(f"{path} is neither a model directory nor a GGUF file", _list_hint(path), MODEL_NAME_HINT)


def diagnose_file(file: Path) -> ExoError | None:
    """Return what is wrong with a file of a model, or None if it is absent or looks intact."""
    try:
        return _inspect_file(file)
    except PermissionError:
        return permission_error(file)
    except OSError as error:
        return _explain_read_error(file, error)
    except ValueError as error:
        return _explain_syntax_error(file, error)


def _inspect_file(file: Path) -> ExoError | None:
    """Return what is wrong with a file, or None. Raises OSError if it is unreadable and ValueError for invalid JSON."""
    if not stat.S_ISREG(file.stat().st_mode):
        return _bad_data(f"{file} is not a regular file", f"ls -ld {quote_path(file)}")
    with file.open("rb") as stream:
        head = stream.read(512)
    if error := _diagnose_content(file, head):
        return error
    if file.suffix == ".json":
        read_json(file)  # Parse the file only to check its syntax.
    return _diagnose_safetensors(file) if file.suffix == ".safetensors" else None


def _is_broken_symlink(path: Path) -> bool:
    """Return whether `path` is a symlink whose target does not exist, as opposed to one that cannot be read."""
    try:
        path.stat()
    except OSError as error:
        has_no_target = error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
        return has_no_target and path.is_symlink()
    return False


def _explain_read_error(file: Path, error: OSError) -> ExoError | None:
    """Build the error for a file that cannot be read. Return None if the file is merely absent."""
    if _is_broken_symlink(file):
        copy_hint = Hint(f"cp -RL ORIGINAL {quote_path(file.parent)}", "copies the files behind the links")
        return _bad_data(f"{file} is a broken symlink to {file.readlink()}", copy_hint, _download_hint(file))
    return _bad_data(f"cannot read {file}: {error.strerror}", _list_hint(file)) if os.path.lexists(file) else None


def _explain_syntax_error(file: Path, error: ValueError) -> ExoError:
    """Build the error for invalid JSON. If `error` starts with "NAME:LINE:", suggest editing that line."""
    line_match = re.match(rf"{re.escape(file.name)}:(?P<line>\d+):", str(error))
    edit_hints = (f"{editor_command()} +{line_match['line']} {quote_path(file)}",) if line_match else ()
    return _bad_data(f"{file.parent}/{error}", *edit_hints, _download_hint(file))


def permission_error(path: Path) -> AuthError:
    """Build the error for an unreadable path, naming the outermost directory or file that denies access."""
    ancestors = (*Path(os.path.realpath(path)).parents, *path.parents)
    inaccessible = (parent for parent in reversed(ancestors) if not os.access(parent, os.X_OK))
    culprit = next(inaccessible, path)
    hints = (f"ls -ld {quote_path(culprit)}", f"chmod a+rX {quote_path(culprit)}")
    return AuthError(f"permission denied: the node cannot read {culprit}", *hints, details=PERMANENT)


def _diagnose_content(file: Path, head: bytes) -> ExoError | None:
    """Return an error if a file's first bytes, `head`, are what a failed download leaves behind, else None."""
    if head.startswith(b"version https://git-lfs"):
        hint = Hint(f"git -C {quote_path(file.parent)} lfs pull", "needs git-lfs")
        return _bad_data(f"{file} is a Git LFS pointer: its content was never downloaded", hint, _download_hint(file))
    if not head:
        problem = "is empty"
    elif not head.strip(b"\0"):
        problem = "starts with zeros, like an unfinished download"
    elif _WEB_PAGE.match(head):
        problem = "is a web page that was saved in place of the file"
    elif server_error := _SERVER_ERROR.fullmatch(head):
        problem = f"holds a server's error message: {server_error[1].decode()!a:.120}"
    else:
        return None
    return _bad_data(f"{file} {problem}", _download_hint(file))


def _diagnose_safetensors(file: Path) -> ExoError | None:
    """Return the error of a safetensors file whose header is invalid or implies another size, else None."""
    size = file.stat().st_size
    try:
        expected = safetensors_size(file)
    except ValueError:
        return _bad_data(f"{file} {_describe_invalid_header(file, size)}", _download_hint(file))
    if size == expected:
        return None
    if size < expected:
        problem = f"is truncated: {format_bytes(expected - size)} of {format_bytes(expected)} missing"
    else:
        problem = f"is {format_bytes(size - expected)} longer than its header says"
    return _bad_data(f"{file} {problem}", _download_hint(file))


def _describe_invalid_header(file: Path, size: int) -> str:
    """Say why a file of `size` bytes does not start like safetensors: an 8-byte length, then a JSON object."""
    with file.open("rb") as stream:
        head = stream.read(9)
    if head.startswith(b"GGUF"):
        return "is a GGUF file, despite its name"
    if head.startswith(b"PK\x03\x04"):
        return "is a PyTorch checkpoint or ZIP archive, despite its name"
    header_end = 8 + int.from_bytes(head[:8], "little")
    may_be_json = head[8:] in (b"", b"{")
    if may_be_json and header_end > size:
        return "is truncated inside its header"
    return "has no valid safetensors header"


def diagnose_folder(folder: Path) -> ExoError | None:
    """Return the first problem with the files of a model directory, or None if they all look intact."""
    try:
        names = sorted(path.name for path in folder.iterdir())
        return next(filter(None, _find_problems(folder, names)), None)
    except PermissionError as error:
        return permission_error(Path(error.filename or folder))
    except (OSError, ValueError) as error:
        return _bad_data(f"{folder}: {error}", _list_hint(folder))


def _find_problems(folder: Path, names: list[str]) -> Iterator[ExoError | None]:
    """Check a model directory whose entries are `names`. Yield each check's error, or None if it passes."""
    is_download = MANIFEST in names
    if is_download and read_manifest(folder) is None:
        hint = f"rm {quote_path(folder / MANIFEST)}"
        yield _bad_data(f"the download manifest {folder / MANIFEST} is damaged", hint)
    if is_adapter_folder(folder):
        yield from _find_adapter_problems(folder, names)
    elif not is_diffusion_folder(folder):
        yield from (diagnose_file(folder / name) for name in _JSON_FILES)
        if CONFIG not in names:
            yield _explain_misnamed(folder, names, CONFIG) or _explain_no_config(folder, names)

    if is_download:  # Only the files that are absent or incomplete according to the manifest need a closer look.
        yield from (diagnose_file(folder / name) for name in missing_files(folder))
    else:
        weights = weight_files(folder)
        yield from (diagnose_file(folder / file) for file in weights)
        is_language_model = not is_diffusion_folder(folder) and not is_adapter_folder(folder)
        if is_language_model:
            if not weights:
                yield _explain_misnamed(folder, names, "model.safetensors") or _explain_no_weights(folder, names)
            yield _diagnose_tokenizer(folder, names)

    if missing := missing_files(folder):  # Last, report the absent or incomplete files without a more specific error.
        yield _explain_misnamed(folder, names, missing[0]) or _explain_incomplete(folder, missing)


def _find_adapter_problems(folder: Path, names: list[str]) -> Iterator[ExoError | None]:
    """Check a LoRA adapter's config and weights. Yield each check's error, or None if it passes."""
    yield from map(diagnose_file, (folder / ADAPTER_CONFIG, *weight_files(folder)))
    pytorch_weights = folder / "adapter_model.bin"
    if missing_files(folder) and pytorch_weights.name in names:
        resave_hint = Hint.advice("load it with PEFT and call save_pretrained, which writes adapter_model.safetensors")
        yield _bad_data(f"{pytorch_weights} has PyTorch weights; exo needs safetensors", resave_hint)


def _explain_incomplete(folder: Path, missing: Sequence[str]) -> ExoError:
    listed = ", ".join(missing[:3])
    if len(missing) > 3:
        listed += f" and {len(missing) - 3} more"
    hint = _download_hint(folder / missing[0])
    if missing[0] in missing_snapshot_files(folder):
        hint = Hint(f"exo place {quote(find_repository(folder))}", "downloads what is missing")
    return _bad_data(f"{folder} is incomplete: missing {listed}", hint)


def _diagnose_tokenizer(folder: Path, names: list[str]) -> ExoError | None:
    """Return an error if a directory's vocabulary file is damaged, misnamed or missing, else None."""
    if (tokenizer_folder := find_tokenizer_folder(folder)) != folder:
        return diagnose_file(tokenizer_folder / "tokenizer.json")
    for vocab_file in VOCAB_FILES:
        if vocab_file in names:
            return diagnose_file(folder / vocab_file)
    return _explain_misnamed(folder, names, VOCAB_FILES[0]) or _bad_data(
        f"{folder} has no tokenizer (missing {VOCAB_FILES[0]})",
        Hint(
            hf_command(f"download ORG/NAME --include 'tokenizer*' --local-dir {quote_path(folder)}"),
            "from the base model",
        ),
    )


def _explain_misnamed(folder: Path, names: list[str], expected: str) -> ExoError | None:
    """Return an error if `expected` exists under a browser's name, like `X.part` or `config (1).json`, else None."""
    for name in names:
        unfinished = _UNFINISHED.fullmatch(name)
        if unfinished and unfinished["name"] == expected:
            message = f"the download of {folder / expected} has not finished (found {name})"
            return _bad_data(message, Hint(_download_hint(folder / expected), "or wait for it"))
        renamed = _RENAMED.fullmatch(name)
        if renamed and name != expected and (renamed["stem"] + renamed["suffix"]).lower() == expected:
            hint = f"mv -i {quote_path(folder / name)} {quote_path(folder / expected)}"
            return _bad_data(f"{folder / name} must be named {expected}", hint)
    return None


def _explain_no_config(folder: Path, names: list[str]) -> ExoError:
    """Build the error for a directory without a config, based on what it holds instead."""
    if models := _find_nested_models(folder):
        hints = (f"exo place {quote_path(model)}" for model in models[:5])
        return _bad_data(f"{folder} is not a model directory (no {CONFIG}), but contains models", *hints)
    if folder.name.startswith("models--"):
        repository = folder.name.removeprefix("models--").replace("--", "/", 1)
        return _bad_data(
            f"the cache folder {folder} has no complete snapshot",
            Hint(f"exo place {quote(repository)}", "downloads it"),
        )
    if "params.json" in names:
        message = f"{folder} is in Meta's or Mistral's own format (params.json), not the Hugging Face format"
        return _bad_data(message, _SEARCH_HINT)
    if any(name.endswith(".safetensors") for name in names):
        return _bad_data(f"{folder} has weights but no {CONFIG}", _download_hint(folder / CONFIG))
    if not names:
        return _bad_data(f"{folder} is empty", MODEL_NAME_HINT)
    for name in names:
        if name.endswith(".gguf") and (error := diagnose_file(folder / name)):
            return error
    return _bad_data(f"{folder} is not a model directory (no {CONFIG})", _list_hint(folder), MODEL_NAME_HINT)


def _find_nested_models(folder: Path) -> list[Path]:
    """Return the GGUF models and model directories in `folder`. Descend up to three levels until there are any."""
    models = [file for _, file in list_repository_ggufs(folder, folder.name)]
    current_level = [folder]
    for _ in range(3):
        subfolders = list[Path]()
        for parent in current_level:
            with suppress(OSError):
                subfolders += islice(parent.glob("[!.]*/"), _MAX_SCANNED_ENTRIES - len(subfolders))
        current_level = sorted(subfolders)
        models += (path for path in current_level if _is_model_folder(path))
        if models:
            break
    return models


def _is_model_folder(path: Path) -> bool:
    with suppress(OSError):
        return (path / CONFIG).is_file() and any(path.glob("*.safetensors"))
    return False


def _explain_no_weights(folder: Path, names: list[str]) -> ExoError:
    """Build the error for a directory without usable weights, naming any weights that it has in another form."""
    safetensors = [name for name in names if name.endswith(".safetensors") and not name.startswith(".")]
    if safetensors:
        message = f"{folder} has {safetensors[0]}, but neither model*.safetensors nor an index that lists its weights"
        return _bad_data(message, _download_hint(folder / "model.safetensors"))
    if ggufs := [file for _, file in list_repository_ggufs(folder, folder.name)]:
        return _bad_data(f"{folder} has only GGUF weights", *(f"exo place {quote_path(file)}" for file in ggufs[:5]))
    for name in names:
        framework = _FOREIGN_WEIGHTS.get(Path(name).suffix)
        if framework and re.search("model|weights|consolidated", name):
            resave_hint = Hint(f'cd {quote_path(folder)} && python -c "{_RESAVE}"', "needs torch")
            hints = (resave_hint, _SEARCH_HINT) if framework == "PyTorch" else (_SEARCH_HINT,)
            return _bad_data(f"{folder} has only {framework} weights ({name}); exo needs safetensors or GGUF", *hints)
    return _bad_data(f"{folder} is incomplete: missing *.safetensors", _download_hint(folder / "model.safetensors"))
