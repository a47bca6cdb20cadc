"""Tokenize with llama.cpp. Its server loads only whole models, so a vocabulary is first put into an empty one."""

import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import gguf
import httpx2
import numpy as np

from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_program

_WIDTH = 32


def read_vocabulary(file):
    """Return the tokenizer's metadata: by key, the value and its types."""
    fields = gguf.GGUFReader(file).fields
    return {key: (field.contents(), *field.types) for key, field in fields.items() if key.startswith("tokenizer.ggml")}


def write_empty_model(file, vocabulary):
    writer = gguf.GGUFWriter(file, "llama")
    for key, value in vocabulary.items():
        writer.add_key_value(key, *value)
    writer.add_block_count(1)
    writer.add_context_length(256)
    writer.add_embedding_length(_WIDTH)
    writer.add_feed_forward_length(_WIDTH)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    matrices = ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
    shapes = {
        "token_embd": (len(vocabulary["tokenizer.ggml.tokens"][0]), _WIDTH),
        **dict.fromkeys(("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"), _WIDTH),
        **{f"blk.0.{name}": (_WIDTH, _WIDTH) for name in matrices},
    }
    for name, shape in shapes.items():
        writer.add_tensor(f"{name}.weight", np.zeros(shape, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return file


def tokenize(vocabulary, text, *, add_special):
    with tempfile.TemporaryDirectory() as folder:
        file = write_empty_model(Path(folder, "m.gguf"), vocabulary)
        return post(file, "/tokenize", {"content": text, "add_special": add_special})["tokens"]


def post(file, route, request):
    """Return the answer of llama.cpp's server for the model in `file` to one request."""
    with tempfile.TemporaryDirectory() as folder:
        socket = f"{folder}/s.sock"
        options = (
            "--ctx-size 256 --parallel 1 --threads 1 --device none --fit off --no-warmup --no-ui --log-verbosity 1"
        )
        command = [require_program("llama-server"), "--model", file, "--host", socket, *options.split()]
        client = httpx2.Client(transport=httpx2.HTTPTransport(uds=socket), base_url="http://localhost", timeout=60)

        def is_ready():
            assert server.poll() is None, "llama-server has exited"
            with suppress(httpx2.TransportError):
                return client.get("/health").is_success
            return False

        with client, subprocess.Popen(command) as server:
            try:
                wait_until(is_ready, "llama-server")
                return client.post(route, json=request).json()
            finally:
                server.kill()
