"""Save a chat's messages, model and settings, and restore them for `--continue`, `--conversation` and /resume."""

import json
import time
from collections.abc import Collection
from contextlib import suppress

from exo_cli.api import BadStateError, ExoError, Hint, Host
from exo_cli.cmdutil.chat_store import SavedChat, get_unsaved_marker, open_store, read_unsaved_marker
from exo_cli.commands.chat.session import Conversation, apply_defaults
from exo_cli.config.chat_options import SAMPLING_OPTIONS, SCHEMA_OPTIONS, TEMPLATE_OPTIONS
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.system.home.paths import ensure_dir
from exo_cli.engine.system.home.saved_prefixes import UNSAVED_TAG, ensure_history_tag
from exo_cli.ui.console import sanitize, wrap_prose
from exo_cli.ui.table import truncate

_SETTING_TYPES: dict[str, type | tuple[type, ...]] = {
    **dict.fromkeys(SAMPLING_OPTIONS, (int, float)),
    "stop": list,
    "logit_bias": list,
    "think": bool,
    "reasoning_effort": str,
    "json_schema": str,
    "prompt_template": str,
}
"""The settings that are saved. Tools are not, because a later turn cannot return their results."""
_CONFLICTING_OPTIONS = {
    "think": ("reasoning_effort",),
    "reasoning_effort": ("think",),
    "json_schema": SCHEMA_OPTIONS,
    "prompt_template": TEMPLATE_OPTIONS,
}
_RECAP_COLUMNS = 79


def collect_settings(conversation: Conversation) -> JsonObject:
    """Return the settings that a continued conversation keeps."""
    settings = {**conversation.sampling, "stop": conversation.stop or None, **conversation.request_options}
    settings["prompt_template"] = conversation.template
    return {key: settings[key] for key in _SETTING_TYPES if settings.get(key) is not None}


def build_snapshot(conversation: Conversation) -> JsonObject:
    """Return the document that `save_chat` writes."""
    model = conversation.requested_model
    if model is None or model.startswith("i-"):  # An instance ID (i-...) is useless once the instance is deleted.
        model = conversation.served_model
    snapshot: JsonObject = {"model": model, "messages": list(conversation.messages)}
    if settings := collect_settings(conversation):
        snapshot["settings"] = settings
    return snapshot


def set_history_tag(host: Host, conversation: Conversation, *, is_saved: bool) -> None:
    """Let `--save-prefixes` write the next request to disk only if the history will hold it too."""
    conversation.request_options["history_tag"] = ensure_history_tag(host.paths.prefixes) if is_saved else UNSAVED_TAG


def save_chat(host: Host, conversation: Conversation, *, is_session: bool) -> None:
    """Save the messages, model and settings. A failure is only a warning."""
    try:
        with open_store(host, writes=True) as store:
            saved = store.save(
                build_snapshot(conversation), conversation.saved, is_session=is_session, usage=conversation.usage
            )
            if conversation.new_name:
                try:
                    saved = store.rename(saved, conversation.new_name)
                except ExoError as error:  # Another chat has taken the name meanwhile.
                    host.console.warning(f"{error.message}, so this one is saved only as {saved.id}")
    except ExoError as error:
        host.console.warning(f"not saved in the history: {error.message}", *error.hints)
        mark_unsaved(host, conversation)
        return
    conversation.saved = saved
    conversation.new_name = None
    for has_terminal in (True, False):
        with suppress(OSError):
            get_unsaved_marker(host, has_terminal=has_terminal).unlink()


def mark_unsaved(host: Host, conversation: Conversation) -> None:
    """Record that the last turn was not saved, with the ID of the conversation that it continued, if any."""
    with suppress(OSError, ExoError):
        ensure_dir(host.paths.state)
        path = get_unsaved_marker(host, has_terminal=host.console.has_terminal)
        path.touch(mode=0o600)
        path.write_text(str(conversation.saved.id) if conversation.saved else "")


def check_last_chat_is_saved(host: Host, newest: SavedChat, typed_options: Collection[str]) -> None:
    """Raise BadStateError if `--continue` would skip the last chat. Beside --[no-]history, that is only a warning."""
    if read_unsaved_marker(host) in (None, str(newest.id)):
        return
    message = f"the last chat was not saved; the newest one for --continue is {newest.id}"
    if "history" in typed_options:  # This caller chooses what to save, and may interleave unsaved chats.
        host.console.warning(message)
        return
    hint = Hint(f"exo chat --conversation {newest.id}", "continues that one")
    raise BadStateError(message, hint, Hint.advice("--history or --save-as NAME always saves a chat"))


def resume_chat(host: Host, conversation: Conversation, saved: SavedChat, typed_options: Collection[str]) -> None:
    """Continue a conversation of the history. See `restore_snapshot`."""
    age = _format_age(time.time() - saved.updated_at)  # noqa: TID251 - the CLI is the shell
    count = format_count(len(saved.snapshot["messages"]), "message")
    host.console.note(f"resumed conversation {saved.name or saved.id} with {count} from {age}")
    restore_snapshot(host, conversation, saved.snapshot, typed_options)
    conversation.saved = saved
    conversation.usage = list(saved.usage)


def restore_snapshot(
    host: Host, conversation: Conversation, snapshot: JsonObject, typed_options: Collection[str]
) -> None:
    """Load messages, a model and settings into `conversation`, and print a recap of them.

    The saved model, system prompt and settings override the config. They do not override `typed_options`, the names of
    the options on the command line.
    """
    # Nothing of the conversation that a session leaves may carry over.
    initial = conversation.initial_snapshot
    for key in collect_settings(conversation):
        conversation.sampling.pop(key, None)
        conversation.request_options.pop(key, None)
    conversation.stop = []
    conversation.template = None
    _restore_settings(conversation, initial.get("settings", {}), cli_options=())
    conversation.chosen_keys = set()
    configured_prompt = "".join(message["content"] for message in initial["messages"])
    conversation.start_over(snapshot["messages"])
    if conversation.system_prompt:
        conversation.chosen_keys.add("system")
    # The configured system prompt applies if it was typed, or if the saved messages have none.
    is_system_typed = "system" in typed_options or "system_file" in typed_options
    if configured_prompt and (is_system_typed or not conversation.system_prompt):
        conversation.set_system_prompt(configured_prompt)

    model = snapshot.get("model")
    if isinstance(model, str) and "model" not in typed_options:
        conversation.model = conversation.requested_model = model
    settings = snapshot.get("settings")
    if isinstance(settings, dict):
        for key in _restore_settings(conversation, settings, typed_options):
            host.console.warning(f"ignoring the setting {key!a:.40}")
    apply_defaults(host, None, conversation)
    for line in _format_recap(conversation):
        host.console.info(line)


def _restore_settings(conversation: Conversation, settings: JsonObject, cli_options: Collection[str]) -> list[str]:
    """Apply the saved settings that no command-line option overrides. Return the keys of the invalid settings."""
    invalid_keys = []
    for key, value in settings.items():
        is_valid = isinstance(value, _SETTING_TYPES.get(key, ()))
        if not is_valid or (key == "stop" and not all(isinstance(text, str) for text in value)):
            invalid_keys.append(key)
            continue
        is_overridden = any(name in cli_options for name in (key, *_CONFLICTING_OPTIONS.get(key, ())))
        if not is_overridden:
            conversation.choose_setting(key, value)
    return invalid_keys


def _format_recap(conversation: Conversation) -> list[str]:
    """Return the lines that describe a conversation: its model, settings and last two messages."""
    lines = []
    if conversation.model:
        lines.append(f"  model: {conversation.model}")
    if settings := collect_settings(conversation):
        words = [f"{key}={truncate(json.dumps(value, separators=(',', ':')), 30)}" for key, value in settings.items()]
        lines += wrap_prose(f"  settings: {' '.join(words)}", _RECAP_COLUMNS)
    for message in conversation.messages[-2:]:
        beginning = f"{message['role']}: {message['content']}"[:1000]
        one_line = " ".join(beginning.split())
        lines.append(truncate(f"  {sanitize(one_line)}", _RECAP_COLUMNS))
    return lines


def _format_age(seconds: float) -> str:
    for unit, unit_seconds in (("day", 86400), ("hour", 3600), ("minute", 60)):
        if seconds >= unit_seconds:
            return f"{format_count(int(seconds // unit_seconds), unit)} ago"
    return "just now"
