"""Makings: models that are made on this machine under a new name, of files that are here."""

import re
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.control import Method, Params, Tell
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.items import Item
from exo_cli.engine.once import cleared
from exo_cli.engine.runner import errand
from exo_cli.engine.store.copying import taken_over
from exo_cli.engine.store.models import need_of
from exo_cli.engine.surface.asked import text
from exo_cli.engine.surface.shelves import Shelves, progress_event, progress_note

if TYPE_CHECKING:
    from exo_cli.engine.surface.shelves import Owner


class Makings:
    """Methods that add to the shelves."""

    def __init__(self, node: "Owner") -> None:
        """What is made goes into the folders of the node's store."""
        self._node, self._shelves = node, Shelves(node)

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"import_model": self.import_model, "convert_model": self.convert_model}

    async def import_model(self, params: Params, tell: Tell) -> Item:
        """`path` of a model folder or a GGUF file, `model` (else its name); the result's item is the new one."""
        path = Path(text(params, "path") or "")
        if not path.is_absolute():
            raise UsageError("path has to be a whole one", "exo models import --help")
        card = await self._node.store.resolve(str(path))
        name = _default_name(card.model_id) if (given := text(params, "model")) is None else given
        target = await trio.to_thread.run_sync(self._node.store.new_folder, name, card.storage_bytes)
        note = progress_note(tell, name, "copying")
        await trio.to_thread.run_sync(taken_over, path, target, note, need_of(card))
        return await self._shelves.whole_item(name)

    async def convert_model(self, params: Params, tell: Tell) -> Item:
        """`model` of 16 bits, fetched if it is not here, and `bits`; the result's item is the new one.

        `name`: what that is called, else the old name with `-4bit` after it.
        """
        asked, bits = text(params, "model") or "", params.get("bits")
        if bits not in (4, 8):
            raise UsageError(f"{bits} bits: mlx-lm packs a weight into 4 or 8", "exo models convert --help")
        # What would be refused in the end is refused before many bytes are fetched for it.
        card = await self._node.store.resolve(asked)
        if card.bits is not None and card.bits < 16:
            raise UsageError(f"{asked} has {card.bits} bits a weight already", "exo models search  # others")
        if card.own_code:
            raise UsageError(
                f"{asked} brings program code of its own; what mlx-lm knows can be packed", "exo models search"
            )
        given = text(params, "name")
        name = f"{_default_name(card.model_id)}-{bits}bit" if given is None else given
        needed = card.storage_bytes * bits // 16
        target = await trio.to_thread.run_sync(self._node.store.new_folder, name, needed)
        if card.source == "hub":
            await self._shelves.pull_model({"model": asked}, tell)
        source = await trio.to_thread.run_sync(self._node.store.model_path, card)
        await tell(progress_event(name, "packing", f"into {bits} bits"))
        await _made(target, "--pack", source, target, str(bits))
        return await self._shelves.whole_item(name)


def _default_name(model_id: str) -> str:
    """Strip the revision, or the part number of a split GGUF file."""
    return re.sub(r"@.*|-00001-of-[0-9]{5}$", "", model_id)


async def _made(target: Path, *arguments: str | Path) -> None:
    """Have the child program make a folder; one that was broken off leaves no half of it."""
    try:
        await errand.run(*arguments)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(cleared, target)
