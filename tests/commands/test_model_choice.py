"""On a terminal, commands recommend models and ask before they download one."""

import json
import os
import pty
import subprocess
import threading

import pytest

from exo_cli.engine.core.errors import InfeasibleError, NotFoundError
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_chat
from tests.support.terminal import Terminal
from tests.support.tiers import sample_first

BIG = {
    "purpose": "chat", "name": "big", "model": "org/big", "total_bytes": 20 << 30, "local": False, "n_nodes": 2,
    "context_tokens": 40960, "tokens_per_second": 31.0, "options": {"context_tokens": 40960, "kv_bits": 8},
    "command": "exo chat -m big", "caveat": None, "with_node_like": None,
}  # fmt: skip
STORED = {"model": "org/mine", "state": "complete", "capabilities": ["completion"]}
QUESTION = "q to quit: "


@pytest.fixture
def idle_node(node):
    def list_models(params):
        yield from ()
        return {"items": [STORED] if params.get("model") in (None, "org/mine") else []}

    return node(
        instances=reply_with({"items": []}),
        recommend_models=reply_with({"items": [BIG]}),
        models=list_models,
        chat=reply_with_chat("Hello."),
        ensure=fail_with(InfeasibleError("refused by the test")),
    )


@pytest.fixture
def terminal(program_path):
    started = []
    yield lambda *argv: started.append(Terminal(program_path, *argv)) or started[-1]
    for each in started:
        each.close()


def sent(fake_node, method):
    return [request["params"] for request in fake_node.requests if request.get("method") == method]


def remember_model(home, name):
    (home / "state").mkdir(parents=True, exist_ok=True)
    (home / "state/last-model").write_text(name)


@pytest.mark.parametrize(
    ("answer", "model"), sample_first([("1", "big"), ("2", "mine"), ("3", "smollm2"), ("org/x", "org/x")])
)
def test_chat_asks_for_a_model_and_has_no_default(idle_node, terminal, answer, model):
    chat = terminal("chat", "hi")
    chat.wait_for_output(QUESTION)
    assert "1  big      20.0 GiB, 40k context, ~31 tok/s estimated, 2 nodes" in chat.output
    chat.press("\n", QUESTION)
    chat.press("7\n", QUESTION)
    chat.press(f"{answer}\n", "Hello.")
    assert [params["model"] for params in sent(idle_node, "chat")] == [model]


@pytest.mark.parametrize("keys", ["q\n", "\x04"])
def test_deleted_last_model_is_not_downloaded_again_unasked(idle_node, terminal, home, keys):
    remember_model(home, "org/deleted")
    chat = terminal("chat")
    chat.wait_for_output(QUESTION)
    chat.press(keys, "no model was chosen")
    assert (chat.process.wait(60), sent(idle_node, "ensure"), sent(idle_node, "chat")) == (1, [], [])


def test_stored_last_model_and_scripts_are_not_asked(idle_node, terminal, home, exo):
    assert exo("chat", "hi").out == "Hello.\n"
    remember_model(home, "org/mine")
    terminal("chat", "hi").wait_for_output("Hello.")
    assert sent(idle_node, "recommend_models") == []


@pytest.mark.long
def test_script_on_a_terminal_that_captures_the_answer_is_not_asked(idle_node, program_path):
    master, slave = pty.openpty()
    result = subprocess.run(
        [program_path, "chat", "hi"], stdin=slave, stderr=slave, stdout=subprocess.PIPE, timeout=30, check=True
    )
    os.close(master)
    os.close(slave)
    assert result.stdout == b"Hello.\n"


def test_launch_places_the_choice_with_its_options(idle_node, terminal, tmp_path, monkeypatch):
    (tmp_path / "aider").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    launch = terminal("launch", "aider")
    launch.wait_for_output(QUESTION)
    assert "smollm2" not in launch.output
    launch.press("1\n", "refused by the test")
    assert sent(idle_node, "recommend_models") == [{"purpose": "agent", "measure_speeds": True}]
    assert sent(idle_node, "ensure")[0].items() >= {"model": "big", "context_tokens": 40960, "kv_bits": 8}.items()


def test_fit_recommends_on_a_terminal_and_in_a_pipe(idle_node, terminal, exo):
    idle_node.methods["fit_models"] = reply_with({"items": [{"model": "org/a", "name": "a"}]})
    fit = terminal("models", "fit")
    fit.wait_for_output("exo models fit --all")
    assert "Chat: big (20.0 GiB, 40k context, ~31 tok/s estimated, 2 nodes)\r\n  exo chat -m big\r\n" in fit.output
    assert "big" in exo("models", "fit").out.split()
    assert exo("models", "fit").out == exo("models", "fit", "--recommended").out
    assert [line.split()[0] for line in exo("models", "fit", "--all").out.splitlines()] == ["MODEL", "a"]
    assert json.loads(exo("models", "fit", "-o", "json").out)["kind"] == "ModelFitList"
    assert json.loads(exo("models", "fit", "--recommended", "-o", "json").out)["items"] == [BIG]
    assert exo("models", "fit", "--recommended", "qwen").code == 2


def test_search_shows_the_catalog_while_the_hub_is_silent(node, terminal):
    is_over = threading.Event()

    def search(params):
        yield from ()
        if not params.get("catalog_only"):
            is_over.wait(30)
        return {"items": [{"model": "org/a", "name": "from-the-catalog"}]}

    node(search_models=search)
    search_command = terminal("models", "search", "a")
    search_command.wait_for_output("Hugging Face")
    is_over.set()
    assert "from-the-catalog" in search_command.output


def test_fit_with_a_purpose_prints_the_recommendation_and_one_screen(node, terminal):
    row = {"model": "org/m", "total_bytes": 1, "why_not": None}
    rows = [row | {"name": f"m{index}", "tokens_per_second": 0.5 if index < 50 else 9.0} for index in range(100)]
    node(fit_models=reply_with({"items": rows}), recommend_models=reply_with({"items": [BIG]}))
    fit = terminal("models", "fit", "chat")
    fit.wait_for_output("To list the other 86: exo models fit chat --all")
    assert fit.output.index("Chat: big") < fit.output.index("m50")
    assert "m49" not in fit.output


@pytest.mark.parametrize(("answer", "consents"), sample_first([("\n", [None]), ("y\n", [None, True])]))
def test_overcommitting_needs_a_yes(node, terminal, exo, answer, consents):
    def place(params):
        yield from ()
        raise InfeasibleError("refused", details={} if params.get("overcommit") else {"overcommit_offer": "Too big."})

    fake = node(place=place)
    assert exo("place", "big").code == InfeasibleError.exit_code
    command = terminal("place", "big")
    command.wait_for_output("Load it anyway? [y/N] ")
    command.press(answer, "refused")
    assert [params.get("overcommit") for params in sent(fake, "place")] == [None, *consents]


@pytest.mark.long
@pytest.mark.parametrize(("options", "expected"), [((), "Load it anyway?"), (("-o", "json"), "refused")])
def test_chat_offers_to_overcommit_unless_its_output_is_json(node, terminal, options, expected):
    node(
        instances=reply_with({"items": []}),
        chat=fail_with(NotFoundError("not placed", code="no_instance")),
        ensure=fail_with(InfeasibleError("refused", details={"overcommit_offer": "Too big."})),
    )
    terminal("chat", "-m", "big", *options, "hi").wait_for_output(expected)
