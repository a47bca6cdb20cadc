"""Listing and deleting the safetensors copies that the mlx engine caches for GGUF files.

They can be listed and deleted like models, because they take as much disk space, but cannot be placed by name.
"""

from pathlib import Path

from exo_cli.engine.store.files import CONFIG, gguf_parts
from exo_cli.engine.store.gguf_cache import FOLDER_NAME, cache_names, remove_conversion
from exo_cli.engine.store.inventory import StoredModel
from exo_cli.engine.store.locations import ModelLocation
from exo_cli.engine.store.manifest import file_size


def conversion_names(model: Path | None) -> list[str]:
    """Return the names under which a GGUF file's conversions are cached; empty if `model` is not a readable file."""
    try:
        return cache_names(gguf_parts(model)) if model and model.is_file() else []
    except OSError:
        return []


class ConversionCache:
    """The cached conversions in one directory. All methods block on disk I/O."""

    def __init__(self, root: Path | None) -> None:
        """Use the runners' cache directory; None stands for an empty cache."""
        self._root = root

    def entries(self, name: str | None = None) -> list[StoredModel]:
        """List the cached conversions, or only the one called `name`."""
        if self._root is None:
            return []
        location = ModelLocation(self._root, kind="cache", layout="flat")
        entries = list[StoredModel]()
        for folder in sorted(config.parent for config in self._root.glob(f"*/{CONFIG}")):
            if name in (None, folder.name) and FOLDER_NAME.fullmatch(folder.name) and not folder.is_symlink():
                size = sum(file_size(file) for file in folder.rglob("*") if file.is_file())
                entry = StoredModel(
                    folder.name, folder, location, commit=None, present_bytes=size, total_bytes=size, missing=()
                )
                entries.append(entry)
        return entries

    def remove(self, name: str) -> list[Path]:
        """Delete the conversion called `name`, if there is one, and return the deleted directories."""
        folders = [entry.folder for entry in self.entries(name)]
        for folder in folders:
            remove_conversion(folder)
        return folders
