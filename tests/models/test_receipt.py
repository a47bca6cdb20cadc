"""A launch's receipt agrees with the runner's counts and the model's own tokenizer, on SmolLM2-135M."""

import json
import re
import subprocess
import sys

import pytest
from tokenizers import Tokenizer

from tests.e2e.cluster import PROGRAM
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.inference.smollm import gguf_file
from tests.models.nodes import Node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

RULES = "".join(f"Rule {number}: the ferry leaves at {number} past six.\n" for number in range(30))
SUMMARY = "So far, we have talked about the harbor. " * 20
AGENT = """\
import os, sys, time
import openai
rules, summary = sys.argv[1:]
def ask(*messages, **options):
    model = os.environ["OPENAI_MODEL"]
    return openai.chat.completions.create(model=model, messages=messages, temperature=0, **options)
start = [{"role": "system", "content": rules}, {"role": "user", "content": "When is the first ferry?"}]
answer = {"role": "assistant", "content": ask(*start, max_tokens=8).choices[0].message.content}
ask(*start, answer, {"role": "user", "content": "And the last one?"}, max_tokens=8)
with ask({"role": "user", "content": "Count to 500."}, stream=True, logit_bias={"2": -100}) as stream:
    next(chunk for chunk in stream if chunk.choices[0].delta.content)
# After a compaction, the start of the prompt has changed.
compacted = {"role": "system", "content": "Be brief.\\n" + rules}, {"role": "user", "content": summary}
print(ask(*compacted, max_tokens=8).usage.model_dump_json())
time.sleep(35)
"""


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_the_cost_of_misses_is_the_prefilled_tokens_minus_the_new_text(engine, model_cache, tmp_path):
    checkpoint = model_cache.checkpoint("135m")
    model, env = (checkpoint, {}) if engine == "mlx" else (gguf_file(), BACKEND_ENVS["llamacpp"]())
    # The agent outlasts one periodic update, so that the half second at its exit does not matter.
    with Node(PROGRAM, tmp_path, env) as node:
        name = node.exo("place", model, "--engine", engine, "--context", 2048, "--timeout", "10m")["model"]
        launch = ("launch", "-m", name, "--context", 2048, "--", sys.executable, "-c", AGENT, RULES, SUMMARY)
        output, receipt = node.spawn(*launch, stdout=subprocess.PIPE).communicate()
    usage = json.loads(output)
    n_prefilled = usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]
    n_new = len(Tokenizer.from_file(str(checkpoint / "tokenizer.json")).encode(f"Be brief.\n{SUMMARY}").ids)
    assert "exo: 4 requests took" in receipt
    assert "exo: 1 abandoned request cost" in receipt
    n_lost = int(re.search(r"cache misses cost .* and (\d+) tokens: other \(1 request", receipt)[1])
    assert n_lost == n_prefilled - n_new - 3 * 16  # The markers of two messages and of the reply.
