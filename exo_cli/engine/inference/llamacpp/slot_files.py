"""Copy a slot's state out of and into a llama.cpp server, which offers that only through files."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from exo_cli.engine.system.machine.resources import memory_bytes

_FILE_NAME = "slot"
_ROOM_FACTOR = 3
"""A state is in memory twice during a copy, and its size is only estimated."""


class SlotFileError(Exception):
    """A state could not be saved or restored."""


class SlotFiles:
    """Each file is private, and exists only during its copy. One thread at a time may call the methods."""

    def __init__(self, client: ServerClient, folder: SocketFolder) -> None:
        self._client = client
        self._folder = folder

    def save(self, slot: int, size_bytes: int) -> tuple[bytes, int]:
        """Return a slot's state, of about `size_bytes`, and its length in tokens. Raises SlotFileError."""
        with self._create_file(size_bytes) as file:
            response = self._call(slot, "save")
            data = file.read_bytes()
        if not data or len(data) != response["n_written"]:
            raise SlotFileError("llama.cpp wrote an incomplete state")
        return data, response["n_saved"]

    def restore(self, slot: int, data: bytes | memoryview) -> None:
        """Replace a slot's state. Raises SlotFileError."""
        with self._create_file(len(data)) as file:
            file.write_bytes(data)
            self._call(slot, "restore")

    def erase(self, slot: int) -> None:
        """Empty a slot. Raises SlotFileError."""
        self._call(slot, "erase")

    def _call(self, slot: int, action: str) -> dict[str, int]:
        response = self._client.call(f"/slots/{slot}?action={action}", {"filename": _FILE_NAME})
        if "error" in response:
            raise SlotFileError(f"llama.cpp says: {response['error'].get('message')}")
        return response

    @contextmanager
    def _create_file(self, size_bytes: int) -> Iterator[Path]:
        """Yield the temporary path of the server's slot file. If `size_bytes` fit, it links into shared memory."""
        file = self._folder.path / _FILE_NAME
        shared_file = self._folder.shared_memory_path
        try:
            with suppress(OSError):
                free_shared_bytes = shutil.disk_usage(shared_file.parent).free
                _, available_bytes = memory_bytes()
                if _ROOM_FACTOR * size_bytes < min(free_shared_bytes, available_bytes):
                    os.close(os.open(shared_file, os.O_CREAT | os.O_EXCL, 0o600))
                    file.symlink_to(shared_file)
            yield file
        except ConnectionError:  # This OSError is about the server, not the file.
            raise
        except OSError as error:
            raise SlotFileError(f"{error.strerror or error} in {file.parent}") from error
        finally:
            for path in (file, shared_file):
                with suppress(OSError):
                    path.unlink()
