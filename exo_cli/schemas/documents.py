"""The JSON output that commands build themselves. The resources that come from a node are in `protocol.rpc`.

Scripts depend on class and key names: add keys, but do not rename them.
"""

from typing import Any, Literal, NotRequired, TypedDict

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.rpc import Completion


class Plugin(TypedDict):
    """A command plugin. `status` is active, or the reason that it is not. `import_time` is `import_ms` for display."""

    name: str
    status: str
    source: str
    dist: str | None
    version: str | None
    target: str
    summary: str | None
    import_ms: NotRequired[float | None]
    error: NotRequired[str | None]
    import_time: NotRequired[str | None]
    import_status: NotRequired[str | None]


class Finding(TypedDict):
    """The result of an `exo doctor` check. `status` is ok, warning or failed; `remedy` is a suggested command."""

    check: str
    status: str
    detail: str
    remedy: str | None


class LogLine(TypedDict):
    """A line of a node's log. Traceback lines have only `text`."""

    at: str | None
    level: str | None
    source: str | None
    text: str


class Setting(TypedDict):
    """The default value of an option and its source."""

    key: str
    value: Any
    source: str


class Version(TypedDict):
    """The exo version, Python version and platform."""

    version: str
    python: str
    platform: str


class Image(TypedDict):
    """A PNG file that `exo image` wrote, and the seed that reproduces it."""

    path: str
    seed: int
    model: str


class Delta(TypedDict):
    """A change to a watched list. `object` is the added, modified or deleted item."""

    type: Literal["ADDED", "MODIFIED", "DELETED", "SYNCED", "RESYNC"]
    revision: int | None
    object: JsonObject | None


class SkippedFile(TypedDict):
    """A file or subfolder that was left out of a folder.

    `reason` is hidden, ignored, generated, secret, link, image, not_text or empty.
    """

    path: str
    reason: str


class Chat(Completion):
    """A chat completion. `dropped_messages` counts the old messages that did not fit the context.

    `conversation_id` is present if the answer to a single prompt was saved in `exo history`. `skipped` has what was
    left out of the prompt's folders.
    """

    text: str
    conversation_id: NotRequired[int]
    dropped_messages: NotRequired[int]
    skipped: NotRequired[list[SkippedFile]]
    reasoning: NotRequired[str]
    calls: NotRequired[list[JsonObject]]
    logprobs: NotRequired[JsonObject]


class TokenCounts(TypedDict):
    """An answer's `tokens`, with its reasoning, and those of its prompt, of which `cached_tokens` were in the cache."""

    prompt_tokens: int
    cached_tokens: int
    tokens: int


class Conversation(TypedDict):
    """A saved chat. `excerpt` is from its first prompt or a search's match. Lists omit `messages` and `settings`.

    `usage` has an entry for each answer, which is null if it was interrupted, loaded from a file or saved by 0.9.0.
    """

    id: int
    name: NotRequired[str]
    updated_at: str
    model: str | None
    turns: int
    excerpt: str
    usage: list[TokenCounts | None]
    messages: NotRequired[list[JsonObject]]
    settings: NotRequired[JsonObject]
