"""GGUF repositories: select the files of one quantization, and read their headers without the weights."""

from collections.abc import Collection
from pathlib import Path

from exo_cli.engine.core.errors import PERMANENT, BadDataError, ExoError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.models.hub_names import (
    exclude_draft_heads,
    gguf_tags,
    gguf_variants,
    match_gguf_tag,
    parse_hub_name,
)
from exo_cli.engine.store.files import gguf_parts
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.retry import TransientError


def select_gguf_paths(name: str, paths: Collection[str]) -> list[str]:
    """Return the repository paths of all parts of the GGUF model that `org/name[:TAG]` selects.

    Raises:
        ExoError: the tag matches no model or several, or a part is missing.
    """
    parsed = parse_hub_name(name)
    variants = gguf_variants(paths)
    if not variants:
        hint = Hint(f"exo place {quote(parsed._replace(tag=''))}", "omit the tag")
        raise NotFoundError(f"{parsed.repository} has no GGUF files", hint, details=PERMANENT)
    matches = match_gguf_tag(list(variants), parsed.tag, parsed.repository)

    def offer_choices(error_class: type[ExoError], problem: str, choices: list[str]) -> ExoError:
        tags = gguf_tags(choices)
        hint = Hint(f"exo place {quote(parsed._replace(tag=tags[0]))}", "or another of them")
        return error_class(f"{parsed.repository} has {problem} (available: {', '.join(tags)})", hint, details=PERMANENT)

    if len(matches) > 1:
        raise offer_choices(UsageError, "several matching GGUF models", matches)
    if not matches:
        # Draft heads go last, so that the hint names a full model.
        all_variants = list(dict.fromkeys([*exclude_draft_heads(variants), *variants]))
        raise offer_choices(NotFoundError, f"no {parsed.tag} file", all_variants)
    first_part = Path(variants[matches[0]])
    parts = [str(part) for part in gguf_parts(first_part)]
    if missing := [part for part in parts if part not in paths]:
        raise BadDataError(f"{name} is missing {missing[0]}", details=PERMANENT)
    return parts


def fetch_gguf_header(hub: HubEndpoint, name: str, url: str, size: int) -> bytes:
    """Download the header of a GGUF file of `size` bytes. Raises BadDataError if it is invalid."""
    # These import pydantic, which other hub operations avoid.
    from exo_cli.engine.core.models.gguf_header import ShortHeaderError, parse_header
    from exo_cli.engine.store.gguf_reader import MAX_HEADER_BYTES

    def read_header() -> bytes:
        """Stream the start of the file. The header's length is unknown, so try to parse whenever the data doubles."""
        if not size:
            raise ValueError("the file is empty")
        head = bytearray()
        limit_bytes = min(size, MAX_HEADER_BYTES)
        next_parse_bytes = 1 << 16
        with hub.get(name, url, f"0-{limit_bytes - 1}") as response:
            for chunk in response.iter_bytes():
                head += chunk
                if len(head) < min(next_parse_bytes, limit_bytes):
                    continue
                try:
                    header = parse_header(bytes(head), size)
                except ShortHeaderError:
                    if len(head) >= limit_bytes:
                        raise
                    next_parse_bytes = 2 * len(head)
                else:
                    return bytes(head[: header.data_offset])
        raise TransientError("the connection was closed")

    try:
        return hub.with_retries(name, read_header)
    except ValueError as error:
        raise BadDataError(f"{name}: {url.rpartition('/')[2]}: {error}", details=PERMANENT) from None
