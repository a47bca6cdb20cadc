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
    model: str, paths: Collection[str], read_header: Callable[[str], Header | None], *, is_repository: bool = False
) -> str | None:
    """Return the path of a model's projector, or None if none matches.

    The projector must be in the model's directory or in a parent directory, and must have the model's width.

    Args:
        model: The path of the model's file (the first file, if there are several). It is one of the relative `paths`.
        read_header: Returns the header of a path, or None if it is unreadable.
        is_repository: Whether `paths` are the files of a hub repository, rather than of a local directory.
    """
    candidates = [path for path in paths if is_projector_file(path) and _is_beside_or_above(path, model)]
    if not candidates or model in candidates:  # A projector has no projector.
        return None
    model_header = read_header(model)
    if model_header is None:
        return None
    model_name = _parse_name_from_path(model)
    is_only_model = not _has_other_models(paths, model_name)

    fallbacks = list[str]()  # The projectors that fit, but are not named after the model.
    for path in sorted(candidates, key=lambda path: _rank_projector(path, model_name)):
        header = read_header(path)
        if header is None or not projects_into(header, model_header):
            continue
        if _parse_name_from_path(path) == model_name or _headers_name_same_model(header, model_header):
            return path
        # A local directory may hold the projector of an unrelated model, so a local fallback must name no model at all.
        if is_repository or _names_no_model(path, header):
            fallbacks.append(path)
    # If `paths` contain other models, a fallback could belong to any of them.
    return fallbacks[0] if fallbacks and is_only_model else None


def _names_no_model(path: str, projector: Header) -> bool:
    return _parse_name_from_path(path) in _GENERIC_NAMES and not _read_name_from_header(projector)


def _has_other_models(paths: Collection[str], model_name: str) -> bool:
    """Return whether any GGUF file is named after another model. Projectors and draft heads do not count."""
    path_by_variant = gguf_variants(paths)
    model_paths = [path_by_variant[variant] for variant in exclude_draft_heads(path_by_variant)]
    return any(_parse_name_from_path(path) != model_name for path in model_paths)


def _headers_name_same_model(projector: Header, model: Header) -> bool:
    name_in_projector = _read_name_from_header(projector)
    return name_in_projector != "" and name_in_projector == _normalize(model.metadata.get("general.name"))


def _rank_projector(path: str, model_name: str) -> tuple[bool, int, int, str]:
    """Return a key that sorts projectors: named after the model first, then nearest to the model, then by data type."""
    _, tensor_type = split_gguf_name(path)
    type_rank = _PREFERRED_TYPES.index(tensor_type) if tensor_type in _PREFERRED_TYPES else len(_PREFERRED_TYPES)
    has_other_name = _parse_name_from_path(path) != model_name
    depth = path.count("/")  # Every candidate is in the model's directory or in a parent of it, so deeper is nearer.
    return has_other_name, -depth, type_rank, path


def projects_into(projector: Header, model: Header) -> bool:
    """Return whether a file is a vision encoder whose output has the width of a model's embeddings."""
    if projector.metadata.get("clip.has_vision_encoder") is not True:
        return False
    width = model.metadata.get(f"{model.metadata.get('general.architecture')}.embedding_length")
    if not _is_legacy(projector):
        return projector.metadata.get("clip.vision.projection_dim") == width
    # A legacy header lacks that width, so look for it in the tensors after the vision encoder (`v.`).
    return any(width in tensor.shape for tensor in projector.tensors if not tensor.name.startswith("v."))


def add_projector(card: ModelCard, projector_bytes: int | None) -> ModelCard:
    """Return the card of a GGUF model with the size of its projector, if it has one, and with image input."""
    if not projector_bytes or not card.supports("completion"):
        return card
    return card.model_copy(update={"projector_bytes": projector_bytes, "capabilities": ("completion", "vision")})


def _is_legacy(projector: Header) -> bool:
    """Return whether the header's name and dimensions are those of the vision encoder, not of the language model."""
    return projector.metadata.get("general.type") not in ("mmproj", "clip-vision")


def _is_beside_or_above(path: str, model: str) -> bool:
    return not dirname(path) or model.startswith(f"{dirname(path)}/")


def _read_name_from_header(projector: Header) -> str:
    return "" if _is_legacy(projector) else _normalize(projector.metadata.get("general.name"))


def _parse_name_from_path(path: str) -> str:
    return _normalize(split_gguf_name(path)[0])


def _normalize(name: object) -> str:
    return re.sub(r"[\W_]", "", name.lower()) if isinstance(name, str) else ""
