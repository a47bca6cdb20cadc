"""A flood of bad and abandoned requests restarts no runner. tests/e2e/test_request_fuzz.py sends them one by one."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from exo_cli.engine.core.errors import ExoError
from tests.faults.desk import ENGINES, Desk, start_desk
from tests.faults.diagnosis import RECOVERY_SECONDS

pytestmark = [pytest.mark.explore, pytest.mark.model, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(1200)]


def make_bad_request(rng: random.Random) -> dict[str, object]:
    """Return the parameters of a chat that is malformed, oversized or extreme."""
    text = rng.choice(["hi", "", "\0", "\ud800", "<|im_end|>" * 5, "out of memory", "{{ 1 // 0 }}", "\U0010ffff" * 9])
    user = {"role": "user", "content": text}
    schemas = ["{", "false", '{"$ref": "#/x"}', '{"enum": []}', '{"type": "string", "pattern": "(?=a"}', '{"not": {}}']
    variants = [
        {"messages": []},
        {"messages": [{"role": "king", "content": 7}]},
        {"messages": [{"role": "tool", "content": text}]},
        {"messages": [{"role": "user", "content": "word " * rng.choice([1100, 20_000])}]},
        {"messages": [{"role": "user", "content": "x" * rng.choice([1 << 20, 1 << 20, 17 << 20])}]},
        {"messages": [{**user, "images": [{"data": "AAAA"}]}]},
        {"json_schema": rng.choice(schemas)},
        {"json_schema": '{"const": "a"}', "logit_bias": [[token, -100] for token in range(1024)]},
        {"logit_bias": [[10**9, 1]]},
        {"logit_bias": [[30, 100]], "sampling": {"max_tokens": 3}},
        {"raw": True, "prompt_token_ids": [rng.choice([0, 49_152, 2**31 - 1])]},
        {"raw": True, "suffix": text},
        {"raw": True, "prompt_logprobs": 20},
        {"stop": rng.choice([[""], ["x"] * 300])},
        {"tools": [{"name": "f", "parameters": {"$ref": "#"}}], "tool_choice": rng.choice(["required", "g"])},
        {"template_kwargs": {rng.choice(["messages", "add_generation_prompt", "self"]): 7}},
        {"sampling": {"max_tokens": 2, "temperature": rng.choice([1e-300, 1e300, -1])}},
        {"sampling": {"max_tokens": 2, "repetition_penalty": rng.choice([1e-300, 1e300]), "top_k": 2**40}},
        {"sampling": {"max_tokens": 2, "top_p": 1e-300, "min_p": 1}, "top_logprobs": 20},
    ]
    return {"messages": [user], "sampling": {"max_tokens": 2}, **rng.choice(variants)}


def send_bad_request(desk: Desk, seed: int) -> str:
    """Send a bad request, or abandon a valid one after some events. Return how it ended."""
    rng = random.Random(seed)
    try:
        with desk.client() as client:
            if seed % 4:
                client.call("chat", model=desk.model, deadline_seconds=RECOVERY_SECONDS, **make_bad_request(rng))
                return "answered"
            events = client.stream("chat", model=desk.model, messages=[{"role": "user", "content": f"{seed} cats"}])
            for _ in range(rng.randint(1, 3)):
                next(events, None)
            return "cancelled"
    except ExoError as error:
        return error.code


@pytest.mark.parametrize("engine", ENGINES)
def test_bad_requests_restart_nothing(engine, tmp_path_factory):
    with start_desk(tmp_path_factory.mktemp("n"), engine) as desk:
        processes = desk.runner, desk.server
        with ThreadPoolExecutor(12) as pool:
            endings = list(pool.map(send_bad_request, [desk] * 1000, range(1000)))
        assert "Paris" in desk.ask()
        assert (desk.runner, desk.server) == processes
        assert desk.list_causes() == []
    assert {"cancelled", "bad_request", "context_overflow"} <= set(endings)
