"""Named images, early checks, switching models, attachments and resuming."""

import pytest

from exo_cli.commands.chat.images import find_image_paths
from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.system.home.paths import find_paths
from tests.commands.chat.test_session import start_session  # noqa: F401 - a fixture
from tests.support.fake_rpc_server import reply_with, reply_with_chat

PNG = b"\x89PNG\r\n\x1a\n"


@pytest.fixture
def cluster(node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "blue.png").write_bytes(PNG)
    capabilities = {"text": ["completion"], "eyes": ["completion", "vision"]}
    items = [{"instance_id": f"i-{name}", "model": name, "capabilities": each} for name, each in capabilities.items()]

    def ensure(params):
        yield from ()
        item = next((item for item in items if item["model"] == params["model"]), None)
        if item is None:
            raise NotFoundError("unknown model", "exo models search")
        if params["capability"] not in item["capabilities"]:
            raise UsageError("no image input", code="missing_capability")
        return {"item": item | {"changed": "unchanged"}}

    return node(instances=reply_with({"items": items}), ensure=ensure, chat=reply_with_chat("Hello."))


def get_last_request(cluster):
    return [frame for frame in cluster.requests if frame.get("method") == "chat"][-1]["params"]


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        ("What's this? ./blue.png", ["./blue.png"]),
        ("is blue.png, or (blue.png) red.png?", ["blue.png"]),
        (r"/tmp/my\ shot\ \(1\).PNG what's this", ["/tmp/my shot (1).PNG"]),
        ("it's '/tmp/my shot.jpeg' and \"./b.gif\".", ["/tmp/my shot.jpeg", "./b.gif"]),
        ("/tmp/at\\ 9.41\u202fAM.png", ["/tmp/at 9.41\u202fAM.png"]),
        ("file:///tmp/a%20b.webp", ["/tmp/a b.webp"]),
        ("https://example.org/a.png ./a.png.txt ./a.pngs *.png", []),
    ],
)
def test_image_paths_are_found_as_terminals_write_them(cluster, text, paths):
    assert find_image_paths(text) == paths


def test_named_image_is_attached_for_a_vision_model(exo, cluster):
    assert "attached ./blue.png" in exo("chat", "-m", "eyes", "What color? ./blue.png").err
    assert len(get_last_request(cluster)["messages"][0]["images"]) == 1


@pytest.mark.parametrize(
    ("model", "prompt", "stdin"),
    [("text", "see ./blue.png", None), ("eyes", "see ./none.png", None), ("eyes", "see", "./blue.png")],
)
def test_image_that_is_not_attached_gets_a_warning_and_an_answer(exo, cluster, model, prompt, stdin):
    result = exo("chat", "-m", model, prompt, stdin=stdin)
    assert (result.code, result.out, "warning: " in result.err) == (0, "Hello.\n", True)
    assert "images" not in get_last_request(cluster)["messages"][0]


def test_system_prompt_from_a_file(exo, cluster, tmp_path, monkeypatch):
    (tmp_path / "system.txt").write_text("Be brief.\n")
    monkeypatch.setenv("EXO_CHAT_SYSTEM", "overridden")
    assert exo("chat", "--system-file", "system.txt", "hi").code == 0
    assert get_last_request(cluster)["messages"][0] == {"role": "system", "content": "Be brief."}
    assert exo("chat", "--system-file", "system.txt", "--system", "x", "hi").code == 2
    assert exo("chat", "--system-file", "none.txt", "hi").code == 3


def test_unknown_model_fails_before_the_session_opens(start_session, cluster):  # noqa: F811
    chat = start_session("-m", "nosuchmodel")
    assert "Ctrl-D" not in chat.expect("error: unknown model")
    assert chat.process.wait(60) == 3


def test_session_switches_models_attaches_files_and_is_continued(exo, start_session, cluster, tmp_path):  # noqa: F811
    result = exo("chat", "--continue", "hi")
    assert (result.code, result.err.splitlines()[-1]) == (3, "hint: exo chat")
    (tmp_path / "notes.txt").write_text("milk\n")
    chat = start_session("-m", "text")
    for line, expected in (
        ("/file notes.txt", "attached"),
        ("read", "Hello."),
        ("/model nosuchmodel", "unknown model"),
        ("/load eyes", "now chatting with eyes"),
        (f"{tmp_path}/blue.png", "Hello."),
        ("/model text", "cannot see the images"),
    ):
        chat.expect("> ")
        chat.type(f"{line}\n")
        chat.expect(expected)
    assert (find_paths().state / "conversations.sqlite").stat().st_mode & 0o077 == 0
    assert exo("chat", "--continue", "--history", "more").code == 0
    request = get_last_request(cluster)
    assert (request["model"], len(request["messages"])) == ("eyes", 5)
    assert request["messages"][0]["content"] == "read\n\nFile notes.txt:\nmilk"
    assert "images" in request["messages"][2]
    chat = start_session("-m", "eyes")
    chat.expect("> ")
    chat.type("/resume\n")
    chat.expect("resumed conversation 1 with 6 messages")


def test_nothing_is_saved_without_history(start_session, cluster):  # noqa: F811
    chat = start_session("-m", "text", "--no-history")
    chat.type("secret\n")
    chat.expect("Hello.")
    chat.expect("> ")
    assert not (find_paths().state / "conversations.sqlite").exists()
