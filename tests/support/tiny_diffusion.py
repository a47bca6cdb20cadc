"""Tiny random-weight diffusion models in the layout of their published repositories."""

import json
from dataclasses import replace
from io import BytesIO

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm

WORDS = ("<pad>", "<unk>", "a", "red", "blue", "cat", "dog")
TEXT_ENCODER = {
    "vocab_size": 32, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 1,
    "num_key_value_heads": 1, "head_dim": 8,
}  # fmt: skip
VAE_CHANNELS = (32, 32, 32, 32)


def write_z_image(folder, dtype=mx.float32, n_heads=1):
    transformer = {
        "dim": 32 * n_heads,
        "n_heads": n_heads,
        "n_kv_heads": n_heads,
        "n_layers": 3,
        "n_refiner_layers": 1,
        "cap_feat_dim": 32,
    }
    _write_metadata(
        folder,
        {
            "model_index.json": {"_class_name": "ZImagePipeline"},
            "transformer/config.json": transformer | {"axes_dims": [8, 12, 12]},
        },
    )
    library = import_mlx_vlm("models.z_image.weights")
    config = library.ZImageConfig.from_model_path(folder)
    mx.random.seed(0)
    text_encoder = library.ZImageTextEncoder(config.text_encoder)
    _write_weights(
        folder, text_encoder, library.ZImageTransformer(config.transformer), library.ZImageVAE(config.vae), dtype
    )
    return folder


def write_flux2(folder, monkeypatch):
    """mlx-vlm hard-codes the dimensions of FLUX.2, so this model loads only in the patched process."""
    config, library, pipeline = (import_mlx_vlm(f"models.flux2.{name}") for name in ("config", "weights", "pipeline"))
    transformer = {"num_layers": 1, "num_single_layers": 1, "num_attention_heads": 1, "joint_attention_dim": 96}
    transformer |= {"attention_head_dim": 32, "axes_dims_rope": (8, 8, 8, 8)}
    variant = replace(config.get_variant(), transformer_overrides=transformer, text_encoder_overrides=TEXT_ENCODER)
    for table in (config.VARIANTS, config._ALIASES):
        monkeypatch.setitem(table, variant.name, variant)
    monkeypatch.setattr(library, "FULL_DECODER_CHANNELS", VAE_CHANNELS)
    monkeypatch.setattr(pipeline, "validate_dimensions", lambda **_: None)
    monkeypatch.setitem(pipeline.encode_prompt.__kwdefaults__, "hidden_state_layers", (0, 1, 2))
    index = {"_class_name": "Flux2KleinPipeline", "is_distilled": True}
    _write_metadata(folder, {"model_index.json": index, "transformer/config.json": transformer})
    mx.random.seed(0)
    vae = library.Flux2VAE(VAE_CHANNELS, include_encoder=True, encoder_block_out_channels=VAE_CHANNELS)
    _write_weights(
        folder, library.Qwen3TextEncoder(**TEXT_ENCODER), library.Flux2Transformer(**transformer), vae, mx.bfloat16
    )
    return folder


def _write_metadata(folder, documents):
    tokenizer = Tokenizer(models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    shared = {
        "scheduler/scheduler_config.json": {"shift": 3.0},
        "text_encoder/config.json": TEXT_ENCODER,
        "vae/config.json": {"block_out_channels": VAE_CHANNELS, "layers_per_block": 1},
        "tokenizer/tokenizer.json": json.loads(tokenizer.to_str()),
        "tokenizer/tokenizer_config.json": {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "pad_token": "<pad>",
            "chat_template": "user {{ messages[0].content }}",
        },
    }
    for name, document in (shared | documents).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps(document))


def _write_weights(folder, text_encoder, transformer, vae, dtype):
    files = ("text_encoder/model", "transformer/diffusion_pytorch_model", "vae/diffusion_pytorch_model")
    for file, module in zip(files, (text_encoder, transformer, vae), strict=True):
        weights = {
            name: (weight.transpose(0, 3, 1, 2) if weight.ndim == 4 else weight).astype(dtype)  # PyTorch's layout
            for name, weight in tree_flatten(module.parameters())
        }
        mx.save_safetensors(str(folder / f"{file}.safetensors"), weights)


def write_source_image(path, width=80, height=64):
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (height, width, 3), np.uint8)).save(path)
    return path


def pixels(png):
    return np.asarray(Image.open(BytesIO(png)))


def library_pixels(folder, prompt, source=None, **options):
    """Render through mlx-vlm's public entry points, with all of its defaults."""
    library = import_mlx_vlm("generate.image")
    model = library.load_image_model(str(folder), task="edit" if source else "generate")
    mx.disable_compile()
    if source:
        return np.array(
            model.edit(import_mlx_vlm("generate.edit_image").ImageEditRequest(prompt, source, **options)).array
        )
    return np.array(model.generate(library.ImageGenerationRequest(prompt, **options)).array)
