"""Convert a GGUF file to an mlx-lm model directory.

Only the llama architecture with byte-level BPE is supported; guessing at others would silently produce wrong output.

* llama.cpp's converter permutes Q and K, so RoPE must be interleaved (`rope_traditional`).
* Bit widths vary by tensor. Those other than 4 get an override in `config["quantization"]`.
* The "smollm" pre-tokenizer splits individual digits before the byte-level step.
"""

import ctypes
import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from exo_cli.engine.core.models.gguf_header import CONTROL, GROUP_SIZE, USER_DEFINED, Header
from exo_cli.engine.core.models.gguf_mlx import (
    ROPE_FREQS,
    affine_bits,
    linear_rope_factor,
    module_name,
    unsupported_feature,
)
from exo_cli.engine.inference import EngineError, Progress
from exo_cli.engine.inference.model_files import read_gguf_headers
from exo_cli.engine.store.gguf_cache import cache_name
from exo_cli.engine.store.gguf_reader import read_header
from exo_cli.engine.system.files import create_once

_DEFAULT_BITS = 4
_VOCABULARY_KEYS = ("tokenizer.ggml.tokens", "tokenizer.ggml.merges", "tokenizer.ggml.token_type")
# Files often name only one of their stop tokens; llama.cpp recognizes the others by their text too.
_STOP_TOKENS = frozenset({"<|eot_id|>", "<|eom_id|>", "<|end_of_text|>", "<|im_end|>"})
_LLAMA3_ORIGINAL_CONTEXT = 8192
_LLAMA3_SPLIT_PATTERN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}|"
    r" ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


def convert_gguf_cached(cache_folder: Path, source: Path, on_progress: Progress = lambda *_: None) -> Path:
    """Return the cached conversion of `source`, converting it if the entry is missing or stale."""
    # Format 1 decoded Q4_K incorrectly.
    shutil.rmtree(cache_folder / cache_name([source], 1), ignore_errors=True)
    return convert_gguf(source, cache_folder / cache_name(list(read_gguf_headers(source))), on_progress)


def convert_gguf(source: Path, target: Path, on_progress: Progress = lambda *_: None) -> Path:
    """Convert `source` to the directory `target` unless it exists, atomically and under a lock."""
    if not source.is_file():
        raise EngineError(f"{source} is not a file", "bad_model")
    create_once(target, lambda temp_dir: _convert(source, temp_dir, on_progress))
    # glibc otherwise keeps the heap used to build the tokenizer, which is not part of the runner's reservation.
    if malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        malloc_trim(ctypes.c_size_t(0))
    return target


def _convert(source: Path, temp_dir: Path, on_progress: Progress) -> None:
    from exo_cli.engine.inference.mlx.gguf_weights import write_safetensors

    headers = read_gguf_headers(source)
    if feature := unsupported_feature(list(headers.values())):
        raise _unsupported_error(feature)
    metadata = _Metadata(read_header(source, _VOCABULARY_KEYS).metadata)
    temp_dir.mkdir()
    (temp_dir / "config.json").write_text(json.dumps(_build_config(metadata, headers), indent=1))
    _write_tokenizer(temp_dir, metadata)
    write_safetensors(headers, temp_dir / "model.safetensors", on_progress)


def _unsupported_error(feature: str) -> EngineError:
    return EngineError(
        f"the mlx engine does not support the GGUF {feature}: use --engine llamacpp", "unsupported_model"
    )


class _Metadata:
    """Typed access to GGUF metadata."""

    def __init__(self, meta: Mapping[str, Any]) -> None:
        self._meta = meta

    def get_number(self, key: str, default: float | None = None) -> Any:
        value = self._meta.get(key)
        if isinstance(value, int | float):
            return value
        if default is None:
            raise EngineError(f"the GGUF file has no {key}", "bad_model")
        return default

    def get_string(self, key: str) -> str | None:
        value = self._meta.get(key)
        return value if isinstance(value, str) else None

    def get_strings(self, key: str) -> list[str]:
        value = self._meta.get(key)
        if not isinstance(value, list):
            raise EngineError(f"the GGUF file has no {key}", "bad_model")
        return value

    def get_ints(self, key: str) -> list[int]:
        value = self._meta.get(key)
        return value if isinstance(value, list) else []


def _build_config(metadata: _Metadata, headers: Mapping[Path, Header]) -> dict[str, Any]:
    tensors = {tensor.name: tensor for header in headers.values() for tensor in header.tensors}
    quantized = {module_name(tensor): bits for tensor in tensors.values() if (bits := affine_bits(tensor))}
    overrides = {
        name: {"group_size": GROUP_SIZE, "bits": bits} for name, bits in quantized.items() if bits != _DEFAULT_BITS
    }
    quantization = {"group_size": GROUP_SIZE, "bits": _DEFAULT_BITS, **overrides}
    config = {
        "model_type": "llama",
        "hidden_size": metadata.get_number("llama.embedding_length"),
        "num_hidden_layers": metadata.get_number("llama.block_count"),
        "intermediate_size": metadata.get_number("llama.feed_forward_length"),
        "num_attention_heads": (heads := metadata.get_number("llama.attention.head_count")),
        "num_key_value_heads": metadata.get_number("llama.attention.head_count_kv", heads),
        "head_dim": metadata.get_number(
            "llama.attention.key_length", metadata.get_number("llama.embedding_length") // heads
        ),
        "rms_norm_eps": metadata.get_number("llama.attention.layer_norm_rms_epsilon"),
        "vocab_size": len(metadata.get_strings("tokenizer.ggml.tokens")),
        "rope_theta": metadata.get_number("llama.rope.freq_base", 10000.0),
        "rope_traditional": True,
        "tie_word_embeddings": "output.weight" not in tensors,
        "attention_bias": "blk.0.attn_q.bias" in tensors,
        "mlp_bias": "blk.0.ffn_up.bias" in tensors,
        "max_position_embeddings": metadata.get_number("llama.context_length"),
        "eos_token_id": _stop_token_ids(metadata),
        "bos_token_id": metadata.get_number("tokenizer.ggml.bos_token_id"),
    }
    if scaling := _rope_scaling(headers, config["rope_theta"], config["head_dim"]):
        config["rope_scaling"] = scaling
    return {**config, "quantization": quantization} if quantized else config


def _stop_token_ids(metadata: _Metadata) -> list[int]:
    eos = metadata.get_number("tokenizer.ggml.eos_token_id")
    declared_ids = (metadata.get_number(f"tokenizer.ggml.{name}_token_id", eos) for name in ("eot", "eom"))
    by_text = (
        index for index, token in enumerate(metadata.get_strings("tokenizer.ggml.tokens")) if token in _STOP_TOKENS
    )
    return list(dict.fromkeys((eos, *declared_ids, *by_text)))


def _rope_scaling(headers: Mapping[Path, Header], theta: float, head_dim: int) -> dict[str, Any] | None:
    from exo_cli.engine.inference.mlx.gguf_weights import read_floats

    for file, header in headers.items():
        for tensor in header.tensors:
            if tensor.name == ROPE_FREQS:
                if tensor.shape != (head_dim // 2,):
                    raise _unsupported_error(f"tensor {ROPE_FREQS} of shape {tensor.shape}")
                return _llama3_scaling(read_floats(file, header, tensor), theta)
    factor = linear_rope_factor(next(iter(headers.values())).metadata)
    return None if factor == 1 else {"rope_type": "linear", "factor": factor}


def _llama3_scaling(divisors: Any, theta: float) -> dict[str, Any] | None:
    """Recover Llama 3's RoPE scaling parameters from the per-frequency divisors that GGUF stores in their place.

    Each divisor is `1 / ((1 - s) / factor + s)`, where s rises linearly from 0 to 1 as the number of rotations within
    the original context goes from `low` to `high`.
    """
    import numpy as np

    if np.all(divisors == 1):
        return None
    factor, low, high = float(divisors.max()), 1.0, 4.0
    rotations = _LLAMA3_ORIGINAL_CONTEXT / (2 * np.pi * theta ** (np.arange(len(divisors)) / len(divisors)))
    ramp = (divisors > 1.0001) & (divisors < 0.9999 * factor)
    if len(np.unique(divisors[ramp])) > 1:
        width, low = map(float, np.polyfit((factor / divisors[ramp] - 1) / (factor - 1), rotations[ramp], 1))
        high = low + width
    smooth = np.clip((rotations - low) / (high - low), 0, 1)
    if not (factor > 1 and 0 < low < high and np.allclose(1 / ((1 - smooth) / factor + smooth), divisors, rtol=1e-4)):
        raise _unsupported_error(f"tensor {ROPE_FREQS} with scaling other than Llama 3's")
    return {
        "rope_type": "llama3",
        "factor": factor,
        "low_freq_factor": low,
        "high_freq_factor": high,
        "original_max_position_embeddings": _LLAMA3_ORIGINAL_CONTEXT,
    }


def _write_tokenizer(temp_dir: Path, metadata: _Metadata) -> None:
    from tokenizers import AddedToken, Tokenizer, decoders, models, processors

    tokens = metadata.get_strings("tokenizer.ggml.tokens")
    vocabulary = {token: token_id for token_id, token in enumerate(tokens)}
    merges = [line.partition(" ")[::2] for line in metadata.get_strings("tokenizer.ggml.merges")]
    is_llama3 = metadata.get_string("tokenizer.ggml.pre") == "llama-bpe"
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=merges, ignore_merges=is_llama3))
    if metadata.get_number("tokenizer.ggml.add_bos_token", is_llama3):
        bos = metadata.get_number("tokenizer.ggml.bos_token_id")
        special_tokens = [(tokens[bos], bos)]
        tokenizer.post_processor = processors.TemplateProcessing([tokens[bos], "$A"], special_tokens=special_tokens)
    tokenizer.pre_tokenizer = _build_pre_tokenizer(metadata.get_string("tokenizer.ggml.pre") or "gpt-2")
    tokenizer.decoder = decoders.ByteLevel()
    token_types = metadata.get_ints("tokenizer.ggml.token_type")
    added_tokens = [
        (token, token_type)
        for token, token_type in zip(tokens, token_types, strict=False)
        if token_type in (CONTROL, USER_DEFINED)
    ]
    tokenizer.add_special_tokens(
        [AddedToken(t, special=True, normalized=False) for t, k in added_tokens if k == CONTROL]
    )
    tokenizer.add_tokens([AddedToken(t, special=False, normalized=False) for t, k in added_tokens if k == USER_DEFINED])
    tokenizer.save(str(temp_dir / "tokenizer.json"))
    eos_token = tokens[metadata.get_number("tokenizer.ggml.eos_token_id")]
    tokenizer_config: dict[str, object] = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "bos_token": tokens[metadata.get_number("tokenizer.ggml.bos_token_id")],
        "eos_token": eos_token,
        "pad_token": eos_token,
        "chat_template": metadata.get_string("tokenizer.chat_template"),
        "model_max_length": metadata.get_number("llama.context_length"),
        "clean_up_tokenization_spaces": False,
    }
    if tool_template := metadata.get_string("tokenizer.chat_template.tool_use"):
        templates = {"default": tokenizer_config["chat_template"] or tool_template, "tool_use": tool_template}
        tokenizer_config["chat_template"] = [{"name": name, "template": source} for name, source in templates.items()]
    tokenizer_config = {name: value for name, value in tokenizer_config.items() if value is not None}
    (temp_dir / "tokenizer_config.json").write_text(json.dumps(tokenizer_config, indent=1))


def _build_pre_tokenizer(name: str) -> Any:
    from tokenizers import Regex, pre_tokenizers

    byte_level = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=name != "llama-bpe")
    splitters: dict[str, list[Any]] = {
        "gpt-2": [],
        "smollm": [pre_tokenizers.Digits(individual_digits=True)],
        "llama-bpe": [pre_tokenizers.Split(Regex(_LLAMA3_SPLIT_PATTERN), "isolated")],
    }
    return pre_tokenizers.Sequence([*splitters[name], byte_level])
