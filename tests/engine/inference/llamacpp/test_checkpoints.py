"""llama.cpp reuses the prefix of a recurrent model, which it can rewind only to a checkpoint."""

import string

import gguf
import numpy as np
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.protocol import Generate
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.runner.child_harness import RunnerProcess

CONTEXT = 16384


def write_mamba_model(path):
    """Write a random one-layer Mamba model with one token per letter."""
    vocab, hidden, inner, state, rank, kernel = [*string.ascii_letters, "</s>"], 32, 64, 16, 8, 4
    writer = gguf.GGUFWriter(path, "mamba")
    sizes = {
        "block_count": 1, "context_length": CONTEXT, "embedding_length": hidden, "ssm.inner_size": inner,
        "ssm.state_size": state, "ssm.time_step_rank": rank, "ssm.conv_kernel": kernel,
    }  # fmt: skip
    for name, size in sizes.items():
        writer.add_uint32(f"mamba.{name}", size)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(vocab)
    writer.add_token_merges(["y z"])
    writer.add_bos_token_id(len(vocab) - 1)
    writer.add_eos_token_id(len(vocab) - 1)
    layer = {
        "attn_norm.weight": (hidden,), "ssm_in.weight": (2 * inner, hidden), "ssm_conv1d.weight": (inner, kernel),
        "ssm_conv1d.bias": (inner,), "ssm_x.weight": (rank + 2 * state, inner), "ssm_dt.weight": (inner, rank),
        "ssm_dt.bias": (inner,), "ssm_a": (inner, state), "ssm_d": (inner,), "ssm_out.weight": (hidden, inner),
    }  # fmt: skip
    shapes = {"token_embd.weight": (len(vocab), hidden), "output_norm.weight": (hidden,)}
    for name, shape in (shapes | {f"blk.0.{name}": shape for name, shape in layer.items()}).items():
        writer.add_tensor(name, -0.1 * np.random.default_rng(0).random(shape, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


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
