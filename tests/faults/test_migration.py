"""Rescheduling and request migration with a real split model."""

from itertools import islice

import openai
import pytest

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.runner.blas import blas_environment
from tests.e2e.cluster import Home, wait_until
from tests.e2e.http_server import start_server
from tests.engine.inference import smollm
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.runner.child_harness import RunnerProcess
from tests.faults import lan
from tests.faults.diagnosis import RECOVERY_SECONDS, list_incidents
from tests.support.resumption import assert_resumes_anywhere

pytestmark = [pytest.mark.slow, pytest.mark.model, pytest.mark.timeout(900)]


@pytest.fixture
def homes(new_home):
    homes = {name: new_home() for name in ("desk", "lap", "mini")}
    yield homes
    for home in homes.values():
        home.close()


def connect_sdk(home: Home) -> openai.OpenAI:
    url = f"{start_server(home)}/v1"
    return openai.OpenAI(base_url=url, api_key="any", max_retries=0, timeout=RECOVERY_SECONDS)


def stream_story(client: openai.OpenAI) -> openai.Stream:
    return client.chat.completions.create(
        model="smollm2",
        messages=[{"role": "user", "content": lan.STORY_PROMPT}],
        temperature=0,
        logit_bias={str(token): -100 for token in lan.END_TOKENS},
        stream=True,
    )


def read_chunks(stream: openai.Stream, n_chunks: int) -> str:
    chunks = list(islice(stream, n_chunks))
    assert len(chunks) == n_chunks
    return "".join(chunk.choices[0].delta.content or "" for chunk in chunks)


def list_migrations(home: Home) -> list[dict]:
    tasks = [record["event"].get("task", {}) for record in home.records()]
    return [task["migration"] for task in tasks if task.get("migration")]


@pytest.mark.parametrize("rank", [0, 1])
def test_model_and_its_answers_move_off_a_killed_node(homes, rank):
    nodes = {}
    for name, home in homes.items():
        node = home.start(name=name, peer=next(iter(nodes.values()), None))
        nodes[node["node_id"]] = home
    wait_until(lambda: len(home.call("status")["item"]["voters"]) == 3, "three voters")
    lan.place_split(home, "--strategy", "pipeline")
    [before] = home.call("instances")["items"]
    [spare_id] = nodes.keys() - set(before["nodes"])
    spare, victim = nodes[spare_id], nodes[before["nodes"][rank]]
    victim_name = victim.show()["name"]

    with connect_sdk(spare) as client, stream_story(client) as stream:
        chat = lan.start_story(spare)
        http_text = read_chunks(stream, 4)
        victim.kill()
        wait_until(lambda: len(list_migrations(spare)) == 2, "both migrations", RECOVERY_SECONDS)
        migrations = list_migrations(spare)
        http_text += read_chunks(stream, max(migration["tokens"] for migration in migrations) + 20)
        chat_text = lan.wait_for_progress(chat)
        assert not any(record["event"].get("task_status") == "Cancelled" for record in spare.records())
    lan.interrupt(chat)

    lan.assert_undisturbed(spare, http_text, chat_text)
    assert all(migration["cause"] == "node_lost" and migration["tokens"] > 0 for migration in migrations)
    [after] = spare.call("instances")["items"]
    assert (after["placement_id"], after["context_tokens"]) == (before["placement_id"], lan.CONTEXT_TOKENS)
    assert spare_id in after["nodes"]
    [incident] = list_incidents(spare)
    assert (incident["kind"], incident["host"], incident["migrated"]) == ("node_lost", victim_name, 2)
    for home in nodes.values():
        assert home.find_files_containing(lan.STORY_PROMPT.encode()) == []
        assert home.find_files_containing(chat_text[:30].encode()) == []


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_response_resumes_inside_a_character(cache, engine):
    """The emoji takes several tokens, and repetition keeps the model far from ties."""
    word = "\N{DRAGON} and the red:"
    messages = [{"role": "user", "content": word * 5}]
    params = ChatParams(messages=messages, raw=True, sampling={"temperature": 0, "max_tokens": 8}, top_logprobs=0)
    with RunnerProcess(
        cache=cache, env=require_llamacpp_env() if engine == "llamacpp" else blas_environment(cache, 1)
    ) as child:
        child.make_ready(engine, model=smollm.gguf_file(), layers=smollm.LAYERS, context=512)
        assert assert_resumes_anywhere(child, params)[0][1].startswith(word)
