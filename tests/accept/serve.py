"""`exo serve`, in its long forms: the bars beside another server, and the small real model behind official clients."""

import json
from concurrent.futures import ThreadPoolExecutor

import anthropic
import ollama
import openai
import pytest

import bench.serve
from tests.e2e.cluster import wait_until

MODEL, TURNS, TALKS = "smollm2", 3, 4
FRANCE = [{"role": "user", "content": "What is the capital of France? Answer in one sentence."}]
PERSON = {
    "type": "object",
    "properties": {"name": {"type": "string", "maxLength": 20}, "age": {"type": "integer", "maximum": 150}},
    "required": ["name", "age"],
    "additionalProperties": False,
}


def test_the_bars(hold):
    hold(bench.serve.run())


@pytest.fixture
def home(new_home):
    home = new_home()
    home.start()
    return home


@pytest.fixture
def url(home):
    """`exo serve` as people run it, which places what is asked for."""
    server = home.begin("serve", "--listen", "127.0.0.1:0", "--auto-place")
    return wait_until(lambda: server.err.partition("serving ")[2].partition("/v1\n")[0], "its address", 30)


@pytest.mark.model
def test_the_official_clients_with_a_real_model(url):
    """It is placed by the first of them. All get the same answer, in the words of their API."""
    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0) as gpt:
        said = gpt.chat.completions.create(model=MODEL, messages=FRANCE, temperature=0).choices[0].message.content
        assert "Paris" in said
        stream = gpt.chat.completions.create(model=MODEL, messages=FRANCE, temperature=0, stream=True)
        assert "".join(part.choices[0].delta.content or "" for part in stream) == said
        form = {"type": "json_schema", "json_schema": {"name": "person", "schema": PERSON, "strict": True}}
        about = [{"role": "user", "content": "Ann is 30."}]
        person = gpt.chat.completions.create(model=MODEL, messages=about, response_format=form, temperature=0)
        assert json.loads(person.choices[0].message.content).keys() == {"name", "age"}
        text = gpt.completions.create(model=MODEL, prompt="The capital of France is", max_tokens=4, temperature=0)
        assert "Paris" in text.choices[0].text
        with pytest.raises(openai.BadRequestError, match="context holds"):
            gpt.chat.completions.create(model=MODEL, messages=[{"role": "user", "content": "word " * 9000}])
    with anthropic.Anthropic(base_url=url, api_key="any", max_retries=0) as claude:
        cold = {"temperature": 0}
        answer = claude.messages.create(model=MODEL, max_tokens=99, messages=FRANCE, extra_body=cold)
        assert answer.content[0].text == said
    with ollama.Client(host=url) as llama:
        assert llama.chat(MODEL, FRANCE, options={"temperature": 0}).message.content == said


@pytest.mark.model
def test_conversations_stay_with_the_replica_that_has_read_them(home, url, figure):
    """Two instances, several conversations side by side: no turn reads again what was there before."""
    with home.client() as client:
        for _ in range(2):
            placed = client.call("place", deadline_seconds=60, model=MODEL, new=True)["item"]
            for _ in client.stream("wait", instance_id=placed["instance_id"], **{"for": "ready"}):
                pass
    talks = [[{"role": "user", "content": f"{number} birds sit in a tree. " * 20}] for number in range(TALKS)]
    known = read = 0
    with openai.OpenAI(base_url=f"{url}/v1", api_key="any", max_retries=0) as gpt, ThreadPoolExecutor(TALKS) as clients:

        def ask(talk):
            said = gpt.chat.completions.create(model=MODEL, messages=talk, temperature=0, max_tokens=12)
            talk.append({"role": "assistant", "content": said.choices[0].message.content})
            talk.append({"role": "user", "content": "And then?"})
            return said.usage

        for turn in range(TURNS):
            for usage in clients.map(ask, talks):
                known += usage.prompt_tokens_details.cached_tokens if turn else 0
                read += usage.prompt_tokens if turn else 0
    assert all(each["memory"]["prompt_tokens"] for each in home.runners()), "each has its share"
    figure("tokens known of conversations on two instances", f"{known / read:.3f}", "0.80")
    assert known >= 0.8 * read
