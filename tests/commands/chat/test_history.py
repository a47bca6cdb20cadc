"""Conversations are kept whole, can be found again, and outlive their context."""

import json
import re
import shutil
import signal
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from threading import Barrier
from types import SimpleNamespace

import pytest

from exo_cli.app import create_host
from exo_cli.cmdutil import chat_store
from exo_cli.commands.chat import session
from exo_cli.completion.candidates import find_candidates
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.home.saved_prefixes import UNSAVED_TAG, read_history_tag
from tests.commands.chat.test_continue import chat, get_contents  # noqa: F401 - a fixture
from tests.commands.chat.test_habits import cluster, get_last_request  # noqa: F401 - a fixture
from tests.commands.chat.test_session import start_session  # noqa: F401 - a fixture
from tests.compat.fixtures import V0_7
from tests.support.fake_rpc_server import CHAT_RESULT, STARTED, make_chunk_events, reply_with_events
from tests.support.output_schemas import validate_output
from tests.support.tiers import sample_first

# ruff: noqa: F811 - fixtures


def list_ids(exo, *args):
    return exo("history", *args, "-o", "value=.id").out.split()


def read_contents(exo, *chat_id):
    return get_contents(validate_output(exo("history", "show", *chat_id, "-o", "json").out)["item"])


def test_only_a_saved_turn_may_save_its_prefix(chat, exo, cluster):
    def run_job(*args):
        assert exo("chat", *args).code == 0
        return get_last_request(cluster)

    saved = [chat("hi")[1], chat(lines=["hi"])[1], run_job("--history", "hi"), run_job("--save-as=job", "hi")]
    saved += [run_job("--conversation=job", "hi"), chat("--no-history", lines=["/set history", "hi"])[1]]
    unsaved = [chat("--no-history", "hi")[1], chat("--no-history", lines=["hi"])[1], run_job("hi")]
    unsaved += [run_job("--conversation=1", "hi"), chat(lines=["hi", "/set nohistory", "more"])[1]]
    assert {request["history_tag"] for request in saved} == {read_history_tag(find_paths().prefixes)}
    assert {request["history_tag"] for request in unsaved} == {UNSAVED_TAG}


@pytest.mark.parametrize("arguments", [["1"], ["--all", "--yes"]])
def test_rm_deletes_saved_prefixes_and_revokes_their_tag(chat, exo, arguments):
    old_tag = chat("hi")[1]["history_tag"]
    folder = find_paths().prefixes / ("a" * 32)
    folder.mkdir(parents=True)
    for name in (f"block-256-{'b' * 32}.3", f"step-9-{'b' * 32}", ".123.tmp", "notes.txt"):
        (folder / name).touch()
    assert exo("history", "rm", "7").code == 3
    assert len(list(folder.iterdir())) == 4
    assert exo("history", "rm", *arguments).code == 0
    assert [file.name for file in folder.iterdir()] == ["notes.txt"]
    assert chat("hi")[1]["history_tag"] not in {old_tag, UNSAVED_TAG}


def test_rm_keeps_a_conversation_whose_prefixes_it_cannot_delete(chat, exo):
    find_paths().prefixes.with_suffix(".tag").mkdir(parents=True)
    assert chat("hi")[1]["history_tag"] == UNSAVED_TAG
    outcome = exo("history", "rm", "1")
    assert (outcome.code, "cannot delete" in outcome.err) == (1, True)
    assert list_ids(exo) == ["1"]


def test_each_conversation_resumes_with_only_its_own_settings(chat, exo):
    chat("-m", "text", lines=["one", "/clear", "/system pirate", "/set format json", "two"])
    _, request = chat("--conversation=2", lines=["/resume 1", "more"])
    assert (get_contents(request), "json_schema" in request) == (["one", "Hello.", "more"], False)
    assert list_ids(exo) == ["1", "2"]
    assert exo("history", "show", "2").out == "## system\n\npirate\n\n## user\n\ntwo\n\n## assistant\n\nHello.\n\n"
    assert [exo("chat", f"--conversation={text}", "hi").code for text in ("3", "", "9" * 30)] == [3, 3, 3]


def test_a_job_holds_a_conversation_by_id_or_name(exo, cluster):
    def ask(*args):
        return validate_output(exo("chat", "-o", "json", *args).out)["item"].get("conversation_id")

    assert [ask("unsaved"), ask("--history", "one"), ask("--save-as=letter", "two")] == [None, 1, 2]
    assert [ask("--conversation=1", "unsaved"), ask("--conversation=letter", "more")] == [None, 2]
    last_chunk = exo("chat", "-o", "jsonl", "--conversation=letter", "last").out.splitlines()[-1]
    assert json.loads(last_chunk)["conversation_id"] == 2
    assert read_contents(exo, "letter")[::2] == ["two", "more", "last"]


def test_one_command_continues_a_name_or_creates_it(exo, cluster):
    assert exo("chat", "--conversation=daily", "--save-as=other", "lost").code == 3
    for prompt in ("one", "two"):
        assert exo("chat", "--conversation=daily", "--save-as=daily", prompt).code == 0
    assert (list_ids(exo), read_contents(exo, "daily")[::2]) == (["1"], ["one", "two"])


def test_save_as_copies_a_named_conversation_and_names_another(chat, exo):
    chat("-m", "text", "one")
    chat("--conversation=1", "--save-as=daily", "two")
    chat("--conversation=daily", "--save-as=fork", "three")
    chat("-c", "--save-as=session", lines=["four", "five"])
    assert list_ids(exo) == ["3", "2", "1"]
    assert [" ".join(read_contents(exo, name)[::2]) for name in ("daily", "fork", "session")] == [
        "one two", "one two three", "one two three four five"
    ]  # fmt: skip


def test_the_list_has_a_catalog_models_short_name_whichever_was_stored(exo):
    with chat_store.open_store(create_host(), writes=True) as store:
        for model in ("smollm2", "HuggingFaceTB/SmolLM2-135M-Instruct"):
            store.save({"model": model, "messages": []}, None, is_session=False)
    assert exo("history").out.split().count("smollm2") == 2


def test_a_name_belongs_to_one_conversation(chat, exo, home):
    chat("--save-as=secret", lines=["one", "/clear", "two"])
    assert "already has the name" in exo("chat", "--save-as=secret", "hi").err
    assert "already has the name" in exo("history", "rename", "2", "secret").err
    assert [exo("chat", f"--save-as={name}", "hi").code for name in ("", "12", "a b", "\udc80")] == [2] * 4
    assert exo("chat", "--save-as=new", "--no-history", "hi").code == 2
    assert exo("history", "rename", "2", "other").code == exo("history", "rm", "secret").code == 0
    assert (list_ids(exo), read_contents(exo, "other")) == (["2"], ["two", "Hello."])
    assert b"secret" not in (home / "state/conversations.sqlite").read_bytes()


def test_a_name_that_is_taken_meanwhile_loses_neither_conversation(chat, exo, cluster):
    chat("one")
    answer = cluster.methods["chat"]

    def take_name(params):
        with closing(sqlite3.connect(find_paths().state / "conversations.sqlite")) as database, database:
            database.execute("INSERT INTO names VALUES (1, 'letter')")
        return answer(params)

    cluster.methods["chat"] = take_name
    assert "saved only as 2" in chat("--save-as=letter", "two")[0]
    assert [read_contents(exo, name)[0] for name in ("letter", "2")] == ["one", "two"]


def test_an_export_loads_and_markdown_is_markdown(chat, exo):
    chat("--save-as=first", "-m", "eyes", "--temperature=0", "one")
    chat("-m", "text", "other")
    Path("c.json").write_text(exo("history", "show", "first", "-o", "json").out)
    err, request = chat(lines=["/load c.json", "/save out.md", "two"])
    assert (get_contents(request), "warning" in err) == (["one", "Hello.", "two"], False)
    assert (request["model"], request["sampling"]) == ("eyes", {"temperature": 0})
    assert Path("out.md").read_text() == exo("history", "show", "first").out


def test_the_list_has_filters_and_fits_a_terminal(chat, exo, home, monkeypatch):
    chat("-m", "text", "old")
    with chat_store.open_store(create_host(), writes=True) as store:
        messages = [{"role": "user", "content": "long " * 50}]
        snapshot = {"model": "HuggingFaceTB/SmolLM2-135M-Instruct", "messages": messages}
        earlier = store.find("1").updated_at - 7200
        store.rename(store.save(snapshot, None, is_session=False, updated_at=earlier), "letter")
    assert [list_ids(exo, "--since", age) for age in ("1h", "1d")] == [["1"], ["2", "1"]]
    assert [list_ids(exo, "list", "-m", name) for name in ("smollm2", "TEXT", "none")] == [["2"], ["1"], []]
    monkeypatch.setattr("exo_cli.ui.console.Console.on_terminal", True)
    monkeypatch.setattr("exo_cli.ui.console.Console.columns", 80)
    _, row, _ = exo("history", "--color=never").out.splitlines()
    assert re.fullmatch(r"2 +letter +[\d-]{10} \d\d:\d\d +smollm2 +long long.*", row)
    assert len(row) <= 80


def test_tab_completes_ids_and_names(chat, home):
    assert find_candidates(["history", "rm"], "", list)[0] == []
    chat("--save-as=letter", "one")
    for words in (["history", "rm"], ["history", "answer"], ["chat", "--conversation"]):
        assert find_candidates(words, "", list)[0] == [("1", "one hello."), ("letter", "one hello.")]


def test_searches_are_literal_and_controls_are_escaped(chat, exo, monkeypatch):
    chat("ß" * 60 + ' Straße 100% a_b "x" OR\' 猫 \x1b[2J [red]')
    chat("1000 axb")
    for text in ("STRASSE", "0%", "a_b", '"x" or\'', "猫"):
        assert list_ids(exo, "search", text, "hello") == ["1"]
    assert list_ids(exo, "search", "role") == []
    assert exo("history", "search", "STRASSE", "-o", "value=.excerpt").out.startswith(f"…{'ß' * 11} Straße")
    assert "猫 \\x1b[2J [red]" in exo("history", "search", "猫").out
    assert list_ids(exo, "search", "hello", "--last=1") == ["2"]
    monkeypatch.setattr("exo_cli.ui.console.Console.on_terminal", True)
    assert "猫 \\x1b[2J [red]" in exo("history", "show", "1").out


def test_deleting_leaves_no_text_and_a_failure_deletes_nothing(chat, exo, home):
    chat("secret")
    chat("other")
    (typed := home / "state/chat-history.json").write_text('["other", "secret"]')
    assert [exo("history", "rm", *args).code for args in (["1", "3"], [], ["--all"])] == [3, 2, 2]
    assert list_ids(exo) == ["2", "1"]
    assert exo("history", "rm", "1").code == 0
    assert json.loads(typed.read_text()) == ["other"]
    assert b"secret" not in (home / "state/conversations.sqlite").read_bytes()
    assert exo("history", "rm", "--all", "--yes").code == 0
    assert (list_ids(exo), typed.exists()) == ([], False)


def test_a_large_history_warns_once_per_conversation_and_deletes_nothing(chat, exo, monkeypatch):
    monkeypatch.setattr(chat_store, "LARGE_STORE_BYTES", 250_000)
    assert ["history takes" in chat(f"{letter} " * 25_000)[0] for letter in "abc"] == [False, False, True]
    assert "history takes" not in chat("--conversation=1", "more")[0]
    assert list_ids(exo) == ["1", "3", "2"]


def test_a_conversation_beyond_the_limit_of_sqlite_keeps_its_saved_turns(chat, exo, monkeypatch):
    class SmallConnection(sqlite3.Connection):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 10_000)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=SmallConnection))
    chat("one")
    err, _ = chat("-c", "a " * 10_000)
    assert "warning: not saved" in err
    assert "damaged" not in err
    assert read_contents(exo) == ["one", "Hello."]


def test_both_released_conversations_are_imported_once_with_the_question_as_the_newest(exo, home):
    released = Path(__file__).parents[2] / "data/compat/b7df1a4d/home/state"
    files = [released / "last-question.json", released / "last-chat.json"]
    (home / "state").mkdir(parents=True, exist_ok=True)
    for _ in range(2):  # The second time is as after a kill that left the files behind.
        for file in files:
            shutil.copy2(file, home / "state")
        imported = [read_contents(exo, chat_id) for chat_id in list_ids(exo)]
        assert imported == [get_contents(json.loads(file.read_text())) for file in files]


@pytest.fixture
def released_database(home):
    (home / "state").mkdir(parents=True, exist_ok=True)
    return Path(shutil.copyfile(V0_7 / "solo-home/state/conversations.sqlite", home / "state/conversations.sqlite"))


def query(path, statement):
    with closing(sqlite3.connect(path)) as database:
        return database.execute(statement).fetchall()


def test_an_unversioned_database_gets_a_version_and_keeps_its_rows(exo, released_database):
    rows = query(released_database, "SELECT * FROM conversations")
    assert query(released_database, "PRAGMA user_version") == [(0,)]
    assert len(list_ids(exo)) == len(rows) > 0
    assert query(released_database, "PRAGMA user_version") == [(len(chat_store._MIGRATIONS),)]
    assert query(released_database, "SELECT * FROM conversations") == rows


@pytest.mark.parametrize("version", [0, 1])
def test_an_older_database_gets_names_and_keeps_its_rows(exo, released_database, version):
    query(released_database, f"PRAGMA user_version = {version}")
    rows = query(released_database, "SELECT * FROM conversations")
    assert exo("history", "rename", rows[0][0], "old").code == 0
    assert read_contents(exo, "old") == get_contents(json.loads(rows[0][-1]))
    assert query(released_database, "SELECT * FROM conversations") == rows


def test_a_read_only_database_is_read_without_migrating_it(exo, released_database, monkeypatch):
    content = released_database.read_bytes()
    monkeypatch.setattr(chat_store.os, "access", lambda path, mode: False)  # Root ignores a file's mode.
    assert len(list_ids(exo)) == len(query(released_database, "SELECT id FROM conversations"))
    assert released_database.read_bytes() == content


def test_a_newer_database_is_refused_and_left_untouched(chat, exo, released_database):
    query(released_database, "PRAGMA user_version = 1000")
    before = released_database.read_bytes(), released_database.stat().st_mtime_ns
    for command in (["history"], ["history", "rm", "--all", "--yes"], ["chat", "-c", "hi"]):
        result = exo(*command)
        assert (result.code, "from a newer exo" in result.err) == (12, True)
    assert "warning: not saved" in chat("hi")[0]
    assert (released_database.read_bytes(), released_database.stat().st_mtime_ns) == before


def test_a_failed_migration_changes_nothing(exo, released_database, monkeypatch):
    monkeypatch.setattr(chat_store, "_MIGRATIONS", (*chat_store._MIGRATIONS, "DROP TABLE conversations", "not SQL"))
    rows = query(released_database, "SELECT * FROM conversations")
    assert exo("history").code != 0
    assert query(released_database, "PRAGMA user_version") == [(0,)]
    assert query(released_database, "SELECT * FROM conversations") == rows


def test_concurrent_first_opens_migrate_once(tmp_path, monkeypatch):
    monkeypatch.setattr(chat_store, "_MIGRATIONS", (*chat_store._MIGRATIONS, "CREATE TABLE only_once (x)"))
    host = SimpleNamespace(paths=SimpleNamespace(state=tmp_path / "new"), console=SimpleNamespace(note=pytest.fail))
    barrier = Barrier(8)

    def save(number):
        barrier.wait()
        with chat_store.open_store(host, writes=True) as store:
            return store.save({"messages": [{"content": str(number)}]}, None, is_session=False).id

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(save, range(8))) == list(range(1, 9))
    assert query(tmp_path / "new/conversations.sqlite", "PRAGMA auto_vacuum") == [(1,)]


def test_damaged_files_do_not_stop_a_chat(chat, exo, home):
    chat("hi")
    (home / "state/last-chat.json").write_text("{")
    assert "last-chat.damaged" in chat("hi")[0]
    (home / "state/conversations.sqlite").write_text("no database" * 100)
    assert "warning: not saved" in chat("hi")[0]
    assert exo("history").code == 12


def test_turns_that_the_node_dropped_are_saved_but_not_sent_again(chat, exo, cluster):
    chat("-m", "text", "--system=brief", "one")
    item = CHAT_RESULT | {"dropped_messages": 4, "kept_messages": 1}  # Two of the four belong to a preset.
    cluster.methods["chat"] = reply_with_events(STARTED, *make_chunk_events("Hello."), outcome={"item": item})
    err, request = chat("-c", lines=["two", "three"])
    assert "no longer sees the first 2 messages" in err
    assert (request["truncate"], get_contents(request)) == (True, ["brief", "two", "Hello.", "three"])
    assert read_contents(exo)[1::2] == ["one", "two", "three"]


def test_a_conversation_may_outgrow_a_request(chat, monkeypatch):
    monkeypatch.setattr(session, "_MAX_MESSAGES_BYTES", 1000)
    err, request = chat(lines=["a" * 500, "b", "c" * 500])
    assert (get_contents(request), "no longer sees" in err) == (["b", "Hello.", "c" * 500], True)


def test_ctrl_c_keeps_a_single_question(start_session, node, exo):
    node(chat=reply_with_events(STARTED, *make_chunk_events("The cap"), outcome=None))
    process = start_session("hi")
    process.expect("The cap")
    process.interrupt()
    assert process.process.wait(60) == -signal.SIGINT
    assert read_contents(exo) == ["hi", "The cap"]


@pytest.mark.parametrize("seed", sample_first(range(12)))
def test_killed_chats_keep_every_finished_turn(chat, start_session, exo, seed):
    """Two chats share a conversation, or for odd seeds race to create the database."""
    random = Random(seed)
    if shared := [] if seed % 2 else ["first"]:
        chat("-m", "text", *shared)
    sessions = {name: start_session(*["-c"] * len(shared)) for name in ("left", "right")}
    for each in sessions.values():
        each.expect("> ")
    for name, each in sessions.items():
        each.type("".join(f"{name}{turn}\n" for turn in range(40)))
    for name, each in sessions.items():
        n_finished = random.randint(1, 10)
        for _ in range(n_finished):
            assert "not saved" not in each.expect("> ")
        time.sleep(random.uniform(0, 0.01))
        each.process.kill()
        each.process.wait()
        n_finished += each.expect_exit().count("> ")
        [chat_id] = list_ids(exo, "search", name)
        contents = read_contents(exo, chat_id)
        expected = [*shared, *(f"{name}{turn}" for turn in range(n_finished + 1))]
        assert contents[::2] in (expected[:-1], expected)
        assert contents[1::2] == ["Hello."] * len(contents[::2])
