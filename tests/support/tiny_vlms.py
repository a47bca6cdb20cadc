"""Tiny random vision-language models, built by mlx-vlm's own classes, and mlx-vlm's output for them."""

import base64
import copy
import io
import json

import numpy as np
from PIL import Image

from tests.engine.inference import tiny_models
from tests.support.tiny_architectures import ALL_CONFIGS, can_quantize

VOCAB_SIZE = 288
_TOWER = {"num_hidden_layers": 2, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2, "patch_size": 4}
_SIGLIP = {**_TOWER, "model_type": "siglip_vision_model", "image_size": 24}
_NORMALIZATION = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}
_IDEFICS3 = {
    "config": {"text_config": ALL_CONFIGS["llama"] | {"head_dim": 16}, "vision_config": _SIGLIP, "scale_factor": 2},
    "tokens": {"image_token": "<image>", "fake_image_token": "<fake_token_around_image>"}
    | {"global_image_token": "<global-img>", "end_of_utterance_token": "<end_of_utterance>"},
    "placeholder": "<image>",
    "preprocessor": {
        "image_processor_type": "Idefics3ImageProcessor",
        "size": {"longest_edge": 48},
        "max_image_size": {"longest_edge": 24},
    },
    "processor": {"image_seq_len": 9},
}


def _qwen(text_config, rope_key, sections, **vision):
    rope = {"type": "default", "mrope_section": sections, "rope_theta": 100.0, "partial_rotary_factor": 0.5}
    tower = {"depth": 4, "hidden_size": 32, "intermediate_size": 64, "out_hidden_size": 64, "num_heads": 2}
    tower |= {"patch_size": 4, "num_position_embeddings": 16, "window_size": 16, "fullatt_block_indexes": [1]}
    return {
        "config": {
            "text_config": {**text_config, "rope_theta": 100.0, rope_key: rope},
            "vision_config": tower | vision,
            "vision_start_token_id": 257,
            "vision_end_token_id": 258,
            "video_token_id": 259,
        },
        "tokens": {"image_token": "<|image_pad|>", "vision_start_token": "<|vision_start|>"}
        | {"vision_end_token": "<|vision_end|>", "video_token": "<|video_pad|>"},
        "placeholder": "<|vision_start|><|image_pad|><|vision_end|>",
        "preprocessor": {"patch_size": 4, "merge_size": 2, "min_pixels": 64, "max_pixels": 1 << 24},
    }


def _gemma4(text_config):
    rope = {
        "full_attention": {"partial_rotary_factor": 0.25, "rope_theta": 1e6, "rope_type": "proportional"},
        "sliding_attention": {"rope_theta": 1e4, "rope_type": "default"},
    }
    tower = {**_TOWER, "num_key_value_heads": 2, "head_dim": 16, "pooling_kernel_size": 2, "default_output_length": 70}
    return {
        "config": {
            "model_type": "gemma4",
            "text_config": text_config | {"sliding_window": 80, "rope_parameters": rope},
            "vision_config": tower,
        },
        "tokens": {"image_token": "<|image|>", "boi_token": "<|image>", "eoi_token": "<image|>"},
        "placeholder": "<|image|>",
        "processor": {"image_processor": {"patch_size": 4, "pooling_kernel_size": 2, "max_soft_tokens": 70}},
    }


VLMS = {
    "gemma3": {
        "config": {
            "text_config": tiny_models.CONFIGS["gemma3_text"] | {"mm_tokens_per_image": 9, "rope_theta": 1e6},
            "vision_config": _SIGLIP,
        },
        "tokens": {"image_token": "<image_soft_token>", "boi_token": "<start_of_image>", "eoi_token": "<end_of_image>"},
        "placeholder": "<start_of_image>",
        "preprocessor": {"image_processor_type": "Gemma3ImageProcessor", "size": {"height": 24, "width": 24}},
        "processor": {"image_seq_length": 9},
    },
    "gemma4": _gemma4(ALL_CONFIGS["gemma4"]["text_config"] | {"use_bidirectional_attention": "vision"}),
    "gemma4_shared_kv": _gemma4(
        ALL_CONFIGS["gemma4_shared_kv"]["text_config"] | {"vocab_size_per_layer_input": VOCAB_SIZE}
    ),
    "idefics3": _IDEFICS3,
    "mistral3": {
        "config": {
            "text_config": ALL_CONFIGS["llama"] | {"model_type": "mistral"},
            "vision_config": {**_TOWER, "model_type": "pixtral", "head_dim": 16, "image_size": 128},
            "spatial_merge_size": 2,
        },
        "tokens": {"image_token": "[IMG]", "image_break_token": "[IMG_BREAK]", "image_end_token": "[IMG_END]"},
        "placeholder": "[IMG]",
        "preprocessor": {"size": {"longest_edge": 128}, "patch_size": 4},
    },
    "qwen2_5_vl": _qwen(ALL_CONFIGS["llama"] | {"model_type": "qwen2_5_vl", "head_dim": 16}, "rope_scaling", [2, 3, 3]),
    "qwen3_5": _qwen(ALL_CONFIGS["qwen3_5"]["text_config"], "rope_parameters", [3, 3, 2]),
    "qwen3_5_moe": _qwen(ALL_CONFIGS["qwen3_5_moe"]["text_config"], "rope_parameters", [3, 3, 2]),
    "qwen3_vl": _qwen(
        ALL_CONFIGS["qwen3_vl"]["text_config"], "rope_scaling", [8, 4, 4], deepstack_visual_indexes=[0, 1, 2, 3]
    ),
    "smolvlm": _IDEFICS3,
}
_TEMPLATE = (
    "{% for message in messages %}[{{ message.role }}]{% if message.content is string %}{{ message.content }}{% else %}"
    "{% for part in message.content %}{{ part.text if part.type == 'text' else 'PLACEHOLDER' }}{% endfor %}"
    "{% endif %}{% endfor %}[assistant]"
)


def write_vlm(folder, name, *, quantized=False):
    """Write a model of `VLMS` with its tokenizer and processor."""
    import mlx.core as mx
    import mlx.nn as nn
    from mlx.utils import tree_map
    from tokenizers import Tokenizer

    from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm

    spec, utils = copy.deepcopy(VLMS[name]), import_mlx_vlm("utils")
    config = {"model_type": name, "image_token_id": 256, "image_token_index": 256, **spec["config"]}
    config |= {"eos_token_id": 255, "pad_token_id": 255, "vocab_size": VOCAB_SIZE, "audio_config": None}
    config["text_config"]["vocab_size"] = VOCAB_SIZE
    if name == "qwen2_5_vl":
        config |= config.pop("text_config")
    module, fields = utils.get_model_and_args(config)[0], copy.deepcopy(config)
    mx.random.seed(1)
    model = module.Model(
        utils.update_module_configs(module.ModelConfig.from_dict(fields), module, fields, ["text", "vision"])
    )
    model.update(tree_map(lambda value: value + 0.1 * mx.random.normal(value.shape), model.parameters()))
    if name == "gemma3":
        model.language_model.pop("lm_head")  # Tied, as in the published models.
    if quantized:
        config["quantization"] = {"group_size": 32, "bits": 4}
        nn.quantize(model, 32, 4, class_predicate=lambda _, leaf: can_quantize(leaf, 32))
    folder.mkdir(parents=True)
    model.save_weights(str(folder / "model.safetensors"))
    tiny_models.write_tokenizer(folder)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens(list(spec["tokens"].values()))
    tokenizer.add_tokens([f"<{token}>" for token in range(tokenizer.get_vocab_size(), VOCAB_SIZE)])
    tokenizer.save(str(folder / "tokenizer.json"))
    documents = {
        "config": config,
        "preprocessor_config": _NORMALIZATION | spec.get("preprocessor", {}),
        "processor_config": spec.get("processor", {}),
        "tokenizer_config": json.loads((folder / "tokenizer_config.json").read_text())
        | {"extra_special_tokens": spec["tokens"], "pad_token": "<end>"}
        | {"chat_template": _TEMPLATE.replace("PLACEHOLDER", spec["placeholder"])},
    }
    for stem, document in documents.items():
        (folder / f"{stem}.json").write_text(json.dumps(document))
    return folder


def encode_image(image, image_format="PNG", **options):
    buffer = io.BytesIO()
    image.save(buffer, image_format, **options)
    return base64.b64encode(buffer.getvalue()).decode()


def random_image(seed, size=(88, 56), image_format="PNG"):
    """Return colored blocks as base64."""
    blocks = Image.fromarray(np.random.default_rng(seed).integers(0, 256, (6, 6, 3), np.uint8))
    return encode_image(blocks.resize(size), image_format)


def generate_reference(folder, prompt, images, n_tokens):
    """Return mlx-vlm's prompt length, and its greedy tokens with their logprobs."""
    from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm

    utils = import_mlx_vlm("utils")
    model, processor = utils.load(str(folder))
    inputs = utils.prepare_inputs(
        processor, images=[f"data:image/png;base64,{data}" for data in images], prompts=prompt
    )
    input_ids, pixel_values, mask = (inputs.pop(name) for name in ("input_ids", "pixel_values", "attention_mask"))
    steps = import_mlx_vlm("generate").generate_step(
        input_ids, model, pixel_values, mask, max_tokens=n_tokens, temperature=0, **inputs
    )
    return input_ids.size, [(token, logprobs[token].item()) for token, logprobs in steps]
