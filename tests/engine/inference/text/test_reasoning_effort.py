"""The reasoning level that reaches a template, for each way in which templates treat a level that they lack."""

import json

import pytest

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.model_capabilities import inspect_model
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.prompt import prepare_prompt
from tests.support.conversations import make_conversation
from tests.support.gguf_files import write_gguf

QUESTION = make_conversation("u")
CHECK = "{{ raise_exception('no') if level not in ('low', 'medium', 'xhigh') }}"
SOURCES = {
    "rejects": "{% set level = reasoning_effort or 'xhigh' %}" + CHECK,
    "aliases": "{% set level = 'xhigh' if reasoning_effort == 'high' else reasoning_effort or 'xhigh' %}" + CHECK,
    "prints": "{% set level = reasoning_effort or 'medium' %}",
    "falls_back": "{% set level = 'high' if reasoning_effort == 'high' else 'max' %}",
    "numeric": "{% set level = {'low': 1, 'high': 9, '5': 5}.get(reasoning_effort, 9) %}",
}


def make_source(name):
    return SOURCES[name] + "{{ level }}|{{ enable_thinking }}|{{ messages[0].content }}<think>"


@pytest.mark.parametrize(
    ("name", "preferred", "expected"),
    [
        ("rejects", "medium", "medium low low medium medium xhigh xhigh medium"),
        ("aliases", "medium", "medium low low medium medium xhigh xhigh medium"),
        ("rejects", None, "xhigh low low medium medium xhigh xhigh xhigh"),
        ("prints", None, "medium none low medium high high high 5"),
        ("falls_back", None, "max high high high high high max max"),
        ("numeric", None, "9 1 1 1 9 9 9 5"),
    ],
)
def test_a_missing_level_maps_to_the_nearest_and_a_tie_to_the_faster(name, preferred, expected):
    template = ChatTemplate(make_source(name), {}).with_default_effort(preferred)
    requests = (None, "none", "minimal", "medium", "HIGH", "xhigh", "max", "5")
    prompts = [template.render(QUESTION, reasoning_effort=level) for level in requests]
    assert [prompt.partition("|")[0] for prompt in prompts] == expected.split()


def test_no_level_is_added_to_a_request_without_reasoning():
    source = SOURCES["rejects"] + "[{{ reasoning_effort }}]{{ '<think>' if enable_thinking }}"
    template = ChatTemplate(source, {}, default_effort="medium")
    assert {template.render(QUESTION, think=False, reasoning_effort=level) for level in (None, "none")} == {"[]"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (SOURCES["rejects"] + "{{ level }}", "low"),
        ("{{ reasoning_effort if reasoning_effort in ('low', 'high') else 'no_think' }}", "no_think"),
    ],
)
def test_turning_reasoning_off_selects_the_fastest_level_only_if_the_model_always_reasons(source, expected):
    assert ChatTemplate(source, {}).render(QUESTION, think=False) == expected


def test_level_reaches_a_template_that_calls_it_strength():
    template = ChatTemplate(make_source("rejects").replace("reasoning_effort", "reasoning_strength"), {})
    assert template.efforts.levels == ("low", "medium", "xhigh")
    assert template.render(QUESTION, reasoning_effort="low").startswith("low|")


def test_a_catalog_model_gets_its_default_and_a_replaced_level_is_reported(tmp_path):
    metadata = {"tokenizer.chat_template": make_source("rejects"), "tokenizer.ggml.tokens": ["<think>", "</think>"]}
    write_gguf(tmp_path / "m.gguf", "llama", metadata, {})
    model = TokenizerMetadata(tmp_path / "m.gguf", "bartowski/Qwen_Qwen3.8-27B-GGUF:Q8_0")

    def answer(**fields):
        prompt, parser = prepare_prompt("t", ChatParams(messages=QUESTION, **fields), model)
        return prompt.content.split("|")[:2], parser.effort_warning

    assert answer() == (["medium", ""], None), "the default does not switch reasoning on"
    assert answer(reasoning_effort="xhigh") == (["xhigh", "True"], None)
    assert answer(template_kwargs={"reasoning_effort": "low"}) == (["low", ""], None)
    warning = "the model has no reasoning effort 'high', so it used medium; it has low, medium, xhigh"
    assert answer(reasoning_effort="high") == (["medium", "True"], warning)


@pytest.mark.parametrize(("model_id", "default"), [("Qwen/Qwen3.8-27B", "medium"), ("acme/Pirate", "xhigh")])
def test_inspection_reports_the_levels_and_the_default(tmp_path, model_id, default):
    config = {"chat_template": make_source("aliases"), "additional_special_tokens": ["<think>", "</think>"]}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    info = inspect_model(tmp_path, model_id)
    assert (info["efforts"], info["default_effort"]) == (["low", "medium", "xhigh"], default)
