"""chat as a session on a terminal: what it remembers, and that an answer can end badly without ending it."""

import json
import os
import pty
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
    """The program on a pseudo-terminal."""

    def __init__(self, path, *words):
        self.terminal, other = pty.openpty()
        self.process = subprocess.Popen(
            [path, "chat", *words],
            stdin=other,
            stdout=other,
            stderr=other,
            env={**os.environ, "TERM": "dumb"},
            start_new_session=True,
        )
        os.close(other)
        self.seen = ""

    def type(self, text):
        os.write(self.terminal, text.encode())

    def wait_shows(self, text):
        """Read until the text is there; what came up to it is done with."""
        end = time.monotonic() + 10
        while text not in self.seen:
            assert time.monotonic() < end, self.seen
            try:
                self.seen += os.read(self.terminal, 4096).decode()
            except OSError:
                break
        before, found, self.seen = self.seen.partition(text)
        assert found, before
        return before

    def interrupt(self):
        """Ctrl-C, once it waits for something. One in the moment before is noticed only with the next."""
        process = psutil.Process(self.process.pid)
        wait_until(lambda: process.status() == psutil.STATUS_SLEEPING, "a session that waits")
        process.send_signal(signal.SIGINT)

    def end(self):
        self.process.kill()
        self.process.wait()
        os.close(self.terminal)


def opened_by_a_reader(fifo):
    """The other end of a pipe with a name, once somebody reads it. What is typed is shown before it is obeyed."""
    with suppress(OSError):
        return os.open(fifo, os.O_WRONLY | os.O_NONBLOCK)


@pytest.fixture
def session(program_path):
    """Begin sessions; they end with the test."""
    begun = []

    def start(*words):
        begun.append(Session(program_path, *words))
        return begun[-1]

    yield start
    for each in begun:
        each.end()


def test_a_session_remembers_forgets_and_leaves(session, node):
    asked = node(chat=answers("Hello.")).asked
    talk = session("--system", "be brief")
    talk.wait_shows("> ")
    for line in ("hi", "again", "/clear", "anew", "/bogus"):
        talk.type(line + "\n")
        if not line.startswith("/"):
            talk.wait_shows("Hello.")
        talk.wait_shows("> ")
    talk.type("\x04")
    assert talk.process.wait(timeout=5) == 0
    turns = [[message["role"] for message in each["params"]["messages"]] for each in asked]
    assert turns == [
        ["system", "user"],
        ["system", "user", "assistant", "user"],
        ["system", "user"],
    ]


def test_a_session_answers_again_takes_other_instructions_and_is_saved(session, node, tmp_path):
    asked = node(chat=answers("Hello.")).asked
    talk, file = session(), tmp_path / "talk.json"
    talk.wait_shows("> ")

    def say(line, shows):
        talk.type(line + "\n")
        talk.wait_shows(shows)
        talk.wait_shows("> ")

    say("/again", "nothing was asked yet")
    say('"""one\ntwo"""', "Hello.")
    say("/again", "Hello.")
    say("/system be brief", "from now on")
    say(f"/save {file}", "3 messages are in")
    say("/clear", "forgotten")
    say("/load /nowhere", "there is no file /nowhere")
    say(f"/load {file}", "3 messages go on")
    say("more", "Hello.")
    say("/help", "/again")
    talk.type("/exit\n")
    assert talk.process.wait(timeout=5) == 0
    said = [[(message["role"], message["content"]) for message in each["params"]["messages"]] for each in asked]
    first = ("user", "one\ntwo")
    assert said == [
        [first],
        [first],
        [("system", "be brief"), first, ("assistant", "Hello."), ("user", "more")],
    ]


def test_a_file_that_is_none_ends_no_session(session, node, tmp_path):
    asked = node(chat=answers("Hello.")).asked
    foreign = tmp_path / "foreign.json"
    foreign.write_text('[{"role": "robot", "content": "beep"}]')
    talk = session()
    talk.wait_shows("> ")
    for line, shows in (
        ("/save ~nobody-is-called-that/talk.json", "no such user"),
        (f"/load {foreign}", "holds no conversation"),
        ("hi", "Hello."),
    ):
        talk.type(line + "\n")
        talk.wait_shows(shows)
        talk.wait_shows("> ")
    assert asked[0]["params"]["messages"] == [{"role": "user", "content": "hi"}]


def test_a_conversation_is_lost_to_no_file(session, node, tmp_path):
    """Neither to one that is none, nor because the node began anew; and no earlier file to one that cannot be."""
    fake = node(chat=answers("Hello."))
    kept, odd = tmp_path / "kept.json", tmp_path / "odd.json"
    odd.write_text('[{"role": "user", "content": "half \\ud83d"}]')
    (tmp_path / "deep.json").write_text("[" * 5000)
    (tmp_path / "none.json").write_text("{}")
    os.mkfifo(tmp_path / "slow")
    talk = session()
    talk.wait_shows("> ")
    for line, shows in (
        (f"/load {odd}", "1 messages go on"),
        (f"/save {kept}", "1 messages are in"),
        (f"/load {tmp_path / 'deep.json'}", "levels deep"),
        (f"/load {tmp_path / 'none.json'}", "holds no conversation"),
        (f"/save {tmp_path / 'slow'}", "that is no file"),
    ):
        talk.type(line + "\n")
        talk.wait_shows(shows)
        talk.wait_shows("> ")
    assert json.loads(kept.read_text()) == [{"role": "user", "content": "half ?"}]
    talk.type(f"/load {tmp_path / 'slow'}\n")
    writer = wait_until(lambda: opened_by_a_reader(tmp_path / "slow"), "somebody who reads")
    talk.interrupt()
    talk.wait_shows("> ")
    os.close(writer)
    for line in ('"""', "never said"):
        talk.type(line + "\n")
        talk.wait_shows("> ")
    talk.interrupt()
    talk.wait_shows("> ")
    talk.type("hi\n")
    talk.wait_shows("Hello.")
    assert [each["content"] for each in fake.asked[-1]["params"]["messages"]] == ["half ?", "hi"]


def test_a_node_that_began_anew_is_asked_on_a_new_connection(session, node):
    node(chat=answers("Hello.")).close()
    fake = node(chat=answers("Hello."))
    talk = session()
    talk.wait_shows("> ")
    talk.type("one\n")
    talk.wait_shows("Hello.")
    talk.wait_shows("> ")
    fake.close()
    talk.type("two\n")
    talk.wait_shows("no node is running")
    fake = node(chat=answers("Again."))
    talk.type("/again\n")
    talk.wait_shows("Again.")
    assert [each["content"] for each in fake.asked[-1]["params"]["messages"]] == ["one", "Hello.", "two"]


def test_ctrl_c_ends_an_answer_and_not_the_session(session, node):
    fake = node(chat=script(STARTED, *chunks("The cap"), ends=None))
    talk = session()
    talk.wait_shows("> ")
    talk.type("hi\n")
    talk.wait_shows("The cap")
    talk.interrupt()
    talk.wait_shows("> ")
    fake.methods["chat"] = answers("Hello.")
    talk.type("hi\n")
    talk.wait_shows("Hello.")
    asked = [each["params"]["messages"] for each in fake.asked if "method" in each]  # besides the one called off
    assert asked[-1] == [{"role": "user", "content": "hi"}]
    talk.wait_shows("> ")
    talk.type("/exit\n")
    assert talk.process.wait(timeout=5) == 0


def test_an_error_ends_a_turn_and_not_the_session(session, node):
    fake = node(chat=script(ends=BadStateError("the runner died", "exo runners")))
    talk = session()
    talk.wait_shows("> ")
    talk.type("hi\n")
    talk.wait_shows("the runner died")
    fake.methods["chat"] = answers("\x1b[31mHello.")
    talk.type("hi\n")
    talk.wait_shows("\\x1b[31mHello.")
    talk.wait_shows("> ")
    talk.type("\x04")
    assert talk.process.wait(timeout=5) == 0


def test_another_answer_that_fails_leaves_the_first(session, node):
    fake = node(chat=answers("Hello."))
    talk = session()
    talk.wait_shows("> ")
    for line, shows in (("hi", "Hello."), ("/again", "it died"), ('"""/usr/bin has what?"""', "Hello.")):
        fake.methods["chat"] = script(ends=BadStateError("it died")) if line == "/again" else answers("Hello.")
        talk.type(f"{line}\n")
        talk.wait_shows(shows)
        talk.wait_shows("> ")
    said = [message["content"] for message in fake.asked[-1]["params"]["messages"]]
    assert said == ["hi", "Hello.", "/usr/bin has what?"]


def test_a_question_without_an_answer_can_be_asked_again(session, node):
    fake = node(chat=script(ends=BadStateError("it died")))
    talk = session()
    talk.wait_shows("> ")
    for line, shows in (("hi", "it died"), ("/again", "Hello."), ("/again", "Hello."), ("more", "it died")):
        fake.methods["chat"] = answers("Hello.") if shows == "Hello." else script(ends=BadStateError("it died"))
        talk.type(f"{line}\n")
        talk.wait_shows(shows)
        talk.wait_shows("> ")
    talk.type("/clear\n")
    talk.wait_shows("forgotten")
    talk.type("/again\n")
    talk.wait_shows("nothing was asked yet")
    said = [[message["content"] for message in each["params"]["messages"]] for each in fake.asked]
    assert said == [["hi"], ["hi"], ["hi"], ["hi", "Hello.", "more"]]


def test_what_is_kept_in_a_file_has_no_prompts(node, program_path):
    node(chat=answers("Hello."))
    terminal, other = pty.openpty()
    try:
        os.write(terminal, b"hi\n\x04")
        done = subprocess.run([program_path, "chat"], stdin=other, capture_output=True, timeout=10, check=True)
    finally:
        os.close(other)
        os.close(terminal)
    assert (done.stdout, done.stderr.count(b"> ")) == (b"Hello.\n", 2)


def test_a_session_takes_no_tools(session, node, tmp_path):
    node(chat=answers("x"))
    (tmp_path / "tools").write_text('{"name": "weather"}')
    talk = session("--tools", str(tmp_path / "tools"))
    talk.wait_shows("--tools needs a prompt")
    assert talk.process.wait(timeout=5) == 2
