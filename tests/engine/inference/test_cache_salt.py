"""The caches of text and grammars keep accounts apart. tests/contracts has the prefix caches."""

import json

import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, TokenizerQuery
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.cache_salt import salted_lru_cache, use_salt
from exo_cli.engine.inference.text.control_tokens import ControlTokens
from exo_cli.engine.inference.text.token_cache import TokenCache
from exo_cli.engine.runner.protocol import Generate
from exo_cli.engine.store.inventory import read_gguf
from tests.engine.inference.llamacpp.random_gguf import write_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.runner.child_harness import RunnerProcess


@pytest.mark.parametrize("wrap", [salted_lru_cache(8), lambda encode: TokenCache(encode, ControlTokens(())).encode])
def test_each_account_computes_a_result_once(wrap):
    texts = []
    encode = wrap(lambda text: texts.append(text) or [1])
    for salt in ("", "a", "b", "a", ""):
        with use_salt(salt):
            assert encode("secret") == [1]
    assert texts == ["secret"] * 3


@pytest.mark.long
@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_every_lookup_for_a_guest_has_its_salt(engine, tmp_path):
    model = write_model(tmp_path / "m.gguf", context=2048)
    card, _ = read_gguf(model, "tiny")
    schema = '{"type": "object", "properties": {"on": {"type": "boolean"}}, "required": ["on"]}'
    tools = {"tools": (Tool(name="light", parameters=json.loads(schema), strict=True),), "tool_choice": "required"}
    query = {"tokenizer_query": TokenizerQuery(form="tokens"), "count_only": True}
    common = {"messages": (ChatMessage(role="user", content="hi"),), "sampling": Sampling(seed=1, max_tokens=120)}
    env, module = BACKEND_ENVS.get(engine, dict)(), "tests.engine.inference.salt_worker"
    with RunnerProcess(env=env, cache=tmp_path / "cache", module=module, forks=False) as runner:
        runner.make_ready(engine, model=model, layers=card.n_layers, context=2048, model_card=card)
        for index, fields in enumerate(({}, {"json_schema": schema}, tools, query)):
            runner.send(Generate(task_id=f"t-{index}", params=ChatParams(**common, **fields, cache_salt="guest")))
            assert runner.wait_for_done(f"t-{index}").error is None
    assert b"salted lookup" in runner.errors
    assert "unsalted lookup" not in runner.errors.decode()
