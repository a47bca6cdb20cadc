"""llama.cpp reuses the prefix of a recurrent model, which it can rewind only to a checkpoint."""

import string

import numpy as np
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import Generate
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.runner.child_harness import RunnerProcess
from tests.support.gguf_files import write_gguf

CONTEXT = 16384


def write_mamba_model(path):
    """Write a random one-layer Mamba model with one token per letter."""
    vocab, hidden, inner, state, rank, kernel = [*string.ascii_letters, "</s>"], 32, 64, 16, 8, 4
    sizes = {
        "block_count": 1, "context_length": CONTEXT, "embedding_length": hidden, "ssm.inner_size": inner,
        "ssm.state_size": state, "ssm.time_step_rank": rank, "ssm.conv_kernel": kernel,
    }  # fmt: skip
    metadata = {f"mamba.{name}": size for name, size in sizes.items()} | {
        "mamba.attention.layer_norm_rms_epsilon": 1e-5,
        "tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": "gpt-2",
        "tokenizer.ggml.tokens": vocab, "tokenizer.ggml.merges": ["y z"],
        "tokenizer.ggml.bos_token_id": len(vocab) - 1, "tokenizer.ggml.eos_token_id": len(vocab) - 1,
    }  # fmt: skip
    layer = {
        "attn_norm.weight": (hidden,), "ssm_in.weight": (2 * inner, hidden), "ssm_conv1d.weight": (inner, kernel),
        "ssm_conv1d.bias": (inner,), "ssm_x.weight": (rank + 2 * state, inner), "ssm_dt.weight": (inner, rank),
        "ssm_dt.bias": (inner,), "ssm_a": (inner, state), "ssm_d": (inner,), "ssm_out.weight": (hidden, inner),
    }  # fmt: skip
    shapes = {"token_embd.weight": (len(vocab), hidden), "output_norm.weight": (hidden,)}
    shapes |= {f"blk.0.{name}": shape for name, shape in layer.items()}
    tensors = {name: -0.1 * np.random.default_rng(0).random(shape, np.float32) for name, shape in shapes.items()}
    return write_gguf(path, "mamba", metadata, tensors)


@pytest.mark.long
def test_an_edit_near_the_end_of_a_prompt_does_not_prefill_everything(tmp_path):
    with RunnerProcess(env=require_llamacpp_env()) as child:
        child.make_ready("llamacpp", model=write_mamba_model(tmp_path / "m.gguf"), layers=1, context=CONTEXT)
        for ending in "bc":
            messages = (ChatMessage(role="user", content="a" * 2000 + ending * 20),)
            params = ChatParams(messages=messages, sampling=Sampling(max_tokens=1), raw=True)
            child.send(Generate(task_id=ending, params=params))
            usage = child.wait_for_done(ending).usage
    assert usage.prompt_tokens == 2020
    assert 1500 <= usage.cached_tokens <= 2000
