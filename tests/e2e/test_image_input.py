"""Image input from the official SDKs and `exo chat` to a real node with a tiny model."""

import base64

import anthropic
import ollama
import openai
import pytest

from exo_serve.body_limits import MAX_BODY_BYTES
from tests.e2e.cluster import wait_until
from tests.support.tiny_vlms import random_image, write_vlm

pytestmark = pytest.mark.long
IMAGE, QUESTION, N_TOKENS = random_image(1), "What?", 8
IMAGE_TOKENS = 11 * 7 + 2
BLOCK = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": IMAGE}}
URL = f"data:image/png;base64,{IMAGE}"


@pytest.fixture(scope="module")
def served(new_home, tmp_path_factory, script):
    """A home, its server's URL and the vision model. The text model `smollm2` echoes the prompt."""
    home, folder = new_home(), write_vlm(tmp_path_factory.mktemp("vlm") / "tiny", "qwen3_vl")
    home.start()
    server = home.spawn("serve", "--no-auto-place", "--listen", "127.0.0.1:0")
    model = home.exo("place", folder, "-o", "json", seconds=300).ok().item["model"]
    home.place("smollm2", script("echo"))
    url = wait_until(lambda: server.err.partition("serving ")[2].partition("\n")[0], "the URL")
    return home, url.removesuffix("/v1"), model


@pytest.fixture
def client(served):
    with openai.OpenAI(base_url=f"{served[1]}/v1", api_key="any", max_retries=0) as client:
        yield client


def ask(client, model, url, *later):
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": QUESTION}]
    messages = [{"role": "user", "content": content}, *later]
    response = client.chat.completions.create(model=model, messages=messages, temperature=0, max_tokens=N_TOKENS)
    return response.choices[0].message.content, response.usage.prompt_tokens


def test_every_client_gets_the_same_answer(served, client, tmp_path):
    home, url, model = served
    text, prompt_tokens = ask(client, model, URL)
    assert prompt_tokens == len(f"[user]{QUESTION}[assistant]") + IMAGE_TOKENS
    assert ask(client, model, random_image(2))[0] != text

    content = [{"type": "input_image", "image_url": URL}, {"type": "input_text", "text": QUESTION}]
    turns = [{"role": "user", "content": content}]
    assert (
        client.responses.create(model=model, input=turns, temperature=0, max_output_tokens=N_TOKENS).output_text == text
    )

    with anthropic.Anthropic(base_url=url, api_key="any") as claude:
        turns = [{"role": "user", "content": [BLOCK, {"type": "text", "text": QUESTION}]}]
        message = claude.messages.create(
            model=model, messages=turns, max_tokens=N_TOKENS, extra_body={"temperature": 0}
        )
        assert message.content[0].text == text

    (file := tmp_path / "a.png").write_bytes(base64.b64decode(IMAGE))
    with ollama.Client(url) as llama:
        options = {"temperature": 0, "num_predict": N_TOKENS}
        turns = [{"role": "user", "content": QUESTION, "images": [file]}]
        assert llama.chat(model, turns, options=options).message.content == text
        assert llama.generate(model, QUESTION, images=[file], options=options).response == text
        assert "vision" in llama.show(model).capabilities

    chat = home.exo("chat", QUESTION, "--image", file, "--temperature", 0, "--max-tokens", N_TOKENS, seconds=120)
    assert chat.ok().out.split() == text.split()
    assert home.find_files_containing(IMAGE[100:160].encode()) == []


def test_tool_result_images_reach_the_model(served):
    _, url, model = served

    def count_tokens(*content):
        turns = [
            {"role": "user", "content": QUESTION},
            {"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "look", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": content}]},
        ]
        return claude.messages.count_tokens(model=model, messages=turns).input_tokens

    with anthropic.Anthropic(base_url=url, api_key="any") as claude:
        assert count_tokens(BLOCK, BLOCK) - count_tokens() == 2 * IMAGE_TOKENS


def test_unreadable_image_fails_only_its_own_turn(served, client):
    for model, url, reason in (("smollm2", URL, "does not support image input"), (served[2], "YQ==", "not a PNG")):
        with pytest.raises(openai.BadRequestError, match=reason):
            ask(client, model, url)
        prompt = {"role": "user", "content": "Go on."}
        with pytest.raises(openai.BadRequestError, match=reason):
            ask(client, model, url, prompt)
        assert ask(client, model, url, {"role": "assistant", "content": "Yes."}, prompt)[0]


def test_request_that_outgrows_the_node_limit_is_a_client_error(served, client):
    with pytest.raises(openai.BadRequestError, match="larger than 16"):
        ask(client, served[2], "A" * (MAX_BODY_BYTES - 200))
