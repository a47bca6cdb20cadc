"""Chat input: the line editor in a pseudo-terminal, slash commands, `-`, and model names given as prompts."""

import json
import os
import select
import termios
import threading

import pyte
import pytest

from exo_cli.commands.chat.model_hint import is_model_name
from exo_cli.ui import line_editor
from exo_cli.ui.console import Console
from tests.e2e.cluster import wait_until
from tests.support.fake_rpc_server import reply_with_chat
from tests.support.terminal import Terminal

UP, ALT_ENTER, CTRL_C, CTRL_D, CTRL_R = "\x1b[A", "\x1b\r", "\x03", "\x04", "\x12"
BRACKETED_PASTE_MODE = 2004 << 5  # pyte shifts private modes


class Chat:
    """`exo chat` on an emulated screen."""

    def __init__(self, program):
        self.terminal, self.screen = Terminal(program, "chat"), pyte.Screen(120, 30)
        self.screen.write_process_input = self.type
        self._stream = pyte.ByteStream(self.screen)

    def type(self, keys):
        os.write(self.terminal.master_fd, keys.encode())

    def paste(self, text):
        self.read_screen()
        text = text.replace("\n", "\r")
        self.type(f"\x1b[200~{text}\x1b[201~" if BRACKETED_PASTE_MODE in self.screen.mode else text)

    def read_screen(self):
        while select.select([self.terminal.master_fd], [], [], 0)[0]:
            self._stream.feed(os.read(self.terminal.master_fd, 65536))
        return "\n".join(line.rstrip() for line in self.screen.display if line.strip())

    def press(self, keys, ending):
        self.type(keys)
        wait_until(lambda: self.read_screen().endswith(ending), f"the screen to end with {ending!r}")


@pytest.fixture
def chat(program_path):
    """Return a function that starts the session, once the test has started its node."""
    sessions = []

    def start():
        sessions.append(Chat(program_path))
        sessions[-1].press("", ">")
        return sessions[-1]

    yield start
    for session in sessions:
        print(session.read_screen())
        session.terminal.close()


def get_prompts(requests):
    return [request["params"]["messages"][-1]["content"] for request in requests]


@pytest.mark.long
def test_paste_completion_and_history(chat, node, home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    requests = node(chat=reply_with_chat("Hello.")).requests
    session, code = chat(), "/* é */\n\n\tint x;\n/exit"
    session.paste(code)
    session.press("", "/exit")
    assert requests == []
    session.press("\r", "Hello.\n>")
    session.press(f"one{ALT_ENTER}two\r", "two\nHello.\n>")
    session.press(f"discarded{CTRL_C}", "discarded\n>")
    session.press("/se\t", "> /set")
    session.press(" parameter te\t", "> /set parameter temperature")
    session.press(" 0\r", "temperature set to 0\n>")
    (tmp_path / "saved.json").write_text("[]")
    session.press("/load sav\t", "> /load saved.json")
    session.press("\r", "loaded 0 messages\n>")
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes/a b").touch()
    session.press("/file saved.json no\t", "> /file saved.json notes/")
    session.press("\t", "notes/a\\ b")
    session.press(CTRL_C, "b\n>")
    session.press("/set nohistory\r", "history off\n>")
    session.press("private\r", "private\nHello.\n>")
    session.type(CTRL_D)
    assert session.terminal.process.wait(60) == 0
    session.read_screen()
    assert BRACKETED_PASTE_MODE not in session.screen.mode
    assert termios.tcgetattr(session.terminal.slave_fd) == session.terminal.initial_attributes
    assert get_prompts(requests) == [code, "one\ntwo", "private"]
    assert (home / "state/chat-history.json").stat().st_mode & 0o777 == 0o600

    session = chat()
    session.press(UP, "> /set nohistory")
    session.press(f"{CTRL_R}one\r", "> one\n  two")


def test_paste_during_a_response_is_one_message(chat, node):
    pasted = threading.Event()

    def reply_after_paste(*args):
        pasted.wait(60)
        return reply_with_chat("Hello.")(*args)

    requests = node(chat=reply_after_paste).requests
    session = chat()
    session.type("hi\r")
    wait_until(lambda: session.read_screen() and requests, "the request")
    session.paste("one\ntwo")
    pasted.set()
    session.press("", "> hi\nHello.\n> one\n  two")
    session.press("\r", "two\nHello.\n>")
    assert get_prompts(requests) == ["hi", "one\ntwo"]


def test_history_is_bounded_and_survives_damage(tmp_path, monkeypatch):
    monkeypatch.setattr(line_editor, "MAX_HISTORY_ENTRIES", 2)
    (tmp_path / "history").write_bytes(b"[\xff")
    history = line_editor.InputHistory(tmp_path / "history", lambda: True)
    for entry in ("a", "b", "c\nd", "x" * 20_000):
        history.store_string(entry)
    assert history.load_history_strings() == ["c\nd", "b"]


@pytest.fixture
def converse(exo, node, monkeypatch):
    """Run a session in process, and return its stderr and the parameters of its requests."""

    def run(*entries):
        requests = node(chat=reply_with_chat("Hello.")).requests
        monkeypatch.setattr(Console, "stdin_is_tty", True)
        monkeypatch.setattr("builtins.input", iter([*entries, "/bye"]).__next__)
        outcome = exo("chat")
        assert outcome.code == 0
        return outcome.err, [request["params"] for request in requests]

    return run


def test_ollama_commands(converse):
    err, [first, second] = converse(
        "/?", '/set system """be', 'brief"""', "/set parameter num_predict 7", '/set parameter stop "a b" c',
        "/set nothink", "/set format json", "hi", "/set noformat", "/set think", "/again", "/show info", "/show system",
    )  # fmt: skip
    assert first["messages"][0] == {"role": "system", "content": "be\nbrief"}
    assert (first["sampling"], first["stop"], first["think"]) == ({"max_tokens": 7}, ["a b", "c"], False)
    assert ("json_schema" in first, "json_schema" in second, second["think"]) == (True, False, True)
    for text in ("/save FILE", "model smollm2 messages 3 max_tokens 7", "be brief"):
        assert text in " ".join(err.split())


def test_invalid_commands_change_nothing(converse):
    parameters = ("temperature 11", "temperature nan", "seed 1.5", "top_k", "num_ctx 8192", "x 1", 'stop "')
    commands = ["/bogus", "/set bogus", "/set format xml", *(f"/set parameter {text}" for text in parameters)]
    err, [request] = converse(*commands, "hi")
    assert (err.count("error: "), request["sampling"]) == (len(commands), {})


@pytest.mark.parametrize("text", ["/usr/bin is what?", '"""Docstring."""\nx = 1', "    a\n    b"])
def test_paths_and_code_are_sent_verbatim(converse, text):
    assert converse(text)[1][0]["messages"] == [{"role": "user", "content": text}]


def test_save_asks_before_overwriting_another_file(converse, tmp_path):
    notes, old = tmp_path / "notes.txt", tmp_path / "old chat.json"
    for path in (notes, old):
        path.write_text("mine")
    err, _ = converse(f"/save {notes}", "", f"/save '{old}'", "y", "hi", f"/save {old}", "/clear", f"/save {old}", "n")
    assert (err.count("overwrite it?"), notes.read_text(), len(json.loads(old.read_text()))) == (3, "mine", 2)


@pytest.mark.parametrize("options", [(), ("--no-stdin",)])
def test_dash_reads_the_prompt_from_stdin(exo, node, options):
    requests = node(chat=reply_with_chat("x")).requests
    assert exo("chat", "-", *options, stdin="one\r\ntwo\r\n".encode("utf-16")).code == 0
    assert exo("chat", "-", *options).code == exo("chat", "-", "--file", "-", *options, stdin="x").code == 2
    assert get_prompts(requests) == ["one\ntwo"]


def test_several_words_form_one_prompt(exo, node):
    requests = node(chat=reply_with_chat("x")).requests
    assert exo("chat", "hello", "there", "--seed", "1", "again").code == 0
    assert "exo chat -m smollm2" in exo("chat", "smollm2", "hi").err
    assert get_prompts(requests) == ["hello there again", "smollm2 hi"]


def test_oversized_utf16_prompt_is_not_truncated(exo):
    assert "exceeds the size limit" in exo("chat", stdin=("x" * (3 << 20)).encode("utf-16")).err


def test_model_name_as_prompt_hints_at_the_option(exo, node):
    node(chat=reply_with_chat("x"))
    assert "exo chat -m smollm2" in exo("chat", "smollm2").err
    assert "warning" not in exo("chat", "-m", "smollm2", "smollm2").err
    names = ["smollm2:135m", "llama3.2", "qwen3", "gpt-oss", "./x.gguf", "mine"]
    prompts = ["hello", "llama", "what is qwen3", "2024", "---", "Q:hi"]
    assert [text for text in names + prompts if is_model_name(text, "mine")] == names
