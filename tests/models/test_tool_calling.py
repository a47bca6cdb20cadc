"""Tool calls by SmolLM2, whose chat template has no tool support, through `exo serve` and the official SDKs."""

import json
from contextlib import contextmanager

import anthropic
import jsonschema_rs
import ollama
import openai
import pytest

from tests.models.model_cache import REPOS
from tests.models.weather_tool import MESSAGES, SCHEMA, TOOLS, WEATHER

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.fixture
def serve(model_cache, get_cluster):
    @contextmanager
    def serve_model(size, engine):
        """Place a model, as published unless the engine needs a GGUF file. Yield the server's URL and the model ID."""
        [node] = get_cluster(engine)
        model_cache.checkpoint(size)
        model = model_cache.gguf(size, "Q8_0") if engine == "llamacpp" else REPOS[size]
        node.exo("place", model, "--engine", engine, "--context", 512, "--nodes", node.name, "--timeout", "30m")
        try:
            with node.serve() as url, openai.OpenAI(base_url=f"{url}/v1", api_key="unused") as client:
                yield url, client.models.list().data[0].id
        finally:
            for runner in node.exo("runners"):
                node.exo("delete", runner["instance_id"])

    return serve_model


def call_with_openai(url, model, **options):
    with openai.OpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0) as client:
        [choice] = client.chat.completions.create(model=model, messages=MESSAGES, tools=TOOLS, **options).choices
    assert choice.finish_reason == "tool_calls", choice
    return [(call.function.name, json.loads(call.function.arguments)) for call in choice.message.tool_calls]


@pytest.mark.parametrize(
    ("engine", "n_seeds"),
    [
        ("mlx", 5),
        pytest.param("llamacpp", 5, marks=pytest.mark.slow),
        *(pytest.param(engine, 20, marks=pytest.mark.explore) for engine in ("mlx", "llamacpp")),
    ],
)
def test_required_call_is_always_valid(serve, engine, n_seeds):
    with serve("135m", engine) as (url, model):
        for seed in range(n_seeds):
            calls = call_with_openai(url, model, tool_choice="required", temperature=0.7, seed=seed)
            assert {name for name, _ in calls} == {"get_weather"}
            for _, arguments in calls:
                jsonschema_rs.validate(SCHEMA, arguments)


@pytest.mark.numerics
def test_model_chooses_to_call_through_each_sdk(serve):
    expected = [("get_weather", {"city": "Oslo"})]
    with serve("1.7b", "mlx") as (url, model):
        assert call_with_openai(url, model, temperature=0, max_tokens=48) == expected

        with anthropic.Anthropic(base_url=url, api_key="unused", max_retries=0) as client:
            tools = [{**WEATHER, "input_schema": SCHEMA}]
            message = client.messages.create(
                model=model, messages=MESSAGES, tools=tools, max_tokens=48, extra_body={"temperature": 0}
            )
        assert message.stop_reason == "tool_use", message
        assert [(block.name, block.input) for block in message.content if block.type == "tool_use"] == expected

        with ollama.Client(url) as client:
            message = client.chat(model, MESSAGES, tools=TOOLS, options={"temperature": 0, "num_predict": 48}).message
        assert [(call.function.name, call.function.arguments) for call in message.tool_calls or ()] == expected, message
