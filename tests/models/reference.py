"""Reference log probabilities from llama.cpp and mlx-lm. No code of exo takes part.

Each function scores a given completion (teacher forcing) and returns one {token id: logprob} dict per position. Unlike
a comparison of greedy text, this is stable when rounding breaks a near tie differently on another backend. The
model cache stores the results.
"""

import json
import subprocess
import tempfile
from contextlib import closing, contextmanager
from functools import cache, partial
from http.client import HTTPConnection
from importlib.metadata import version

import gguf
import mlx.core as mx
import numpy as np
from mlx import nn
from mlx.utils import tree_unflatten
from mlx_lm.models import llama
from mlx_lm.utils import load_config, load_model
from transformers import AutoTokenizer

from tests.e2e.cluster import wait_until
from tests.models.model_cache import ModelCache, read_llama_cpp_version, run_reference
from tests.support.ports import free_port

TOP_K = 100
_PACKAGE_VERSIONS = {name: version(name) for name in ("gguf", "mlx", "mlx-lm", "numpy", "tokenizers", "transformers")}


@cache
def tokenize_chat(checkpoint, system, question):
    messages = [{"role": "system", "content": system}, {"role": "user", "content": question}]
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    return tuple(tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False))


def mlx_lm_logprobs(folder, prompt, completion):
    return run_reference(_score_folder, folder, prompt, completion, versions=_PACKAGE_VERSIONS)


def _score_folder(folder, prompt, completion):
    return _score(_load_float32(folder), prompt, completion)


def mlx_lm_perplexity(folder, text):
    """Return the tokens of `text` and their perplexity."""
    return run_reference(_measure_perplexity, folder, text, versions=_PACKAGE_VERSIONS)


def _measure_perplexity(folder, text):
    tokens = AutoTokenizer.from_pretrained(folder).encode(text)
    logits = _load_float32(folder)(mx.array([tokens[:-1]]))[0]
    return tokens, mx.exp(nn.losses.cross_entropy(logits, mx.array(tokens[1:]), reduction="mean")).item()


def _load_float32(folder):
    model, _ = load_model(folder, lazy=True)
    for path, module in model.named_modules():
        if "weight" in module and not isinstance(module, nn.RMSNorm):
            _replace_module(model, path, partial(_float32_weight, module))
    return model


def dequantized_logprobs(checkpoint, gguf_file, prompt, completion, converted=None):
    """Run mlx-lm in float32 on GGUF tensors decoded by the gguf package. `checkpoint` supplies only the config.

    With the directory of a `converted` model, the Q6_K tensors have the values to which it requantized them.
    """
    arguments = checkpoint / "config.json", gguf_file, prompt, completion, converted
    return run_reference(_score_dequantized, *arguments, versions=_PACKAGE_VERSIONS)


def _score_dequantized(config_file, gguf_file, prompt, completion, converted):
    tensors = ModelCache().tensors(gguf_file)
    requantized = load_model(converted, lazy=True)[0] if converted else None
    # GGUF interleaves the two RoPE halves of each head.
    model = llama.Model(llama.ModelArgs.from_dict(load_config(config_file.parent) | {"rope_traditional": True}))
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, len(model.layers))
    for path, module in model.named_modules():
        if "weight" in module:
            tensor = tensors[f"{names.get_name(path)}.weight"]
            if isinstance(module, nn.RMSNorm):
                module.weight = mx.array(tensor.data)
            elif converted and tensor.tensor_type.name == "Q6_K":
                _replace_module(model, path, partial(_float32_weight, dict(requantized.named_modules())[path]))
            else:
                _replace_module(model, path, partial(gguf.dequantize, np.asarray(tensor.data), tensor.tensor_type))
    return _score(model, prompt, completion)


class _Linear(nn.Module):
    """Loads its float32 weight on each call to bound memory. NumPy's BLAS is far faster than the one MLX ships."""

    def __init__(self, load_weight):
        super().__init__()
        self.load_weight = load_weight

    def __call__(self, x):
        return mx.array(np.array(x) @ np.asarray(self.load_weight()).T)


class _Embedding(_Linear):
    as_linear = _Linear.__call__

    def __call__(self, tokens):
        return mx.array(np.asarray(self.load_weight())[np.array(tokens)])


def _replace_module(model, path, load_weight):
    replacement = _Embedding if path.endswith("embed_tokens") else _Linear
    model.update_modules(tree_unflatten([(path, replacement(load_weight))]))


def _float32_weight(module):
    if "scales" not in module:
        return module.weight.astype(mx.float32)
    scales, biases = module.scales.astype(mx.float32), module.biases.astype(mx.float32)
    return mx.dequantize(module.weight, scales, biases, module.group_size, module.bits)


def _score(model, prompt, completion):
    tokens = mx.array([prompt + completion[:-1]])
    # Float32 embeddings promote the whole forward pass to float32.
    logits = model(tokens)[0, len(prompt) - 1 :]
    logprobs = logits - mx.logsumexp(logits, axis=-1, keepdims=True)
    top = mx.argsort(-logprobs)[:, :TOP_K]
    return [dict(zip(ids.tolist(), row[ids].tolist(), strict=True)) for ids, row in zip(top, logprobs, strict=True)]


def llama_cpp_logprobs(program, gguf_file, prompt, completion, extra_options=()):
    other_parts = sorted(gguf_file.parent.glob(gguf_file.name.replace("-00001-of-", "-*-of-")))[1:]
    arguments = program, gguf_file, prompt, completion, extra_options
    return run_reference(score_with_llama_server, *arguments, versions=(read_llama_cpp_version(program), other_parts))


def score_with_llama_server(program, gguf_file, prompt, completion, extra_options):
    rows = []
    with _llama_server(program, gguf_file, extra_options) as port:
        for position in range(len(completion)):
            body = {"prompt": prompt + completion[:position], "n_predict": 1, "n_probs": TOP_K, "temperature": 0}
            status, response = _request(port, "POST", "/completion", json.dumps(body))
            assert status == 200, response
            [step] = response["completion_probabilities"]
            rows.append({entry["id"]: entry["logprob"] for entry in step["top_logprobs"]})
    return rows


def llama_cpp_tokenize(program, gguf_file, bodies):
    """Return the tokens for each body of a /tokenize request."""
    with _llama_server(program, gguf_file) as port:
        return [_request(port, "POST", "/tokenize", json.dumps(body))[1]["tokens"] for body in bodies]


@contextmanager
def _llama_server(program, gguf_file, extra_options=()):
    port = free_port()
    # One thread, because llama.cpp's threads spin-wait and stall each other on a busy machine.
    options = ["--host", "127.0.0.1", "--port", str(port), "--ctx-size", "256", "--parallel", "1", "--threads", "1"]
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen([program, "--model", gguf_file, *options, *extra_options], stdout=log, stderr=log) as server,
    ):

        def is_ready():
            if server.poll() is not None:
                log.seek(0)
                raise AssertionError(f"llama-server exited:\n{log.read().decode(errors='replace')[-2000:]}")
            try:
                return _request(port, "GET", "/health")[0] == 200
            except ConnectionError:
                return False

        try:
            wait_until(is_ready, "llama-server", 600)
            yield port
        finally:
            server.kill()


def _request(port, method, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=600)) as connection:
        connection.request(method, path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, json.load(response)
