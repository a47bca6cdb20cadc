"""Names for the parts of a split GGUF model, by which llama.cpp finds them. Ollama names its blobs by their hashes."""

import tempfile
from contextlib import ExitStack
from pathlib import Path

from exo_cli.engine.store.files import gguf_parts, name_gguf_parts


def link_parts(first_part: Path, resources: ExitStack) -> Path:
    """Return the path from which llama.cpp can load a model. Any links that this needs last as long as `resources`."""
    parts = gguf_parts(first_part)
    named_parts = name_gguf_parts(parts)
    if named_parts == parts:
        return first_part
    folder = Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="exo-gguf-")))
    links = [folder / part.name for part in named_parts]
    for link, part in zip(links, parts, strict=True):
        link.symlink_to(part.absolute())
    return links[0]
