"""Models with random weights at the full size of real ones, which write endless text that is as costly as real text.

The vocabulary is synthetic, and only its words can be sampled. No prompt lookup draft is ever right. A random MTP head
would be as useless, so the files have none. The routing is invented: a third of the experts get most of the choices,
and consecutive tokens choose independently.
"""

import json
import math
import os
import re
import string
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import count, islice, product
from pathlib import Path
from typing import Any

import gguf
import mlx.core as mx
import numpy as np
from gguf import GGMLQuantizationType as TensorType
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

from bench.random_models import EMBEDDING_GAIN, RECIPES, STEP, create_mlx_weights, random_blocks
from exo_cli.engine.system.filesystem.files import create_once
from tests.e2e.llama_nodes import write_ascii_model
from tests.engine.inference.llamacpp.random_gguf import BYTE_TOKENS
from tests.support.checkpoints import write_checkpoint
from tests.support.real_width_ggufs import write_sparse_gguf

GGUF_MODELS = {"dense": "qwen3-8b", "mixture": "qwen4-35b-a3b"}
_SMALL_SHAPES = {"dense": {}, "mixture": {"layers": 4, "intermediate": 128, "experts": 64}}
_QWEN3_8B = {"num_hidden_layers": 36, "hidden_size": 4096, "intermediate_size": 12288, "vocab_size": 151_936}
_SMALL_QWEN3 = {"num_hidden_layers": 2, "hidden_size": 128, "intermediate_size": 128, "vocab_size": 512}
_SPACE, _END = BYTE_TOKENS[ord(" ")], "<|im_end|>"
_ROLES, _CONTROL_TOKENS = ("System", "User", "Assistant", "Tool"), ("<|im_start|>", _END)
_MARKERS = (*_ROLES, *_CONTROL_TOKENS)
_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role | capitalize }}\n"
    "{% if loop.first and tools %}<tools>{{ tools | tojson }}</tools>\n{% endif %}"
    "{{ ' ' + (m.content or '') | trim }}"
    "{% for call in m.tool_calls or [] %}\n<tool_call>\n"
    '{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}'
    "\n</tool_call>{% endfor %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>Assistant\n{% endif %}"
)
"""ChatML, with a token for each role. Like Qwen4's, it renders an answer as it was generated."""
_HEAD_GAIN = 1.3
"""Gives a peaked distribution, as real models have."""
_LAZY_TABLE = "per_layer_token_embd.weight"
"""It stays a hole in the file, because a token reads only a few of its rows."""


def _spell_words() -> Iterator[str]:
    for length in count(1):
        yield from map("".join, product(string.ascii_lowercase, repeat=length))


@cache
def _list_tokens(vocab_size: int) -> list[str]:
    """Return the bytes, the words in order of length, and the markers. A word merges a shorter one and a letter."""
    words = islice(_spell_words(), vocab_size - len(BYTE_TOKENS) - len(_MARKERS))
    return [*BYTE_TOKENS, *(_SPACE + word for word in words), *_MARKERS]


def _list_merges(tokens: Sequence[str]) -> list[tuple[str, str]]:
    return [(word[:-1], word[-1]) for word in tokens[len(BYTE_TOKENS) : -len(_MARKERS)]]


def list_words(is_small: bool) -> list[str]:
    """Return texts that are one token in every model of this size."""
    vocab_size = (_SMALL_QWEN3 if is_small else _QWEN3_8B)["vocab_size"]
    return [word.replace(_SPACE, " ") for word in _list_tokens(vocab_size)[len(BYTE_TOKENS) : -len(_MARKERS)]]


def write_gguf_model(folder: Path, kind: str, *, is_small: bool) -> Path:
    """Return the file of a kind in `GGUF_MODELS`, which is written only once."""

    def write(target: Path) -> None:
        if is_small:
            template = write_ascii_model(folder / "template.gguf", context=4096, **_SMALL_SHAPES[kind])
        else:
            template = write_sparse_gguf(folder, GGUF_MODELS[kind])
        _write_like(gguf.GGUFReader(template), target, _SMALL_QWEN3["vocab_size"] if is_small else None)
        template.unlink()

    folder.mkdir(parents=True, exist_ok=True)
    return create_once(folder / f"{'small' if is_small else 'full'}-{kind}.gguf", write)


def _write_like(template: gguf.GGUFReader, target: Path, vocab_size: int | None) -> None:
    """Write a file with the template's metadata and tensor types, our vocabulary and random weights."""
    architecture = template.fields["general.architecture"].contents()
    mtp_field = template.fields.get(f"{architecture}.nextn_predict_layers")
    n_blocks = template.fields[f"{architecture}.block_count"].contents()
    n_layers = n_blocks - (mtp_field.contents() if mtp_field else 0)
    writer = gguf.GGUFWriter(target, architecture)
    for key, field in template.fields.items():
        if key.startswith(f"{architecture}.") and field is not mtp_field:
            value = n_layers if key.endswith(".block_count") else field.contents()
            is_per_layer = isinstance(value, list) and len(value) == n_blocks
            writer.add_key_value(key, value[:n_layers] if is_per_layer else value, *field.types)

    mtp_prefixes = tuple(f"blk.{layer}." for layer in range(n_layers, n_blocks))
    tensors = [tensor for tensor in template.tensors if not tensor.name.startswith(mtp_prefixes)]
    shapes = {tensor.name: tuple(map(int, reversed(tensor.shape))) for tensor in tensors}
    sizes = {tensor.name: tensor.n_bytes for tensor in tensors}
    if vocab_size:
        for name in ("token_embd.weight", "output.weight"):
            n_rows, width = shapes[name]
            shapes[name], sizes[name] = (vocab_size, width), sizes[name] // n_rows * vocab_size
    _add_tokenizer(writer, _list_tokens(shapes["token_embd.weight"][0]))
    for tensor in tensors:
        writer.add_tensor_info(
            tensor.name, shapes[tensor.name], np.dtype(np.float32), sizes[tensor.name], tensor.tensor_type
        )
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    writer.close()

    create_weights = cache(_create_weights)  # The layers repeat each other's weights, apart from the routers.
    with target.open("r+b") as file:
        offset = writer.ggml_pad(file.seek(0, os.SEEK_END), writer.data_alignment)
        for tensor in tensors:
            role = tensor.name if "gate_inp" in tensor.name else re.sub(r"^blk\.\d+\.", "", tensor.name)
            if role != _LAZY_TABLE:
                file.seek(offset)
                file.write(create_weights(role, shapes[tensor.name], tensor.tensor_type))
            offset += writer.ggml_pad(sizes[tensor.name], writer.data_alignment)
        file.truncate(offset)


def _add_tokenizer(writer: gguf.GGUFWriter, tokens: list[str]) -> None:
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokens)
    types = dict.fromkeys(_ROLES, gguf.TokenType.USER_DEFINED) | dict.fromkeys(_CONTROL_TOKENS, gguf.TokenType.CONTROL)
    writer.add_token_types([types.get(token, gguf.TokenType.NORMAL) for token in tokens])
    writer.add_token_merges([" ".join(pair) for pair in _list_merges(tokens)])
    writer.add_bos_token_id(len(tokens) - 1)
    writer.add_eos_token_id(len(tokens) - 1)
    writer.add_add_bos_token(False)
    writer.add_chat_template(_TEMPLATE)


def _create_weights(role: str, shape: tuple[int, ...], kind: TensorType) -> np.ndarray:
    """Return the stored form of a tensor."""
    step = {"token_embd.weight": EMBEDDING_GAIN * STEP, "output.weight": _HEAD_GAIN / math.sqrt(shape[-1])}.get(
        role, STEP
    )
    rng = np.random.default_rng(list(role.encode()))
    if kind not in (TensorType.F32, TensorType.F16, TensorType.BF16):
        weights = random_blocks(kind, shape, step)
    elif role.endswith("ffn_gate_inp.weight"):
        weights = gguf.quantize(np.float32(rng.normal(0, 0.02, shape) * rng.lognormal(0, 0.4, (shape[0], 1))), kind)
    elif len(shape) > 1 or "gate_inp" in role:
        weights = gguf.quantize(np.float32(rng.normal(0, 4.6 * step, shape)), kind)
    else:
        weights = gguf.quantize(np.full(shape, -0.1 if role == "ssm_a" else 1, np.float32), kind)
    if role == "output.weight":
        weights[: len(BYTE_TOKENS)] = 0
        weights[-len(_MARKERS) :] = 0
    return weights


def write_mlx_model(folder: Path, *, is_small: bool) -> Path:
    """Return the folder of the dense model, which is written only once."""
    config: dict[str, Any] = RECIPES["qwen3-4b"].config | (_SMALL_QWEN3 if is_small else _QWEN3_8B)
    tokens = _list_tokens(config["vocab_size"])
    config |= {"eos_token_id": len(tokens) - 1, "max_position_embeddings": 131_072}

    def write(target: Path) -> None:
        full_config, weights = create_mlx_weights(config, bits=4)
        is_word = (mx.arange(len(tokens)) >= len(BYTE_TOKENS)) & (mx.arange(len(tokens)) < len(tokens) - len(_MARKERS))
        gains = (is_word[:, None] * _HEAD_GAIN / math.sqrt(config["hidden_size"]) / STEP).astype(mx.bfloat16)
        weights["lm_head.scales"] *= gains
        weights["lm_head.biases"] *= gains
        write_checkpoint(target, full_config, weights)
        _write_tokenizer(target, tokens)

    folder.mkdir(parents=True, exist_ok=True)
    return create_once(folder / f"{'small' if is_small else 'full'}-dense", write)


def _write_tokenizer(folder: Path, tokens: list[str]) -> None:
    token_ids = {token: token_id for token_id, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(token_ids, _list_merges(tokens)))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_tokens(list(_ROLES))
    tokenizer.add_special_tokens([AddedToken(token, special=True) for token in _CONTROL_TOKENS])
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": _END, "chat_template": _TEMPLATE}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
