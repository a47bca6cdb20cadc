"""Import many modules without paying for garbage collections."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def pause_gc_for_imports() -> Iterator[None]:
    """Run the block without collections, and exempt its objects from later ones. Modules live until the exit anyway."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
