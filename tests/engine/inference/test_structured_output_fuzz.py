"""Fuzz structured output with random JSON schemas, concurrent requests and a model with random weights."""

import json
import sys
from random import Random

import jsonschema_rs
import pytest

from exo_cli.engine.inference.mlx.loading.loader import open_model_directory
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.runner.protocol import Generate
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.inference.mlx.test_scheduler import SchedulerHarness
from tests.engine.inference.random_schemas import random_schema
from tests.engine.inference.rank_worker import load_stage
from tests.engine.inference.tiny_models import write_gguf_model
from tests.engine.runner.child_harness import RunnerProcess, make_chat_params
from tests.support.tiers import sample
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [pytest.mark.long, pytest.mark.parametrize("n_schemas", sample([24, 200], 24, rest=pytest.mark.explore))]
FLOAT_MAX = sys.float_info.max
CONCURRENCY, MAX_TOKENS = 16, 400


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = write_tiny_model(tmp_path_factory.mktemp("models") / "llama", "llama", narrow=True)
    return load_stage(folder), load_tokenizer(folder, open_model_directory(folder, folder).config)


def test_completed_mlx_output_matches_schema(model, n_schemas):
    """Output truncated at `max_tokens` is exempt, but the schemas are small enough to make that rare."""
    schemas = {f"t-{index}": random_schema(Random(index)) for index in range(n_schemas)}
    harness, waiting = SchedulerHarness(model, ignore_eos=False), list(schemas)
    while waiting or harness.scheduler.has_unfinished_requests:
        while waiting and len(harness.scheduler._decoding) + len(harness.scheduler._prefill_queue) < CONCURRENCY:
            task_id = waiting.pop()
            # At a low temperature, the model would repeat one digit forever in an unbounded number.
            sampling = {"temperature": 2, "top_p": 0.95, "repetition_penalty": 1.2, "max_tokens": MAX_TOKENS}
            harness.add_request(task_id, "?", json_schema=json.dumps(schemas[task_id]), **sampling)
        harness.step()
    completed = {task_id: harness.text(task_id) for task_id in schemas if harness.result(task_id).reason == "stop"}
    assert [
        (text, schemas[task_id]) for task_id, text in completed.items() if not is_valid(text, schemas[task_id])
    ] == []
    assert len(completed) >= n_schemas * 0.95
    assert {harness.result(task_id).reason for task_id in schemas.keys() - completed.keys()} <= {"length"}


def test_completed_llamacpp_output_matches_schema(tmp_path, n_schemas):
    """The tiny GGUF model has an ASCII-only vocabulary."""
    ascii_only = str.maketrans({"\u00e9": "e", "\u65e5": "n", "\u672c": "i"})
    serialized = (json.dumps(random_schema(Random(index)), ensure_ascii=False) for index in range(n_schemas))
    schemas = {f"t-{index}": schema.translate(ascii_only) for index, schema in enumerate(serialized)}
    chat = make_chat_params("?", temperature=2, top_p=0.95, repetition_penalty=1.2, max_tokens=MAX_TOKENS)
    with RunnerProcess(env=require_llamacpp_env()) as child:
        child.make_ready("llamacpp", model=write_gguf_model(tmp_path / "m.gguf"), layers=2)
        completed, names = [], list(schemas)
        for start in range(0, n_schemas, CONCURRENCY):
            batch = {
                name: chat.model_copy(update={"json_schema": schemas[name]}) for name in names[start:][:CONCURRENCY]
            }
            child.send(*(Generate(task_id=name, params=params) for name, params in batch.items()))
            completed += [name for name in batch if child.wait_for_done(name).reason == "stop"]
        outputs = [(child.generated_text(name), json.loads(schemas[name])) for name in completed]
    assert [output for output in outputs if not is_valid(*output)] == []
    assert len(completed) >= n_schemas * 0.95


def is_valid(text, schema):
    # 1e999 is valid JSON but overflows a float, so clamp it.
    value = json.loads(text, parse_float=lambda index: max(-FLOAT_MAX, min(FLOAT_MAX, float(index))))
    return jsonschema_rs.Draft202012Validator(schema, validate_formats=True).is_valid(value)
