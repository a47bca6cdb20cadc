"""Hub model references: `org/name[:TAG][@revision]`, hub URLs, and the GGUF files that a tag selects.

The CLI and the download subprocess import this module, so keep its imports light.
"""

import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

_HUB_URL = re.compile(
    r"(?:hf://|(?:https?://)?(?:www\.)?(?:huggingface|hf)\.co/)(?P<name>\w[^/?#]*/[^/?#]+)"
    r"(?:/(?:tree|blob|resolve)/(?P<revision>[^/?#]+)(?:/(?P<path>[^?#]*?))?)?/?(?:[?#].*)?"
)
_GGUF_SUFFIX = re.compile(r"(?:-[0-9]{5}-of-[0-9]{5})?\.gguf$")
_QUANTIZATION = re.compile(r"(?:^|[-._])((?:UD-)?(?:[IT]?Q[0-9]|B?F16|FP16|F32|MXFP4)[A-Z0-9_]{0,32})$")
_COMPANION_FILE = re.compile(r"MMPROJ|^IMATRIX|\.IMATRIX$")
_DRAFT_HEAD = re.compile(r"(?:^|[-._])(?:MTP|EAGLE3|DFLASH|DSPARK)-")
_DEFAULT_TAGS = ("Q4_K_M", "Q4_0", "Q8_0")


class HubName(NamedTuple):
    """The parts of `org/name[:TAG][@revision]`; absent ones are empty."""

    repository: str
    tag: str
    revision: str

    def __str__(self) -> str:
        return self.repository + (self.tag and f":{self.tag}") + (self.revision and f"@{self.revision}")


def parse_hub_name(name: str) -> HubName:
    """Split a model name without validating it."""
    model, _, revision = name.partition("@")
    repository, _, tag = model.partition(":")
    return HubName(repository, tag, revision)


def normalize_hub_name(name: str) -> str:
    """Convert a hub URL to a model name, uppercase the tag and drop `:latest`. Other strings are unchanged."""
    if url := _HUB_URL.fullmatch(name):
        name = str(_parse_hub_url(url))
    is_tagged_name = re.fullmatch(r"\w[\w.-]*/[\w.-]+:[\w.-]+(?:@.+)?", name, re.ASCII)
    if not is_tagged_name:
        return name
    repository, tag, revision = parse_hub_name(name)
    return str(HubName(repository, "" if tag.upper() == "LATEST" else tag.upper(), revision))


def _parse_hub_url(url: re.Match[str]) -> HubName:
    repository, tag, revision = parse_hub_name(url["name"])
    path = url["path"] or ""
    if path.endswith(".gguf") or _QUANTIZATION.search(path.upper()):  # A GGUF file, or a quantization's folder.
        tag = _strip_model_name(_gguf_stem(path), repository)  # `Model-Q4_0.gguf` gives `Q4_0`.
    if url["revision"] not in {None, "main"}:
        revision = url["revision"]
    return HubName(repository, tag, revision)


def gguf_variants(paths: Iterable[str]) -> dict[str, str]:
    """Map each GGUF variant (a file's uppercase name, without part number) to the path of its first listed part.

    Vision projectors and importance matrices are left out. Among equal names, the least nested wins.
    """
    variants = dict[str, str]()
    for path in sorted(paths, key=lambda path: (path.count("/"), path)):
        if not path.endswith(".gguf"):
            continue
        stem = _gguf_stem(path)
        if not _COMPANION_FILE.search(stem):
            variants.setdefault(stem, path)
    return variants


def exclude_draft_heads(variants: Collection[str]) -> list[str]:
    """Return the variants that are models and not speculative draft heads, or all if every one looks like a head.

    A name that starts with a marker, such as `MTP-MODEL-Q4_0`, is a head. A name such as `MODEL-MTP-Q4_0` may be a head
    or a model that includes a head, so such names are returned only if every variant has a marker.
    """
    without_marker = [variant for variant in variants if not _DRAFT_HEAD.search(variant)]
    without_leading_marker = [variant for variant in variants if not _DRAFT_HEAD.match(variant)]
    return without_marker or without_leading_marker or list(variants)


def match_gguf_tag(variants: list[str], tag: str, repository: str) -> list[str]:
    """Return the variants that match `tag` best: by name, else by quantization, else by whole words of the name.

    An empty tag selects the first default quantization that exists, else all models. A draft head matches only by name.
    """
    models = exclude_draft_heads(variants)
    if not tag:
        for default in _DEFAULT_TAGS:
            if matches := match_gguf_tag(models, default, repository):
                return matches
        return models
    if by_name := [variant for variant in variants if tag in {variant, _strip_model_name(variant, repository)}]:
        return by_name
    if by_quantization := [variant for variant in models if _quantization(variant) == tag]:
        return by_quantization
    return [variant for variant in models if re.search(rf"[-._]{re.escape(tag)}(?:[-.]|$)", variant)]


def gguf_tags(variants: list[str]) -> list[str]:
    """Return a tag that selects each variant: a model's quantization if that is unique, else its name."""
    tags = {variant: _quantization(variant) for variant in exclude_draft_heads(variants)}
    unique = {variant: tag for variant, tag in tags.items() if [*tags.values()].count(tag) == 1}
    return [unique.get(variant, variant) for variant in variants]


def is_projector_file(path: str) -> bool:
    """Return whether a file is named like the image projector of a GGUF model."""
    return path.endswith(".gguf") and "MMPROJ" in _gguf_stem(path)


def split_gguf_name(path: str) -> tuple[str, str]:
    """Return the model and the quantization, if any, that a file is named after, in uppercase and without `mmproj`."""
    stem = re.sub(r"[-._]?MMPROJ", "", _gguf_stem(path))
    if match := _QUANTIZATION.search(stem):
        return stem[: match.start()], match[1]
    return stem, ""


def _gguf_stem(path: str) -> str:
    return _GGUF_SUFFIX.sub("", path.rpartition("/")[2]).upper()


def _strip_model_name(variant: str, repository: str) -> str:
    model = repository.partition("/")[2].upper().removesuffix("-GGUF")
    return re.sub(rf"^{re.escape(model)}[-._]", "", variant)


def _quantization(variant: str) -> str:
    return match[1] if (match := _QUANTIZATION.search(variant)) else variant
