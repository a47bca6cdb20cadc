"""Match a GGUF model with its image projector, the `mmproj` file that holds its vision encoder.

Neither file refers to the other, and llama.cpp accepts any projector of the right width, so the names must agree too.
The download subprocess imports this module, so keep its imports light.
"""

import re
from collections.abc import Callable, Collection
from posixpath import dirname
from typing import TYPE_CHECKING

from exo_cli.engine.core.models.hub_names import exclude_draft_heads, gguf_variants, is_projector_file, split_gguf_name

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard
    from exo_cli.engine.core.models.gguf_header import Header

_PREFERRED_TYPES = ("F16", "BF16", "Q8_0", "F32")
_GENERIC_NAMES = ("", "model")


def select_projector(
    model: str, paths: Collection[str], read_header: "Callable[[str], Header | None]", *, is_repository: bool = False
) -> str | None:
    """Return the path of a model's projector, which lies in its directory or above, or None if none matches.

    The projector must have the model's width, and the model's name in its file name or header. If `paths` hold only one
    model, an unnamed projector is the fallback, or in a hub repository a projector of any name.

    Args:
        model: The first part of the model, one of the relative `paths`.
        read_header: Returns the header of a path, or None if it is unreadable.
    """
    candidates = [path for path in paths if is_projector_file(path) and _is_beside_or_above(path, model)]
    if not candidates or model in candidates:  # A projector has no projector.
        return None
    model_header = read_header(model)
    if model_header is None:
        return None
    model_name = _parse_model_name(model)
    model_header_name = _normalize(model_header.metadata.get("general.name"))
    variants = gguf_variants(paths)
    is_only_model = all(_parse_model_name(variants[variant]) == model_name for variant in exclude_draft_heads(variants))

    fallback: str | None = None
    for path in sorted(candidates, key=lambda path: _rank_projector(path, model_name)):
        header = read_header(path)
        if header is None or not projects_into(header, model_header):
            continue
        file_name = _parse_model_name(path)
        header_name = _read_model_name(header)
        if file_name == model_name or (header_name and header_name == model_header_name):
            return path
        is_unnamed = file_name in _GENERIC_NAMES and not header_name
        is_acceptable = is_only_model and (is_repository or is_unnamed)
        if is_acceptable and fallback is None:
            fallback = path
    return fallback


def _rank_projector(path: str, model_name: str) -> tuple[bool, int, int, str]:
    """Return a sort key that prefers the model's own name, then the nearest directory, then `_PREFERRED_TYPES`."""
    _, tensor_type = split_gguf_name(path)
    type_rank = (*_PREFERRED_TYPES, tensor_type).index(tensor_type)  # Any other type comes last.
    has_other_name = _parse_model_name(path) != model_name
    depth = path.count("/")
    return has_other_name, -depth, type_rank, path


def projects_into(projector: "Header", model: "Header") -> bool:
    """Return whether a file is a vision encoder whose output has the width of a model's embeddings."""
    if projector.metadata.get("clip.has_vision_encoder") is not True:
        return False
    width = model.metadata.get(f"{model.metadata.get('general.architecture')}.embedding_length")
    if not _is_legacy(projector):
        return projector.metadata.get("clip.vision.projection_dim") == width
    # A legacy header lacks that width, so look for it in the tensors after the vision encoder (`v.`).
    return any(width in tensor.shape for tensor in projector.tensors if not tensor.name.startswith("v."))


def add_projector(card: "ModelCard", projector_bytes: int | None) -> "ModelCard":
    """Return the card of a GGUF model with the size of its projector, if it has one, and with image input."""
    if not projector_bytes or not card.supports("completion"):
        return card
    return card.model_copy(update={"projector_bytes": projector_bytes, "capabilities": ("completion", "vision")})


def _is_legacy(projector: "Header") -> bool:
    """Return whether the header's name and dimensions are those of the vision encoder, not of the language model."""
    return projector.metadata.get("general.type") not in ("mmproj", "clip-vision")


def _is_beside_or_above(path: str, model: str) -> bool:
    return not dirname(path) or model.startswith(f"{dirname(path)}/")


def _read_model_name(projector: "Header") -> str:
    return "" if _is_legacy(projector) else _normalize(projector.metadata.get("general.name"))


def _parse_model_name(path: str) -> str:
    return _normalize(split_gguf_name(path)[0])


def _normalize(name: object) -> str:
    return re.sub(r"[\W_]", "", name.lower()) if isinstance(name, str) else ""
