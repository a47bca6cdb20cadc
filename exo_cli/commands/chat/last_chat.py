"""Keep the last conversation at a terminal in the state directory, for `--continue` and /resume.

A quick question must not replace a long session, so each has a file. Saving a session deletes the question's, which is
therefore the newer one whenever it exists. Both are private data: owner-only, and bounded in size.
"""

import json
import os
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any

from exo_cli.api import ExoError, Host, NotFoundError
from exo_cli.commands.chat.session import Conversation
from exo_cli.commands.chat.transcript import load_saved_chat
from exo_cli.config.chat_options import SAMPLING_OPTIONS, SCHEMA_OPTIONS
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.engine.core.limits import MAX_REQUEST_BYTES
from exo_cli.engine.system.filesystem.files import open_atomic
from exo_cli.engine.system.home.paths import ensure_dir
from exo_cli.ui.console import sanitize, wrap_prose
from exo_cli.ui.table import truncate

_SETTING_TYPES: dict[str, type | tuple[type, ...]] = {
    **dict.fromkeys(SAMPLING_OPTIONS, (int, float)),
    "stop": list,
    "logit_bias": list,
    "think": bool,
    "reasoning_effort": str,
    "json_schema": str,
}
"""The settings that are saved. Tools are not, because a later turn cannot return their results."""
_CONFLICTING_OPTIONS = {"think": ("reasoning_effort",), "reasoning_effort": ("think",), "json_schema": SCHEMA_OPTIONS}
_RECAP_COLUMNS = 79


def get_session_path(host: Host) -> Path:
    """Return the file of the last interactive session."""
    return host.paths.state / "last-chat.json"


def get_question_path(host: Host) -> Path:
    """Return the file of the last single question and its follow-ups."""
    return host.paths.state / "last-question.json"


def find_last_chat(host: Host, *, prefers_session: bool = False) -> Path:
    """Return the file to resume: the last single question if there is one, since it is newer, else the last session.

    `prefers_session` reverses that order. If neither file exists, return the session's path.
    """
    session = get_session_path(host)
    question = get_question_path(host)
    paths = (session, question) if prefers_session else (question, session)
    return next(filter(os.path.exists, paths), session)


def collect_settings(conversation: Conversation) -> JsonObject:
    """Return the settings that a continued conversation keeps."""
    settings = {**conversation.sampling, "stop": conversation.stop or None, **conversation.request_options}
    return {key: settings[key] for key in _SETTING_TYPES if settings.get(key) is not None}


def build_snapshot(conversation: Conversation) -> JsonObject:
    """Return the document that `save_last_chat` writes."""
    model = conversation.requested_model
    if model is None or model.startswith("i-"):  # An instance ID (i-...) is useless once the instance is deleted.
        model = conversation.served_model
    snapshot: JsonObject = {"model": model, "messages": list(conversation.messages)}
    if settings := collect_settings(conversation):
        snapshot["settings"] = settings
    return snapshot


def save_last_chat(host: Host, conversation: Conversation, path: Path) -> None:
    """Save the messages, model and settings to `path`. A failure is only a warning.

    Interactive sessions and single questions (`exo chat PROMPT`) have separate files, and `--continue` prefers the
    question's file. So saving a session deletes the question's file, to make `--continue` resume the session.
    """
    content = json.dumps(build_snapshot(conversation), ensure_ascii=False).encode(errors="backslashreplace")
    if len(content) > MAX_REQUEST_BYTES:
        host.console.info(f"warning: not saved for --continue: larger than {format_bytes(MAX_REQUEST_BYTES)}")
        return
    try:
        ensure_dir(host.paths.state)
        with open_atomic(path, replace=True) as file:
            file.write(content)
        if path == get_session_path(host):
            get_question_path(host).unlink(missing_ok=True)
    except (OSError, ExoError) as error:
        host.console.info(f"warning: not saved for --continue: {error}")


def resume_last_chat(host: Host, conversation: Conversation, path: Path, typed_options: Collection[str]) -> None:
    """Load the conversation saved in `path` into `conversation`, and print a recap of it.

    The saved model, system prompt and settings override the config. They do not override `typed_options`, the names of
    the options on the command line.

    Raises:
        NotFoundError: no conversation is saved.
        BadDataError: the file is damaged.
    """
    try:
        age_seconds = time.time() - path.stat().st_mtime  # noqa: TID251 - the CLI is the shell
    except OSError:
        raise NotFoundError("--continue: no conversation is saved; only those at a terminal are", "exo chat") from None
    fields, messages = load_saved_chat(path, host.console.info, "--continue", ("model", "settings"))

    configured_prompt = conversation.system_prompt  # Read it first: it is part of the messages that are replaced.
    conversation.messages = messages
    conversation.unanswered_prompt = None
    # The configured system prompt applies if it was typed, or if the saved messages have none.
    is_system_typed = "system" in typed_options or "system_file" in typed_options
    if configured_prompt and (is_system_typed or not conversation.system_prompt):
        conversation.set_system_prompt(configured_prompt)

    model = fields.get("model")
    if isinstance(model, str) and "model" not in typed_options:
        conversation.model = conversation.requested_model = model
    settings = fields.get("settings")
    if isinstance(settings, dict):
        for key in _restore_settings(conversation, settings, typed_options):
            host.console.info(f"warning: {path}: ignoring the setting {key!a:.40}")
    for line in _format_recap(conversation, age_seconds):
        host.console.info(line)


def _restore_settings(conversation: Conversation, settings: JsonObject, cli_options: Collection[str]) -> list[str]:
    """Apply the saved settings that no command-line option overrides. Return the keys of the invalid settings."""
    invalid_keys = []
    for key, value in settings.items():
        if key not in _SETTING_TYPES or not isinstance(value, _SETTING_TYPES[key]):
            invalid_keys.append(key)
            continue
        is_overridden = any(name in cli_options for name in (key, *_CONFLICTING_OPTIONS.get(key, ())))
        if not is_overridden:
            _restore_setting(conversation, key, value)
    return invalid_keys


def _restore_setting(conversation: Conversation, key: str, value: Any) -> None:
    if key in SAMPLING_OPTIONS:
        conversation.sampling[key] = value
    elif key == "stop":
        conversation.stop = value
    else:
        conversation.request_options[key] = value


def _format_recap(conversation: Conversation, age_seconds: float) -> list[str]:
    """Return the lines that describe a resumed conversation: its age, model, settings and last two messages."""
    count = format_count(len(conversation.messages), "message")
    lines = [f"resumed a conversation of {count} from {_format_age(age_seconds)}"]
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
