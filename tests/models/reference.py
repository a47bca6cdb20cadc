"""Reference log probabilities from llama.cpp and mlx-lm. No code of exo takes part.

Both functions score a given completion (teacher forcing) and return one {token id: logprob} dict per position. Unlike
a comparison of greedy text, this is stable when rounding breaks a near tie differently on another backend.
"""

import json
import subprocess
import tempfile
from contextlib import closing, contextmanager
from functools import cache
from http.client import HTTPConnection

import mlx.core as mx
from mlx_lm.utils import load_model
from transformers import AutoTokenizer

from tests.e2e.cluster import free_port, wait_until

TOP_K = 100


@cache
def tokenize_chat(checkpoint, system, question):
    messages = [{"role": "system", "content": system}, {"role": "user", "content": question}]
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    return tuple(tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False))


@cache
def mlx_lm_logprobs(folder, prompt, completion):
    model, _ = load_model(folder, lazy=True)
    tokens = mx.array([prompt + completion[:-1]])
    # Float32 embeddings promote the whole forward pass to float32.
    embeddings = model.model.embed_tokens(tokens).astype(mx.float32)
    logits = model(tokens, input_embeddings=embeddings)[0, len(prompt) - 1 :]
    logprobs = logits - mx.logsumexp(logits, axis=-1, keepdims=True)
    top = mx.argsort(-logprobs)[:, :TOP_K]
    return [dict(zip(ids.tolist(), row[ids].tolist(), strict=True)) for ids, row in zip(top, logprobs, strict=True)]


@cache
def llama_cpp_logprobs(program, gguf_file, prompt, completion):
    rows = []
    with _llama_server(program, gguf_file) as port:
        for position in range(len(completion)):
            body = {"prompt": prompt + completion[:position], "n_predict": 1, "n_probs": TOP_K, "temperature": 0}
            status, response = _request(port, "POST", "/completion", json.dumps(body))
            assert status == 200, response
            [step] = response["completion_probabilities"]
            rows.append({entry["id"]: entry["logprob"] for entry in step["top_logprobs"]})
    return rows


@contextmanager
def _llama_server(program, gguf_file):
    port = free_port()
    # One thread, because llama.cpp's threads spin-wait and stall each other on a busy machine.
    options = ["--host", "127.0.0.1", "--port", str(port), "--ctx-size", "256", "--parallel", "1", "--threads", "1"]
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen([program, "--model", gguf_file, *options], stdout=log, stderr=log) as server,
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
