"""Count the tokens that a coding agent's session prefills, on a two-node pipeline of a tiny hybrid model.

The main conversation grows to 30,000 tokens in 20 turns. Two subagents interrupt it, and neither fits beside it in the
reservation. A prompt's new tokens are those after its longest prefix in common with any earlier prompt.
"""

import json
import random
import string
import tempfile
import urllib.request
from collections.abc import Iterator
from os.path import commonprefix
from pathlib import Path

from bench.measure import Measurement
from bench.servers import Server, count_cached_tokens, exo_server
from tests.support.tiny_architectures import write_tiny_model

CONTEXT_TOKENS, TURNS = 32768, 20
SYSTEM_TOKENS, TURN_TOKENS, REPLY_TOKENS = 4000, 1300, 100
SUBAGENT_BEFORE_TURNS, SUBAGENT_TURNS, SUBAGENT_TURN_TOKENS = (15, 18), 3, 2500
# Like the templates of reasoning models, this one drops its generation suffix from the history.
TEMPLATE = (
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}"
    "[assistant]{{ '<think>' if add_generation_prompt }}"
)
# Each rank gets a recurrent and an attention layer.
SIZES = {
    "num_hidden_layers": 4,
    "full_attention_interval": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": CONTEXT_TOKENS,
}

Messages = list[dict[str, str]]


def generate_session() -> Iterator[Messages]:
    """Yield the messages of each request in order. The replies in the history are scripted."""
    rng = random.Random(0)

    def message(role: str, tokens: int) -> dict[str, str]:
        return {"role": role, "content": "".join(rng.choices(string.ascii_lowercase, k=tokens))}

    def converse(system: dict[str, str], turns: int, turn_tokens: int) -> Iterator[Messages]:
        messages = [system]
        for _ in range(turns):
            messages = [*messages, message("user", turn_tokens - REPLY_TOKENS)]
            yield messages
            messages = [*messages, message("assistant", REPLY_TOKENS)]

    subagent_system = message("system", SYSTEM_TOKENS)
    for turn, messages in enumerate(converse(message("system", SYSTEM_TOKENS), TURNS, TURN_TOKENS)):
        if turn in SUBAGENT_BEFORE_TURNS:
            yield from converse(subagent_system, SUBAGENT_TURNS, SUBAGENT_TURN_TOKENS)
        yield messages


def chat(server: Server, messages: Messages) -> dict:
    body = json.dumps({"model": server.model, "messages": messages, "max_tokens": 8, "temperature": 0}).encode()
    request = urllib.request.Request(f"{server.url}/v1/chat/completions", body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=900) as response:
        return json.load(response)["usage"]


def run() -> Iterator[Measurement]:
    prompts, prefilled_tokens, new_tokens = [""], 0, 0
    with tempfile.TemporaryDirectory() as folder:
        model = write_tiny_model(Path(folder) / "hybrid", "qwen3_5", chat_template=TEMPLATE, **SIZES)
        with exo_server(model, "--strategy", "pipeline", pinned_nodes=2, context=CONTEXT_TOKENS) as server:
            for messages in generate_session():
                prompt = "".join(f"[{each['role']}]{each['content']}" for each in messages) + "[assistant]<think>"
                usage = chat(server, messages)
                assert usage["prompt_tokens"] == len(prompt), "the tokenizer has one token per character"
                prefilled_tokens += len(prompt) - count_cached_tokens(usage)
                new_tokens += len(prompt) - max(len(commonprefix((prompt, earlier))) for earlier in prompts)  # noqa: RUF071  # text, not paths
                prompts.append(prompt)
    yield Measurement("agent session, prefilled / new tokens", prefilled_tokens / new_tokens, 1.05, at_least=False)
    yield Measurement("  prefilled", prefilled_tokens, unit="tokens")
    yield Measurement("  new", new_tokens, unit="tokens")
    yield Measurement("  longest prompt", len(prompts[-1]), unit="tokens")
