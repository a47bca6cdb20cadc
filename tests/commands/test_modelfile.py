"""Modelfiles: what `exo show` prints, `exo create` reads back."""

import json
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.api import normalize_model_name
from exo_cli.config.chat_options import WHOLE_CONTEXT
from exo_cli.config.input_files import decode_input
from exo_cli.config.modelfile import format_modelfile, parse_modelfile
from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.store.presets import Preset
from tests.engine.inference.llamacpp.random_gguf import write_model, write_projector
from tests.engine.store.test_ollama_settings import DATED, DATED_JINJA
from tests.support.fake_hub import write_stub_model
from tests.support.tiers import sample_first

FRAGMENTS = ['"', '"""', "\n", "\r\n", " ", "\t", "#", "\\", "\nFROM x", 'json:"', "\u2028", "\ufeff", "\x00", "a"]
TEXT = st.lists(st.sampled_from(FRAGMENTS) | st.text(max_size=3), max_size=6).map("".join)
SAMPLING = {
    "temperature": st.floats(0, 10),
    "top_p": st.floats(0, 1, exclude_min=True),
    "top_k": st.integers(0),
    "min_p": st.floats(0, 1),
    "repetition_penalty": st.floats(0, 10, exclude_min=True),
    "repetition_context": st.integers(1) | st.just(WHOLE_CONTEXT),
    "presence_penalty": st.floats(-2, 2),
    "frequency_penalty": st.floats(-2, 2),
    "max_tokens": st.integers(1),
    "loop_tolerance": st.floats(0, 1000),
    "seed": st.integers(0, 2**32 - 1),
}
MODEL = st.sampled_from(["smollm2", "org/tiny-GGUF:Q4_K_M@main", '/my models/"a" #1.gguf '])
MESSAGE = st.fixed_dictionaries({"role": st.sampled_from(["system", "user", "assistant"]), "content": TEXT})
SETTINGS = {
    "system": TEXT,
    "stop": st.lists(TEXT.filter(bool), min_size=1, max_size=3),
    "messages": st.lists(MESSAGE, min_size=1, max_size=3),
    "sampling": st.fixed_dictionaries({}, optional=SAMPLING),
    "logit_bias": st.lists(st.tuples(st.integers(0), st.floats(-100, 100)), min_size=1, max_size=2),
    "context_tokens": st.integers(1, 1 << 20),
    "kv_bits": st.sampled_from([4, 8]),
    "draft": MODEL | st.just("lookup"),
    "adapter": MODEL,
    "prompt_template": TEXT,
    "json_schema": st.dictionaries(TEXT, TEXT, max_size=2).map(json.dumps),
}
EVERYTHING = '''FROM org/tiny
SYSTEM """Say "hi".
Then stop."""
PARAMETER num_ctx 64
PARAMETER temperature 0.5
PARAMETER repeat_last_n -1
PARAMETER seed 7
PARAMETER stop "User:"
PARAMETER stop " "
MESSAGE user Is it day?
MESSAGE assistant yes
'''


def parse(text, warn=pytest.fail, file="M"):
    return parse_modelfile(decode_input(text.encode(), file), file, warn, normalize_model_name).params


@pytest.fixture
def create(exo, home):
    write_stub_model(home / "models/org--tiny")
    return lambda name, text: exo("create", name, "-f", "-", stdin=text)


def test_the_round_trip_covers_every_field():
    assert SETTINGS.keys() == Preset.model_fields.keys() - {"name", "model"}
    assert SAMPLING.keys() == Sampling.model_fields.keys()


@pytest.mark.long
@settings(max_examples=200)
@given(MODEL, st.fixed_dictionaries({}, optional=SETTINGS))
def test_a_preset_survives_a_modelfile(model, fields):
    preset = Preset(name="mine", model=model, **fields)
    params = parse(format_modelfile(preset.model_dump(mode="json", exclude_none=True) | {"from": model}))
    assert Preset(name="mine", model=params.pop("from"), **params) == preset


@pytest.mark.long
def test_show_prints_what_create_and_system_file_read(exo, create):
    assert create("mine:v2", EVERYTHING).out == "mine:v2\n"
    assert exo("show", "mine:v2", "--modelfile").out == EVERYTHING
    system = exo("show", "mine:v2", "--system").out
    assert exo("models", "add", "copy:latest", "--from=mine:v2", "--system-file=-", stdin=system).out == "copy\n"
    document = exo("show", "copy:latest", "--modelfile", "-o", "json").out
    assert exo("models", "add", "third", "-f", "-", stdin=document).code == 0
    assert exo("show", "third", "--modelfile").out == EVERYTHING
    assert exo("show", "org/tiny", "--modelfile").out == "FROM org/tiny\n"
    assert exo("rm", "mine:v2", "copy:latest").code == 0
    assert exo("ls", "-o", "name").out.split() == ["model/third", "model/org/tiny"]


@pytest.mark.long
def test_a_redirected_modelfile_is_utf8_in_any_locale(create, program):
    create("cafe", "FROM org/tiny\nSYSTEM café")
    assert program("show", "cafe", "--modelfile", PYTHONIOENCODING="ascii").out == "FROM org/tiny\nSYSTEM café\n"


def test_no_limit_replaces_an_inherited_one(exo, create):
    create("short", "FROM org/tiny\nPARAMETER num_predict 3\nPARAMETER top_k 2")
    create("long", "FROM short:latest\nPARAMETER num_predict -1")
    assert json.loads(exo("show", "long", "-o", "json").out)["item"]["sampling"] == {"top_k": 2}


@pytest.mark.parametrize(
    ("lines", "params"),
    [
        ("PARAMETER repeat_last_n 0\nPARAMETER repeat_penalty 2", {"sampling": {"repetition_penalty": 1}}),
        ("PARAMETER seed -1\nPARAMETER top_k -1", {"sampling": {"seed": None, "top_k": 0}}),
        ('parameter\tNUM_CTX  "2k"', {"context_tokens": 2048}),
        ('SYSTEM """Say "hi""""', {"system": 'Say "hi"'}),
        ('SYSTEM "Say\n"hi" twice"', {"system": 'Say\n"hi" twice'}),
        ('SYSTEM "Hi" is all you say', {"system": '"Hi" is all you say'}),
        ('PARAMETER stop "a" # why\nPARAMETER stop b', {"stop": ["a", "b"]}),
    ],
)
def test_values_are_read_as_ollama_means_them(lines, params):
    assert parse(f"FROM a\n{lines}\n") == {"from": "a", **params}


def test_paths_are_relative_to_the_file_and_omissions_are_reported(tmp_path):
    (tmp_path / "m.gguf").touch()
    file, warnings = f"{tmp_path}/Modelfile", []
    text = 'from m.gguf\nLICENSE """MIT\nSYSTEM is no instruction here"""\n'
    text += "PARAMETER temprature 1\nPARAMETER system_file /etc/passwd\n"
    assert parse(text, warnings.append, file) == {"from": f"{tmp_path}/m.gguf"}
    assert [warning.split(": ")[1] for warning in warnings] == [f"{file}:2", f"{file}:4", f"{file}:5"]
    assert warnings[1].endswith("did you mean temperature?")


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("RUN ls", "invalid instruction 'RUN'"),
        ("FROM", "FROM: the value is missing"),
        ('SYSTEM """hi', 'unterminated """'),
        ('SYSTEM "hi\nPARAMETER stop "x"', 'unterminated "'),
        ("PARAMETER temperature 0,5", "temperature: expected a decimal point, as in 0.5"),
        ("PARAMETER temperature=1", "expected PARAMETER NAME VALUE, got 'temperature=1'"),
        ("PARAMETER repeat_penalty 11", "repeat_penalty: should be less than or equal to 10, got 11"),
        ('PARAMETER stop ""', "stop: the value is missing"),
        ("MESSAGE robot beep", "robot: expected the role system, user or assistant"),
    ],
)
def test_an_error_names_its_line(line, problem):
    with pytest.raises(BadDataError) as caught:
        parse(f'FROM a\nSYSTEM """\n"""\n\n# note\n{line}\n')
    assert caught.value.message == f"M:6: {problem}"


@pytest.mark.parametrize(
    ("name", "text", "message"),
    sample_first(
        [
            ("mine", "SYSTEM hi", "<stdin>:1: expected a FROM instruction"),
            ("mine", "\nFROM /none.gguf", "<stdin>:2: "),
            ("mine", "FROM org/tiny\nPARAMETER num_ctx 9999999", "<stdin>:2: num_ctx: org/tiny supports at most"),
            ("mine", "FROM org/tiny\nPARAMETER kv_bits 3", "<stdin>:2: kv_bits: "),
            ("mine", f"FROM org/tiny\nMESSAGE user {'a' * 2**20}", "the preset is larger than"),
            ("qwen3:4b", "FROM org/tiny", "qwen3:4b is a name of the catalog's qwen3-4b"),
            ("a:b:c", "FROM org/tiny", "'a:b:c' is not a model name (expected name or name:tag)"),
        ]
    ),
    ids=range(7),
)
def test_a_refused_preset_is_not_stored(exo, create, name, text, message):
    assert create(name, text).err.startswith(f"error: {message}")
    assert exo("ls", "-o", "name").out == "model/org/tiny\n"


@pytest.mark.parametrize(("name", "n_warnings"), [("mmproj-m.gguf", 0), ("sha256-0a", 1)])
@pytest.mark.parametrize("order", [1, -1])
def test_projector_in_another_from_does_not_replace_the_model(tmp_path, name, n_warnings, order):
    model, projector, warnings = write_model(tmp_path / "m.gguf"), write_projector(tmp_path / name), []
    text = "\n".join([f"FROM {model}", f"FROM {projector}"][::order])
    assert (parse(text, warnings.append), len(warnings)) == ({"from": str(model)}, n_warnings)


def test_only_a_template_that_repeats_the_models_own_is_accepted(exo, create, home):
    write_stub_model(home / "models/org--dated", **{"chat_template.jinja": DATED_JINJA.encode()})
    accepted = create("mine", f'FROM org/dated\nTEMPLATE """{DATED}"""')
    assert (accepted.code, accepted.err) == (0, "warning: <stdin>:2: ignoring TEMPLATE; exo uses the model's own\n")
    refused = create("other", f'FROM org/tiny\nTEMPLATE """{DATED}"""')
    assert refused.code == 12
    assert refused.err.startswith("error: <stdin>:2: TEMPLATE: it adds words")
    assert exo("show", "other").code != 0


def test_unclosed_actions_are_refused_at_once(create):
    refused = create("mine", "FROM org/absent\nTEMPLATE " + "{{" * 200_000)
    assert (refused.code, refused.err.splitlines()[0]) == (12, "error: <stdin>:2: TEMPLATE: unclosed {{")


@pytest.mark.long
def test_long_url_takes_linear_time():
    assert parse("FROM hf.co/a/b/blob/main/" + "Q4_" * 100_000 + "!") == {"from": "a/b"}


def test_long_quoted_value_takes_little_memory():
    text = "a" * 200_000
    parse("FROM a")  # This imports what the parser needs.
    tracemalloc.start()
    try:
        assert parse(f'FROM a\nSYSTEM "{text}"')["system"] == text
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20 * len(text)
