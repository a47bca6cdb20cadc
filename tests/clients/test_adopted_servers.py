"""A real Ollama and llama-server, adopted across namespaces beside a native replica."""

import json
import signal
import subprocess
import urllib.request
from contextlib import ExitStack, contextmanager
from itertools import repeat

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.http_server import wait_for_server
from tests.e2e.namespaces import create_lan, enter_namespace
from tests.engine.inference.llamacpp.random_gguf import write_cache_model
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.inference.smollm import gguf_file
from tests.support.agent_recordings import RECORDED_AGENTS, load_requests
from tests.support.batch_jobs import ENDLESS_ROWS, read_jsonl, wait_for_answers, write_prompts
from tests.support.fake_chat_server import serve_chat
from tests.support.foreign_servers import CONTEXT_TOKENS, KEY, ForeignServer
from tests.support.server_contract import chat, check_contract, check_round_trip, read_differences

KINDS = ("ollama", "llama-server")
POLLED_ROUTES = {"ollama": ("/api/tags", "/api/ps"), "llama-server": ("/v1/models", "/props?model=small")}
AGENT_TOKENS = 40_960
QUESTION = "Count from 1 to 9: 1, 2, 3,"
WEATHER_QUESTION = {"role": "user", "content": "What is the temperature in Rome?"}
FUNCTION = {"name": "get_temperature", "arguments": '{"city": "Rome"}'}
WEATHER_CALL = {
    "role": "assistant",
    "content": "",
    "tool_calls": [{"id": "c", "type": "function", "function": FUNCTION}],
}
pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "ollama"), pytest.mark.timeout(1200)]


class House:
    def __init__(self, desk, servers, gguf):
        self.desk, self.servers = desk, servers
        desk.environment |= require_llamacpp_env()
        desk.start("--threads", 1, "--serve", 8000)
        place = ("place", gguf, "--engine", "llamacpp", "--context", CONTEXT_TOKENS, "-o", "json")
        native = desk.exo(*place, seconds=600).ok().item
        self.model, self.native_id = native["model"], native["instance_id"]
        self.ids = {kind: server.adopt(desk, "--as", self.model)["instance_id"] for kind, server in servers.items()}

    def read_instance(self, kind):
        return next(item for item in self.desk.call("instances")["items"] if item["instance_id"] == self.ids[kind])

    def count_tasks(self, kind):
        return sum(event["task"]["instance_id"] == self.ids[kind] for event in self.desk.events("TaskCreated"))

    def list_incidents(self):
        """Leave out the conditions that other programs cause on a busy host."""
        incidents = self.desk.exo("replay", "-o", "json").item["incidents"]
        return [each for each in incidents if each["kind"] not in {"memory_pressure", "cpu_throttled"}]


@pytest.fixture(scope="module")
def house(homes_root, cache, model_cache):
    gguf = model_cache.gguf("135m", "Q4_K_M")
    with create_lan(homes_root, "desk", *KINDS, cache=cache) as (desk, *machines):
        yield House(desk, {machine.name: ForeignServer(machine.name, machine, gguf) for machine in machines}, gguf)


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param


def post(desk, route, **body):
    url = wait_for_server(desk)["url"] + route
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with enter_namespace(desk.namespace), opener.open(request, timeout=600) as response:
        return json.load(response)


def test_contract_of_the_native_model(house):
    check_contract(house.desk, house.native_id, {})


def test_contract(house, kind):
    check_contract(house.desk, house.ids[kind], read_differences(kind))


def test_tool_round_trip(house, kind):
    assert "31 degrees" in check_round_trip(house.desk, house.ids[kind])


def test_chat_and_every_api_give_the_servers_own_answer(house, kind):
    body = {"messages": [{"role": "user", "content": QUESTION}], "temperature": 0, "max_tokens": 6}
    direct = json.loads(
        house.servers[kind].fetch("/v1/chat/completions", json.dumps(body | {"model": "small"}).encode())
    )
    text, n_prompt = direct["choices"][0]["message"]["content"], direct["usage"]["prompt_tokens"]
    desk, model = house.desk, house.ids[kind]
    assert (
        desk.exo("chat", "-m", model, "--temperature", 0, "--max-tokens", 6, QUESTION).ok().out.strip() == text.strip()
    )
    reply = post(desk, "/v1/chat/completions", model=model, **body)
    assert reply["choices"][0]["message"]["content"] == text != ""
    assert (reply["usage"]["prompt_tokens"], reply["usage"]["completion_tokens"]) == (n_prompt, 6)
    assert post(desk, "/v1/messages", model=model, **body)["content"][0]["text"] == text
    body = {"model": model, "messages": body["messages"]}
    assert post(desk, "/v1/messages/count_tokens", **body)["input_tokens"] == n_prompt
    options = {"temperature": 0, "num_predict": 6, "num_ctx": 8192}
    assert post(desk, "/api/chat", **body, options=options, stream=False, keep_alive=0)["message"]["content"] == text
    assert house.read_instance(kind)["keep_alive_seconds"] is None


def test_context_is_the_real_one_and_nothing_is_truncated(house, kind):
    """The model itself has 8,192 tokens. Left to itself, Ollama would drop the system prompt's words."""
    assert house.read_instance(kind)["context_tokens"] == CONTEXT_TOKENS
    house.desk.exo("chat", "-m", house.ids[kind], "--system", "word " * 1100, "Hi").failed(2, "context", "exo adopt")
    house.desk.exo("adopt", house.servers[kind].url, "--context", "16k", "--api-key-file", "-", stdin=KEY).failed(
        2, "the server runs this model with"
    )


@contextmanager
def kill(server):
    server.kill()
    yield
    server.start()


@contextmanager
def freeze(server):
    server.machine.signal_all(signal.SIGSTOP)
    yield
    server.machine.signal_all(signal.SIGCONT)


@contextmanager
def throttle(server):
    """Neither server sends 429 itself, so new connections go to a stand-in for a rate limiter."""
    nft = ("ip", "netns", "exec", server.machine.namespace, "nft")
    with ExitStack() as stack:
        with enter_namespace(server.machine.namespace):
            limiter = stack.enter_context(serve_chat(server.machine.ip))
        limiter.statuses = repeat(429)
        limiter.routes = {route: json.loads(server.fetch(route)) for route in POLLED_ROUTES[server.kind]}
        rule = f"tcp dport {server.port} tcp flags == syn redirect to :{limiter.server_address[1]}"
        table = f"table ip limiter {{ chain in {{ type nat hook prerouting priority -100; {rule}; }}; }}"
        subprocess.run([*nft, table], check=True, timeout=60)
        yield
        subprocess.run([*nft, "delete table ip limiter"], check=True, timeout=60)


@pytest.mark.parametrize(
    ("kind", "fault", "evidence"),
    [
        ("ollama", kill, "refused"),
        ("llama-server", freeze, "timed out"),
        pytest.param("ollama", freeze, "timed out", marks=pytest.mark.explore),
        pytest.param("ollama", throttle, "HTTP 429", marks=pytest.mark.explore),
        pytest.param("llama-server", kill, "refused", marks=pytest.mark.explore),
        pytest.param("llama-server", throttle, "HTTP 429", marks=pytest.mark.explore),
    ],
)
def test_batch_survives_an_outage_which_is_one_incident_and_heals(house, kind, fault, evidence, tmp_path):
    desk, prompts, out = house.desk, write_prompts(tmp_path / "in", ENDLESS_ROWS), tmp_path / "out"
    # Replay would join two outages of one instance within a minute.
    desk.delete(house.ids[kind])
    house.ids[kind] = house.servers[kind].adopt(desk, "--as", house.model)["instance_id"]
    earlier = house.list_incidents()
    n_earlier_tasks = len(desk.events("TaskCreated"))
    job = desk.spawn("batch", tmp_path / "in", "--out", out, "-m", house.model, "--max-tokens", 3, "--temperature", 0)
    wait_until(lambda: house.count_tasks(kind), "a row on the server", 300)
    with fault(house.servers[kind]):
        wait_until(lambda: evidence in str(house.read_instance(kind)), "the outage's cause", 300)
        n_started = len(desk.events("TaskCreated")) - n_earlier_tasks
        wait_for_answers(job, out, prompts[:n_started])
        job.process.terminate()
        job.wait()
    rows = read_jsonl(out)
    assert len({row["input"]["line"] for row in rows}) == len(rows)
    assert all(row["finish_reason"] in {"stop", "length"} for row in rows)
    wait_until(lambda: house.read_instance(kind)["status"] == "ready", "the model to return", 300)
    desk.exo("chat", "-m", house.ids[kind], "--max-tokens", 2, "Hi").ok()
    incidents = house.list_incidents()
    assert len(incidents) == len(earlier) + 1, incidents
    assert {(each["failure_cause"], each["count"], each["status"]) for each in incidents} == {
        ("server", 1, "recovered")
    }
    assert {file.parent.name for file in desk.find_files_containing(KEY.encode())} == {"servers"}
    assert not desk.find_files_containing(b"Describe river")


def test_tool_result_gets_the_servers_own_answer(house, kind):
    result = {"role": "tool", "tool_call_id": "c", "content": "31 degrees"}
    messages = [WEATHER_QUESTION, WEATHER_CALL, result]
    body = {"messages": messages, "temperature": 0, "max_tokens": 2}
    reply = post(house.desk, "/v1/chat/completions", model=house.ids[kind], **body)
    direct = json.loads(
        house.servers[kind].fetch("/v1/chat/completions", json.dumps(body | {"model": "small"}).encode())
    )
    assert reply["usage"]["prompt_tokens"] == direct["usage"]["prompt_tokens"]
    assert reply["choices"][0]["message"]["content"] == direct["choices"][0]["message"]["content"]


@pytest.fixture(scope="module")
def long_model(tmp_path_factory):
    """One layer of random weights, with SmolLM2's vocabulary."""
    from gguf import GGUFReader

    fields = GGUFReader(gguf_file()).fields
    keys = (
        f"tokenizer.ggml.{name}" for name in ("pre", "tokens", "merges", "token_type", "bos_token_id", "eos_token_id")
    )
    tokenizer = {key: fields[key].contents() for key in keys}
    return write_cache_model(
        tmp_path_factory.mktemp("model") / "long.gguf", "full", context=AGENT_TOKENS, tokenizer=tokenizer
    )


@pytest.mark.explore
@pytest.mark.needs("agents")
def test_agents_requests_are_answered(kind, long_model, homes_root):
    """Only the token limit is changed, since random weights never stop."""
    with create_lan(homes_root, "desk", "pc") as (desk, pc):
        desk.start()
        model = ForeignServer(kind, pc, long_model, context=AGENT_TOKENS, n_slots=1).adopt(desk)["model"]
        for agent in RECORDED_AGENTS:
            usages = []
            for request in load_requests(agent):
                request["sampling"] = request.get("sampling", {}) | {"max_tokens": 2}
                for key in ("checkpoint", "client_id"):
                    request.pop(key, None)
                usages.append(chat(desk, model, request).item["usage"])
            n_longest = max(usage["prompt_tokens"] for usage in usages)
            print(agent, {usage.get("warning") for usage in usages})
            assert n_longest > 5000
        assert not desk.events("RecoveryDecided")
