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

from exo_cli.engine.core.errors import BadStateError
from tests.e2e.cluster import wait_until
from tests.support.fake_rpc_server import STARTED, answers, chunks, script


class Session:
    """An `exo chat` process on a pseudo-terminal."""

    def __init__(self, path, *args):
        self.terminal, child_fd = pty.openpty()
        self.process = subprocess.Popen(
            [path, "chat", *args],
            stdin=child_fd,
            stdout=child_fd,
            stderr=child_fd,
            env={**os.environ, "TERM": "dumb"},
            start_new_session=True,
        )
        os.close(child_fd)
        self.seen = ""

    def type(self, text):
        os.write(self.terminal, text.encode())

    def wait_shows(self, text):
        """Consume output through `text` and return the output before it."""
        deadline = time.monotonic() + 10
        while text not in self.seen:
            assert time.monotonic() < deadline, self.seen
            try:
                if select.select([self.terminal], [], [], 0.1)[0]:
                    self.seen += os.read(self.terminal, 4096).decode()
            except OSError:
                break
        before, match, self.seen = self.seen.partition(text)
        assert match, before
        return before

    def interrupt(self):
        """Send SIGINT once the process blocks; a signal just before the blocking call would not interrupt it."""
        process = psutil.Process(self.process.pid)
        wait_until(lambda: process.status() == psutil.STATUS_SLEEPING, "the session to block")
        process.send_signal(signal.SIGINT)

    def end(self):
        self.process.kill()
        self.process.wait()
        os.close(self.terminal)


def opened_by_a_reader(fifo):
    """Open the write end of a FIFO, or return None if it has no reader yet."""
    with suppress(OSError):
        return os.open(fifo, os.O_WRONLY | os.O_NONBLOCK)


@pytest.fixture
def session(program_path):
    """Return a factory for chat sessions that are closed at teardown."""
    sessions = []

    def start(*args):
        sessions.append(Session(program_path, *args))
        return sessions[-1]

    yield start
    for chat in sessions:
        chat.end()


def test_session_keeps_history_until_clear_and_exits_on_eof(session, node):
    requests = node(chat=answers("Hello.")).asked
    chat = session("--system", "be brief")
    chat.wait_shows("> ")
    for line in ("hi", "again", "/clear", "restart", "/bogus"):
        chat.type(line + "\n")
        if not line.startswith("/"):
            chat.wait_shows("Hello.")
        chat.wait_shows("> ")
    chat.type("\x04")
    assert chat.process.wait(timeout=5) == 0
    turns = [[message["role"] for message in request["params"]["messages"]] for request in requests]
    assert turns == [
        ["system", "user"],
        ["system", "user", "assistant", "user"],
        ["system", "user"],
    ]


def test_session_supports_again_system_save_and_load_commands(session, node, tmp_path):
    requests = node(chat=answers("Hello.")).asked
    chat, file = session(), tmp_path / "chat.json"
    chat.wait_shows("> ")

    def say(line, shows):
        chat.type(line + "\n")
        chat.wait_shows(shows)
        chat.wait_shows("> ")

    say("/again", "no prompt to retry")
    say('"""one\ntwo"""', "Hello.")
    say("/again", "Hello.")
    say("/system be brief", "system prompt updated")
    say(f"/save {file}", "saved 3 messages to")
    say("/clear", "history cleared")
    say("/load /nowhere", "no such file: /nowhere")
    say(f"/load {file}", "loaded 3 messages")
    say("more", "Hello.")
    say("/help", "/again")
    chat.type("/exit\n")
    assert chat.process.wait(timeout=5) == 0
    histories = [
        [(message["role"], message["content"]) for message in request["params"]["messages"]] for request in requests
    ]
    first = ("user", "one\ntwo")
    assert histories == [
        [first],
        [first],
        [("system", "be brief"), first, ("assistant", "Hello."), ("user", "more")],
    ]


def test_invalid_save_or_load_path_does_not_end_session(session, node, tmp_path):
    requests = node(chat=answers("Hello.")).asked
    invalid_file = tmp_path / "foreign.json"
    invalid_file.write_text('[{"role": "robot", "content": "beep"}]')
    chat = session()
    chat.wait_shows("> ")
    for line, expected in (
        ("/save ~nonexistent-user/chat.json", "no such user"),
        (f"/load {invalid_file}", "is not a saved conversation"),
        ("hi", "Hello."),
    ):
        chat.type(line + "\n")
        chat.wait_shows(expected)
        chat.wait_shows("> ")
    assert requests[0]["params"]["messages"] == [{"role": "user", "content": "hi"}]


def test_history_survives_failed_and_interrupted_commands(session, node, tmp_path):
    fake_node = node(chat=answers("Hello."))
    saved_file, surrogate_file = tmp_path / "saved.json", tmp_path / "surrogate.json"
    surrogate_file.write_text('[{"role": "user", "content": "half \\ud83d"}]')
    (tmp_path / "deep.json").write_text("[" * 5000)
    (tmp_path / "none.json").write_text("{}")
    os.mkfifo(tmp_path / "slow")
    chat = session()
    chat.wait_shows("> ")
    for line, expected in (
        (f"/load {surrogate_file}", "loaded 1 messages"),
        (f"/save {saved_file}", "saved 1 messages to"),
        (f"/load {tmp_path / 'deep.json'}", "levels deep"),
        (f"/load {tmp_path / 'none.json'}", "is not a saved conversation"),
        (f"/save {tmp_path / 'slow'}", "not a regular file"),
    ):
        chat.type(line + "\n")
        chat.wait_shows(expected)
        chat.wait_shows("> ")
    assert json.loads(saved_file.read_text()) == [{"role": "user", "content": "half ?"}]
    chat.type(f"/load {tmp_path / 'slow'}\n")
    writer = wait_until(lambda: opened_by_a_reader(tmp_path / "slow"), "a reader on the FIFO")
    chat.interrupt()
    chat.wait_shows("> ")
    os.close(writer)
    for line in ('"""', "discarded"):
        chat.type(line + "\n")
        chat.wait_shows("> ")
    chat.interrupt()
    chat.wait_shows("> ")
    chat.type("hi\n")
    chat.wait_shows("Hello.")
    assert [request["content"] for request in fake_node.asked[-1]["params"]["messages"]] == ["half ?", "hi"]


def test_session_reconnects_after_node_restart(session, node):
    node(chat=answers("Hello.")).close()
    fake_node = node(chat=answers("Hello."))
    chat = session()
    chat.wait_shows("> ")
    chat.type("one\n")
    chat.wait_shows("Hello.")
    chat.wait_shows("> ")
    fake_node.close()
    chat.type("two\n")
    chat.wait_shows("no node is running")
    fake_node = node(chat=answers("Again."))
    chat.type("/again\n")
    chat.wait_shows("Again.")
    assert [request["content"] for request in fake_node.asked[-1]["params"]["messages"]] == ["one", "Hello.", "two"]


def test_ctrl_c_cancels_response_but_keeps_session(session, node):
    fake_node = node(chat=script(STARTED, *chunks("The cap"), ends=None))
    chat = session()
    chat.wait_shows("> ")
    chat.type("hi\n")
    chat.wait_shows("The cap")
    chat.interrupt()
    chat.wait_shows("> ")
    fake_node.methods["chat"] = answers("Hello.")
    chat.type("hi\n")
    chat.wait_shows("Hello.")
    histories = [
        request["params"]["messages"] for request in fake_node.asked if "method" in request
    ]  # skip the cancel frame
    assert histories[-1] == [{"role": "user", "content": "hi"}]
    chat.wait_shows("> ")
    chat.type("/exit\n")
    assert chat.process.wait(timeout=5) == 0


def test_error_ends_turn_but_keeps_session(session, node):
    fake_node = node(chat=script(ends=BadStateError("the runner died", "exo runners")))
    chat = session()
    chat.wait_shows("> ")
    chat.type("hi\n")
    chat.wait_shows("the runner died")
    fake_node.methods["chat"] = answers("\x1b[31mHello.")
    chat.type("hi\n")
    chat.wait_shows("\\x1b[31mHello.")
    chat.wait_shows("> ")
    chat.type("\x04")
    assert chat.process.wait(timeout=5) == 0


def test_failed_retry_keeps_previous_response(session, node):
    fake_node = node(chat=answers("Hello."))
    chat = session()
    chat.wait_shows("> ")
    for line, expected in (("hi", "Hello."), ("/again", "runner crashed"), ('"""/usr/bin has what?"""', "Hello.")):
        fake_node.methods["chat"] = (
            script(ends=BadStateError("runner crashed")) if line == "/again" else answers("Hello.")
        )
        chat.type(f"{line}\n")
        chat.wait_shows(expected)
        chat.wait_shows("> ")
    contents = [message["content"] for message in fake_node.asked[-1]["params"]["messages"]]
    assert contents == ["hi", "Hello.", "/usr/bin has what?"]


def test_again_retries_a_failed_prompt(session, node):
    fake_node = node(chat=script(ends=BadStateError("runner crashed")))
    chat = session()
    chat.wait_shows("> ")
    for line, expected in (
        ("hi", "runner crashed"),
        ("/again", "Hello."),
        ("/again", "Hello."),
        ("more", "runner crashed"),
    ):
        fake_node.methods["chat"] = (
            answers("Hello.") if expected == "Hello." else script(ends=BadStateError("runner crashed"))
        )
        chat.type(f"{line}\n")
        chat.wait_shows(expected)
        chat.wait_shows("> ")
    chat.type("/clear\n")
    chat.wait_shows("history cleared")
    chat.type("/again\n")
    chat.wait_shows("no prompt to retry")
    histories = [[message["content"] for message in request["params"]["messages"]] for request in fake_node.asked]
    assert histories == [["hi"], ["hi"], ["hi"], ["hi", "Hello.", "more"]]


def test_redirected_stdout_excludes_input_prompts(node, program_path):
    node(chat=answers("Hello."))
    terminal, child_fd = pty.openpty()
    try:
        os.write(terminal, b"hi\n\x04")
        completed = subprocess.run([program_path, "chat"], stdin=child_fd, capture_output=True, timeout=10, check=True)
    finally:
        os.close(child_fd)
        os.close(terminal)
    assert (completed.stdout, completed.stderr.count(b"> ")) == (b"Hello.\n", 2)


def test_interactive_session_rejects_tools(session, node, tmp_path):
    node(chat=answers("x"))
    (tmp_path / "tools").write_text('{"name": "weather"}')
    chat = session("--tools", str(tmp_path / "tools"))
    chat.wait_shows("--tools requires a prompt")
    assert chat.process.wait(timeout=5) == 2
