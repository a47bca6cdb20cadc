"""A launch's receipt agrees with `exo tasks`, replay and the runner's counts, on SmolLM2-135M."""

import json
import subprocess
import sys

import pytest

from tests.e2e.cluster import PROGRAM
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.inference.smollm import gguf_file
from tests.models.nodes import Node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

RULES = "".join(f"Rule {number}: the ferry leaves at {number} past six.\n" for number in range(30))
AGENT = """\
import os, sys, time
import openai
[rules] = sys.argv[1:]
def ask(*messages, **options):
    model = os.environ["OPENAI_MODEL"]
    return openai.chat.completions.create(model=model, messages=messages, temperature=0, **options)
start = [{"role": "system", "content": rules}, {"role": "user", "content": "When is the first ferry?"}]
def reply(*messages):
    response = ask(*messages, max_tokens=8)
    return response.usage, [*messages, {"role": "assistant", "content": response.choices[0].message.content}]
_, chat = reply(*start)
usage, chat = reply(*chat, {"role": "user", "content": "And the last one?"})
print(usage.model_dump_json())
with ask({"role": "user", "content": "Count to 500."}, stream=True, logit_bias={"2": -100}) as stream:
    next(chunk for chunk in stream if chunk.choices[0].delta.content)
chat[0] = {"role": "system", "content": "Be brief.\\n" + rules}
ask(*chat, {"role": "user", "content": "Thanks."}, max_tokens=1)
time.sleep(35)
"""


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_receipt_tasks_and_replay_report_the_same_miss(engine, model_cache, tmp_path):
    checkpoint = model_cache.checkpoint("135m")
    model, env = (checkpoint, {}) if engine == "mlx" else (gguf_file(), BACKEND_ENVS["llamacpp"]())
    # The agent outlasts one periodic update, so that the half second at its exit does not matter.
    with Node(PROGRAM, tmp_path, env) as node:
        name = node.exo("place", model, "--engine", engine, "--context", 2048, "--timeout", "10m")["model"]
        launch = ("launch", "-m", name, "--context", 2048, "--", sys.executable, "-c", AGENT, RULES)
        output, receipt = node.spawn(*launch, stdout=subprocess.PIPE).communicate()
        tasks = node.exo("tasks", "--last", 100)
        [task] = [task for task in tasks if "cache_miss" in task]
        replayed = node.exo("replay", "--why", task["task_id"])["request"]["task"]
    miss = task["cache_miss"]
    assert "exo: 4 requests took" in receipt
    assert "exo: 1 abandoned request cost" in receipt
    assert f" and {miss['lost_tokens']} tokens: message changed (1 request" in receipt
    assert "at least" not in receipt
    assert replayed["cache_miss"] == miss
    # The previous request's prompt and reply were lost, except for the template's first tokens.
    assert miss["lost_tokens"] == pytest.approx(json.loads(output)["total_tokens"] - task["cached_tokens"], rel=0.05)
