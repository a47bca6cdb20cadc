"""Replay names the cause of each injected prefix cache miss, with SmolLM2-135M on real nodes and on every engine."""

import json
import re
from collections import Counter
from contextlib import ExitStack
from itertools import count

import httpx2
import pytest

from tests.e2e.cluster import PROGRAM, wait_until
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.models.gguf_writer import write_f16_gguf
from tests.models.nodes import Node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

CONTEXT_TOKENS = 512
MAX_REQUEST_LOG_BYTES = 2048
# SmolLM2's format, with two habits of other templates: an option at the top, and reasoning only for the latest answer.
TEMPLATE = """{{ mode }}{% for message in messages %}<|im_start|>{{ message.role }}
{% if message.reasoning_content and loop.revindex <= 2 %}{{ message.reasoning_content }}{% endif %}\
{{ message.content }}<|im_end|>
{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant
{% endif %}"""
SECRET = "The harbor closes at dusk, and the ferry leaves at dawn. "
_topics = count()


def write_text(n_sentences=7):
    """Return about 14 tokens per sentence, with a start that no other text has."""
    return f"{next(_topics)}: " + SECRET * n_sentences


def define_tools(*names):
    return [{"type": "function", "function": {"name": name, "description": SECRET}} for name in names]


@pytest.fixture(scope="module")
def models(model_cache, tmp_path_factory):
    """The published weights with `TEMPLATE`, as a folder and as a GGUF file."""
    folder = tmp_path_factory.mktemp("smollm2")
    for file in model_cache.checkpoint("135m").iterdir():
        if file.name == "tokenizer_config.json":
            (folder / file.name).write_text(json.dumps(json.loads(file.read_text()) | {"chat_template": TEMPLATE}))
        else:
            (folder / file.name).hardlink_to(file.resolve())
    write_f16_gguf(folder, gguf := tmp_path_factory.mktemp("gguf") / "smollm2.gguf")
    yield {"mlx": folder, "llamacpp": gguf}
    gguf.unlink()


class Client:
    """Sends requests through `exo serve`, and notes the miss that each should have."""

    def __init__(self, url):
        self.url, self.expected = url, []
        self._model = httpx2.get(f"{url}/v1/models", timeout=60, trust_env=False).json()["data"][0]["id"]

    def send(self, messages, miss=None, **options):
        """Return the conversation with the model's answer."""
        body = {"model": self._model, "messages": messages, "max_tokens": 4, "temperature": 0, **options}
        response = httpx2.post(f"{self.url}/v1/chat/completions", json=body, timeout=600, trust_env=False)
        assert response.is_success, response.text
        self.expected.append(miss)
        return [*messages, {"role": "assistant", "content": response.json()["choices"][0]["message"]["content"]}]

    def start(self, system=None, n_sentences=7, **options):
        system = {"role": "system", "content": system or write_text(2)}
        return self.send([system, {"role": "user", "content": write_text(n_sentences)}], **options)

    def follow(self, messages, miss=None, text="And then?", **options):
        return self.send([*messages, {"role": "user", "content": text}], miss, **options)


def change_prompts(client):
    chat = client.follow(client.start(tools=define_tools("a")), tools=define_tools("a"))
    chat = client.follow(chat, ("tools_changed", None), tools=define_tools("a", "b"))
    client.follow(chat, ("tools_changed", None), tools=define_tools("b", "a"))

    chat = client.follow(client.start(), text=write_text())
    chat[0] = {"role": "system", "content": f"It is 09:41. {chat[0]['content']}"}
    chat = client.follow(chat, ("message_changed", 1))
    chat[3] = {"role": "user", "content": f"[edited] {chat[3]['content']}"}
    chat = client.follow(chat, ("message_changed", 4))
    chat = client.follow([chat[0], *chat[3:]], ("message_changed", 2))
    client.follow(chat, ("options_changed", None), chat_template_kwargs={"mode": "Be brief."})

    chat = client.start()
    chat[-1]["reasoning_content"] = write_text()
    client.follow(client.follow(chat, text=write_text()), ("history_rewritten", None))


def converse_normally(client):
    """Start a second conversation with the same system prompt, retry a request, and replace a last message."""
    chat = client.start(system := write_text())
    client.follow(chat, text=write_text())
    client.follow(chat, text=write_text())
    client.follow(client.follow(chat)[:-2])
    client.follow(client.start(system))


def evict(client):
    chat = client.start()
    for _ in range(12):
        client.start(n_sentences=28)
    client.follow(chat, ("evicted", None))


@pytest.mark.parametrize("backend", ["mlx", "llamacpp"])
def test_replay_names_every_injected_cause(backend, models, tmp_path):
    engine, env = ("mlx", {}) if backend == "mlx" else ("llamacpp", BACKEND_ENVS[backend]())
    place = ("place", models[engine], "--engine", engine, "--context", CONTEXT_TOKENS, "--timeout", "30m")
    for name in ("desk", "lap"):
        (tmp_path / name).mkdir()
    with ExitStack() as stack:
        desk = stack.enter_context(Node(PROGRAM, tmp_path / "desk", env, options=("--threads", 1)))
        desk.exo("wait", "node/desk")
        # Requests enter at desk and run on lap, which has no spare memory for prefixes.
        [shard] = desk.exo(*place, "--dry-run")["shards"]
        limit = f"{shard['memory_bytes'] // 10**6 + 2}MB"
        lap = stack.enter_context(Node(PROGRAM, tmp_path / "lap", env, desk, ("--threads", 1, "--max-memory", limit)))
        desk.exo("wait", "node/lap")
        instance_id = desk.exo(*place, "--nodes", "lap")["instance_id"]
        client = Client(stack.enter_context(desk.serve()))

        change_prompts(client)
        converse_normally(client)
        evict(client)

        chat = client.start()
        desk.exo("runners", "restart", instance_id)
        chat = client.follow(client.follow(chat, ("reloaded", None)))
        desk.exo("delete", instance_id)
        instance_id = desk.exo(*place, "--nodes", "lap")["instance_id"]
        chat = client.follow(chat, ("reloaded", None))
        # A replica with the same kind of cache could be sent the prefix.
        replica_id = desk.exo(*place, "--nodes", "desk", "--new", "--kv-bits", 8)["instance_id"]
        chat = client.follow(chat)
        client.follow(client.follow(chat, ("other_replica", None), model=replica_id), model=replica_id)

        def list_finished():
            items = desk.exo("tasks", "--last", 100)
            return len(items) == len(client.expected) and items

        tasks = wait_until(list_finished, "every request in the log")
        misses = [task.get("cache_miss") for task in tasks]
        assert [miss and (miss["cause"], miss.get("message")) for miss in misses] == client.expected, tasks
        for task in tasks:
            if miss := task.get("cache_miss"):
                report = desk.exo("replay", "--why", task["task_id"])["request"]
                assert miss["previous_task_id"] in report["cache_miss"]["what"]
                assert 0 < report["task"]["cache_miss"]["lost_seconds"] <= task["prefill_seconds"]

        metrics = httpx2.get(f"{client.url}/metrics", timeout=60, trust_env=False).text
        counts = re.findall(r'^exo_prefix_cache_misses_total{cause="(\w+)"} (\d+)', metrics, re.MULTILINE)
        reported = Counter({cause: int(number) for cause, number in counts})
        assert reported == Counter(miss["cause"] for miss in misses if miss)

        log = b"".join(file.read_bytes() for file in sorted((tmp_path / lap.name).rglob("log/*.log")))
    assert b"harbor" not in log
    assert b"checksums" not in log
    lines = log.splitlines(keepends=True)
    # A request that outlasts a second also logs that its runner became busy, and then ready.
    status_bytes = 2 * max(len(line) for line in lines if b'"RunnerStatusUpdated"' in line and b"RunnerReady" in line)
    sizes = [sum(len(line) for line in lines if f'"task_id":"{task["task_id"]}"'.encode() in line) for task in tasks]
    assert 0 < max(sizes) < MAX_REQUEST_LOG_BYTES - status_bytes
