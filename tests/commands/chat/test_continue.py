"""What `--continue` follows, what is saved for it, and how a session starts and ends."""

import json
import os
import signal
import time

import pytest

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.ui.console import Console
from tests.commands.chat.test_habits import cluster, get_last_request  # noqa: F401 - a fixture
from tests.support.fake_rpc_server import STARTED, fail_with, make_chunk_events, reply_with_chat, reply_with_events
from tests.support.terminal import Terminal


@pytest.fixture
def chat(exo, cluster, monkeypatch):  # noqa: F811
    """Run `exo chat` at a terminal, and return its stderr and last request. `lines` are typed in its session."""

    def run(*args, lines=()):
        with monkeypatch.context() as patch:
            patch.setattr(Console, "on_terminal", True)
            patch.setattr(Console, "stdin_is_tty", True)
            patch.setattr(Console, "columns", 80)
            patch.setattr("builtins.input", iter([*lines, "/exit"]).__next__)
            outcome = exo("chat", "--raw", *args)
        assert outcome.code == 0, outcome.err
        return outcome.err, get_last_request(cluster)

    return run


def get_contents(request):
    return [message["content"] for message in request["messages"]]


def test_a_question_is_continued_with_its_model_and_settings(chat, home, monkeypatch):
    chat("-m", "eyes", lines=["older"])
    chat("-m", "text", "--temperature=0", "--seed=1", "--stop=x", "--format=json", "--reasoning-effort=low", "Miso")
    assert (home / "state/conversations.sqlite").stat().st_mode & 0o777 == 0o600
    monkeypatch.setenv("EXO_CHAT_TEMPERATURE", "1")
    monkeypatch.setenv("EXO_CHAT_MODEL", "eyes")
    err, request = chat("-c", "--seed=2", "--no-think", "who?")
    assert (request["model"], get_contents(request)) == ("text", ["Miso", "Hello.", "who?"])
    assert (request["sampling"], request["stop"], request["think"]) == ({"temperature": 0, "seed": 2}, ["x"], False)
    assert ("json_schema" in request, "reasoning_effort" in request) == (True, False)
    assert ("  model: text\n" in err, "  user: Miso\n" in err, "temperature=0" in err) == (True, True, True)
    assert max(map(len, err.splitlines())) < 80


def test_questions_do_not_replace_the_last_session(chat):
    chat(lines=["long"])
    chat("-c", "longer")
    chat("first")
    chat("second")
    assert get_contents(chat("-c", "why?")[1]) == ["second", "Hello.", "why?"]
    assert get_contents(chat(lines=["/resume", "more"])[1])[::2] == ["long", "longer", "more"]
    assert get_contents(chat("-c", "last")[1])[::2] == ["long", "longer", "more", "last"]


def test_only_a_typed_system_prompt_replaces_the_saved_one(chat, monkeypatch):
    chat("--system", "saved", "hi")
    monkeypatch.setenv("EXO_CHAT_SYSTEM", "configured")
    assert get_contents(chat("-c", "hi")[1])[0] == "saved"
    assert get_contents(chat("-c", "--system", "typed", "hi")[1])[0] == "typed"


def test_a_setting_after_the_last_response_is_kept_but_an_empty_session_is_not(chat):
    chat("-i", "-m", "text", "/first", lines=["/set parameter temperature 0", "/model eyes", "/clear", "/set think"])
    chat("-m", "text", lines=["/set parameter top_k 1"])
    _, request = chat(lines=["/resume", "more"])
    assert (request["model"], request["sampling"], "think" in request) == ("eyes", {"temperature": 0}, False)
    assert get_contents(request) == ["/first", "Hello.", "more"]


def test_scripts_and_no_history_leave_no_text_behind(chat, exo, home):
    chat("kept")
    assert "exchange was not saved" in exo("chat", "-c", "secret").err
    assert exo("chat", "secret").code == 0
    assert "requires a terminal" in exo("chat", "-i", "secret").err
    chat("-c", "--no-history", "secret")
    chat("-i", "--no-history", "secret", lines=["/set system secret"])
    assert not [file for file in home.rglob("*") if file.is_file() and b"secret" in file.read_bytes()]
    assert get_contents(chat("-c", "--no-history", "more")[1]) == ["kept", "Hello.", "more"]


@pytest.mark.long
def test_continue_does_not_skip_an_unsaved_chat(chat, exo, monkeypatch):
    chat("old")
    exo("chat", "from a job")
    refusal = exo("chat", "-c", "more")
    assert (refusal.code, "--conversation 1" in refusal.err) == (7, True)
    assert "warning" not in chat("-c", "a person is not stopped by a job")[0]
    chat("--no-history", lines=["private"])
    assert "warning: the last chat was not saved" in chat("-c", "--no-history", "more")[0]
    chat("--no-history", "private")
    monkeypatch.setattr(Console, "has_terminal", True)
    assert [exo("chat", option, "more").code for option in ("-c", "--conversation=1", "-c")] == [7, 0, 0]


def test_continue_does_not_switch_after_an_unsaved_turn_of_an_older_conversation(chat, exo):
    chat("one")
    chat("two")
    options = ("-c", "-c", "--conversation=1", "-c")
    assert [exo("chat", option, "unsaved").code for option in options] == [0, 0, 0, 7]


def test_an_id_after_continue_is_not_sent_to_another_conversation(chat, exo):
    chat("--save-as=letter", "one")
    chat("two")
    for word in ("1", "2", "letter"):
        refusal = exo("chat", "-c", word, "hello")
        assert (refusal.code, f"exo chat --conversation {word} hello\n" in refusal.err) == (2, True)
    assert "exo chat --conversation 1" in chat("-c", "1")[0]
    chat("-c", "1 more")
    assert get_contents(chat("-c", "3", "more")[1])[::2] == ["two", "1", "1 more", "3 more"]


def test_a_damaged_setting_is_ignored(chat, home):
    chat("hi")
    file = home / "state/last-question.json"
    file.write_text(json.dumps({"messages": [], "settings": {"stop": [1], "seed": "1", "tools": [], "top_k": 2}}))
    err, request = chat("-c", "more")
    assert (err.count("ignoring the setting"), request["sampling"], request["stop"]) == (3, {"top_k": 2}, [])


def test_a_saved_conversation_is_not_taken_for_a_model(chat, exo, cluster):  # noqa: F811
    assert "/load pirate" in chat("-i", "hi", lines=["/save pirate"])[0]
    cluster.methods["chat"] = fail_with(NotFoundError("not placed", code="no_instance"))
    assert "/load pirate" in exo("run", "pirate", "hi").err


@pytest.mark.long
def test_holding_ctrl_c_never_ends_a_session(program_path, node):
    fake = node(chat=reply_with_events(STARTED, *make_chunk_events("The cap\n\n"), outcome=None))
    terminal = Terminal(program_path, "chat", "-i", "--raw", "hi")
    try:
        terminal.wait_for_output("The cap")
        for _ in range(300):
            os.kill(terminal.process.pid, signal.SIGINT)
            time.sleep(0.002)
        terminal.press("\x03\x03\x03", ">")
        fake.methods["chat"] = reply_with_chat("Hello.")
        terminal.press("again\r", "Hello.")
        terminal.press("/exit\r", "/exit")
        assert terminal.process.wait(60) == 0
    finally:
        terminal.close()
    assert get_contents(get_last_request(fake)) == ["hi", "The cap", "again"]
