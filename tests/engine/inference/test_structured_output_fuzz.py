"""Answers held to random JSON schemas, beside one another, by a model of random weights: it says whatever it may."""

import json
import sys
from random import Random

import jsonschema_rs
import pytest

from exo_cli.engine.inference.mlx.loader import open_model_directory
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.runner.protocol import Generate
from tests.engine.inference.llamacpp_env import with_llamacpp
from tests.engine.inference.mlx.test_scheduler import Table
from tests.engine.inference.random_schemas import random_schema
from tests.engine.inference.rank_worker import load
from tests.engine.inference.tiny_models import write_gguf_model, write_model
from tests.engine.runner.child_harness import Child, a_chat

pytestmark = pytest.mark.long
LARGEST = sys.float_info.max
SCHEMAS, AT_ONCE, MAX_TOKENS = 200, 16, 400


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = write_model(tmp_path_factory.mktemp("models") / "llama", "llama")
    return load(folder), load_tokenizer(folder, open_model_directory(folder, folder).config)


def test_whatever_ends_by_itself_is_valid(model):
    """What is cut at its length is half a value, and says so; these schemas are small enough to end before that."""
    schemas = {f"t-{number}": random_schema(Random(number)) for number in range(SCHEMAS)}
    table, waiting = Table(model, endless=False), list(schemas)
    while waiting or table.batch.has_unfinished_requests:
        while waiting and len(table.batch._decoding) + len(table.batch._prefill_queue) < AT_ONCE:
            task_id = waiting.pop()
            # Cold, it would write one digit forever where nothing bounds a number.
            sampling = {"temperature": 2, "top_p": 0.95, "repetition_penalty": 1.2, "max_tokens": MAX_TOKENS}
            table.ask(task_id, "?", json_schema=json.dumps(schemas[task_id]), **sampling)
        table.step()
    ended = {task_id: table.text(task_id) for task_id in schemas if table.result(task_id).reason == "stop"}
    assert [(text, schemas[task_id]) for task_id, text in ended.items() if not is_valid(text, schemas[task_id])] == []
    assert len(ended) >= SCHEMAS * 0.95
    assert {table.result(task_id).reason for task_id in schemas.keys() - ended.keys()} <= {"length"}


def test_llama_cpp_holds_to_them_too(tmp_path):
    """In the letters that its tiny model has."""
    ascii_only = str.maketrans({"\u00e9": "e", "\u65e5": "n", "\u672c": "i"})
    said = (json.dumps(random_schema(Random(number)), ensure_ascii=False) for number in range(SCHEMAS))
    schemas = {f"t-{number}": schema.translate(ascii_only) for number, schema in enumerate(said)}
    chat = a_chat("?", temperature=2, top_p=0.95, repetition_penalty=1.2, max_tokens=MAX_TOKENS)
    with Child(env=with_llamacpp()) as child:
        child.make_ready("llamacpp", model=write_gguf_model(tmp_path / "m.gguf"), layers=2)
        ended, names = [], list(schemas)
        for first in range(0, SCHEMAS, AT_ONCE):
            some = {each: chat.model_copy(update={"json_schema": schemas[each]}) for each in names[first:][:AT_ONCE]}
            child.send(*(Generate(task_id=each, params=params) for each, params in some.items()))
            ended += [each for each in some if child.until_done(each).reason == "stop"]
        told = [(child.text_of(each), json.loads(schemas[each])) for each in ended]
    assert [each for each in told if not is_valid(*each)] == []
    assert len(ended) >= SCHEMAS * 0.95


def is_valid(text, schema):
    # A float makes infinity of 1e999, which is a number like others.
    value = json.loads(text, parse_float=lambda number: max(-LARGEST, min(LARGEST, float(number))))
    return jsonschema_rs.Draft202012Validator(schema, validate_formats=True).is_valid(value)
