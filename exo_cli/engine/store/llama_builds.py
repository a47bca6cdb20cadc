"""The llama.cpp builds that exo has installed, each in its own folder.

The link `current` names the build in use, and `previous` the one before it. A folder never changes, and a node resolves
the link when it starts, so an installation cannot disturb a running node.
"""

import gzip
import os
import re
import shutil
import tarfile
import zlib
from pathlib import Path, PurePosixPath

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.system.filesystem.files import atomic_path, remove_files
from exo_cli.engine.system.home.paths import Paths, PidLock, ensure_dir
from exo_cli.engine.system.software.llama_server import CURRENT_LINK

_PREVIOUS_LINK = "previous"
_RECORD = ".exo-unpacked"
_UNRECORDED_FILE = re.compile(r"llama|(llama|ggml|rpc)-[-a-z0-9]+|lib[^/]+\.(dylib|so[.0-9]*)|LICENSE[^/]*")
"""The programs and libraries of a build that exo installed up to 0.7.0, which kept no record."""
_ARCHIVE_PATH = re.compile(r"[^/]+-[0-9a-f]{8}/[^/]*llama-[^/]+\.tar\.gz")
_ARCHIVE_HINT = Hint.advice("download the archive from llama.cpp's own release page")


class InstalledBuilds(PidLock):
    """The installed builds, locked against other installations. The methods raise OSError."""

    def __init__(self, paths: Paths) -> None:
        super().__init__(paths.data / "llama.cpp.lock", "the llama.cpp installation")
        self.folder = ensure_dir(paths.llama_builds)
        self.downloads = paths.cache / "llama.cpp-downloads"

    @property
    def current(self) -> str | None:
        return self._read_link(CURRENT_LINK)

    @property
    def previous(self) -> str | None:
        return self._read_link(_PREVIOUS_LINK)

    def activate(self, name: str | None) -> None:
        """Point the link `current` at the build `name`, and `previous` at the replaced build. None means no build."""
        if name != self.current:
            self._write_link(_PREVIOUS_LINK, self.current)
            self._write_link(CURRENT_LINK, name)

    def remove_unused(self) -> list[Path]:
        """Delete all but the current and the previous build, and return the directories that hold other files."""
        for staging_dir in self.folder.glob(".*.draft-*"):  # An interrupted installation has left it.
            shutil.rmtree(staging_dir, ignore_errors=True)
        in_use = (self.current, self.previous)
        builds = [path for path in self.folder.glob("*/") if not path.is_symlink() and path.name not in in_use]
        for build in builds:
            _remove_build(build)
        return sorted(filter(Path.is_dir, builds))

    def remove_downloads(self) -> None:
        remove_files(self.downloads, lambda file: _ARCHIVE_PATH.fullmatch(str(file.relative_to(self.downloads))))

    def remove_all(self) -> list[Path]:
        self._write_link(CURRENT_LINK, None)
        self._write_link(_PREVIOUS_LINK, None)
        return self.remove_unused()

    def _read_link(self, link: str) -> str | None:
        path = self.folder / link
        return path.resolve().name if path.is_dir() else None

    def _write_link(self, link: str, name: str | None) -> None:
        if name is None:
            (self.folder / link).unlink(missing_ok=True)
            return
        with atomic_path(self.folder / link, self.folder / f".{link}.{os.getpid()}") as temporary:
            temporary.symlink_to(name)


def record_build(folder: Path) -> None:
    """List the files of a new build, so that removing it spares whatever the user adds, such as a model."""
    (folder / _RECORD).write_text("\n".join(str(path.relative_to(folder)) for path in folder.rglob("*")))


def _remove_build(folder: Path) -> None:
    if (record := folder / _RECORD).is_file():
        files = {record, *(folder / name for name in record.read_text().splitlines())}
        remove_files(folder, files.__contains__)
    elif re.fullmatch(r".+-[0-9a-f]{8}", folder.name):
        remove_files(folder, lambda file: _UNRECORDED_FILE.fullmatch(str(file.relative_to(folder))))


def unpack_archive(archive: Path, folder: Path) -> None:
    """Unpack the contents of an archive's top-level folder into `folder`, keeping the files already there.

    Raises:
        BadDataError: The archive is damaged, or has an entry that could reach outside the folder.
        OSError: A file cannot be written.
    """
    try:
        with gzip.open(archive) as stream, tarfile.open(fileobj=stream, mode="r|") as tar:
            for member in tar:
                if not _is_safe(member):
                    message = f"{archive.name} is unsafe: its entry {member.name[:200]!a} could escape its folder"
                    raise BadDataError(message, _ARCHIVE_HINT)
                parts_below_top = PurePosixPath(member.name).parts[1:]
                if parts_below_top:
                    _unpack_member(tar, member, folder.joinpath(*parts_below_top))
            while stream.read(1 << 20):  # Read to the end, where gzip verifies its checksum.
                pass
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, FileExistsError, ValueError) as error:
        raise BadDataError(f"{archive.name} is damaged: {error}", _ARCHIVE_HINT) from None


def _is_safe(member: tarfile.TarInfo) -> bool:
    """Return whether an entry stays inside the folder: a file, a folder, or a symlink to a sibling (for libraries)."""
    path = PurePosixPath(member.name)
    is_sibling_link = member.issym() and "/" not in member.linkname and member.linkname not in ("", ".", "..")
    return not path.is_absolute() and ".." not in path.parts and (member.isfile() or member.isdir() or is_sibling_link)


def _unpack_member(tar: tarfile.TarFile, member: tarfile.TarInfo, target: Path) -> None:
    """Create the symlink or regular file `target` from an archive entry. Directories are created only as parents."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if member.issym():
        target.symlink_to(member.linkname)
    elif source := tar.extractfile(member):
        with target.open("xb") as file:
            shutil.copyfileobj(source, file)
        is_executable = member.mode & 0o100
        target.chmod(0o755 if is_executable else 0o644)
