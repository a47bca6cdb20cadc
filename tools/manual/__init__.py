"""Generators of the man pages, the JSON schemas and the generated pages of docs/reference/. `make docs` runs them."""

from pathlib import Path

REPO_ROOT = Path(__file__).parents[2]
REGENERATE_COMMAND = "make docs"
