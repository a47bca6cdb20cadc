"""Find the file of a model that is missing, unreadable or has changed. Everything here blocks on disk I/O."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.store.files import gguf_parts
from exo_cli.engine.system.filesystem.file_identity import FileIdentity, identify_file, identify_folder


class FileFault(NamedTuple):
    """What is wrong with a path. `problem` completes a sentence that starts with it."""

    cause: FailureCause
    path: Path
    problem: str

    @property
    def details(self) -> dict[str, object]:
        """The fields that a failed download logs, as an error's details."""
        return {"cause": self.cause, "path": str(self.path)}

    def __str__(self) -> str:
        return f"{self.path} {self.problem}"


def identify_model_files(path: Path) -> dict[Path, FileIdentity]:
    """Return the identity (inode, size, times) of each existing file in a model's folder, or of each GGUF part."""
    identities = dict[Path, FileIdentity]()
    with suppress(OSError, ValueError):
        if path.is_dir():
            return {file: identity for file, identity in identify_folder(path).items() if file.is_file()}
        for part in gguf_parts(path):
            identities[part] = identify_file(part)
    return identities


def check_readable(path: Path) -> FileFault | None:
    """Return why a file or folder cannot be read, or None if it can."""
    try:
        if path.is_dir():
            next(path.iterdir(), None)
        else:
            with path.open("rb", buffering=0) as file:
                file.read(1)
    except FileNotFoundError, NotADirectoryError:
        return FileFault(FailureCause.FILE_MISSING, path, "was not found")
    except OSError as error:
        return FileFault(FailureCause.FILE_UNREADABLE, path, f"cannot be read ({error.strerror})")
    return None


def find_file_fault(identities: Mapping[Path, FileIdentity]) -> FileFault | None:
    """Return the fault of the first file that is unreadable or whose size or mtime has changed, or None."""
    for file, identity in identities.items():
        if fault := check_readable(file):
            return fault
        with suppress(OSError):
            current = identify_file(file)
            if (current.size_bytes, current.mtime_ns) != (identity.size_bytes, identity.mtime_ns):
                return FileFault(FailureCause.FILE_CHANGED, file, "has changed")
    return None
