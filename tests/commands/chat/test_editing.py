"""`/undo`, `/name`, `exo history answer`, and the token counts of saved answers."""

import shutil

import pytest

from exo_cli.cmdutil import chat_store
from exo_cli.engine.core.errors import BadStateError
from tests.commands.chat.test_continue import chat, get_contents  # noqa: F401 - a fixture
from tests.commands.chat.test_habits import cluster  # noqa: F401 - a fixture
from tests.commands.chat.test_history import query
from tests.compat.fixtures import V0_7, V0_8, V0_9
from tests.support.fake_rpc_server import CHAT_RESULT, STARTED, make_chunk_events
from tests.support.output_schemas import validate_output

# ruff: noqa: F811 - fixtures


@pytest.fixture(autouse=True)
def numbered_answers(cluster):
    """Make the Nth answer "answer N", with N tokens. The prompt "fail" fails, and "long" fills the context."""
    count = 0

    def answer(params):
        nonlocal count
        prompt = params["messages"][-1]["content"]
        if prompt == "fail":
            raise BadStateError("refused", "exo status")
        count += 1
        yield from (STARTED, *make_chunk_events(f"answer {count}"))
        dropped = {"dropped_messages": 2, "kept_messages": 1} if prompt == "long" else {}
        return {"item": CHAT_RESULT | dropped | {"usage": CHAT_RESULT["usage"] | {"tokens": count}}}

    cluster.methods["chat"] = answer


def show(exo, *conversation):
    return validate_output(exo("history", "show", *conversation, "-o", "json").out)["item"]


def list_tokens(exo, *conversation):
    return [usage and usage["tokens"] for usage in show(exo, *conversation)["usage"]]


def test_undo_removes_an_exchange_from_requests_and_from_the_history(chat, exo):
    _, request = chat("-m", "text", "--system=s", lines=["a", "b", "/undo", "c", "d", "/undo"])
    assert get_contents(request) == ["s", "a", "answer 1", "c", "answer 3", "d"]
    assert (get_contents(show(exo)), list_tokens(exo)) == (["s", "a", "answer 1", "c", "answer 3"], [1, 3])
    err, _ = chat("-c", lines=["/undo 2", "/undo", "/undo", "/undo"])
    assert ("unexpected argument" in err, err.count("removed the last"), "nothing to undo" in err) == (True, 2, True)
    assert (get_contents(show(exo)), list_tokens(exo)) == (["s"], [])
    assert exo("history", "answer").code == 3


def test_undo_after_a_failure_removes_only_the_failed_prompt(chat, exo):
    chat(lines=["a", "fail", "/undo", "/again"])
    assert (get_contents(show(exo)), list_tokens(exo)) == (["a", "answer 2"], [2])


def test_undo_brings_back_what_a_long_prompt_pushed_out(chat):
    assert get_contents(chat(lines=["a", "long", "/undo", "b"])[1]) == ["a", "answer 1", "b"]


@pytest.mark.parametrize("lines", [["/name bike", "a"], ["a", "/name bike"], ["a", "/name car", "/name bike"]])
def test_a_session_names_its_conversation(chat, exo, lines):
    err, _ = chat(lines=[*lines, "/name", "/clear", "b"])
    assert "\nbike\n" in err.replace("> ", "")
    assert (exo("history", "answer", "bike").out, exo("history", "answer").out) == ("answer 1\n", "answer 2\n")
    assert (exo("history", "answer", "car").code, "name" in show(exo)) == (3, False)


def test_a_name_must_be_valid_free_and_savable(chat, exo):
    chat("--save-as=taken", "a")
    err, _ = chat(lines=["b", "/name two words", "/name taken", "/set nohistory", "/name free"])
    assert all(text in err for text in ("invalid name", "already has the name", "only a saved conversation")), err
    assert ("name" in show(exo), show(exo, "taken")["id"]) == (False, 1)


def test_an_older_answer_is_not_passed_off_as_the_last(exo):
    assert exo("history", "answer").code == 3
    exo("chat", "--history", "a")
    exo("chat", "--continue", "b")
    outcome = exo("history", "answer")
    assert (outcome.code, outcome.out, exo("history", "answer", "1").out) == (7, "", "answer 1\n")


def test_token_counts_follow_their_answers(chat, exo, home):
    chat("-m", "text", "--save-as=first", "a")
    chat("--conversation=first", "--save-as=copy", lines=["/system s", "b", "/again", "/save b.json"])
    assert show(exo, "first")["usage"] == [{"prompt_tokens": 9, "cached_tokens": 4, "tokens": 1}]
    chat("--conversation=copy", lines=["/load b.json", "c"])
    assert (list_tokens(exo, "copy"), list_tokens(exo)) == ([1, 3], [None, None, 4])
    assert [line.split()[-2] for line in exo("history", "-o", "wide").out.splitlines()] == ["TOKENS", "4", "4", "1"]
    exo("history", "rm", "first")
    assert query(home / "state/conversations.sqlite", "SELECT id FROM token_counts") == [(2,), (3,)]
    exo("history", "rm", "--all", "--yes")
    assert query(home / "state/conversations.sqlite", "SELECT id FROM token_counts") == []


@pytest.mark.parametrize("release", [V0_7, V0_8, V0_9], ids=lambda path: path.name)
def test_a_released_database_gets_counts_for_new_answers(chat, exo, home, release):
    (home / "state").mkdir(parents=True, exist_ok=True)
    path = shutil.copyfile(release / "solo-home/state/conversations.sqlite", home / "state/conversations.sqlite")
    rows = query(path, "SELECT * FROM conversations")
    before = show(exo, "1")
    assert before["usage"] == [None] * before["turns"] != []
    assert query(path, "PRAGMA user_version") == [(len(chat_store._MIGRATIONS),)]
    assert query(path, "SELECT * FROM conversations") == rows
    chat("--conversation=1", "-m", "eyes", "more")
    assert (list_tokens(exo, "1"), show(exo, "1")["messages"][:-2]) == ([*before["usage"], 1], before["messages"])
