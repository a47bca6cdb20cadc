"""Put a logged cache miss into words, with its remedy."""

from collections.abc import Mapping

from exo_cli.engine.core.cache_misses import CacheMiss, MissCause
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.replay.reports import MissReport

_SAVE_PREFIXES = "exo node restart --save-prefixes 20GB"
# What happened since the `previous` request, and the remedy.
_EXPLANATIONS: Mapping[MissCause, tuple[str, Hint]] = {
    "tools_changed": (
        "the tools changed after {previous}",
        Hint.advice("have the client send the same tools in the same order, and connect MCP servers before it starts"),
    ),
    "message_changed": (
        "message {message} changed after {previous}",
        Hint.advice("have the client only append messages, and keep times and other changing text out of earlier ones"),
    ),
    "options_changed": (
        "the reasoning, tool choice, schema or template options changed after {previous}",
        Hint.advice("have the client keep these options the same within a conversation"),
    ),
    "history_rewritten": (
        "the chat template rewrote the history of {previous}",
        Hint.advice("unless only the date changed, use a model whose template keeps reasoning, or turn reasoning off"),
    ),
    "evicted": (
        "the prefix of {previous} was evicted",
        Hint(_SAVE_PREFIXES, "on the model's nodes, to keep prefixes on disk; or free some memory there"),
    ),
    "no_checkpoint": (
        "the runner had no checkpoint where the request branches off {previous}",
        Hint(_SAVE_PREFIXES, "on the model's nodes, to keep the checkpoints of earlier turns on disk"),
    ),
    "reloaded": (
        "the model was loaded again after {previous}",
        Hint(_SAVE_PREFIXES, "on the model's nodes, so that prefixes survive a reload"),
    ),
    "other_replica": (
        "the request went to another replica than {previous}",
        Hint("exo runners", "a conversation leaves a replica that is slower, impaired, draining, too small or gone"),
    ),
}
_LARGER_DISK_CACHE = Hint(
    "exo doctor", "no saved prefix was used; if it reports no fallback, give --save-prefixes a larger size"
)


def explain_miss(miss: CacheMiss, *, saves_prefixes: bool) -> MissReport:
    """Describe a cache miss and its remedy. `saves_prefixes` is whether its nodes all ran with `--save-prefixes`."""
    template, remedy = _EXPLANATIONS[miss.cause]
    what = template.format(previous=miss.previous_task_id, message=miss.message)
    if miss.changed_at_token:
        what += f", from about token {miss.changed_at_token}"
    if remedy.startswith(_SAVE_PREFIXES):
        if saves_prefixes:  # Do not suggest a flag that is already in use.
            remedy = _LARGER_DISK_CACHE
        remedy = Hint(remedy, "for exo chat, this helps only a saved conversation with a local model")
    return {"what": what, "remedy": str(remedy)}
