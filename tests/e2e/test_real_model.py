"""SmolLM2 end to end: standalone, on one node, and sharded across two nodes."""

import json

import pytest

from tests.e2e.cluster import find_home_processes, wait_until

# A two-rank ring is much slower on a busy machine.
pytestmark = [pytest.mark.model, pytest.mark.timeout(400)]

QUESTION = "What is the capital of France? Answer in one sentence."
OPEN_ENDED_PROMPT = "Write two sentences about the sea."
GREEDY = ("--temperature", 0)


@pytest.fixture(scope="module")
def pair(new_home):
    """A two-node cluster with the model placed on the first node."""
    first, second = new_home(), new_home()
    first.start(name="first", core=0)
    second.start(name="second", peer=first, core=1)
    first.exo("place", "smollm2", "--nodes", "first").ok()
    return first, second


def run_chat(home, *argv):
    """Run a chat and return its JSON result."""
    return home.exo("chat", "-o", "json", *argv).ok().item


@pytest.mark.long
def test_standalone_chat_answers_correctly(new_home):
    home = new_home()
    response = home.exo("chat", *GREEDY, "--no-stdin", "--", QUESTION).ok()
    assert "Paris" in response.out
    assert "loading" in response.err
    wait_until(lambda: not find_home_processes(home), "no process left")


@pytest.mark.long
def test_model_honors_max_tokens_stop_and_seed(pair):
    first, second = pair
    response = run_chat(first, QUESTION, *GREEDY)
    assert "Paris" in response["text"]
    assert response["finish_reason"] == "stop"
    assert response["usage"]["prompt_tokens"] > response["usage"]["tokens"] > 3
    assert second.exo("chat", QUESTION, *GREEDY).ok().out == response["text"].rstrip("\n") + "\n"

    short = run_chat(first, QUESTION, *GREEDY, "--max-tokens", 4)
    assert (short["usage"]["tokens"], short["finish_reason"]) == (4, "length")
    assert response["text"].startswith(short["text"])
    stopped = run_chat(first, QUESTION, *GREEDY, "--stop", "Paris", "--stop", "never comes")
    assert stopped["text"] == response["text"].partition("Paris")[0]
    assert stopped["finish_reason"] == "stop"

    sampling = ("--temperature", 1, "--max-tokens", 12)
    seeded_texts = [run_chat(first, OPEN_ENDED_PROMPT, *sampling, "--seed", 7)["text"] for _ in range(2)]
    assert seeded_texts[0] == seeded_texts[1]
    assert run_chat(first, OPEN_ENDED_PROMPT, *sampling, "--seed", 8)["text"] != seeded_texts[0]
    unseeded = run_chat(first, OPEN_ENDED_PROMPT, *sampling)
    assert unseeded["seed"] is not None
    assert run_chat(first, OPEN_ENDED_PROMPT, *sampling, "--seed", unseeded["seed"])["text"] == unseeded["text"]


@pytest.mark.long
def test_json_schema_and_logprobs_work_from_any_node(pair, tmp_path):
    first, second = pair
    schema = {"type": "object", "properties": {"city": {"enum": ["Rome", "Paris"]}}, "required": ["city"]}
    file = tmp_path / "schema.json"
    file.write_text(json.dumps({**schema, "additionalProperties": False}))
    for home in (first, second):
        response = run_chat(home, QUESTION, *GREEDY, "--json-schema", file, "--top-logprobs", 1)
        assert json.loads(response["text"]) == {"city": "Paris"}
        assert "".join(entry["token"] for entry in response["logprobs"]["content"]) == response["text"]
        assert response["usage"]["tokens"] == len(response["logprobs"]["content"])
    file.write_text('{"not": {}}')
    result = second.exo("chat", QUESTION, "--json-schema", file)
    assert (result.code, result.err.splitlines()[0]) == (
        2,
        'error: invalid or unsupported JSON schema: Unimplemented keys: ["not"]',
    )


@pytest.mark.long
def test_pipeline_output_matches_single_node(pair):
    first, second = pair
    single_node_texts = [
        run_chat(first, prompt, *GREEDY, "--max-tokens", 16)["text"] for prompt in (QUESTION, OPEN_ENDED_PROMPT)
    ]
    first.clear()
    placement = first.exo(
        "place", "smollm2", "--min-nodes", 2, "--strategy", "pipeline", "-o", "json"
    ).ok()  # fmt: skip
    layers = sorted(runner["layers"] for runner in second.runners())
    assert layers[0][0] == 0
    assert layers[0][1] == layers[1][0]
    assert {runner["node_id"] for runner in first.runners()} == {item["node_id"] for item in first.nodes()}
    assert len(placement.item["runners"]) == 2
    sharded_texts = [
        run_chat(second, prompt, *GREEDY, "--max-tokens", 16)["text"] for prompt in (QUESTION, OPEN_ENDED_PROMPT)
    ]
    assert sharded_texts == single_node_texts
    assert "Paris" in sharded_texts[0]
    first.exo("delete", placement.item["instance_id"]).ok()
    assert first.runner_processes() + second.runner_processes() == []
