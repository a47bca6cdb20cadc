"""Locates the library in the scipy-openblas32 wheel, whose symbols have a prefix."""

from importlib.util import find_spec
from pathlib import Path

PACKAGE = "scipy_openblas32"
SYMBOL_PREFIX = "scipy_"


def find_wheel_library() -> Path | None:
    """Return the wheel's shared library, or None if it is not installed."""
    spec = find_spec(PACKAGE)
    if spec is None or spec.origin is None:
        return None
    return min((Path(spec.origin).parent / "lib").glob("lib*openblas*.so*"), default=None)
