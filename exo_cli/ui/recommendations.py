"""Format recommended models."""

from collections.abc import Iterator, Sequence

from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui.console import sanitize
from exo_cli.ui.table import Role
from exo_cli.ui.views import SPEED_SOURCE, Column, Kind, field_formatter, size_formatter

PURPOSE_LABELS = {"chat": "Chat", "agent": "Coding agent", "vision": "Vision", "embedding": "Embeddings"}
OVERCOMMIT_NOTE = "needs memory that other programs use; exo asks before loading it"
_MAX_ROWS, _USABLE_TOKENS_PER_SECOND = 14, 5
RECOMMENDATION = Kind(
    "Recommendation",
    "model",
    "name",
    (
        Column("PURPOSE", field_formatter("purpose")),
        Column("MODEL", field_formatter("name")),
        Column("SIZE", size_formatter("total_bytes")),
        Column("CONTEXT", field_formatter("context_tokens")),
        Column("TOKENS/S", field_formatter("tokens_per_second")),
        SPEED_SOURCE,
        Column("NODES", field_formatter("n_nodes")),
        Column("WITH NODE LIKE", field_formatter("with_node_like")),
        Column("REPOSITORY", field_formatter("model"), wide=True, elastic=True),
        Column("COMMAND", field_formatter("command"), role=Role.VERBATIM),
    ),
)


def describe_recommendation(item: rpc.Recommendation) -> str:
    """Format the size, context and speed, followed by the number of nodes if the model needs several."""
    figures = _describe_figures(item)
    return f"{figures}, {item['n_nodes']} nodes" if item["n_nodes"] > 1 else figures


def _describe_figures(item: rpc.Recommendation) -> str:
    """Format the size, context and speed, as in `5.5 GiB, 32k context, ~20 tok/s observed`."""
    tokens = item["context_tokens"]
    speed = item["tokens_per_second"]
    size = "downloaded" if item["local"] else format_bytes(item["total_bytes"])
    context = f"{tokens // 1024}k" if tokens >= 1024 else str(tokens)
    parts = [size, f"{context} context"]
    if speed:
        rate = f"~{speed:.0f} tok/s" if speed >= 1 else "under 1 tok/s"
        parts.append(f"{rate} {item.get('speed_source') or 'estimated'}")
    return ", ".join(parts)


def find_purpose(words: Sequence[str]) -> str | None:
    """Return the purpose (a key of PURPOSE_LABELS) that the whole search phrase names, or None if it names none."""
    query = " ".join(words).lower()
    purpose = rpc.PURPOSE_SYNONYMS.get(query, query)
    if purpose == "code":  # Coding models are recommended under "Coding agent".
        return "agent"
    return purpose if purpose in PURPOSE_LABELS else None


def select_best_fits(items: Sequence[rpc.ModelFit]) -> list[rpc.ModelFit]:
    """Select a screenful of models, best first. `why_not` is the reason that a model does not fit, if any.

    The largest that are fast enough come first, then the other ones that fit, by speed, then the smallest that do not.
    """

    def fastest_then_largest(item: rpc.ModelFit) -> tuple[float, int]:
        # All usable speeds tie, and an unknown speed counts as usable.
        capped_speed = min(item["tokens_per_second"] or _USABLE_TOKENS_PER_SECOND, _USABLE_TOKENS_PER_SECOND)
        return -capped_speed, -item["total_bytes"]

    fitting = sorted((item for item in items if not item["why_not"]), key=fastest_then_largest)
    too_large = sorted((item for item in items if item["why_not"]), key=lambda item: item["total_bytes"])
    free_rows = max(0, _MAX_ROWS - len(fitting))
    # A model that does not fit counts as three rows, because its reason takes several lines.
    return fitting[:_MAX_ROWS] + too_large[: free_rows // 3]


def format_recommendation(item: rpc.Recommendation) -> Iterator[str]:
    """Yield the purpose with its model, then the command and any caveat."""
    yield sanitize(f"{PURPOSE_LABELS.get(item['purpose'])}: {item['name']} ({describe_recommendation(item)})")
    yield from (sanitize(f"  {line}") for line in (item["command"], item["caveat"]) if line)
    if item.get("overcommits"):
        yield f"  {OVERCOMMIT_NOTE}"


def format_recommendations(items: Sequence[rpc.Recommendation]) -> Iterator[str]:
    """Yield a paragraph for each purpose, then one on the models that another machine would make possible.

    If an item's `with_node_like` names a node, the model would fit only if the cluster had one more node like that.
    """
    fitting_by_purpose = {item["purpose"]: item for item in items if not item["with_node_like"]}
    for purpose, label in PURPOSE_LABELS.items():
        item = fitting_by_purpose.get(purpose)
        if item is None:
            extra = ", or the multimodal extra is missing" if purpose in {"vision", "embedding"} else ""
            yield f"{label}: no recommended model fits{extra}"
        else:
            yield from format_recommendation(item)
        yield ""
    if upgrades := [item for item in items if item["with_node_like"]]:
        yield sanitize(f"With one more node like {upgrades[0]['with_node_like']}:")
        for item in upgrades:
            yield sanitize(f"  {PURPOSE_LABELS.get(item['purpose'])}: {item['name']} ({_describe_figures(item)})")
        yield ""
