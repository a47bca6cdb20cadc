"""A preset holds a template and labels or a schema, which `exo chat` and `exo batch` apply."""

import json

import pytest

from exo_cli.api import BadDataError, prompt_templates, short_schemas
from exo_cli.ui.console import Console
from exo_serve.batch.rows import RowReader
from tests.support.fake_hub import write_imported_model
from tests.support.fake_rpc_server import reply_with, reply_with_chat

LABELS = json.dumps(short_schemas.build_label_schema("bug,idea"))
TRIAGE = {"model": "triage", "source": "preset", "from": "a/b", "prompt_template": "T: {body}", "json_schema": LABELS}
INSTRUCTION = '\n\nAnswer with "bug" or "idea".'


@pytest.fixture
def add(exo, home, monkeypatch, tmp_path):
    """Return a function that adds a preset without a node, and returns its template and schema."""
    monkeypatch.setenv("EXO_OFFLINE", "1")
    monkeypatch.chdir(tmp_path)
    write_imported_model(home / "models/org--tiny")

    def run(name, *arguments, **options):
        outcome = exo("models", "add", name, *arguments, **options)
        assert outcome.code == 0, outcome.err
        item = json.loads(exo("models", "show", name, "-o", "json").out)["item"]
        return item.get("prompt_template"), item.get("json_schema")

    return run


@pytest.fixture
def sent(node):
    """Start a node that has the preset, and return a function that gives its last chat request."""

    def list_models(params):
        return reply_with({"revision": 1, "items": [TRIAGE] if params["model"] == "triage" else []})(params)

    requests = node(models=list_models, chat=reply_with_chat('"bug"')).requests
    return lambda: [each["params"] for each in requests if each.get("method") == "chat"][-1]


def list_prompts(request):
    return [message["content"] for message in request["messages"] if message["role"] == "user"]


def test_a_task_outlives_its_files_and_survives_each_kind_of_copy(add, exo, tmp_path):
    (tmp_path / "template").write_bytes(b'\xef\xbb\xbfSay "why":\r\n{text}\r\n')
    (tmp_path / "schema").write_text('{"type": "integer"}')
    task = ('Say "why":\n{text}', '{"type": "integer"}')
    assert add("a", "--from=org/tiny", "--template-file=template", "--json-schema=schema") == task
    (tmp_path / "template").unlink()
    (tmp_path / "schema").unlink()
    assert add("b", "--from=a") == task
    assert add("c", "-f", "-", stdin=exo("models", "show", "a", "-o", "json").out) == task
    assert add("d", "--modelfile=-", stdin=exo("show", "a", "--modelfile").out) == task
    assert add("e", "--from=a", "--labels=bug,idea") == (task[0], LABELS)


@pytest.mark.parametrize(
    ("arguments", "stdin", "message"),
    [
        (["--labels=a,b", "--schema=name"], "", "cannot be combined"),
        (["--labels=a"], "", "two or more"),
        (["--template-file=-", "--json-schema=-"], "{}", "only one option"),
        (["--modelfile=-"], "FROM org/tiny\nPARAMETER json_schema {", "<stdin>:2: json_schema"),
    ],
)
def test_a_bad_task_is_not_saved(add, exo, arguments, stdin, message):
    outcome = exo("models", "add", "a", "--from=org/tiny", *arguments, stdin=stdin)
    assert (outcome.code, message in outcome.err) == (2, True), outcome.err
    assert exo("models", "show", "a").code == 3


def test_chat_needs_no_other_flag_and_fills_each_prompt_once(exo, sent):
    assert exo("chat", "-m", "triage", "--history", stdin="a {body} b\n").out == "bug\n"
    assert sent()["json_schema"] == LABELS
    assert exo("chat", "--continue", "c").out == "bug\n"
    assert list_prompts(sent()) == [f"T: a {{body}} b{INSTRUCTION}", f"T: c{INSTRUCTION}"]
    exo("chat", "--continue", "-m", "other", "d")
    assert (list_prompts(sent()), "json_schema" in sent()) == (["T: a {body} b", "d"], False)


@pytest.mark.parametrize(
    ("arguments", "prompt", "schema"),
    [
        (["--template=F: {x}"], f"F: a{INSTRUCTION}", LABELS),
        (["--template=", "--format=json"], "a", '{"type": "object"}'),
        (["--tools=-"], "T: a", None),
    ],
)
def test_a_flag_beats_the_preset(exo, sent, arguments, prompt, schema):
    assert exo("chat", "-m", "triage", *arguments, "--no-stdin", "a", stdin='{"name": "f"}').code == 0
    assert (list_prompts(sent()), sent().get("json_schema")) == ([prompt], schema)


def test_the_preset_beats_the_config(exo, sent, monkeypatch):
    monkeypatch.setenv("EXO_CHAT_TEMPLATE", "C: {x}")
    monkeypatch.setenv("EXO_CHAT_FORMAT", "json")
    exo("chat", "-m", "triage", "a")
    assert (list_prompts(sent()), sent()["json_schema"]) == ([f"T: a{INSTRUCTION}"], LABELS)
    exo("chat", "-m", "other", "a")
    assert (list_prompts(sent()), sent()["json_schema"]) == (["C: a"], '{"type": "object"}')


def test_a_continued_chat_keeps_its_own_template(exo, sent):
    exo("chat", "-m", "other", "--history", "--template=F: {x}", "a")
    exo("chat", "--continue", "b")
    assert list_prompts(sent()) == ["F: a", "F: b"]


def test_a_session_can_repeat_a_prompt_and_drop_the_labels(exo, sent, monkeypatch):
    monkeypatch.setattr(Console, "stdin_is_tty", True)
    monkeypatch.setattr("builtins.input", iter(["a", "/set noformat", "/again", "/exit"]).__next__)
    assert exo("chat", "-m", "triage").code == 0
    assert (list_prompts(sent()), "json_schema" in sent()) == (["T: a"], False)


def test_a_task_does_not_become_the_default_model(exo, sent, home):
    exo("chat", "-m", "triage", "a")
    assert (home / "state/last-model").read_text() == "smollm2\n"


@pytest.mark.parametrize(
    ("template", "text", "prompt"),
    [
        ("{A} or {{ a }}", '{"a": 1}', '{"a": 1} or {"a": 1}'),
        ('Reply {"n": 1} to {text}', "a", 'Reply {"n": 1} to a'),
        (r"Close \{.", "a", "Close {.\n\na"),
        ("{title}: {user.name}", '{"Title": "a", "user": {"name": "b"}}', "a: b"),
    ],
)
def test_a_prompt_fills_a_template(template, text, prompt):
    assert prompt_templates.fill_template(template, text) == prompt


@pytest.mark.parametrize("text", ["plain", "[1]", '{"title": "a"}'])
def test_several_fields_need_their_keys(text):
    with pytest.raises(BadDataError, match=r"no value for .*\{body}"):
        prompt_templates.fill_template("{title}: {body}", text)


@pytest.mark.parametrize(
    ("name", "prompts"), [("in", ["T: id,text", "T: 1,a"]), ("in.md", ["T: id,text\n1,a"]), ("in.csv", None)]
)
def test_the_only_field_of_a_preset_takes_a_line_or_a_file_but_no_other_column(tmp_path, name, prompts):
    (tmp_path / name).write_text("id,text\n1,a\n")
    rows = RowReader(print, "T: {body}", is_preset_template=True).read([str(tmp_path / name)])
    if prompts:
        assert [row.prompt for row in rows] == prompts
    else:
        with pytest.raises(BadDataError, match=r"no header has a column for \{body}"):
            list(rows)
