"""A small ext4 file system in a file, and the ways in which a data disk fails. It needs root."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

DISK_BYTES = 64 << 20


def _run(*argv: object) -> None:
    subprocess.run([*map(str, argv)], check=True, capture_output=True, timeout=60)


@contextmanager
def mount_small_disk(directory: Path, size_bytes: int = DISK_BYTES) -> Iterator[None]:
    """Mount an empty file system over a directory. Processes that start later in a namespace see it too."""
    image = directory.with_name(f"{directory.name}.img")
    with image.open("wb") as file:
        file.truncate(size_bytes)
    _run("mkfs.ext4", "-q", "-m", 0, "-b", 4096, image)
    _run("mount", "-o", "loop", image, directory)
    try:
        yield
    finally:
        _run("umount", "--lazy", directory)
        image.unlink()


@contextmanager
def unmount_disk(mount_point: Path) -> Iterator[None]:
    """Unplug a disk of `mount_small_disk`, and plug it in again."""
    _run("umount", "--lazy", mount_point)
    try:
        yield
    finally:
        _run("mount", "-o", "loop", mount_point.with_name(f"{mount_point.name}.img"), mount_point)


@contextmanager
def fill_disk(mount_point: Path) -> Iterator[None]:
    assert mount_point.is_mount(), "only a test's own disk may be filled"
    filler = mount_point / "filler"
    with filler.open("wb", buffering=0) as file:
        for size in (1 << 20, 4096):
            with suppress(OSError):
                for _ in range(DISK_BYTES // size):
                    file.write(bytes(size))
            os.fsync(file.fileno())
    try:
        yield
    finally:
        filler.unlink()


@contextmanager
def make_immutable(*paths: Path) -> Iterator[None]:
    """Refuse all writes, even root's and through open files. A remount as read-only fails while a file is open."""
    _run("chattr", "+i", *paths)
    try:
        yield
    finally:
        _run("chattr", "-i", *paths)


@contextmanager
def hang_disk(mount_point: Path) -> Iterator[None]:
    """Block every write, as an unreachable network drive does."""
    assert mount_point.is_mount(), "only a test's own disk may be frozen"
    _run("fsfreeze", "--freeze", mount_point)
    try:
        yield
    finally:
        _run("fsfreeze", "--unfreeze", mount_point)
