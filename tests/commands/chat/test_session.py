"""Tests for interactive `exo chat` sessions: history, slash commands and error recovery."""

import json
import os
import pty
import select
import signal
import subprocess
import time
from contextlib import suppress

import psutil
import pytest

from exo_cli.engine.core.errors import BadStateError, UsageError
from tests.e2e.cluster import wait_until
from tests.support import fork_server
from tests.support.fake_rpc_server import STARTED, make_chunk_events, reply_with, reply_with_chat, reply_with_events


class Session:
    """An `exo chat` process on a pseudo-terminal."""

    def __init__(self, path, *args):
        self.terminal, child_fd = pty.openpty()
        self.process = fork_server.spawn(
            [path, "chat", *args],
            stdin=child_fd,
            stdout=child_fd,
            stderr=child_fd,
            env={**os.environ, "TERM": "dumb"},
            start_new_session=True,
        )
        os.close(child_fd)
        self.output = ""

    def type(self, text):
        os.write(self.terminal, text.encode())

    def expect(self, text):
        """Consume output through `text` and return the output before it."""
        deadline = time.monotonic() + 60
        while text not in self.output:
            assert time.monotonic() < deadline, self.output
            try:
                if select.select([self.terminal], [], [], 0.1)[0]:
                    self.output += os.read(self.terminal, 4096).decode()
            except OSError:
                break
        before, match, self.output = self.output.partition(text)
        assert match, before
        return before

    def expect_exit(self):
        """Return the remaining output of a process that has ended."""
        with suppress(OSError):
            while select.select([self.terminal], [], [], 1)[0] and (data := os.read(self.terminal, 4096)):
                self.output += data.decode()
        return self.output

    def interrupt(self):
        """Send SIGINT once the process blocks; a signal just before the blocking call would not interrupt it."""
        process = psutil.Process(self.process.pid)
        wait_until(lambda: process.status() == psutil.STATUS_SLEEPING, "the session to block")
        process.send_signal(signal.SIGINT)

    def close(self):
        self.process.kill()
        self.process.wait()
        os.close(self.terminal)


def try_open_fifo_writer(fifo):
    """Open the write end of a FIFO, or return None if it has no reader yet."""
    with suppress(OSError):
        return os.open(fifo, os.O_WRONLY | os.O_NONBLOCK)


@pytest.fixture
def start_session(program_path):
    """Return a factory for chat sessions that are closed at teardown."""
    sessions = []

    def start(*args):
        sessions.append(Session(program_path, *args))
        return sessions[-1]

    yield start
    for chat in sessions:
        chat.close()


def test_session_keeps_history_until_clear_and_exits_on_eof(start_session, node):
    requests = node(chat=reply_with_chat("Hello.")).requests
    chat = start_session("--system", "be brief")
    chat.expect("> ")
    for line in ("hi", "again", "/clear", "restart", "/bogus"):
        chat.type(line + "\n")
        if not line.startswith("/"):
            chat.expect("Hello.")
        chat.expect("> ")
    chat.type("\x04")
    assert chat.process.wait(timeout=60) == 0
    turns = [[message["role"] for message in request["params"]["messages"]] for request in requests]
    assert turns == [
        ["system", "user"],
        ["system", "user", "assistant", "user"],
        ["system", "user"],
    ]


def test_a_prompt_that_overflows_by_itself_does_not_suggest_clear(start_session, node):
    fake, chat = node(chat=reply_with_chat("Hello.")), start_session()
    chat.type("hi\n")
    chat.expect("Hello.")
    fake.methods["chat"] = reply_with_events(outcome=UsageError("too long", "exo place", code="context_overflow"))
    chat.type("more\n")
    assert "/clear" not in chat.expect("hint: exo place")


def test_image_is_attached_to_the_next_prompt_only(start_session, node, tmp_path):
    requests = node(chat=reply_with_chat("Hello.")).requests
    (tmp_path / "a").write_bytes(b"GIF89a")
    chat = start_session()
    for line, expected in ((f"/image {tmp_path / 'a'}", "attached "), ("one", "Hello."), ("two", "Hello.")):
        chat.expect("> ")
        chat.type(line + "\n")
        chat.expect(expected)
    images = [message.get("images") for message in requests[-1]["params"]["messages"]]
    assert images == [[{"data": "R0lGODlh"}], None, None]


def test_session_supports_again_system_save_and_load_commands(start_session, node, tmp_path):
    requests = node(chat=reply_with_chat("Hello.")).requests
    chat, file = start_session(), tmp_path / "chat.json"
    chat.expect("> ")

    def send_line(line, expected):
        chat.type(line + "\n")
        chat.expect(expected)
        chat.expect("> ")

    send_line("/again", "no prompt to retry")
    send_line('"""one\ntwo"""', "Hello.")
    send_line("/again", "Hello.")
    send_line("/system be brief", "system prompt updated")
    send_line(f"/save {file}", "saved 3 messages to")
    send_line("/clear", "history cleared")
    send_line("/load /nowhere", "no such file: /nowhere")
    send_line(f"/load {file}", "loaded 3 messages")
    send_line("more", "Hello.")
    send_line("/help", "/again")
    chat.type("/exit\n")
    assert chat.process.wait(timeout=60) == 0
    histories = [
        [(message["role"], message["content"]) for message in request["params"]["messages"]] for request in requests
    ]
    first = ("user", "one\ntwo")
    assert histories == [
        [first],
        [first],
        [("system", "be brief"), first, ("assistant", "Hello."), ("user", "more")],
    ]


def test_invalid_save_or_load_path_does_not_end_session(start_session, node, tmp_path):
    requests = node(chat=reply_with_chat("Hello.")).requests
    invalid_file = tmp_path / "foreign.json"
    invalid_file.write_text('[{"role": "robot", "content": "beep"}]')
    chat = start_session()
    chat.expect("> ")
    for line, expected in (
        ("/save ~nonexistent-user/chat.json", "no such user"),
        (f"/load {invalid_file}", "is not a saved conversation"),
        ("hi", "Hello."),
    ):
        chat.type(line + "\n")
        chat.expect(expected)
        chat.expect("> ")
    assert requests[0]["params"]["messages"] == [{"role": "user", "content": "hi"}]


def test_history_survives_failed_and_interrupted_commands(start_session, node, tmp_path):
    fake_node = node(chat=reply_with_chat("Hello."))
    saved_file, surrogate_file = tmp_path / "saved.json", tmp_path / "surrogate.json"
    surrogate_file.write_text('[{"role": "user", "content": "half \\ud83d"}]')
    (tmp_path / "deep.json").write_text("[" * 5000 + "]" * 5000)
    (tmp_path / "none.json").write_text("{}")
    os.mkfifo(tmp_path / "slow")
    chat = start_session()
    chat.expect("> ")
    for line, expected in (
        (f"/load {surrogate_file}", "loaded 1 message\r"),
        (f"/save {saved_file}", "saved 1 message to"),
        (f"/load {tmp_path / 'deep.json'}", "levels deep"),
        (f"/load {tmp_path / 'none.json'}", "is not a saved conversation"),
        (f"/save {tmp_path / 'slow'}", "not a regular file"),
    ):
        chat.type(line + "\n")
        chat.expect(expected)
        chat.expect("> ")
    assert json.loads(saved_file.read_text()) == [{"role": "user", "content": "half ?"}]
    assert saved_file.stat().st_mode & 0o777 == 0o600
    chat.type(f"/load {tmp_path / 'slow'}\n")
    writer = wait_until(lambda: try_open_fifo_writer(tmp_path / "slow"), "a reader on the FIFO")
    chat.interrupt()
    chat.expect("> ")
    os.close(writer)
    for line in ('"""', "discarded"):
        chat.type(line + "\n")
        chat.expect("> ")
    chat.interrupt()
    chat.expect("> ")
    chat.type("hi\n")
    chat.expect("Hello.")
    assert [request["content"] for request in fake_node.requests[-1]["params"]["messages"]] == ["half ?", "hi"]


def test_session_reconnects_after_node_restart(start_session, node):
    node(chat=reply_with_chat("Hello.")).close()
    fake_node = node(chat=reply_with_chat("Hello."))
    chat = start_session()
    chat.expect("> ")
    chat.type("one\n")
    chat.expect("Hello.")
    chat.expect("> ")
    fake_node.close()
    chat.type("two\n")
    chat.expect("no node is running")
    fake_node = node(chat=reply_with_chat("Again."))
    chat.type("/again\n")
    chat.expect("Again.")
    assert [request["content"] for request in fake_node.requests[-1]["params"]["messages"]] == ["one", "Hello.", "two"]


def test_ctrl_c_cancels_response_but_keeps_session(start_session, node):
    fake_node = node(chat=reply_with_events(STARTED, *make_chunk_events("The cap"), outcome=None))
    chat = start_session()
    chat.expect("> ")
    chat.type("hi\n")
    chat.expect("The cap")
    chat.interrupt()
    chat.expect("> ")
    fake_node.methods["chat"] = reply_with_chat("Hello.")
    chat.type("hi\n")
    chat.expect("Hello.")
    histories = [
        request["params"]["messages"] for request in fake_node.requests if "method" in request
    ]  # skip the cancel frame
    assert [message["content"] for message in histories[-1]] == ["hi", "The cap", "hi"]
    chat.expect("> ")
    chat.type("/exit\n")
    assert chat.process.wait(timeout=60) == 0


def test_error_ends_turn_but_keeps_session(start_session, node):
    fake_node = node(chat=reply_with_events(outcome=BadStateError("the runner died", "exo runners")))
    chat = start_session()
    chat.expect("> ")
    chat.type("hi\n")
    chat.expect("the runner died")
    fake_node.methods["chat"] = reply_with_chat("\x1b[31mHello.")
    chat.type("hi\n")
    chat.expect("\\x1b[31mHello.")
    chat.expect("> ")
    chat.type("\x04")
    assert chat.process.wait(timeout=60) == 0


def test_failed_retry_keeps_previous_response(start_session, node):
    fake_node = node(chat=reply_with_chat("Hello."))
    chat = start_session()
    chat.expect("> ")
    for line, expected in (("hi", "Hello."), ("/again", "runner crashed"), ('"""/usr/bin has what?"""', "Hello.")):
        fake_node.methods["chat"] = (
            reply_with_events(outcome=BadStateError("runner crashed"))
            if line == "/again"
            else reply_with_chat("Hello.")
        )
        chat.type(f"{line}\n")
        chat.expect(expected)
        chat.expect("> ")
    contents = [message["content"] for message in fake_node.requests[-1]["params"]["messages"]]
    assert contents == ["hi", "Hello.", "/usr/bin has what?"]


def test_again_retries_a_failed_prompt(start_session, node):
    fake_node = node(chat=reply_with_events(outcome=BadStateError("runner crashed")))
    chat = start_session()
    chat.expect("> ")
    for line, expected in (
        ("hi", "runner crashed"),
        ("/again", "Hello."),
        ("/again", "Hello."),
        ("more", "runner crashed"),
    ):
        fake_node.methods["chat"] = (
            reply_with_chat("Hello.")
            if expected == "Hello."
            else reply_with_events(outcome=BadStateError("runner crashed"))
        )
        chat.type(f"{line}\n")
        chat.expect(expected)
        chat.expect("> ")
    chat.type("/clear\n")
    chat.expect("history cleared")
    chat.type("/again\n")
    chat.expect("no prompt to retry")
    histories = [[message["content"] for message in request["params"]["messages"]] for request in fake_node.requests]
    assert histories == [["hi"], ["hi"], ["hi"], ["hi", "Hello.", "more"]]


@pytest.mark.long
def test_redirected_stdout_excludes_input_prompts(node, program_path):
    node(chat=reply_with_chat("Hello."))
    terminal, child_fd = pty.openpty()
    try:
        os.write(terminal, b"hi\n\x04")
        completed = subprocess.run([program_path, "chat"], stdin=child_fd, capture_output=True, timeout=60, check=True)
    finally:
        os.close(child_fd)
        os.close(terminal)
    assert (completed.stdout, completed.stderr.count(b"> ")) == (b"Hello.\n", 2)


def test_interactive_session_rejects_tools(start_session, node, tmp_path):
    node(chat=reply_with_chat("x"))
    (tmp_path / "tools").write_text('{"name": "weather"}')
    chat = start_session("--tools", str(tmp_path / "tools"))
    chat.expect("--tools requires a prompt")
    assert chat.process.wait(timeout=60) == 2


@pytest.mark.long
def test_config_gives_way_to_a_preset_until_the_model_changes(start_session, node, monkeypatch):
    preset = {"model": "brief", "source": "preset", "system": "preset", "sampling": {"temperature": 0}}

    def list_models(params):
        return reply_with({"revision": 1, "items": [preset] if params["model"] == "brief" else []})(params)

    requests = node(chat=reply_with_chat("Hello."), models=list_models).requests
    monkeypatch.setenv("EXO_CHAT_SYSTEM", "config")
    monkeypatch.setenv("EXO_CHAT_TEMPERATURE", "1")
    chat = start_session("-m", "brief")
    chat.expect("> ")
    for command in ("/model brief", "/model other", "/model brief", "/set parameter temperature 1"):
        chat.type(f"{command}\nhi\n")
        chat.expect("Hello.")
    chats = [request["params"] for request in requests if request["method"] == "chat"]
    sent = [(params["messages"][0]["content"], params["sampling"].get("temperature")) for params in chats]
    assert sent == [("hi", None), ("config", 1), ("hi", None), ("hi", 1)]
