"""Random GGUF files with a token per byte, in shapes that llama.cpp's GPU kernels and quantized caches accept."""

import math

import numpy as np

from exo_cli.engine.inference.text.structured_output import UNICODE_TO_BYTE
from tests.support.gguf_files import write_gguf
from tests.support.real_width_ggufs import RECIPES, reduce_recipe

BYTE_TOKENS = [chr(code) for code, _ in sorted(UNICODE_TO_BYTE.items(), key=lambda item: item[1])]
VOCAB = [*BYTE_TOKENS, "ab", "<|end|>"]
TEMPLATE = "{% for m in messages %}[{{ m.role }}]{{ m.content }}<|end|>{% endfor %}[assistant]"
IMAGE_TOKENS = 4
_HEAD_DIM, _VOCAB_SIZE = 64, len(VOCAB)
_TOKENIZER = {
    "tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": "gpt-2", "tokenizer.chat_template": TEMPLATE,
    "tokenizer.ggml.tokens": VOCAB, "tokenizer.ggml.merges": ["a b"],
    "tokenizer.ggml.token_type": [1] * (len(VOCAB) - 1) + [3], "tokenizer.ggml.add_bos_token": True,
    "tokenizer.ggml.bos_token_id": len(VOCAB) - 1, "tokenizer.ggml.eos_token_id": len(VOCAB) - 1,
}  # fmt: skip


def _random_tensors(shapes, dtype=np.float32):
    """Return norm weights of 1, and matrices that keep activations near unit size."""
    rng = np.random.default_rng(0)
    return {
        name: (rng.standard_normal(shape, np.float32) * shape[-1] ** -0.5).astype(dtype)
        if len(shape) > 1
        else np.ones(shape, np.float32)
        for name, shape in shapes.items()
    }


def write_model(
    path,
    *,
    layers=2,
    hidden=64,
    intermediate=64,
    experts=0,
    context=512,
    dtype=np.float32,
    is_ascii=False,
    long_rope_after=None,
    architecture="llama",
    keys=None,
):
    """Write a Llama model, or a mixture of `experts`. With `is_ascii`, other tokens are improbable."""
    stack = (experts,) if experts else ()
    suffix = "_exps" if experts else ""
    layer = {
        "attn_norm": (hidden,), "ffn_norm": (hidden,),
        **dict.fromkeys(("attn_q", "attn_k", "attn_v", "attn_output"), (hidden, hidden)),
        f"ffn_gate{suffix}": (*stack, intermediate, hidden), f"ffn_up{suffix}": (*stack, intermediate, hidden),
        f"ffn_down{suffix}": (*stack, hidden, intermediate),
        **({"ffn_gate_inp": (experts, hidden)} if experts else {}),
    }  # fmt: skip
    shapes = {"token_embd": (len(VOCAB), hidden), "output": (len(VOCAB), hidden), "output_norm": (hidden,)}
    shapes |= {f"blk.{index}.{name}": shape for index in range(layers) for name, shape in layer.items()}
    tensors = _random_tensors({f"{name}.weight": shape for name, shape in shapes.items()}, dtype)
    tensors["token_embd.weight"] *= hidden**0.5
    tensors["output.weight"] *= 4  # Clear favorites keep greedy comparisons stable.
    if is_ascii:
        tensors["output.weight"][128:] = 0
    sizes = {
        "block_count": layers, "context_length": context, "embedding_length": hidden,
        "feed_forward_length": intermediate, "attention.head_count": hidden // _HEAD_DIM,
        "attention.head_count_kv": hidden // _HEAD_DIM, "attention.layer_norm_rms_epsilon": 1e-5,
        "expert_count": experts or None, "expert_used_count": 2 if experts else None,
    }  # fmt: skip
    if long_rope_after:
        sizes |= {"rope.scaling.type": "longrope", "rope.scaling.original_context_length": long_rope_after}
        tensors["rope_factors_short.weight"] = np.ones(_HEAD_DIM // 2, np.float32)
        tensors["rope_factors_long.weight"] = np.full(_HEAD_DIM // 2, 8, np.float32)
    metadata = {f"{architecture}.{name}": value for name, value in (sizes | (keys or {})).items()}
    return write_gguf(path, architecture, metadata | _TOKENIZER, tensors)


def write_real_width_model(path, name, *, n_layers, n_experts):
    """Write the first layers of a model in `RECIPES`, in float16, with an ASCII tokenizer."""
    recipe = reduce_recipe(RECIPES[name], len(VOCAB), n_experts)
    return write_recipe_model(path, recipe._replace(n_layers=n_layers))


def write_recipe_model(path, recipe, context=4096, tokenizer=None, successors=None):
    """Write a recipe in float16. `tokenizer` replaces metadata of the byte tokenizer.

    The model writes ASCII, except that after a token in `successors` it writes the token given there.
    """
    tokenizer = _TOKENIZER | (tokenizer or {})
    n_layers, tokens = recipe.n_layers, tokenizer["tokenizer.ggml.tokens"]
    tensors = _random_tensors(recipe._replace(vocab_size=len(tokens), is_tied=False).list_shapes(), np.float16)
    tensors["token_embd.weight"] *= recipe.width**0.5
    tensors["output.weight"] *= 4
    tensors["output.weight"][128:] = 0
    for token, successor in (successors or {}).items():
        embedding = tensors["token_embd.weight"][tokens.index(token)]
        tensors["output.weight"][tokens.index(successor)] = embedding * 64 / recipe.width
        embedding *= 64  # It outweighs what the layers add.
    for key, tensor in tensors.items():
        if key.endswith(("ssm_a", "gate_inp_shexp.weight")):  # A decay must be negative, and a gate small.
            tensor *= -0.05
        elif key.endswith(("conv1d.weight", "gate_inp.weight")):
            tensors[key] = tensor.astype(np.float32)
    keys = {"block_count": n_layers, "embedding_length": recipe.width, "context_length": context} | recipe.keys
    keys |= {"attention.layer_norm_rms_epsilon": 1e-6, "rope.freq_base": 1e6}
    metadata = {f"{recipe.architecture}.{key}": value for key, value in keys.items()}
    return write_gguf(path, recipe.architecture, metadata | tokenizer, tensors)


def write_projector(path, *, hidden=64):
    """Write a one-layer vision encoder that turns any image into `IMAGE_TOKENS` tokens with bidirectional attention."""
    width, patch, side = 64, 4, 8
    shapes = {
        "v.patch_embd.weight": (width, 3, patch, patch), "v.position_embd.weight": (side * side, width),
        **{f"v.blk.0.{name}.weight": (width, width) for name in ("attn_q", "attn_k", "attn_v", "attn_out")},
        "v.blk.0.ffn_up.weight": (2 * width, width), "v.blk.0.ffn_down.weight": (width, 2 * width),
        "v.blk.0.ln1.weight": (width,), "v.blk.0.ln2.weight": (width,),
        "mm.soft_emb_norm.weight": (width,), "mm.input_projection.weight": (width, hidden),
    }  # fmt: skip
    sizes = {
        "projection_dim": hidden, "image_size": side * patch, "patch_size": patch, "embedding_length": width,
        "feed_forward_length": 2 * width, "block_count": 1, "attention.head_count": 1,
        "attention.layer_norm_epsilon": 1e-6, "image_mean": [0.5] * 3, "image_std": [0.5] * 3,
    }  # fmt: skip
    metadata = {"general.type": "mmproj", "clip.has_vision_encoder": True, "clip.projector_type": "gemma3"}
    metadata |= {f"clip.vision.{name}": size for name, size in sizes.items()}
    return write_gguf(path, "clip", metadata, _random_tensors(shapes))


def write_hybrid_model(path, *, parts=("model", "mtp"), hidden=64, context=512, has_good_head=False):
    """Write a Qwen3.5 model of a recurrent and an attention layer, its MTP layer, or both.

    With `has_good_head`, both predict mostly from the last token's embedding, so many drafts are accepted.
    """
    shared = {"attn_norm": (hidden,), "post_attention_norm": (hidden,), **_mlp_shapes(hidden)}
    attention = shared | _attention_shapes(hidden, hidden) | {"attn_q": (2 * hidden, hidden)}
    attention |= dict.fromkeys(("attn_q_norm", "attn_k_norm"), (_HEAD_DIM,))
    recurrent = shared | {
        "attn_qkv": (3 * _HEAD_DIM, hidden), "attn_gate": (_HEAD_DIM, hidden), "ssm_alpha": (1, hidden),
        "ssm_beta": (1, hidden), "ssm_out": (hidden, _HEAD_DIM), "ssm_conv1d": (3 * _HEAD_DIM, 4),
        "ssm_norm": (_HEAD_DIM,),
    }  # fmt: skip
    mtp = attention | {"nextn.eh_proj": (hidden, 2 * hidden), "nextn.enorm": (hidden,), "nextn.hnorm": (hidden,)}
    layers = ({0: recurrent, 1: attention} if "model" in parts else {}) | ({2: mtp} if "mtp" in parts else {})
    shapes = {"token_embd": (len(VOCAB), hidden), "output": (len(VOCAB), hidden), "output_norm": (hidden,)}
    shapes |= {f"blk.{index}.{name}": shape for index, layer in layers.items() for name, shape in layer.items()}
    extra = {"blk.0.ssm_a": np.full(1, -0.05, np.float32), "blk.0.ssm_dt.bias": np.ones(1, np.float32)}
    if has_good_head:
        extra["token_embd.weight"] = 4 * np.random.default_rng(1).standard_normal(shapes["token_embd"], np.float32)
        extra["blk.2.nextn.eh_proj.weight"] = 4 * np.eye(hidden, 2 * hidden, dtype=np.float32)
    keys = {
        "block_count": 2 + ("mtp" in parts), "nextn_predict_layers": 1 if "mtp" in parts else None,
        "full_attention_interval": 2, "rope.dimension_count": 32, "rope.dimension_sections": [6, 5, 5, 0],
        "ssm.conv_kernel": 4, "ssm.inner_size": _HEAD_DIM, "ssm.state_size": _HEAD_DIM, "ssm.group_count": 1,
        "ssm.time_step_rank": 1, "context_length": context,
    }  # fmt: skip
    return _write_file(path, "qwen35", hidden, keys, shapes, extra if "model" in parts else {})


def write_draft_head(path, kind, *, hidden=64, target_layers=(0, 1, 1)):
    """Write an EAGLE-3 or DFlash head of one layer, which borrows the embeddings and output head of its model."""
    layer = {"attn_norm": (hidden,), "ffn_norm": (hidden,), **_mlp_shapes(hidden)}
    shapes = {"fc": (hidden, len(target_layers) * hidden), "output_norm": (hidden,)}
    keys = {"block_count": 1, "context_length": 512, "target_layers": list(target_layers)}
    if kind == "eagle3":
        layer |= _attention_shapes(hidden, 2 * hidden) | {"attn_norm_2": (hidden,)}
        keys["target_hidden_size"] = hidden
    else:
        layer |= _attention_shapes(hidden, hidden) | dict.fromkeys(("attn_q_norm", "attn_k_norm"), (_HEAD_DIM,))
        shapes["enc.output_norm"] = (hidden,)
        keys["block_size"] = 8
    shapes |= {f"blk.0.{name}": shape for name, shape in layer.items()}
    return _write_file(path, kind, hidden, keys, shapes, {})


def _mlp_shapes(hidden):
    return dict.fromkeys(("ffn_gate", "ffn_up", "ffn_down"), (hidden, hidden))


def _attention_shapes(hidden, n_inputs):
    return dict.fromkeys(("attn_q", "attn_k", "attn_v"), (hidden, n_inputs)) | {"attn_output": (hidden, hidden)}


def _write_file(path, architecture, hidden, keys, shapes, extra_tensors, extra_metadata=None):
    tensors = _random_tensors({f"{name}.weight": shape for name, shape in shapes.items()}) | extra_tensors
    if architecture in {"qwen35", "eagle3", "dflash"}:  # Drafts must pass llama.cpp's confidence threshold.
        tensors["output_norm.weight"] *= 16
    if "output.weight" in tensors:
        tensors["output.weight"][128:] = 0
    keys = keys | {
        "embedding_length": hidden, "feed_forward_length": hidden, "attention.head_count": hidden // _HEAD_DIM,
        "attention.head_count_kv": hidden // _HEAD_DIM, "attention.key_length": _HEAD_DIM,
        "attention.value_length": _HEAD_DIM, "attention.layer_norm_rms_epsilon": 1e-5,
    }  # fmt: skip
    metadata = {f"{architecture}.{key}": value for key, value in keys.items()} | _TOKENIZER | (extra_metadata or {})
    return write_gguf(path, architecture, metadata | {"tokenizer.ggml.mask_token_id": len(VOCAB) - 2}, tensors)


def write_pooled_model(path, kind, *, hidden=64, context=128, vocab_size=_VOCAB_SIZE, metadata=None):
    """Write a one-layer `bert` or `qwen3` embedding model, or with the suffix `-reranker` a reranker."""
    architecture, _, is_reranker = kind.partition("-")
    layer = _attention_shapes(hidden, hidden) | _mlp_shapes(hidden)
    shapes = {"token_embd": (vocab_size, hidden)}
    keys = {"block_count": 1, "context_length": context}
    tokens = [*VOCAB, *(f"<{index}>" for index in range(len(VOCAB), vocab_size))]
    extra = {"tokenizer.ggml.tokens": tokens, "tokenizer.ggml.add_eos_token": True}
    extra["tokenizer.ggml.token_type"] = _TOKENIZER["tokenizer.ggml.token_type"] + [1] * (vocab_size - len(VOCAB))
    if architecture == "bert":
        del layer["ffn_gate"]
        layer |= {"attn_output_norm": (hidden,), "layer_output_norm": (hidden,)}
        shapes |= {"position_embd": (context, hidden), "token_embd_norm": (hidden,)}
        shapes |= {"cls": (hidden, hidden), "cls.output": (1, hidden)} if is_reranker else {}
        keys |= {"attention.causal": False, "attention.layer_norm_epsilon": 1e-5}
        keys["pooling_type"] = None if is_reranker else 1
        extra["tokenizer.ggml.token_type_count"] = 1
    else:
        layer |= {"attn_norm": (hidden,), "ffn_norm": (hidden,), "attn_q_norm": (64,), "attn_k_norm": (64,)}
        shapes |= {"output_norm": (hidden,)} | ({"cls.output": (2, hidden)} if is_reranker else {})
        keys["pooling_type"] = 4 if is_reranker else 3
        if is_reranker:
            keys["classifier.output_labels"] = ["yes", "no"]
            extra["tokenizer.chat_template.rerank"] = "Query: {query}\nDocument: {document}<|end|>"
    shapes |= {f"blk.0.{name}": shape for name, shape in layer.items()}
    norms = [name for name in shapes if name.endswith("_norm") and architecture == "bert"]
    biases = {f"{name}.bias": np.zeros(hidden, np.float32) for name in norms}
    return _write_file(path, architecture, hidden, keys, shapes, biases, extra | (metadata or {}))


def _shape_recurrent_layer(index):
    """Return a layer of Qwen3.5, which alternates here between a gated delta network and attention."""
    shapes = {"attn_norm": (64,), "post_attention_norm": (64,)} | dict.fromkeys(_MLP, (64, 64))
    if index % 2:
        shapes |= _ATTENTION | {"attn_q": (128, 64)}
        return {f"{name}.weight": shape for name, shape in shapes.items()}
    shapes |= {"attn_qkv": (192, 64), "attn_gate": (64, 64), "ssm_out": (64, 64), "ssm_conv1d": (192, 4)}
    shapes |= {"ssm_alpha": (2, 64), "ssm_beta": (2, 64), "ssm_norm": (32,)}
    return {f"{name}.weight": shape for name, shape in shapes.items()} | {"ssm_a": (2,), "ssm_dt.bias": (2,)}


def _shape_sliding_layer(_index):
    norms = dict.fromkeys(("attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm"), (64,))
    return {f"{name}.weight": shape for name, shape in (norms | _ATTENTION | dict.fromkeys(_MLP, (64, 64))).items()}


def _shape_full_layer(_index):
    norms = dict.fromkeys(("attn_norm", "ffn_norm"), (64,))
    return {f"{name}.weight": shape for name, shape in (norms | _ATTENTION | dict.fromkeys(_MLP, (64, 64))).items()}


_MLP = ("ffn_gate", "ffn_up", "ffn_down")
_ATTENTION = dict.fromkeys(("attn_q", "attn_k", "attn_v", "attn_output"), (64, 64))
_ATTENTION |= dict.fromkeys(("attn_q_norm", "attn_k_norm"), (64,))
_RECURRENT_KEYS = {
    "full_attention_interval": 2, "rope.dimension_count": 16, "rope.dimension_sections": [3, 3, 2, 0],
    "ssm.conv_kernel": 4, "ssm.inner_size": 64, "ssm.state_size": 32, "ssm.group_count": 2, "ssm.time_step_rank": 2,
}  # fmt: skip
CACHE_KINDS = {
    "full": ("qwen3", 1, _shape_full_layer, {}),
    "recurrent": ("qwen35", 2, _shape_recurrent_layer, _RECURRENT_KEYS),
    "sliding": ("gemma3", 6, _shape_sliding_layer, {"attention.sliding_window": 64}),
}
"""An architecture for each kind of cache, with its layer count, layer shapes and settings."""


def write_cache_model(path, kind, *, context, tokenizer):
    """Write a model of one of `CACHE_KINDS`. `tokenizer` replaces metadata of the byte tokenizer."""
    architecture, n_layers, shape_layer, keys = CACHE_KINDS[kind]
    tokenizer = _TOKENIZER | tokenizer
    shapes = dict.fromkeys(("token_embd.weight", "output.weight"), (len(tokenizer["tokenizer.ggml.tokens"]), 64))
    shapes["output_norm.weight"] = (64,)
    shapes |= {f"blk.{index}.{key}": shape for index in range(n_layers) for key, shape in shape_layer(index).items()}
    tensors = _random_tensors(shapes)
    tensors["token_embd.weight"] *= 8
    for name in tensors:
        if name.endswith("ssm_a"):  # A slow decay makes the state depend on the whole conversation.
            tensors[name] *= -0.001
    keys = keys | {
        "block_count": n_layers, "context_length": context, "embedding_length": 64, "feed_forward_length": 64,
        "attention.head_count": 1, "attention.head_count_kv": 1, "attention.key_length": 64,
        "attention.value_length": 64, "attention.layer_norm_rms_epsilon": 1e-6, "rope.freq_base": 1e6,
    }  # fmt: skip
    metadata = {f"{architecture}.{key}": value for key, value in keys.items()}
    return write_gguf(path, architecture, metadata | tokenizer, tensors)


def write_table_model(path, random_rows):
    """Write a Gemma 4 with a lookup table of 4.4 GB. Apart from ASCII and `random_rows`, the table is a hole."""
    n_tokens, width = 65536, 8448
    shapes = dict.fromkeys(("token_embd.weight", "output.weight"), (n_tokens, 64))
    shapes |= {"output_norm.weight": (64,), "rope_freqs.weight": (32,), "per_layer_proj_norm.weight": (width,)}
    shapes["per_layer_model_proj.weight"] = (2 * width, 64)
    layer = _shape_sliding_layer(0) | {"inp_gate.weight": (width, 64), "proj.weight": (64, width)}
    layer["post_norm.weight"] = (64,)
    tensors = _random_tensors(shapes | {f"blk.{i}.{name}": shape for i in range(2) for name, shape in layer.items()})
    tensors["output.weight"] *= 4
    tensors["output.weight"][128:] = 0
    keys = {
        "block_count": 2, "context_length": 512, "embedding_length": 64, "feed_forward_length": 64,
        "embedding_length_per_layer_input": width, "attention.head_count": 1, "attention.key_length_swa": 64,
        "attention.value_length_swa": 64, "attention.sliding_window": 64, "attention.layer_norm_rms_epsilon": 1e-6,
        "attention.sliding_window_pattern": [True, False],
    }  # fmt: skip
    writer = _create_writer(path, "gemma4", keys, n_tokens)
    table = np.broadcast_to(np.float32(0), (n_tokens, 2 * width))
    for name, tensor in (tensors | {"per_layer_token_embd.weight": table}).items():
        writer.add_tensor_info(name, tensor.shape, tensor.dtype, tensor.nbytes)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for tensor in tensors.values():
        writer.write_tensor_data(tensor)
    writer.close()
    start = path.stat().st_size
    with path.open("r+b") as file:
        file.truncate(start + table.nbytes)
        for row in (*range(128), *random_rows):
            file.seek(start + row * table[0].nbytes)
            file.write(np.random.default_rng(row).standard_normal(2 * width, np.float32) * width**-0.5)
    return path


def write_full_size_model(path, name):
    """Write all of a model in `RECIPES` as random Q4_K blocks, one tensor at a time. It writes only ASCII."""
    import gguf

    recipe = RECIPES[name]
    shapes = dict.fromkeys(("token_embd.weight", "output.weight"), (recipe.vocab_size, recipe.width))
    shapes["output_norm.weight"] = (recipe.width,)
    shapes |= {f"blk.{i}.{key}": shape for i in range(recipe.n_layers) for key, shape in recipe.layer(i).items()}
    floats = _random_tensors({key: shape for key, shape in shapes.items() if len(shape) == 1 or "gate_inp" in key})
    keys = {"block_count": recipe.n_layers, "embedding_length": recipe.width, "context_length": 131072} | recipe.keys
    keys |= {"attention.layer_norm_rms_epsilon": 1e-6, "rope.freq_base": 1e6}
    writer = _create_writer(path, recipe.architecture, keys, recipe.vocab_size)
    for key, shape in shapes.items():
        kind = gguf.GGMLQuantizationType["F32" if key in floats else "Q4_K"]
        n_bytes = math.prod(gguf.quant_shape_to_byte_shape(shape, kind))
        writer.add_tensor_info(key, shape, np.dtype(np.float32), n_bytes, kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    bits = np.random.SFC64(0)
    for key, shape in shapes.items():
        if key in floats:
            writer.write_tensor_data(floats[key])
            continue
        # Large embeddings keep the routing varied, and a large head gives a peaked distribution, as real models have.
        step = {"token_embd.weight": 0.5, "output.weight": 0.04}.get(key, 0.002)
        blocks = bits.random_raw(math.prod(shape) // 256 * 18).view(np.uint8).reshape(shape[0], -1, 144)
        scales = np.float16([step, 7.5 * step]).tobytes() + bytes([1] * 8 + [0x11] * 4)
        blocks[..., :16] = np.frombuffer(scales, np.uint8)
        if key == "output.weight":
            blocks[128:] = 0
        writer.write_tensor_data(blocks)
    writer.close()
    return path


def _create_writer(path, architecture, keys, n_tokens):
    """Return a `GGUFWriter` without tensors, whose byte tokenizer is padded to `n_tokens`."""
    import gguf

    metadata = {f"{architecture}.{key}": value for key, value in keys.items()} | _TOKENIZER
    metadata["tokenizer.ggml.tokens"] = [*VOCAB, *(f"t{index}" for index in range(len(VOCAB), n_tokens))]
    metadata["tokenizer.ggml.token_type"] = _TOKENIZER["tokenizer.ggml.token_type"] + [1] * (n_tokens - len(VOCAB))
    writer = gguf.GGUFWriter(path, architecture)
    for key, value in metadata.items():
        kind = gguf.GGUFValueType.UINT32 if type(value) is int else gguf.GGUFValueType.get_type(value)
        writer.add_key_value(key, value, kind)
    return writer
