"""Conversion of SmolLM and Granite checkpoints to F16 GGUF, the input of llama-quantize, and of BERT ones."""

import json
import re

import gguf
import mlx.core as mx
import numpy as np

from tests.support.gguf_files import create_gguf, write_gguf

_PRE_TOKENIZERS = {"llama": "smollm", "smollm3": "smaug-bpe", "granite": "refact", "granitemoe": "refact"}


def write_f16_gguf(checkpoint, target):
    config, tokenizer, tokenizer_config = (
        json.loads((checkpoint / name).read_bytes())
        for name in ("config.json", "tokenizer.json", "tokenizer_config.json")
    )
    with create_gguf(target, config["model_type"]) as writer:
        _add_hyperparameters(writer, config)
        _add_tokenizer(writer, config, tokenizer)
        template = tokenizer_config.get("chat_template") or (checkpoint / "chat_template.jinja").read_text()
        writer.add_chat_template(template)
        files = checkpoint.glob("model*.safetensors")
        _add_tensors(writer, config, {name: value for file in files for name, value in mx.load(str(file)).items()})


def _add_hyperparameters(writer, config):
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_rope_dimension_count(config["hidden_size"] // config["num_attention_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_vocab_size(config["vocab_size"])
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_F16)
    if config["model_type"] == "granitemoe":
        writer.add_expert_count(config["num_local_experts"])
        writer.add_expert_used_count(config["num_experts_per_tok"])
    if config["model_type"] in ("granite", "granitemoe"):
        writer.add_attention_scale(config["attention_multiplier"])
        writer.add_embedding_scale(config["embedding_multiplier"])
        writer.add_residual_scale(config["residual_multiplier"])
        writer.add_logit_scale(config["logits_scaling"])


def _add_tokenizer(writer, config, tokenizer):
    vocab = tokenizer["model"]["vocab"] | {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    tokens = sorted(vocab, key=vocab.get)
    special = {token["content"] for token in tokenizer["added_tokens"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(_PRE_TOKENIZERS[config["model_type"]])
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if t in special else gguf.TokenType.NORMAL for t in tokens])
    writer.add_token_merges([m if isinstance(m, str) else " ".join(m) for m in tokenizer["model"]["merges"]])
    if config["bos_token_id"] is not None:
        writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(False)


def _add_tensors(writer, config, weights):
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    rope_heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    for name in sorted(weights):
        tensor = weights.pop(name)
        tensor = np.array(tensor.astype(mx.float32 if tensor.ndim == 1 or ".router." in name else mx.float16))
        if name.endswith(".input_linear.weight"):  # Granite fuses the experts' gate and up projections.
            for part, half in zip(("gate", "up"), np.split(tensor, 2, axis=1), strict=True):
                writer.add_tensor(f"blk.{name.split('.')[2]}.ffn_{part}_exps.weight", np.ascontiguousarray(half))
            continue
        if n_heads := rope_heads.get(name.split(".")[-2]):
            # GGUF interleaves the two RoPE halves of each head.
            tensor = tensor.reshape(n_heads, 2, -1, *tensor.shape[1:]).swapaxes(1, 2).reshape(tensor.shape)
        writer.add_tensor(names.get_name(name, try_suffixes=(".weight", ".bias")), tensor)


_BERT_MODULES = {
    "embeddings.word_embeddings": "token_embd", "embeddings.position_embeddings": "position_embd",
    "embeddings.token_type_embeddings": "token_types", "embeddings.LayerNorm": "token_embd_norm",
    "attention.self.query": "attn_q", "attention.self.key": "attn_k", "attention.self.value": "attn_v",
    "attention.output.dense": "attn_output", "attention.output.LayerNorm": "attn_output_norm",
    "intermediate.dense": "ffn_up", "output.dense": "ffn_down", "output.LayerNorm": "layer_output_norm",
    "pooler.dense": "cls", "classifier": "cls.output",
}  # fmt: skip


def write_bert_gguf(checkpoint, target, *, n_query_tokens=None):
    """Convert a BERT embedding model, or a cross-encoder for queries of `n_query_tokens` with their special tokens.

    llama.cpp has no token types, so a cross-encoder's are added to the position embeddings.
    """
    config = json.loads((checkpoint / "config.json").read_bytes())
    tensors = {}
    for name, value in mx.load(str(checkpoint / "model.safetensors")).items():
        match = re.fullmatch(r"(?:bert\.)?(?:encoder\.layer\.(\d+)\.)?(.+)\.(weight|bias)", name)
        if match and (n_query_tokens or match[2] != "pooler.dense"):
            prefix = f"blk.{match[1]}." if match[1] else ""
            tensors[f"{prefix}{_BERT_MODULES[match[2]]}.{match[3]}"] = np.array(value)
    if n_query_tokens:
        query_type, document_type = tensors["token_types.weight"]
        tensors["position_embd.weight"][n_query_tokens:] += document_type - query_type
        tensors["token_types.weight"] = query_type[None]
    words = (checkpoint / "vocab.txt").read_text().removesuffix("\n").split("\n")
    special = {"[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"}
    sizes = {
        "block_count": config["num_hidden_layers"], "context_length": config["max_position_embeddings"],
        "embedding_length": config["hidden_size"], "feed_forward_length": config["intermediate_size"],
        "attention.head_count": config["num_attention_heads"], "attention.causal": False,
        "attention.layer_norm_epsilon": config["layer_norm_eps"], "pooling_type": None if n_query_tokens else 1,
    }  # fmt: skip
    tokenizer = {
        "model": "bert", "token_type_count": len(tensors["token_types.weight"]),
        "tokens": [word if word in special else word[2:] if word.startswith("##") else f"▁{word}" for word in words],
        "token_type": [3 if word in special else 1 for word in words], "add_eos_token": True, "add_sep_token": False,
        "bos_token_id": words.index("[CLS]"), "eos_token_id": words.index("[SEP]"),
    }  # fmt: skip
    metadata = {f"bert.{key}": value for key, value in sizes.items()}
    return write_gguf(target, "bert", metadata | {f"tokenizer.ggml.{k}": v for k, v in tokenizer.items()}, tensors)
