"""Interactive input on prompt_toolkit: bracketed paste, persistent history and slash-command completion."""

import json
import re
import sys
import termios
import tty
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TextIO

from prompt_toolkit import PromptSession
from prompt_toolkit.application import create_app_session
from prompt_toolkit.completion import CompleteEvent, Completer, Completion, PathCompleter
from prompt_toolkit.document import Document
from prompt_toolkit.filters import is_searching
from prompt_toolkit.history import History
from prompt_toolkit.key_binding import KeyBindings
from prompt_toolkit.key_binding.bindings.named_commands import get_by_name
from prompt_toolkit.layout.processors import TabsProcessor
from prompt_toolkit.output import ColorDepth, create_output

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.system.filesystem.files import open_atomic
from exo_cli.engine.system.home.paths import ensure_dir

MAX_HISTORY_ENTRIES = 500
MAX_ENTRY_CHARACTERS = 1 << 14


class InputHistory(History):
    """Recent entries in an owner-only JSON file. prompt_toolkit's `FileHistory` is world-readable and unbounded."""

    def __init__(self, path: Path, is_enabled: Callable[[], bool]) -> None:
        """Use the file only while `is_enabled()`. Entries are always kept in memory."""
        super().__init__()
        self._path = path
        self._is_enabled = is_enabled

    def load_history_strings(self) -> list[str]:
        """Return the stored entries, newest first. A damaged file counts as empty."""
        with suppress(OSError, ValueError, RecursionError):
            entries = json.loads(self._path.read_bytes()) if self._is_enabled() else []
            if isinstance(entries, list):
                return [entry for entry in entries if isinstance(entry, str)]
        return []

    def store_string(self, string: str) -> None:
        """Store an entry, rereading the file to keep those of concurrent sessions."""
        if self._is_enabled() and len(string) <= MAX_ENTRY_CHARACTERS:
            with suppress(OSError, ExoError):
                self._write([string, *self.load_history_strings()][:MAX_HISTORY_ENTRIES])

    def forget(self, text: str) -> None:
        """Delete the stored entries that became whole lines of `text`. Raises ExoError."""
        lines = {line.strip('" \t') for line in text.split("\n")} | {""}
        kept = []
        for entry in self.load_history_strings():
            message = entry.removeprefix("/set system").removeprefix("/system")
            if any(line.strip('" \t') not in lines for line in message.split("\n")):
                kept.append(entry)
        self._write(kept)

    def _write(self, entries: list[str]) -> None:
        ensure_dir(self._path.parent)
        with open_atomic(self._path, replace=True) as file:
            file.write(json.dumps(entries).encode())


class CommandCompleter(Completer):
    """Completes slash commands word by word, and file names after `path_commands`."""

    def __init__(self, commands: Mapping[str, str], path_commands: Collection[str]) -> None:
        """`commands` maps each command or subcommand, such as `/set system`, to its description."""
        self._commands = commands
        self._path_commands = path_commands

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterator[Completion]:
        """Yield file names after a path command, and otherwise the commands that complete the current word."""
        text = document.text_before_cursor
        name, space, argument = text.partition(" ")
        if space and name in self._path_commands:
            # The argument is one name, which may have unquoted spaces, or else several shell words.
            last_word = re.split(r"(?<!\\) ", argument)[-1].replace("\\ ", " ")
            yield from _complete_path(argument.lstrip(), " ") or _complete_path(last_word, "\\ ")
            return
        word_start = text.rfind(" ") + 1
        for command, description in self._commands.items():
            completion = command[word_start:]
            if command.startswith(text) and " " not in completion:  # A subcommand is offered only after its parent.
                yield Completion(completion, start_position=word_start - len(text), display_meta=description)


def _complete_path(text: str, space: str) -> list[Completion]:
    """Complete a file name, writing `space` for each space. A folder gets its slash, so that Tab can go on."""
    completions = []
    for match in PathCompleter(expanduser=True).get_completions(Document(text), CompleteEvent()):
        slash = "/" if match.display_text.endswith("/") else ""
        completions.append(Completion(match.text.replace(" ", space) + slash, display=match.display))
    return completions


@contextmanager
def open_editor(
    terminal: TextIO, history: History, completer: Completer, *, color: bool
) -> Iterator[Callable[[str], str]]:
    """Yield a replacement for `input` that draws on `terminal`.

    Between prompts, echo stays off and bracketed paste stays on. Text that is typed or pasted during a response then
    reaches the next prompt intact, instead of garbling the response and being submitted line by line.
    """
    output = create_output(terminal)
    bindings = KeyBindings()
    bindings.add("escape", "enter")(lambda event: event.current_buffer.insert_text("\n"))  # Alt-Enter adds a line.
    bindings.add("c-g", filter=~is_searching)(get_by_name("edit-and-execute-command"))  # Ollama's Ctrl-X Ctrl-E
    saved_attributes = termios.tcgetattr(sys.stdin)
    with create_app_session(output=output):
        session = PromptSession[str](
            history=history,
            completer=completer,
            complete_while_typing=False,
            key_bindings=bindings,
            prompt_continuation="  ",
            input_processors=[TabsProcessor(char1=" ", char2=" ")],
            enable_suspend=True,
            enable_open_in_editor=True,
            color_depth=None if color else ColorDepth.MONOCHROME,
        )
        # Do not warn about a terminal that ignores cursor position requests (CPR).
        session.app.renderer.cpr_not_supported_callback = None

        def read_entry(prompt: str) -> str:
            try:
                return session.prompt(prompt, handle_sigint=False)  # In raw mode, Ctrl-C arrives as a key.
            finally:
                output.enable_bracketed_paste()  # prompt_toolkit turns it off after each prompt.
                output.flush()

        try:
            tty.setcbreak(sys.stdin, termios.TCSANOW)
            yield read_entry
        finally:
            with suppress(OSError, termios.error):  # the terminal may have been closed
                termios.tcsetattr(sys.stdin, termios.TCSANOW, saved_attributes)
                output.disable_bracketed_paste()
                output.flush()
