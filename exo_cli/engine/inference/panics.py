"""Conversion of panics in Rust libraries (tokenizers, llguidance) to errors that fail one request."""

from collections.abc import Iterator
from contextlib import contextmanager

from exo_cli.engine.inference import EngineError


@contextmanager
def convert_panics() -> Iterator[None]:
    """Raise EngineError in place of PyO3's PanicException, which `except Exception` does not catch."""
    try:
        yield
    except BaseException as error:
        # Each extension module has its own class, and none can be imported.
        if type(error).__name__ != "PanicException":
            raise
        raise EngineError(f"a native library panicked: {error}") from error
