"""Property: every request gets a result or a clean error, and the same node and runner processes keep serving.

Set FUZZ_SEED to explore other requests.
"""

import copy
import json
import math
import os
import random
from contextlib import closing

import pytest

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import ExitCode, ExoError, UsageError
from exo_cli.engine.core.protocol import messages
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.net.blocking import BlockingRequester
from tests.e2e.cluster import USER_KEY, give_user_key, wait_until
from tests.engine.inference import tiny_models
from tests.engine.inference.llamacpp_env import require_llamacpp_env

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
SEED = int(os.environ.get("FUZZ_SEED", "0"))


def make_nested_schema(depth):
    schema = {"type": "null"}
    for _ in range(depth - 1):
        schema = {"type": "array", "items": schema}
    return schema


def make_ref_chain(length, depth=1):
    definitions = {str(length): {"type": "null"}}
    for index in range(length):
        schema = {"$ref": f"#/d/{index + 1}"}
        for _ in range(depth):
            schema = {"items": schema}
        definitions[str(index)] = schema
    return json.dumps({"$ref": "#/d/0", "d": definitions}, separators=(",", ":"))


NUMBERS = [0, 1, -1, 10, 2**31 - 1, 2**31, 2**32, 2**63, 10**99, 10**400, "9" * 400]
NUMBERS += [5e-324, 1e-44, 1e-38, 0.5, 1e18, 1e308, math.inf, -math.inf, math.nan]
STRINGS = ["", " ", "\0", "\ud800", "\U0001f600", "{{ 1 }}", "<end>", "x" * 20_000, "[" * 5000, '{"a": "\\ud800"}']
VALUES = [*NUMBERS, *STRINGS, None, True, [], {}, [None], {"\udc00": 1}, *map(make_nested_schema, (120, 210, 300))]
SCHEMAS = [
    make_ref_chain(1700),
    make_ref_chain(limits.MAX_SCHEMA_REF_DEPTH // 4 - 1),
    make_ref_chain(9, 100),
    "true",
    "[]",
    "{",
]
SCHEMAS += map(
    json.dumps, [make_nested_schema(120), make_nested_schema(300), {"$ref": "#"}, {"const": "\ud800"}, {"const": "\0"}]
)
SCHEMAS += map(json.dumps, [{"pattern": "(" * 9000}, {"enum": []}, {"multipleOf": 0}, {"minItems": 2**63}])
SCHEMAS += [json.dumps({key: 2**31 - 1}) for key in ("maxItems", "maxLength", "maxProperties")]
CHAT = {"messages": [{"role": "user", "content": "hi"}], "sampling": {"max_tokens": 3, "temperature": 0}}
CALL = {"role": "assistant", "content": "", "reasoning": "r", "calls": [{"id": "c", "name": "f", "arguments": "{}"}]}
FEATURES = {
    "messages": [*CHAT["messages"], CALL, {"role": "tool", "content": "1", "call_id": "c"}],
    "tools": [{"name": "f", "description": "d", "parameters": {"type": "object"}}],
    "tool_choice": "required",
    "stop": ["x"],
    "logit_bias": [[5, 1.0]],
    "json_schema": '{"type": "integer"}',
    "top_logprobs": 2,
    "think": True,
    "raw": True,
    "client": "test",
    "timeout_seconds": 30,
}


def mutate(rng, params):
    """Return a copy with one value, at any depth, replaced by an edge case."""
    parent = params = copy.deepcopy(params)
    while True:
        key = rng.choice(list(parent) if isinstance(parent, dict) else range(len(parent)))
        value = parent[key]
        if not isinstance(value, dict | list) or rng.random() < 0.2:
            same_type = STRINGS if isinstance(value, str) else NUMBERS
            parent[key] = rng.choice(rng.choice([same_type, VALUES]))
            return params
        parent = value


def make_random_chat(rng):
    return CHAT | mutate(rng, dict(rng.sample(list(FEATURES.items()), rng.randint(1, 3))))


def send(client, method, params, max_events=8):
    """Return the error, or None if the node accepted the request. A long stream is cancelled."""
    print(client.endpoint, method, f"{params!a:.400}")  # pytest shows the requests that led to a failure
    try:
        with closing(client.stream(method, deadline_seconds=60, **params)) as events:
            list(zip(range(max_events), events, strict=False))
    except ExoError as error:
        if error.exit_code in {ExitCode.INTERNAL, ExitCode.UNAVAILABLE} or error.code == "runner_failed":
            raise
        if error.message.startswith("timed out after 60 s"):
            raise
        return error
    return None


def complete(client, **sampling):
    params = CHAT | {"sampling": CHAT["sampling"] | sampling}
    return "".join(event.get("text", "") for event in client.stream("chat", deadline_seconds=60, **params))


def assert_healthy(home):
    assert home.show()["pid"] == home.pid
    home.wait_idle(30)
    assert "Traceback" not in home.node.err


@pytest.fixture(scope="module")
def cluster(new_home, script):
    """A node that runs a scripted model, and a node that forwards chats to it."""
    owner, forwarder, engine = new_home(), new_home(), script('token "ok"')
    for home in (owner, forwarder):
        home.environment["HF_HUB_OFFLINE"] = "1"
    owner.start(engine=engine)
    owner.place("m", engine)
    forwarder.start(engine=engine, peer=owner)
    wait_until(forwarder.runners, "the instance on the second node")
    return owner, forwarder


@pytest.fixture(params=["socket", "relay", "forwarded"])
def client(request, cluster, isolated_home):
    give_user_key(isolated_home)
    owner, forwarder = cluster
    connect = {"socket": owner.client, "relay": lambda: Client(Endpoint(owner.address)), "forwarded": forwarder.client}
    runner = owner.runner_processes()[0]
    with connect[request.param]() as connection:
        yield connection
        assert send(connection, "chat", CHAT | {"model": "m"}) is None
    assert runner in owner.runner_processes()
    for home in cluster:
        assert_healthy(home)


def test_limits_are_the_same_on_every_route(client):
    def with_tool(depth):
        return CHAT | {"tools": [{"name": "f", "parameters": make_nested_schema(depth - 3)}]}

    assert send(client, "chat", with_tool(limits.MAX_DEPTH)) is None
    for params, message in [
        (with_tool(limits.MAX_DEPTH + 1), limits.TOO_DEEP),
        (with_tool(300), limits.TOO_DEEP),
        ({"messages": [{"role": "user", "content": "x" * limits.MAX_REQUEST_BYTES}]}, limits.TOO_LARGE),
        (CHAT | {"sampling": {"top_k": "9" * 400}}, limits.TOO_MANY_DIGITS),
        (CHAT | {"json_schema": make_ref_chain(1700)}, "$ref"),
    ]:
        error = send(client, "chat", params)
        assert isinstance(error, UsageError)
        assert message in error.message


def test_node_enforces_limits_on_raw_peer_requests(cluster):
    owner, _ = cluster
    deep = CHAT | {"tools": [{"name": "f", "parameters": make_nested_schema(150)}]}
    forwarded = messages.StartGeneration(
        task_id="t-1", instance_id=owner.runners()[0]["instance_id"], params=ChatParams(**deep)
    )
    with closing(BlockingRequester(owner.address, USER_KEY)) as requester:
        for body, message in [
            (forwarded, limits.TOO_DEEP),
            (messages.ControlRequest(method="status", params=deep), limits.TOO_DEEP),
            (messages.ControlRequest(method="status", params={"x": "x" * limits.MAX_REQUEST_BYTES}), limits.TOO_LARGE),
        ]:
            reply = requester.request(
                messages.encode_envelope(messages.Envelope(source="test", body=body)), 30, body is forwarded
            )
            assert message in messages.decode_envelope(reply).body.reason


def test_node_survives_random_chats(client):
    rng = random.Random(SEED)
    accepted = [send(client, "chat", make_random_chat(rng)) is None for _ in range(150)]
    assert 10 < sum(accepted) < 140


@pytest.mark.filterwarnings("ignore:.*unknown keyword")
def test_node_survives_random_control_requests(client, cluster):
    rng, (owner, forwarder) = random.Random(SEED), cluster
    runner, node_id = owner.runners()[0], forwarder.show()["node_id"]
    instance_id = runner["instance_id"]
    requests = {
        "place": {"model": "m", "context_tokens": 64, "min_nodes": 1, "nodes": [node_id], "layers": [4]},
        "keep": {"instance_id": instance_id, "client": "c", "user": "u", "command_id": None},
        "wait": {"instance_id": instance_id, "for": "ready", "timeout_seconds": 1, "of_seconds": 1},
        "watch": {"what": "runners", "after": 0, "term": 0},
        "events": {"after": 0, "whole": True},
        "drain": {"node_id": node_id, "timeout_seconds": 1, "force": True},
        "uncordon": {"node_id": node_id},
        "runner_logs": {"runner_id": runner["runner_id"], "lines": 5},
        "node_logs": {"node_id": node_id, "lines": 5},
        "image": {"prompt": "p", "n": 1, "size": "auto", "image": "AAAA", "seed": 1},
        **{method: {"node_id": ""} for method in ("node", "promote")},
        **{method: {"instance_id": ""} for method in ("delete", "restart")},
        **{method: {"model": ""} for method in ("models", "verify_model", "convert_model")},
        "forget": {"runner_id": ""},
        "task": {"task_id": ""},
        "why": {"id": ""},
        "complete": {"kind": ""},
    }
    for method in rng.choices(list(requests), k=300):
        send(client, method, mutate(rng, requests[method]) | {"dry_run": True}, max_events=1)
    # These are committed to the log, and the master computes deadlines from them on every tick.
    for seconds in (2**31, 10**12, 2**63, 10**99, "9" * 400, 1e308):
        send(client, "keep", {"instance_id": instance_id, "keep_alive_seconds": seconds})
        send(client, "uncordon", {"node_id": node_id})
        send(client, "drain", {"node_id": node_id, "timeout_seconds": seconds, "force": True})
        assert send(client, "instances", {}) is None


@pytest.fixture(scope="module", params=["mlx", "llamacpp"])
def engine_home(request, new_home, homes_root):
    pytest.importorskip("mlx.core")
    home = new_home(cache=homes_root / f"cache-fuzz-{request.param}")
    if request.param == "llamacpp":
        home.environment |= require_llamacpp_env()
    model = tiny_models.write_gguf_model(homes_root / f"fuzz-{request.param}.gguf")
    home.start(core=0)
    home.exo("place", model, "--engine", request.param, seconds=200).ok()
    yield home
    home.close()


@pytest.mark.model
def test_real_engines_survive_random_chats(engine_home):
    rng, runners = random.Random(SEED), engine_home.runner_processes()
    with engine_home.client() as client:
        expected = complete(client)
        for name in Sampling.model_fields:
            for value in NUMBERS:
                sampling = {"max_tokens": 3, "repetition_penalty": 1.1, "seed": SEED, name: value}
                error = send(client, "chat", CHAT | {"sampling": sampling})
                assert error is None or error.message.startswith(("sampling.", "the request contains"))
        for schema in SCHEMAS:
            send(client, "chat", CHAT | {"json_schema": schema})
        for _ in range(150):
            send(client, "chat", make_random_chat(rng))
        huge = {"messages": [{"role": "user", "content": "a b " * (3 << 20)}]}
        assert send(client, "chat", huge).code == "context_overflow"
        assert complete(client) == expected
    assert engine_home.runner_processes() == runners
    assert_healthy(engine_home)


@pytest.mark.model
def test_extreme_sampling_values_act_like_their_limits(engine_home):
    with engine_home.client() as client:
        greedy = complete(client)
        assert complete(client, temperature=1e-44) == greedy
        assert complete(client, temperature=10, top_p=5e-324) == greedy
        hot = {"temperature": 10, "seed": 1, "max_tokens": 8}
        assert complete(client, top_k=2**32 + 1, **hot) == complete(client, top_k=10_000, **hot)
        assert complete(client, max_tokens=2**32 + 1).startswith(greedy)
