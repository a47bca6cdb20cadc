"""A flag overrides a preset, which overrides the config, in every command that takes a preset."""

import json

import pytest

from exo_cli.engine.core.errors import BadStateError
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_chat

PRESET = {
    "model": "brief", "source": "preset", "from": "org/tiny", "system": "preset", "sampling": {"temperature": 0},
    "stop": ["preset"], "context_tokens": 512, "kv_bits": 8,
}  # fmt: skip
REFUSAL = fail_with(BadStateError("refused", "exo status"))


@pytest.fixture
def serve(node):
    """Start a node that has the preset, and return a function that gives the last parameters of a method."""

    def start(**handlers):
        def list_models(params, *rest):
            return reply_with({"revision": 1, "items": [PRESET] if params["model"] == "brief" else []})(params, *rest)

        requests = node(models=list_models, **handlers).requests
        return lambda method: [each["params"] for each in requests if each["method"] == method][-1]

    return start


def configure(exo, command, settings):
    for key, value in settings.items():
        assert exo("config", "set", f"{command}.{key}", value).code == 0


def summarize(params):
    system = [message["content"] for message in params["messages"] if message["role"] == "system"]
    return system, params["sampling"], params["stop"]


DEFAULTS = {"system": "config", "temperature": "1", "top-k": "5", "stop": "config"}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["-m", "brief"], ([], {"top_k": 5}, [])),
        (["-m", "org/tiny"], (["config"], {"temperature": 1, "top_k": 5}, ["config"])),
        (["-m", "brief", "--system", "flag", "--temperature", "1"], (["flag"], {"temperature": 1, "top_k": 5}, [])),
    ],
)
def test_chat_leaves_to_the_preset_what_only_the_config_sets(exo, serve, arguments, expected):
    sent = serve(chat=reply_with_chat("a"))
    configure(exo, "chat", DEFAULTS)
    assert exo("chat", "hi", "--history", *arguments).code == 0
    assert summarize(sent("chat")) == expected
    assert exo("chat", "--continue", "again").code == 0
    assert summarize(sent("chat")) == expected


def test_system_file_and_variables_are_defaults_too(exo, serve, tmp_path, monkeypatch):
    sent = serve(chat=reply_with_chat("a"))
    (tmp_path / "system").write_text("file")
    monkeypatch.setenv("EXO_CHAT_SYSTEM_FILE", str(tmp_path / "system"))
    for arguments, system in (([], []), (["--system", "flag"], ["flag"])):
        exo("chat", "hi", "-m", "brief", *arguments)
        assert summarize(sent("chat"))[0] == system


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [(["brief"], (None, None)), (["org/tiny"], (64, 4)), (["brief", "--context", "64"], (64, None))],
)
def test_place(exo, serve, arguments, expected):
    sent = serve(place=REFUSAL)
    configure(exo, "place", {"context": "64", "kv-bits": "4"})
    exo("place", "--dry-run", *arguments)
    assert (sent("place").get("context_tokens"), sent("place").get("kv_bits")) == expected


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [(["brief"], (512, 8)), (["org/tiny"], (64, 4)), (["brief", "--context", "64", "--kv-bits", "4"], (64, 4))],
)
def test_launch(exo, serve, arguments, expected):
    sent = serve(instances=reply_with({"revision": 1, "items": [], "matches": []}), ensure=REFUSAL)
    configure(exo, "launch", {"context": "64", "kv-bits": "4"})
    exo("launch", "-m", *arguments, "--", "true")
    assert (sent("ensure")["context_tokens"], sent("ensure")["kv_bits"]) == expected


def test_new_preset_keeps_the_settings_of_its_file_and_its_base(exo, serve, tmp_path):
    sent = serve(add_preset=REFUSAL)
    configure(exo, "models.add", DEFAULTS | {"seed": "1"})
    (tmp_path / "file").write_text(json.dumps({"item": {"model": "b", "from": "brief", "sampling": {"top_k": 9}}}))
    exo("models", "add", "-f", str(tmp_path / "file"), "--stop", "flag")
    params = sent("add_preset")
    assert (params.get("system"), params["sampling"], params["stop"]) == (None, {"top_k": 9, "seed": 1}, ["flag"])
