"""Recognize a model name given as the prompt, as users of `ollama run MODEL` type it."""

import re


def is_model_name(prompt: str, last_model: str | None) -> bool:
    """Return whether a prompt is the last used model, a GGUF file, or a model or family in the catalog."""
    if not re.fullmatch(r"[\w./:@~-]{3,255}", prompt):
        return False
    if prompt == last_model or prompt.endswith(".gguf"):
        return True
    from exo_cli.engine.store.catalogue import load_catalog

    name = _normalize(prompt)
    catalog_names = {_normalize(alias) for entry in load_catalog().values() for alias in (entry.name, entry.repository)}
    # Without a version or tag, a family name such as "llama" could be a real prompt.
    is_versioned = len(name) >= 4 and re.search(r"[\d:-]", prompt) is not None
    return name in catalog_names or (is_versioned and any(alias.startswith(name) for alias in catalog_names))


def _normalize(name: str) -> str:
    """Drop the organization, tag and punctuation, so that `llama3.2:1b` matches `llama-3.2-1b`."""
    return re.sub(r"[\W_]", "", name.rpartition("/")[2].partition(":")[0].lower())
