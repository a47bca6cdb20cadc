"""The narrow configs of `write_tiny_model`, the tokenizer of all tiny models, and a tiny GGUF model."""

import json
from pathlib import Path
from typing import Any

from tests.support.gguf_files import write_gguf

LAYERS = 6
CONTEXT = 512
_COMMON = {
    "hidden_size": 32,
    "num_hidden_layers": LAYERS,
    "intermediate_size": 48,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "rms_norm_eps": 1e-5,
    "vocab_size": 256,
    "max_position_embeddings": CONTEXT,
    "rope_theta": 10000.0,
    "tie_word_embeddings": True,
    "eos_token_id": 255,
}
_GEMMA3_TEXT = {
    **_COMMON,
    "model_type": "gemma3_text",
    "sliding_window": 16,
    "sliding_window_pattern": 3,
    "query_pre_attn_scalar": 8,
}
_EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16, "norm_topk_prob": True}
_SLIDING = {"sliding_window": 16, "layer_types": ["sliding_attention", "full_attention"] * 3}
_NO_BIAS = {"attention_bias": False, "mlp_bias": False}
_GRANITE = {
    **_NO_BIAS,
    "logits_scaling": 2.0,
    "attention_multiplier": 0.3,
    "embedding_multiplier": 3.0,
    "residual_multiplier": 0.5,
}
_OVERRIDES: dict[str, dict[str, Any]] = {
    "apertus": {**_NO_BIAS, "post_norm": False, "qk_norm": True},
    "cohere": {"logit_scale": 0.5},
    "cohere2": {"logit_scale": 0.5, "sliding_window": 16, "sliding_window_pattern": 3},
    "ernie4_5": {"use_bias": False},
    "gemma": {},
    "gemma2": {"query_pre_attn_scalar": 8.0},
    "glm": _NO_BIAS,
    "glm4": {**_NO_BIAS, "partial_rotary_factor": 0.5},
    "glm4_moe": {
        **_NO_BIAS,
        **_EXPERTS,
        "n_routed_experts": 4,
        "n_shared_experts": 1,
        "n_group": 1,
        "topk_group": 1,
        "routed_scaling_factor": 1.0,
        "first_k_dense_replace": 1,
        "use_qk_norm": True,
        "partial_rotary_factor": 0.5,
        "rope_scaling": None,
    },
    "gpt_oss": {**_EXPERTS, **_SLIDING, "num_local_experts": 4},
    "granite": _GRANITE,
    "granitemoe": {**_GRANITE, **_EXPERTS, "num_local_experts": 4},
    "helium": _NO_BIAS,
    "hunyuan_v1_dense": {},
    "internlm3": {},
    "mimo": {},
    "ministral3": {
        **_SLIDING,
        "rope_parameters": {
            "rope_theta": 10000.0,
            "llama_4_scaling_beta": 0.1,
            "original_max_position_embeddings": 32,
        },
    },
    "mixtral": {**_EXPERTS, "num_local_experts": 4},
    "nemotron": {"hidden_act": "relu2", "norm_eps": 1e-5},
    "olmo2": {},
    "olmo3": _SLIDING,
    "olmoe": {**_EXPERTS, "num_experts": 4},
    "phi3": {},
    "qwen2_moe": {**_EXPERTS, "norm_topk_prob": False, "num_experts": 4, "shared_expert_intermediate_size": 32},
    "seed_oss": {},
    "smollm3": {"no_rope_layer_interval": 3},
    "stablelm": {"use_qkv_bias": False, "partial_rotary_factor": 0.5, "layer_norm_eps": 1e-5},
    "starcoder2": {"norm_epsilon": 1e-5},
}
CONFIGS: dict[str, dict[str, Any]] = {
    **{name: {**_COMMON, "model_type": name, **overrides} for name, overrides in _OVERRIDES.items()},
    "mistral3": {
        "model_type": "mistral3",
        "vocab_size": 256,
        "text_config": {**_COMMON, "model_type": "mistral"},
        "eos_token_id": 255,
    },
    "llama": {**_COMMON, "model_type": "llama", "tie_word_embeddings": False},
    "mistral": {
        **_COMMON,
        "model_type": "mistral",
        "layer_types": ["sliding_attention", "full_attention"] * 3,
        "sliding_window": 16,
    },
    "qwen2": {**_COMMON, "model_type": "qwen2"},
    "qwen3": {**_COMMON, "model_type": "qwen3"},
    "qwen3_moe": {
        **_COMMON,
        "model_type": "qwen3_moe",
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "decoder_sparse_step": 1,
        "mlp_only_layers": [1],
        "moe_intermediate_size": 16,
        "norm_topk_prob": True,
    },
    "gemma3_text": _GEMMA3_TEXT,
    "gemma3": {"model_type": "gemma3", "vocab_size": 256, "text_config": _GEMMA3_TEXT, "eos_token_id": 255},
}
_INPUT_CHECKS = (
    "{% if messages[0].role == 'assistant' %}{{ raise_exception('a user speaks first') }}{% endif %}"
    "{% if messages[0].content == 'forbidden' %}{{ raise_exception('forbidden content') }}{% endif %}"
)
CHAT_TEMPLATE = "{% for message in messages %}[{{ message.role }}]{{ message.content }}{% endfor %}[assistant]"
_TOOL_TEMPLATE = (
    "{{ tools[0].function.name if tools }}{% for message in messages %}[{{ message.role }}]{{ message.content }}"
    "{% for call in message.tool_calls or () %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "{% endfor %}[assistant]"
)


def split_weights(folder: Path, layers_per_file: int) -> Path:
    """Split the weights into indexed files, with the final norm and LM head in the last file."""
    import mlx.core as mx

    tensors = mx.load(str(folder / "model.safetensors"))
    assert isinstance(tensors, dict), "expected a safetensors file"
    count = -(-LAYERS // layers_per_file) + 1
    weight_map = {
        name: f"model-{_get_file_number(name, layers_per_file, count):05}-of-{count:05}.safetensors" for name in tensors
    }
    for file in set(weight_map.values()):
        mx.save_safetensors(
            str(folder / file), {name: tensors[name] for name in weight_map if weight_map[name] == file}
        )
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    (folder / "model.safetensors").unlink()
    return folder


def _get_file_number(name: str, layers_per_file: int, count: int) -> int:
    parts = name.split(".")
    if "layers" in parts:
        return int(parts[parts.index("layers") + 1]) // layers_per_file + 1
    return 1 if "embed_tokens" in parts else count


def write_tokenizer(folder: Path, size: int = 256, chat_template: str = CHAT_TEMPLATE) -> None:
    """Write a byte-level tokenizer with EOS at ID 255. Higher IDs are filler that encoding never produces."""
    from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())[:255]
    vocabulary = {char: token_id for token_id, char in enumerate(alphabet)}
    vocabulary |= {f"<{token_id}>": token_id for token_id in range(256, size)}
    tokenizer = Tokenizer(models.BPE(vocab={**vocabulary, "<end>": 255}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken("<end>", special=True)])
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>", "chat_template": chat_template}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))


def add_remote_code(folder: Path) -> Path:
    """Add a custom model that always generates `x` and a custom tokenizer that decodes to uppercase."""
    (folder / "modeling.py").write_text(
        "import mlx.core as mx\n"
        "from mlx_lm.models.llama import Model as Llama, ModelArgs\n\n"
        "class Model(Llama):\n"
        "    def __call__(self, *args, **kwargs):\n"
        "        logits = super().__call__(*args, **kwargs)\n"
        f"        return mx.zeros_like(logits) + (mx.arange(logits.shape[-1]) == {_get_token_id(folder, 'x')})\n"
    )
    (folder / "tokenization.py").write_text(
        "from transformers import PreTrainedTokenizerFast\n\n"
        "class Upper(PreTrainedTokenizerFast):\n"
        "    def decode(self, *args, **kwargs):\n"
        "        return super().decode(*args, **kwargs).upper()\n"
    )
    for name, overrides in {
        "config.json": {"model_file": "modeling.py"},
        "tokenizer_config.json": {
            "tokenizer_class": "Upper",
            "auto_map": {"AutoTokenizer": ["tokenization.Upper", None]},
        },
    }.items():
        file = folder / name
        file.write_text(json.dumps(json.loads(file.read_text()) | overrides))
    return folder


def _get_token_id(folder: Path, token: str) -> int:
    return int(json.loads((folder / "tokenizer.json").read_text())["model"]["vocab"][token])


TOOL_RESPONSE_TOKENS = (
    "<think>",
    "hm",
    "</think>",
    "Yes.",
    "<tool_call>",
    '{"name":"look","arguments":{"days":"3"}}',
    "</tool_call>",
)
"""The tokens that a `write_gguf_model` model generates when the request has tools."""
_TRIGGER_TOKEN, _CONTROL_TOKEN_TYPE = "<look>", 3
_GGUF_TEXT_TOKENS = ["\u0120", "\u010a", *map(chr, range(0x21, 0x7F)), "ab"]
GGUF_VOCAB = [*_GGUF_TEXT_TOKENS, _TRIGGER_TOKEN, *TOOL_RESPONSE_TOKENS, "<end>"]


def write_gguf_model(path: Path, *, layers: int = 2, context: int = CONTEXT, template: str = "") -> Path:
    """Write a random Llama GGUF model that generates ASCII and loads in both engines."""
    import mlx.core as mx

    hidden, heads, kv_heads, intermediate = 32, 4, 2, 64
    text_tokens, vocab = _GGUF_TEXT_TOKENS, GGUF_VOCAB
    mx.random.seed(7)

    def random_matrix(rows: int, columns: int = hidden) -> Any:
        return mx.random.normal((rows, columns)) * 0.5

    shapes = {
        "attn_q": (hidden,), "attn_k": (hidden * kv_heads // heads,), "attn_v": (hidden * kv_heads // heads,),
        "attn_output": (hidden,), "ffn_gate": (intermediate,), "ffn_up": (intermediate,),
        "ffn_down": (hidden, intermediate),
    }  # fmt: skip
    # The last hidden dimensions encode the tool response: each token sets one dimension, which selects the next token.
    # Text tokens set the final dimension, which suppresses the tool response tokens.
    chain_length = len(TOOL_RESPONSE_TOKENS) + 1
    free_dims = mx.arange(hidden) < hidden - chain_length - 1
    embedding, output = random_matrix(len(vocab)) * free_dims, random_matrix(len(vocab)) * free_dims
    embedding[: len(text_tokens), -1] = 1
    output[len(text_tokens) : -1, -1] = -1000
    for index in range(chain_length):
        embedding[len(text_tokens) + index] = 100 * (mx.arange(hidden) == hidden - 1 - chain_length + index)
        output[len(text_tokens) + index + 1, hidden - 1 - chain_length + index] = 100
    tensors = {"token_embd.weight": embedding, "output.weight": output, "output_norm.weight": mx.ones(hidden)}
    for index in range(layers):
        tensors |= {f"blk.{index}.{name}.weight": random_matrix(*shape) for name, shape in shapes.items()}
        for name in ("attn_output", "ffn_down"):
            tensors[f"blk.{index}.{name}.weight"] *= free_dims[:, None]
        tensors |= {f"blk.{index}.{name}.weight": mx.ones(hidden) for name in ("attn_norm", "ffn_norm")}
    integer_metadata = {
        "llama.block_count": layers, "llama.context_length": context, "llama.embedding_length": hidden,
        "llama.feed_forward_length": intermediate, "llama.attention.head_count": heads, "llama.vocab_size": len(vocab),
        "llama.attention.head_count_kv": kv_heads, "llama.rope.dimension_count": hidden // heads,
        "tokenizer.ggml.eos_token_id": len(vocab) - 1, "tokenizer.ggml.bos_token_id": len(vocab) - 1,
    }  # fmt: skip
    token_types = [_CONTROL_TOKEN_TYPE if token.startswith("<") and len(token) > 1 else 1 for token in vocab]
    metadata = {
        "tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": "gpt-2",
        "tokenizer.ggml.tokens": vocab, "tokenizer.ggml.merges": ["a b"],
        "tokenizer.chat_template":
            template or f"{_INPUT_CHECKS}{_TOOL_TEMPLATE}{{% if tools %}}{_TRIGGER_TOKEN}{{% endif %}}",
        "tokenizer.ggml.token_type": token_types, "tokenizer.ggml.add_bos_token": False,
        "llama.attention.layer_norm_rms_epsilon": 1e-5, **integer_metadata,
    }  # fmt: skip
    return write_gguf(path, "llama", metadata, tensors)
