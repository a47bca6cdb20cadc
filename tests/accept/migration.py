"""Request migration with a real split model. The environment variable ROUNDS sets the number of node kills."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import pairwise

import openai
import pytest

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.runner.blas import blas_environment
from tests.contracts.test_engine import assert_resumes_anywhere
from tests.e2e.cluster import wait_until
from tests.engine.inference import smollm
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.runner.child_harness import RunnerProcess

pytestmark = pytest.mark.release_only

ROUNDS = int(os.environ.get("ROUNDS", "20"))
MODEL, PROMPT, MAX_TOKENS = "smollm2", "Tell a long story about a dragon.", 160
MESSAGES = [{"role": "user", "content": PROMPT}]
SLACK_SECONDS, TIMEOUT_SECONDS = 3.0, 300


def stream_sse(client, arrivals):
    """Return the text and usage of a greedy response, appending the time of each character to `arrivals`."""
    text = ""
    options = {"temperature": 0, "max_tokens": MAX_TOKENS, "stream_options": {"include_usage": True}}
    for chunk in client.chat.completions.create(model=MODEL, messages=MESSAGES, stream=True, **options):
        if chunk.choices and chunk.choices[0].delta.content:
            text += chunk.choices[0].delta.content
            arrivals += [time.monotonic()] * len(chunk.choices[0].delta.content)
    return text, chunk.usage


def watch_output(chat):
    """Return the times at which a command's output grew, until it exits."""
    arrivals, length, deadline = [], 0, time.monotonic() + TIMEOUT_SECONDS
    while chat.process.poll() is None and time.monotonic() < deadline:
        if len(chat.out) > length:
            length = len(chat.out)
            arrivals.append(time.monotonic())
        time.sleep(0.02)
    return arrivals


def measure_prefill(client, lengths, number):
    """Time uncached prompts of the given token counts."""
    prompts = [[1000 + 2 * number + index] * length for index, length in enumerate(lengths)]
    start = time.monotonic()
    client.completions.create(model=MODEL, prompt=prompts, max_tokens=1)
    return time.monotonic() - start


def find_times(records, kind):
    """Return the times of the records with an event or runner status of type `kind`."""
    return [
        datetime.fromisoformat(record["at"]).timestamp()
        for record in records
        if record["event"].get("runner_status", record["event"])["type"] == kind
    ]


def run_round(homes, clients, reference, number):
    """Kill one rank's node under two clients of the spare node. Return the victim, exact matches and timings."""
    [instance] = next(iter(homes.values())).call("instances")["items"]
    [spare_id] = homes.keys() - set(instance["nodes"])
    spare, client, victim = homes[spare_id], clients[spare_id], homes[instance["nodes"][number % 2]]
    first_index, arrivals = spare.records()[-1]["index"], []
    chat = spare.spawn("chat", "-m", MODEL, "--temperature", 0, "--max-tokens", MAX_TOKENS, PROMPT)
    wait_until(lambda: chat.out, "the first token", TIMEOUT_SECONDS)
    with ThreadPoolExecutor(2) as pool:
        sse, cli = pool.submit(stream_sse, client, arrivals), pool.submit(watch_output, chat)
        wait_until(lambda: len(arrivals) >= 12 + 4 * (number % 20), "some tokens over SSE", TIMEOUT_SECONDS)
        victim.kill()
        killed_at = time.time()  # noqa: TID251 - compared with log timestamps
        print(f"round {number + 1}: killed after {len(arrivals)} characters over SSE and {len(chat.out)} in the chat")
        text, usage = sse.result()
    expected = reference.choices[0].message.content.rstrip("\n")
    matches = sum(output.rstrip("\n") == expected for output in (text, chat.wait(5).ok().out))
    assert (usage.prompt_tokens, usage.completion_tokens) == (reference.usage.prompt_tokens, MAX_TOKENS)

    def read_records():
        return [record for record in spare.records() if record["index"] > first_index]

    def read_migrations():
        return [found for record in read_records() if (found := record["event"].get("task", {}).get("migration"))]

    try:
        wait_until(lambda: len(read_migrations()) == 2, "both migrations in the log")
    except AssertionError as error:
        error.add_note("\n".join(map(str, read_records())))
        raise
    records, migrations = read_records(), read_migrations()
    assert all(item["cause"] == "node_lost" and 0 < item["tokens"] < MAX_TOKENS for item in migrations), migrations
    assert not any(record["event"].get("task_status") == "Cancelled" for record in records)
    [deleted_at], [created_at] = find_times(records, "InstanceDeleted"), find_times(records, "InstanceCreated")
    timings = {
        "detection": deleted_at - killed_at,
        "load": [at for at in find_times(records, "RunnerReady") if at > created_at][1] - created_at,
        "prefill": measure_prefill(client, [usage.prompt_tokens + item["tokens"] for item in migrations], number),
    }
    pause = max(after - before for times in (arrivals, cli.result()) for before, after in pairwise(times))
    return victim, matches, {"pause": pause, **timings, "other": pause - sum(timings.values())}


@pytest.mark.model
def test_answers_survive_the_loss_of_either_rank(new_home, record_metric):
    homes, clients, nodes = {}, {}, [new_home() for _ in range(3)]
    for home in nodes:
        node_id = home.start(peer=nodes[0] if homes else None)["node_id"]
        server = home.spawn("serve", "--listen", "127.0.0.1:0")
        url = wait_until(lambda server=server: server.err.partition("serving ")[2].partition("\n")[0], "the URL", 60)
        homes[node_id], clients[node_id] = home, openai.OpenAI(base_url=url, api_key="any", max_retries=0)

    def wait_for_members():
        wait_until(lambda: all(len(home.nodes()) == 3 for home in nodes), "three nodes", 60)
        wait_until(lambda: len({home.show()["state_hash"] for home in nodes}) == 1, "equal states", 60)

    wait_for_members()
    options = ("--min-nodes", 2, "--strategy", "pipeline", "--context", 1024)
    nodes[0].exo("place", MODEL, *options, seconds=TIMEOUT_SECONDS).ok()
    reference = clients[node_id].chat.completions.create(
        model=MODEL, messages=MESSAGES, temperature=0, max_tokens=MAX_TOKENS
    )
    identical, overheads = 0, []
    for number in range(ROUNDS):
        victim, matches, timings = run_round(homes, clients, reference, number)
        identical += matches
        overheads.append(timings["other"])
        breakdown = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in timings.items())
        record_metric(f"round {number + 1}, rank {number % 2}", breakdown, f"other <= {SLACK_SECONDS:g} s")
        victim.start(peer=next(home for home in nodes if home is not victim))
        wait_for_members()
    for client in clients.values():
        client.close()
    record_metric("identical answers", f"{identical} of {2 * ROUNDS}", "all")
    for text in (PROMPT, reference.choices[0].message.content[:30]):
        assert [file for home in nodes for file in home.find_files_containing(text.encode())] == []
    assert identical == 2 * ROUNDS
    assert max(overheads) <= SLACK_SECONDS


@pytest.mark.model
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
