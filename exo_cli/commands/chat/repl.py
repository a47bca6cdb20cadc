"""The interactive chat loop and its slash commands.

A conversation has three model names. `requested_model` is the name that the user gave. `model` is the name sent in
requests, and placing the model changes it to the full ID. `served_model` is the model that last responded.
"""

import os
import re
import shlex
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from exo_cli.api import BadDataError, ExoError, Host, NotFoundError, UsageError, normalize_model_name
from exo_cli.cmdutil.chat_store import INPUT_HISTORY_FILE, open_store
from exo_cli.cmdutil.transcript import encode_transcript, is_markdown, load_transcript, save_transcript
from exo_cli.commands.chat.file_names import warn_of_file_names
from exo_cli.commands.chat.history import (
    build_snapshot,
    collect_settings,
    mark_unsaved,
    restore_snapshot,
    resume_chat,
    save_chat,
    set_history_tag,
)
from exo_cli.commands.chat.interrupts import InterruptGate
from exo_cli.commands.chat.request import MAX_PROMPT_BYTES, PROMPT_TOO_LONG
from exo_cli.commands.chat.session import (
    Conversation,
    apply_defaults,
    attach_named_images,
    require_model,
    stream_response,
)
from exo_cli.config.chat_options import JSON_OBJECT_SCHEMA, SAMPLING_OPTIONS
from exo_cli.config.input_files import read_image
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import CONNECT_TIMEOUT_SECONDS
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.store.parameters import find_parameter, parse_sampling_parameter
from exo_cli.engine.system.filesystem.text import replace_invalid_utf8
from exo_cli.ui.console import sanitize, should_use_color
from exo_cli.ui.table import truncate

_MULTILINE_DELIMITER = '"""'
_PROMPT = "> "
_EXCERPT_COLUMNS = 40


@dataclass(slots=True)
class Repl:
    """The state of an interactive session.

    `own_files` are the files that this conversation was saved to or loaded from, which /save replaces without asking.
    `typed_options` are the names of the options on the command line, which /resume does not override.
    `gate` lets Ctrl-C raise KeyboardInterrupt only while it is open.
    """

    host: Host
    client: Client
    conversation: Conversation
    save_history: bool
    typed_options: Collection[str] = ()
    read_entry: Callable[[str], str] = input
    own_files: set[Path] = field(default_factory=set[Path])
    gate: InterruptGate = field(default_factory=InterruptGate)


def run_session(repl: Repl, first_prompt: str | None = None, typed_text: str = "") -> None:
    """Handle prompts and slash commands until /exit or Ctrl-D. An error or Ctrl-C ends only the current turn.

    `typed_text` is the part of `first_prompt` that may name images.
    """
    repl.host.console.info("Ctrl-C cancels a response, Ctrl-D exits, /help lists commands")
    with repl.gate.install(), _open_input(repl) as read_entry, suppress(EOFError):  # raised by Ctrl-D and /exit
        repl.read_entry = read_entry
        if first_prompt is not None:
            repl.conversation.add_prompt(first_prompt)
            _run_step(repl, partial(_run_turn, repl, typed_text))
        while True:
            _run_step(repl, partial(_handle_entry, repl))


def _run_step(repl: Repl, step: Callable[[], object]) -> None:
    """Call `step` with Ctrl-C enabled. Print an ExoError and swallow an interrupt, so that the session continues."""
    try:
        try:
            repl.gate.is_open = True
            step()
        finally:
            repl.gate.is_open = False
    except ExoError as error:
        repl.host.console.error(error, as_json=repl.host.json_output)
    except KeyboardInterrupt:
        pass


@contextmanager
def _open_input(repl: Repl) -> Iterator[Callable[[str], str]]:
    """Yield a function that prompts for one entry: a line editor, or plain `input` if there is no capable terminal."""
    console = repl.host.console
    terminal = console.out if console.on_terminal else console.err  # If stdout is redirected, edit on stderr.
    if not terminal.isatty() or os.environ.get("TERM") == "dumb":
        yield partial(_read_plain_line, repl.host)
        return
    from exo_cli.ui.line_editor import CommandCompleter, InputHistory, open_editor

    history = InputHistory(repl.host.paths.state / INPUT_HISTORY_FILE, lambda: repl.save_history)
    file_commands = [name for name, command in SLASH_COMMANDS.items() if "FILE" in command.argument]
    completer = CommandCompleter(_describe_completions(), file_commands)
    color = should_use_color(terminal, console.color, os.environ)
    with open_editor(terminal, history, completer, color=color) as edit:
        yield partial(_read_edited_line, repl.gate, edit)


def _describe_completions() -> dict[str, str]:
    commands = {name: command.description for name, command in SLASH_COMMANDS.items()}
    aliases = {alias: commands[name] for alias, name in _ALIASES.items()}
    parameters = {f"/set parameter {name}": "" for name in (*SAMPLING_OPTIONS, "stop")}
    return commands | aliases | parameters


def _read_edited_line(gate: InterruptGate, edit: Callable[[str], str], prompt: str) -> str:
    gate.is_open = False  # A signal while the editor starts or stops would leave it unusable.
    try:
        return edit(prompt)
    finally:
        gate.is_open = True


def _read_plain_line(host: Host, prompt: str) -> str:
    """Prompt on stderr and read a line from stdin. On Ctrl-C or Ctrl-D, end the prompt's line and re-raise."""
    try:
        host.console.err.write(prompt)
        host.console.err.flush()
        return input()
    except EOFError, KeyboardInterrupt:
        host.console.info("")
        raise


def _handle_entry(repl: Repl) -> None:
    """Read one entry, and run it as a slash command or send it as a prompt."""
    entry = replace_invalid_utf8(repl.read_entry(_PROMPT))
    name, argument = _split_word(entry)
    is_known_command = _ALIASES.get(name, name) in SLASH_COMMANDS
    # One line that starts with `/word` is a command even if unknown. A path or several pasted lines are a prompt.
    looks_like_command = re.fullmatch(r"/\w*", name) and "\n" not in entry.strip()
    if is_known_command or looks_like_command:
        _run_slash_command(repl, name, argument)
    elif text := _read_message(repl, entry):
        if len(text.encode()) > MAX_PROMPT_BYTES:
            raise UsageError(PROMPT_TOO_LONG, "head -c 10000 FILE | exo chat")
        repl.conversation.add_prompt(text)
        warn_of_file_names(repl.host, [text], repl.conversation.messages, "/file")
        _run_turn(repl, text)


def _split_word(text: str) -> tuple[str, str]:
    """Split a text into its first word and the rest. Either may be empty."""
    word, rest, *_ = (*text.strip().split(maxsplit=1), "", "")
    return word, rest


def _read_message(repl: Repl, entry: str) -> str:
    """Return the message that starts with `entry`. If it opens triple quotes, read more entries until they close."""
    text = entry.strip()
    text_inside_quotes = text.removeprefix(_MULTILINE_DELIMITER).removesuffix(_MULTILINE_DELIMITER)
    quotes_close_midway = _MULTILINE_DELIMITER in text_inside_quotes  # as in pasted code that starts with a docstring
    if text.startswith(_MULTILINE_DELIMITER) and not quotes_close_midway:
        return _read_until_closing_quotes(repl, text.removeprefix(_MULTILINE_DELIMITER))
    if "\n" in text:  # Several lines were pasted. They may be code, so keep the indentation of the first line.
        return entry.lstrip("\n").rstrip()
    return text


def _read_until_closing_quotes(repl: Repl, first_part: str) -> str:
    parts = [first_part]
    with suppress(EOFError):
        while not parts[-1].rstrip().endswith(_MULTILINE_DELIMITER):
            parts.append(replace_invalid_utf8(repl.read_entry(f"...{_PROMPT}")))
    return "\n".join(parts).rstrip().removesuffix(_MULTILINE_DELIMITER).strip()


def _run_turn(repl: Repl, typed_text: str = "", *, keeps_partial: bool = True) -> bool:
    """Generate a response to the last message, with the images that `typed_text` names. Return whether it succeeded.

    On failure, move that message from the history to `unanswered_prompt`. With `keeps_partial`, a response that
    Ctrl-C cuts off counts as a success.
    """
    host = repl.host
    client = repl.client
    conversation = repl.conversation
    conversation.start_turn()
    set_history_tag(host, conversation, is_saved=repl.save_history)
    default_interrupt_message = host.interrupt_message
    try:
        attach_named_images(host, client, conversation, typed_text)
        response = _stream_with_reconnect(host, client, conversation)
        repl.gate.is_open = False  # Disable Ctrl-C for the rest of this turn, so that a complete response is kept.
        conversation.add_answer(response)
    except KeyboardInterrupt:
        _report_unfinished_load(host, default_interrupt_message)
        # The stream may have stopped mid-frame. Reconnecting cancels the request and resets the framing.
        with suppress(ExoError):  # the next request reports the error
            client.reconnect(handshake_seconds=CONNECT_TIMEOUT_SECONDS)
        if not (keeps_partial and conversation.keep_partial_answer()):
            conversation.unanswered_prompt = conversation.messages.pop()
            host.console.info("/again sends this prompt again" if keeps_partial else "kept the previous response")
            return False
    except ExoError as error:
        conversation.unanswered_prompt = conversation.messages.pop()
        if error.details.get("limit") == "context" and conversation.dialogue:
            error.hints = (Hint("/clear", "start a new conversation"), *error.hints)
        host.console.error(error, as_json=host.json_output)
        return False
    conversation.unanswered_prompt = None
    if repl.save_history:
        save_chat(host, conversation, is_session=True)
    else:
        mark_unsaved(host, conversation)
    return True


def _report_unfinished_load(host: Host, default_message: str) -> None:
    """If Ctrl-C interrupted the wait for a model, print that the model is still loading."""
    if host.interrupt_message != default_message:  # An interrupted wait leaves its notice in `interrupt_message`.
        host.console.info(host.interrupt_message)
        host.interrupt_message = default_message


def _stream_with_reconnect(host: Host, client: Client, conversation: Conversation) -> str:
    """Stream a response, reconnecting once if the connection was lost before any output (e.g. a node restart)."""
    try:
        return stream_response(host, client, conversation)
    except ExoError as error:
        lost_before_output = error.details.get("reason") == "lost" and not error.details.get("begun")
        if not lost_before_output:
            raise
    client.reconnect()
    return stream_response(host, client, conversation)


def _run_slash_command(repl: Repl, name: str, argument: str) -> None:
    """Run a slash command and print its output. Save the conversation again if the command changed its settings."""
    word, rest = _split_word(argument)
    if (subcommand := f"{name} {word}") in SLASH_COMMANDS:
        name = subcommand
        argument = rest
    command = SLASH_COMMANDS.get(_ALIASES.get(name, name))
    if command is None:
        raise UsageError(f"unknown command {name}", "/help")

    conversation = repl.conversation
    old_snapshot = build_snapshot(conversation)
    saved = conversation.saved
    output = command.handler(repl, argument)
    is_same_conversation = saved is not None and conversation.saved is saved
    if repl.save_history and is_same_conversation and build_snapshot(conversation) != old_snapshot:
        save_chat(repl.host, conversation, is_session=True)
    for line in (output or "").splitlines():
        repl.host.console.info(line)


def _format_help(_repl: Repl, argument: str) -> str:
    """List the top-level commands, or the subcommands of `argument`."""
    prefix = f"/{argument.removeprefix('/')} "
    subcommands = [name for name in SLASH_COMMANDS if name.startswith(prefix)]
    if subcommands:
        rows = _build_help_rows(subcommands)
    else:
        top_level_commands = [name for name in SLASH_COMMANDS if " " not in name]
        rows = _build_help_rows(top_level_commands) | _KEY_HELP
    width = max(map(len, rows))
    return "\n".join(f"{usage:{width}}  {description}" for usage, description in rows.items())


def _build_help_rows(names: list[str]) -> dict[str, str]:
    return {f"{name} {SLASH_COMMANDS[name].argument}": SLASH_COMMANDS[name].description for name in names}


def _list_subcommands(name: str, repl: Repl, argument: str) -> str:
    if argument:
        raise UsageError(f"unknown command {name} {argument.split()[0]}", f"/help {name}")
    return _format_help(repl, name)


def _exit(_repl: Repl, _argument: str) -> None:
    raise EOFError


def _regenerate(repl: Repl, _argument: str) -> None:
    """Retry the unanswered prompt, or else replace the last response. If that fails, keep the old response."""
    host = repl.host
    conversation = repl.conversation
    if conversation.unanswered_prompt is not None:
        conversation.messages.append(conversation.unanswered_prompt)
        _run_turn(repl)  # This clears `unanswered_prompt` if it succeeds.
        return
    user_indices = [index for index, message in enumerate(conversation.messages) if message["role"] == "user"]
    if not user_indices:
        host.console.info("no prompt to retry")
        return
    saved_messages = list(conversation.messages)
    del conversation.messages[user_indices[-1] + 1 :]
    if not _run_turn(repl, keeps_partial=False):
        # The failed turn moved the prompt to `unanswered_prompt`. Undo that, since the old response answers the prompt.
        conversation.messages = saved_messages
        conversation.unanswered_prompt = None


def _undo(repl: Repl, argument: str) -> str:
    if argument:
        raise UsageError(f"unexpected argument {argument!a:.40}", Hint("/undo", "removes one exchange each time"))
    prompt = repl.conversation.remove_last_turn()
    if prompt is None:
        return "nothing to undo"
    excerpt = truncate(" ".join(prompt["content"][:1000].split()), _EXCERPT_COLUMNS)
    return f"removed the last exchange: {excerpt}"


def _show_or_set_name(repl: Repl, argument: str) -> str | None:
    """Return the conversation's name, or rename it. One without any prompt gets the name at its first save."""
    conversation = repl.conversation
    if not argument:
        return conversation.new_name or (conversation.saved and conversation.saved.name) or "no name set"
    if not repl.save_history:
        raise UsageError("only a saved conversation can have a name", Hint("/set history", "saves this one"))
    with open_store(repl.host) as store:
        store.check_name(argument, conversation.saved)
    conversation.new_name = argument
    if conversation.saved or conversation.dialogue:
        save_chat(repl.host, conversation, is_session=True)
        if conversation.saved is None or conversation.saved.name != argument:  # The save has warned.
            return None
    return f"named {argument}; to continue it later: exo chat --conversation {argument}"


def _clear_history(repl: Repl, _argument: str) -> str:
    conversation = repl.conversation
    kept = f"; /resume {conversation.saved.id} returns to it" if conversation.saved else ""
    conversation.start_over(conversation.system_messages)
    conversation.pending_images = []
    conversation.pending_files = []
    conversation.skipped_files = []
    repl.own_files.clear()
    return f"history cleared{kept}"


def _attach_image(repl: Repl, argument: str) -> str:
    path = parse_path_argument(argument, "/image photo.jpg")
    repl.conversation.pending_images.append(read_image(str(path.absolute()), "/image"))
    return f"attached {path} to the next prompt"


def _attach_file(repl: Repl, argument: str) -> None:
    """Attach files, folders and patterns to the next prompt, as --file does."""
    from exo_cli.commands.chat.attachments import Attachments

    hint = "/file notes.txt"
    words = [argument]
    if argument and not os.path.lexists(parse_path_argument(argument, hint)):  # One name may have unquoted spaces.
        with suppress(ValueError):
            words = [shlex.quote(word) for word in shlex.split(argument)]
    names = [str(parse_path_argument(word, hint)) for word in words]
    attachments = Attachments(repl.host, "/file")
    attachments.read([["./-" if name == "-" else name for name in names]])  # A bare `-` would read stdin.
    repl.conversation.pending_images += attachments.images
    repl.conversation.skipped_files += attachments.list_skipped()
    repl.conversation.pending_files += map(replace_invalid_utf8, attachments.texts)
    repl.host.console.note(f"{attachments.describe()} to the next prompt")


def _show_or_switch_model(repl: Repl, argument: str) -> str:
    """Return the current model's name, or switch to the model in `argument` and place it if needed."""
    conversation = repl.conversation
    if not argument:
        return conversation.model or conversation.served_model or "the model is selected at the first prompt"
    name = normalize_model_name(argument)
    switched = replace(conversation, model=name, requested_model=name)  # a copy, in case the switch fails
    _place_if_needed(repl, switched)  # This may change `switched.model` to the full ID.
    conversation.model = switched.model
    conversation.requested_model = switched.requested_model
    conversation.n_omitted = 0  # This model may have a longer context.
    apply_defaults(repl.host, repl.client, repl.conversation)
    return f"now chatting with {argument}"


def _place_if_needed(repl: Repl, conversation: Conversation) -> None:
    """Place the conversation's model if it has no instance."""
    conversation.start_turn()  # Restart the --timeout clock, which also limits the wait for the model.
    default_interrupt_message = repl.host.interrupt_message  # The wait changes it to "is still being placed".
    try:
        require_model(repl.host, repl.client, conversation)
    except UsageError as error:
        if error.code == "missing_capability" and conversation.has_images:
            raise UsageError(f"{conversation.model} cannot see the images in this conversation", "/clear") from None
        raise
    except KeyboardInterrupt:
        repl.host.console.info(repl.host.interrupt_message)
        # The interrupted request may have stopped mid-frame.
        repl.client.reconnect(handshake_seconds=CONNECT_TIMEOUT_SECONDS)
        raise
    finally:
        repl.host.interrupt_message = default_interrupt_message


def _resume_conversation(repl: Repl, argument: str) -> None:
    with open_store(repl.host) as store:
        saved = store.find(argument) if argument else store.find_previous_session(repl.conversation.saved)
    resume_chat(repl.host, repl.conversation, saved, repl.typed_options)
    repl.conversation.new_name = None
    repl.own_files.clear()


def _show_system_prompt(repl: Repl, _argument: str) -> str:
    return repl.conversation.system_prompt or "no system prompt set"


def _show_or_set_system_prompt(repl: Repl, argument: str) -> str:
    if not argument:
        return _show_system_prompt(repl, argument)
    repl.conversation.choose_setting("system", _read_message(repl, argument))
    return "system prompt updated"


def _save_conversation(repl: Repl, argument: str) -> str:
    """Save the messages to a file. Ask before overwriting, unless this conversation was saved to or loaded from it."""
    path = parse_path_argument(argument, "/save chat.json")
    is_unrelated_file = path.is_file() and path.resolve() not in repl.own_files
    if is_unrelated_file and not _confirm(repl, f"{path} already exists; overwrite it?"):
        return "not saved"
    save_transcript(path, repl.conversation.messages)
    repl.own_files.add(path.resolve())
    count = format_count(len(repl.conversation.messages), "message")
    if is_markdown(path):
        return f"saved {count} to {path} as Markdown, which /load cannot read"
    return f"saved {count} to {path}\nto return to them in any session: /load {shlex.quote(str(path))}"


def _confirm(repl: Repl, question: str) -> bool:
    with suppress(EOFError):
        return repl.read_entry(f"{sanitize(question)} [y/N] ").strip().lower() in {"y", "yes"}
    return False


def _load_conversation(repl: Repl, argument: str) -> str | None:
    """Replace the conversation with a saved file's, or switch models if the argument does not look like a file."""
    path = parse_path_argument(argument, "/load chat.json")
    try:
        snapshot = load_transcript(path, repl.host.console.note)
    except NotFoundError as error:
        if path.suffix == ".json" or argument.startswith((".", "/", "~")):
            raise NotFoundError(error.message, *error.hints, Hint("/model NAME", "changes the model")) from None
        return _show_or_switch_model(repl, argument)  # Ollama's /load takes a model.
    messages = snapshot["messages"]
    repl.host.console.info(f"loaded {format_count(len(messages), 'message')}")
    if "settings" in snapshot:
        restore_snapshot(repl.host, repl.conversation, snapshot, repl.typed_options)
    else:
        repl.conversation.start_over(messages)
        repl.conversation.chosen_keys.add("system")
    repl.own_files.clear()
    with suppress(OSError):
        # Let /save overwrite this file without asking only if it is in exo's own format, so that no fields are lost.
        if path.is_file() and path.read_bytes() == encode_transcript(messages):
            repl.own_files.add(path.resolve())
    return None


def parse_path_argument(argument: str, hint: str) -> Path:
    """Parse a file name. It may be shell-quoted, as when a file is dragged onto the terminal."""
    with suppress(ValueError):  # Unless the argument is exactly one shell word, take it literally.
        [argument] = shlex.split(argument)
    if not argument or "\0" in argument:
        raise BadDataError("invalid file name" if argument else "missing file name", hint)
    try:
        return Path(argument).expanduser()
    except RuntimeError:
        raise BadDataError(f"{argument}: no such user", hint) from None


def _set_parameter(repl: Repl, argument: str) -> str:
    """Set a sampling parameter or the stop sequences from `NAME VALUE`, and return a confirmation."""
    conversation = repl.conversation
    name, value_text = _split_word(argument)
    key = find_parameter(name)
    hint = "/set parameter temperature 0.2"
    if key == "context_tokens":
        raise UsageError("the context length is set when a model is placed", "exo place MODEL --context TOKENS")
    if not value_text or key is None or key not in {*SAMPLING_OPTIONS, "stop"}:
        raise UsageError(f"expected a value for one of {', '.join(SAMPLING_OPTIONS)}, stop", hint)
    try:
        if key == "stop":
            conversation.choose_setting("stop", [word for word in shlex.split(value_text) if word])
            return f"stop set to {value_text}"
        # Some of Ollama's special values set another parameter: `top_p 0` means `temperature 0`.
        target_key, value = parse_sampling_parameter(key, value_text)
    except ValueError as error:
        raise UsageError(f"{key}: {str(error).lower()}", hint) from None
    conversation.choose_setting(target_key, value)
    if value is None:
        return f"{target_key} reset to its default"
    shown_value = value_text if target_key == key else value
    return f"{target_key} set to {shown_value}"


def _set_format(repl: Repl, argument: str) -> str:
    if argument != "json":
        raise UsageError("the only format is json", "/set format json")
    repl.conversation.choose_setting("json_schema", JSON_OBJECT_SCHEMA)
    return "JSON mode on"


def _unset_format(repl: Repl, _argument: str) -> str:
    repl.conversation.choose_setting("json_schema", None)
    return "JSON mode off"


def _set_think(repl: Repl, argument: str, *, enabled: bool) -> str:
    if argument:
        raise UsageError(f"unexpected argument {argument!a}", "/help /set")
    repl.conversation.request_options["think"] = enabled
    return f"reasoning {'on' if enabled else 'off'}"


def _set_stats(repl: Repl, _argument: str, *, enabled: bool) -> str:
    repl.conversation.stats = enabled
    return f"statistics {'on' if enabled else 'off'}"


def _set_history(repl: Repl, _argument: str, *, enabled: bool) -> str:
    repl.save_history = enabled
    return f"input history {'on' if enabled else 'off'}"


def _show_parameters(repl: Repl, _argument: str) -> str:
    conversation = repl.conversation
    values = collect_settings(conversation) | ({"stop": shlex.join(conversation.stop)} if conversation.stop else {})
    return "\n".join(f"{name:20}{value}" for name, value in values.items())


def _show_info(repl: Repl, _argument: str) -> str:
    model = repl.conversation.model or repl.conversation.served_model or "selected at the first prompt"
    return f"{'model':20}{model}\n{'messages':20}{len(repl.conversation.messages)}\n{_show_parameters(repl, '')}"


class SlashCommand(NamedTuple):
    """A command's help and its handler, which takes the argument and returns the text to print."""

    argument: str
    description: str
    handler: Callable[[Repl, str], str | None]


SLASH_COMMANDS = {
    "/again": SlashCommand("", "regenerate the last response", _regenerate),
    "/undo": SlashCommand("", "remove the last prompt and its response", _undo),
    "/name": SlashCommand("[NAME]", "show or set the conversation's name in exo history", _show_or_set_name),
    "/clear": SlashCommand("", "start a new conversation", _clear_history),
    "/system": SlashCommand("[TEXT]", "show or set the system prompt", _show_or_set_system_prompt),
    "/model": SlashCommand("[NAME]", "show the model, or continue with another", _show_or_switch_model),
    "/file": SlashCommand("FILE...", "attach files, folders or patterns to the next prompt", _attach_file),
    "/image": SlashCommand("FILE", "attach an image to the next prompt", _attach_image),
    "/save": SlashCommand("FILE", "save the conversation to a file", _save_conversation),
    "/load": SlashCommand("FILE", "load a conversation", _load_conversation),
    "/resume": SlashCommand("[ID]", "return to the last session, or to one in exo history", _resume_conversation),
    "/set": SlashCommand("...", "change a setting of this session", partial(_list_subcommands, "/set")),
    "/set system": SlashCommand("TEXT", "set the system prompt", _show_or_set_system_prompt),
    "/set parameter": SlashCommand("NAME VALUE", "set a sampling parameter", _set_parameter),
    "/set format": SlashCommand("json", "constrain responses to JSON", _set_format),
    "/set noformat": SlashCommand("", "do not constrain responses", _unset_format),
    "/set think": SlashCommand("", "enable reasoning", partial(_set_think, enabled=True)),
    "/set nothink": SlashCommand("", "disable reasoning", partial(_set_think, enabled=False)),
    "/set verbose": SlashCommand("", "show token counts and timing", partial(_set_stats, enabled=True)),
    "/set quiet": SlashCommand("", "hide token counts and timing", partial(_set_stats, enabled=False)),
    "/set history": SlashCommand("", "save input and the conversation to disk", partial(_set_history, enabled=True)),
    "/set nohistory": SlashCommand("", "stop saving them", partial(_set_history, enabled=False)),
    "/show": SlashCommand("...", "show the model and settings", partial(_list_subcommands, "/show")),
    "/show info": SlashCommand("", "show the model and a summary of the session", _show_info),
    "/show parameters": SlashCommand("", "show the settings of this session", _show_parameters),
    "/show system": SlashCommand("", "show the system prompt", _show_system_prompt),
    "/help": SlashCommand("", "list commands", _format_help),
    "/exit": SlashCommand("", "exit the session", _exit),
}
_ALIASES = {"/?": "/help", "/bye": "/exit", "/quit": "/exit"}
_KEY_HELP = {
    _MULTILINE_DELIMITER: "start or end a multiline message",
    "Alt-Enter": "insert a line break",
    "Ctrl-G": "write the message in $EDITOR; also Ctrl-X Ctrl-E",
    "Up, Ctrl-R": "recall or search earlier input",
    "Tab": "complete a command or file name",
}
