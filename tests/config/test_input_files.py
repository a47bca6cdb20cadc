"""Users' files give the same result however an editor saved them, and errors name the position and cause."""

import json
import os
import tomllib
from pathlib import Path

import pytest
import zstandard

from exo_cli.cmdutil.placement_file import load_placement_file
from exo_cli.cmdutil.transcript import load_transcript
from exo_cli.config.chat_options import load_tools
from exo_cli.config.input_files import iter_lines, load_json, load_toml, read_text
from exo_cli.config.settings import read_config
from exo_cli.engine.core.errors import BadDataError, ExoError
from exo_cli.engine.log.sources import open_source
from exo_cli.engine.system.filesystem.files import read_json
from exo_cli.engine.system.home.cluster_files import generate_secret, read_secret
from exo_serve.auth import read_keys
from tests.support.fake_rpc_server import reply_with_chat

RELEASE = Path(__file__).parents[1] / "data/compat/579156e"
EXPORT = RELEASE / "logs/export.jsonl"
VARIANTS = {
    "bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16-be": lambda text: f"\ufeff{text}".encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
    "blank-lines": lambda text: f"\n{text}".replace("\n", "\n \n").encode(),
}


@pytest.fixture
def write(tmp_path):
    def write_file(content, name="input"):
        path = tmp_path / name
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        path.chmod(0o600)
        return path

    return write_file


@pytest.fixture(params=VARIANTS)
def resave(request, write):
    return lambda text: write(VARIANTS[request.param](text))


def test_every_reader_accepts_resaved_files(resave):
    assert read_config(resave('[chat]\nsystem = "é😀"\n')) == {"chat": {"system": "é😀"}}
    [spec] = load_placement_file(str(resave('[models."qwen3-0.6b"]\nreplicas = 2\n'))).models
    assert (spec["name"], spec["replicas"]) == ("qwen3-0.6b", 2)
    assert load_tools(str(resave('[\n{"name": "é"}\n]\n')), pytest.fail) == [{"name": "é"}]
    assert read_keys(resave("one\ntwo\n")) == ("one", "two")
    messages = [{"role": "user", "content": "a\r\nb"}]
    assert load_transcript(resave(json.dumps(messages, indent=1)), pytest.fail) == {"messages": messages}
    secret = generate_secret()
    assert read_secret(resave(f"{secret.text}\n")).text == secret.text
    assert [text for _, text in iter_lines(str(resave("a\né\u2028😀\nc")), "")] == ["a", "é\u2028😀", "c"]


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--check",), ("--at", "3")])
def test_resaved_export_replays_identically(exo, resave, write, options):
    clean = exo("replay", str(write(EXPORT.read_bytes())), *options, "-o", "json")
    path = resave(EXPORT.read_text())
    assert exo("replay", str(path), *options, "-o", "json") == clean
    piped = exo("replay", "-", *options, "-o", "json", stdin=path.read_bytes())
    assert json.loads(piped.out)["item"]["state"] == json.loads(clean.out)["item"]["state"]


def test_resaved_recording_replays(exo, write):
    with zstandard.open(RELEASE / "recordings/delete-a-1.jsonl.zst", "rt") as file:
        text = file.read()
    assert exo("replay", str(write(VARIANTS["powershell"](f"{text}\n"))), "--check").code == 0


def test_resaved_export_is_still_checksummed(exo, resave):
    outcome = exo("replay", str(resave(EXPORT.read_text().replace('{"index":2,', '{"index":7,'))))
    assert (outcome.code, "crc mismatch" in outcome.err) == (12, True)


def test_whitespace_in_a_segment_is_corruption(exo, write):
    assert exo("replay", str(write(VARIANTS["crlf"](EXPORT.read_text()), f"{0:020}.log"))).code == 12


@pytest.mark.parametrize("options", [(), ("--skip-bad",)])
def test_event_listing_points_to_export(exo, options):
    record = json.loads(EXPORT.read_text().splitlines()[1])
    del record["crc"]
    outcome = exo("replay", "-", *options, stdin=f"{json.dumps(record)}\n")
    assert (outcome.code, "--export" in outcome.err) == (12, True)


@pytest.mark.parametrize(
    ("load", "content", "message"),
    [
        (load_json, '{\r\n "a": 1,\r\n}', "2:8: invalid JSON: trailing comma"),
        (load_json, "[1,]", "1:3: invalid JSON: trailing comma"),
        (load_json, "{\n // why\n}", "2:2: invalid JSON: comments are not allowed"),
        (load_json, "{'a': 1}", "1:2: invalid JSON: strings need double quotes"),
        (load_json, "[True]", "1:2: invalid JSON: true and false must be lowercase"),
        (load_json, '["a', "1:2: invalid JSON: unterminated string"),
        (load_json, "", "1:1: invalid JSON: unexpected end of input"),
        (load_json, b'\xef\xbb\xbf[\n"\xe9"]', "2:2: not UTF-8 text: invalid byte 0xe9"),
        (load_json, "[]".encode("utf-16")[:-1], "1:2: not UTF-16 text: invalid byte 0x5d"),
        (load_toml, "\na = 10m\n", "2:7: invalid TOML: strings must be quoted"),
        (load_toml, "a = \u201cb\u201d", "1:5: invalid TOML: typographic quote; use a straight double quote"),
        (load_toml, "a = 1\na = 2\n", "2:6: invalid TOML: duplicate key"),
        (load_toml, "[models.org/name]", "1:12: invalid TOML: a name that contains '/' must be quoted"),
        (load_toml, "a = ", "1:5: invalid TOML: invalid value"),
    ],
)
def test_error_gives_position_and_cause(write, load, content, message):
    path = write(content)
    with pytest.raises(BadDataError) as raised:
        load(str(path), "--file", "echo > input")
    assert raised.value.message == f"--file: {path}:{message}"
    assert ">" not in raised.value.hints[0]


@pytest.mark.parametrize("name", ["qwen3-0.6b", "qwen2.5-0.5b"])
def test_dotted_model_name_must_be_quoted(exo, name):
    assert f'must be quoted: [models."{name}"]' in exo("apply", "-f", "-", stdin=f"[models.{name}]\nreplicas = 1").err


@pytest.mark.parametrize(("line", "message"), [(b"x" * 9, ":3: line is longer"), (b"a\xff", ":3:2: not UTF-8")])
def test_lines_before_a_bad_one_are_yielded(write, line, message):
    lines = iter_lines(str(write(b"12345678\r\n\r\n" + line)), "", 8)
    assert next(lines) == (1, "12345678")
    with pytest.raises(BadDataError, match=message):
        next(lines)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_line_is_yielded_before_the_pipe_closes(encoding):
    read_fd, write_fd = os.pipe()
    with os.fdopen(read_fd, "rb"), os.fdopen(write_fd, "wb", buffering=0) as pipe:
        pipe.write("a\n".encode(encoding))
        assert next(iter_lines(f"/dev/fd/{read_fd}", "")) == (1, "a")


def test_transcoding_spans_chunks(write):
    text = "a😀日本語" * 50_000
    with open_source(write(text.encode("utf-16"))) as stream:
        assert stream.read() == text.encode()


@pytest.mark.parametrize(
    "read",
    [
        read_config,
        read_keys,
        read_secret,
        lambda path: load_transcript(path, pytest.fail),
        lambda path: read_text(str(path), "", warn=pytest.fail),
        lambda path: list(iter_lines(str(path), "", warn=pytest.fail)),
    ],
)
@pytest.mark.parametrize(("encoding", "line"), [("cp1250", 2), ("utf-16-le", 1), ("utf-16-be", 1), ("utf-32-le", 1)])
def test_no_reader_guesses_an_undeclared_encoding(write, read, encoding, line):
    with pytest.raises(ExoError, match=rf"input:{line}:.* not UTF-8 text") as raised:
        read(write("# Only one letter of this file is not in ASCII.\n# Zła".encode(encoding)))
    assert "save it as UTF-8" in f"{raised.value.message} {raised.value.hints}"


def test_model_config_in_a_legacy_encoding_is_refused_at_its_line(write):
    with pytest.raises(ValueError, match="input:2: not UTF-8 text; save it as UTF-8"):
        read_json(write('{\n"Zła": 1}'.encode("cp1250")))


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_export_in_unmarked_utf16_is_refused_by_name(exo, write, encoding):
    outcome = exo("replay", str(write(EXPORT.read_text().encode(encoding))), "--skip-bad")
    assert (outcome.code, "save it as UTF-8" in outcome.err) == (12, True)


def read_pipe(data, warn):
    read_fd, write_fd = os.pipe()
    with os.fdopen(read_fd, "rb"):
        with os.fdopen(write_fd, "wb") as pipe:
            pipe.write(data)
        return [text for _, text in iter_lines(f"/dev/fd/{read_fd}", "", warn=warn)]


def test_piped_lines_may_have_a_few_stray_bytes():
    warnings = []
    assert read_pipe(b"caf\xe9\nna\xc3\xafve \xff\n", warnings.append) == ["caf\\xe9", "naïve \\xff"]
    assert len(warnings) == 1
    with pytest.raises(BadDataError, match=r":5:2: not UTF-8 text"):
        read_pipe("Zła obsługa\n".encode("cp1250") * 100, warnings.append)


def test_piped_data_is_never_escaped(exo):
    outcome = exo("apply", "-f", "-", stdin=b"[models.'caf\xe9']\nreplicas = 1")
    assert (outcome.code, "<stdin>:1:13: not UTF-8 text" in outcome.err) == (12, True)


def test_unknown_config_key_warns_on_use_and_can_be_unset(exo, node, home):
    node(chat=reply_with_chat("x"))
    home.mkdir(parents=True, exist_ok=True)
    (home / "config.toml").write_text('[chat]\nmax_tokens = 5\n[serve]\napi_key_file = "keys"\n')
    outcome = exo("chat", "hi")
    assert (outcome.code, outcome.out) == (0, "x\n")
    assert "ignoring unknown key 'chat.max_tokens'; did you mean 'chat.max-tokens'?" in outcome.err
    assert "did you mean 'serve.api-key-file'?" in outcome.err
    assert exo("completion", "bash").err == ""
    assert exo("config", "unset", "chat.max_tokens").code == 0
    assert "max_tokens" not in exo("chat", "hi").err


@pytest.mark.parametrize("variant", ["bom", "powershell"])
def test_config_set_keeps_encoding_and_comments(exo, home, variant):
    home.mkdir(parents=True, exist_ok=True)
    (home / "config.toml").write_bytes(VARIANTS[variant]("[ place ] # é\ntimeout = 1 # s\n"))
    assert exo("config", "set", "place.timeout", "2").code == 0
    assert (home / "config.toml").read_bytes() == VARIANTS[variant]("[ place ] # é\ntimeout = 2 # s\n")


@pytest.mark.parametrize("text", ["chat.seed = 1", "chat = { seed = 1 }", '["chat"]\nsystem = """\n[a]\n"""\nseed = 1'])
def test_config_set_handles_any_layout_and_string(exo, home, text):
    home.mkdir(parents=True, exist_ok=True)
    (home / "config.toml").write_text(text)
    value = 'a"\\\n\x1b\x7f😀'
    assert (
        exo("config", "set", "chat.system", value).code == exo("config", "set", "node.start.peer", "a", "b").code == 0
    )
    assert tomllib.loads((home / "config.toml").read_text()) == {
        "chat": {"seed": 1, "system": value},
        "node": {"start": {"peer": ["a", "b"]}},
    }


def test_tools_accept_other_formats_and_warn_about_unknown_keys(write):
    schema, warnings = {"type": "object"}, []
    path = write(json.dumps({"tools": [{"name": "a", "input_schema": schema}, {"name": "b", "paramters": schema}]}))
    assert load_tools(str(path), warnings.append) == [{"name": "a", "parameters": schema}, {"name": "b"}]
    assert warnings == [f"warning: {path}: ignoring unknown key 'paramters'; did you mean 'parameters'?"]


def test_openai_messages_load_as_text(write):
    messages = [
        {"role": "developer", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]},
        {"role": "assistant", "content": None, "tool_calls": None},
        {"role": "user", "content": "c", "images": [{"data": "AAAA"}]},
    ]
    path, warnings = write(json.dumps({"model": "m", "messages": messages})), []
    expected = [{"role": "system", "content": "a\nb"}, {"role": "assistant", "content": ""}, messages[2]]
    assert load_transcript(path, warnings.append) == {"messages": expected}
    assert warnings == [f"warning: {path}: ignoring unknown key 'model'"]


@pytest.mark.parametrize("key", ["role", "content", "images", "contents"])
def test_message_key_outside_a_message_is_unknown(write, key):
    path, warnings = write(json.dumps({key: "a", "messages": []})), []
    load_transcript(path, warnings.append)
    assert warnings == [f"warning: {path}: ignoring unknown key {key!a}"]


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"content": 5}, "must be a string"),
        ({"content": [{"type": "input_audio"}]}, "input_audio"),
        ({"tool_calls": [{}]}, "tool calls"),
        ({"role": []}, "role must be"),
        ({"images": [1]}, "images must be"),
    ],
)
def test_message_that_cannot_be_loaded_is_named(write, fields, cause):
    with pytest.raises(BadDataError, match=f"message 1: .*{cause}"):
        load_transcript(write(json.dumps([{"role": "user", "content": "", **fields}])), pytest.fail)
