"""Local model storage. `models` has the store; `hub` downloads from Hugging Face in a subprocess."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from exo_cli.engine.store.models import ModelStore as ModelStore


def __getattr__(name: str) -> object:
    # Imported lazily: the hub subprocess needs neither trio nor pydantic, which would add 0.5 s to every lookup.
    if name == "ModelStore":
        from exo_cli.engine.store.models import ModelStore

        return ModelStore
    raise AttributeError(name)
