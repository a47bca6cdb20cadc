"""`exo launch` serves a tool loop from a random Qwen4 file with its real template, on a GPU too small for it."""

import json
import sys

import pytest

from exo_cli.engine.inference.llamacpp.checkpoints import TAIL_TOKENS
from tests.e2e.cluster import wait_until
from tests.e2e.llama_nodes import LOAD_SECONDS, MAX_LOGPROB_ERROR, measure_logprob_error, start_gpu_node
from tests.engine.inference.llamacpp.random_gguf import VOCAB, write_recipe_model
from tests.engine.inference.llamacpp_env import require_build, require_llama_source
from tests.support.real_width_ggufs import RECENT_BUILD, SMALL_QWEN4

pytestmark = [pytest.mark.slow, pytest.mark.needs("llama-rpc", "llama-source"), pytest.mark.timeout(1800)]

CONTROL_TOKENS = ["<|im_start|>", "<|im_end|>", "<think>", "</think>", "<tool_call>", "</tool_call>"]
"""Unlike in Qwen3.5's files, the last four are control tokens too."""
HEADER = "\u010a<function=read>\u010a"  # Byte-level BPE writes a line break as U+010A.
SUCCESSORS = {"<think>": "</think>", "</think>": "<tool_call>", "<tool_call>": HEADER, "</tool_call>": "<|im_end|>"}
"""The model begins a call by itself. The grammar then makes arguments of its random output."""
GPU_BYTES = 70_000_000
MIN_SLOT_FILE_BYTES = 2 * 3 * 2 * 128 * 128 * 4
"""Three layers' recurrent states and one checkpoint. The server also writes its log, and lavapipe its shaders."""
AGENT = """\
import json, os, sys
import openai, psutil
schema = {"type": "object", "properties": {"file": {"enum": ["a.py", "b.py"]}}, "required": ["file"]}
function = {"name": "read", "parameters": schema | {"additionalProperties": False}, "strict": True}
messages, replies = [{"role": "user", "content": "Fix the bug."}], []
for options in ({"max_tokens": 200}, {"max_tokens": 200}, {"max_tokens": 8, "tool_choice": "none"}):
    reply = openai.chat.completions.create(
        model=os.environ["OPENAI_MODEL"],
        messages=messages,
        tools=[{"type": "function", "function": function}],
        temperature=0,
        **options,
    )
    message = reply.choices[0].message
    messages.append(message.model_dump(exclude_none=True))
    messages += [{"role": "tool", "tool_call_id": call.id, "content": "pass"} for call in message.tool_calls or ()]
    children = psutil.Process(int(sys.argv[1])).children(recursive=True)
    [server] = (child for child in children if "--slot-save-path" in child.cmdline())
    replies.append(reply.model_dump() | {"written_bytes": server.io_counters().write_chars})
print(json.dumps(replies))
"""


def write_qwen4(path):
    tokens = [*VOCAB, HEADER, *CONTROL_TOKENS]
    tokenizer = {
        "tokenizer.ggml.pre": "qwen4",
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": [1] * (len(VOCAB) + 1) + [3] * len(CONTROL_TOKENS),
        "tokenizer.ggml.eos_token_id": tokens.index("<|im_end|>"),
        "tokenizer.ggml.bos_token_id": None,
        "tokenizer.ggml.add_bos_token": False,
        "tokenizer.chat_template": (require_llama_source() / "models/templates/Qwen4-35B-A3B.jinja").read_text(),
    }
    return write_recipe_model(path, SMALL_QWEN4, tokenizer=tokenizer, successors=SUCCESSORS)


def test_tool_loop_runs_with_experts_on_the_gpu_and_in_ram(new_home, tmp_path):
    require_build(RECENT_BUILD)
    model = write_qwen4(tmp_path / "qwen4.gguf")
    home = start_gpu_node(new_home(), [GPU_BYTES])
    launch = ("launch", "-m", model, "--context", 2048, "--", sys.executable, "-c", AGENT, home.pid)
    *steps, answer = json.loads(home.exo(*launch, seconds=LOAD_SECONDS).ok().out)

    for step in steps:
        [choice] = step["choices"]
        [call] = choice["message"]["tool_calls"]
        assert (choice["finish_reason"], call["function"]["name"]) == ("tool_calls", "read")
        assert json.loads(call["function"]["arguments"])["file"] in {"a.py", "b.py"}
    assert answer["choices"][0]["message"]["content"]
    assert not answer["choices"][0]["message"]["tool_calls"]
    first_usage, second_usage = (step["usage"] for step in steps)
    # The header is tokenized differently in a prompt, so the recurrent state returns to its last checkpoint.
    assert second_usage["prompt_tokens_details"]["cached_tokens"] >= first_usage["prompt_tokens"] - TAIL_TOKENS
    assert steps[1]["written_bytes"] - steps[0]["written_bytes"] < MIN_SLOT_FILE_BYTES

    [created] = wait_until(lambda: home.events("InstanceCreated"), "the log")
    [shard] = created["instance"]["shards"]
    [device], offload = shard["devices"], shard["offload"]
    assert device["n_layers"] >= shard["n_layers"]
    assert 0 < len(offload["cpu_expert_layers"]) < 4, "some of the four layers have their experts on the GPU"
    assert measure_logprob_error(home, model, tuple(b"def main(): return"), 8) < MAX_LOGPROB_ERROR
